//! Where a watch gets its events: from an index if its selector names a value, otherwise from the store.

use std::sync::Arc;

use tokio::sync::futures::OwnedNotified;

use crate::api::handlers::filter::Filter;
use crate::api::object_store::failure;
use crate::api::objects::index::IndexWatcher;
use crate::api::objects::indexes::SharedIndex;
use crate::api::state::Call;
use crate::api::watches::pacing::Pacing;
use crate::object::status::Result;
use crate::store::{Event, Watcher};

/// The number of events that a watch handles before other tasks get a turn.
const BATCH_EVENTS: usize = 128;
/// The same for custom objects, whose batches may each need a call to a conversion webhook.
const CUSTOM_BATCH_EVENTS: usize = 1_000;

enum Cursor {
    Store(Watcher),
    Index { watcher: IndexWatcher, _running: Option<Arc<SharedIndex>> },
}

pub(super) struct Source {
    cursor: Cursor,
    batch: usize,
    was_full: bool,
    pacing: Option<Pacing>,
}

async fn open_cursor(call: &Call, filter: &Filter, after: u64) -> Result<Cursor> {
    let api = &call.api;
    if let Some((index, node)) = filter.pod_index(api).await {
        let watcher = index.watch(node, after).map_err(failure)?;
        return Ok(Cursor::Index { watcher, _running: None });
    }
    let Some((name, extract, value)) = filter.indexable_value() else {
        return Ok(Cursor::Store(api.data.watch(filter.range.clone(), after)?));
    };
    let key = (filter.range.clone(), name);
    let shared = api
        .indexes
        .of_events((api.data.store(), &api.tasks), key, extract, after)
        .map_err(failure)?;
    let watcher = shared.index.watch(value, after).map_err(failure)?;
    Ok(Cursor::Index { watcher, _running: Some(shared) })
}

impl Source {
    /// Starts after the revision `after`, which must not be 0.
    pub(super) async fn open(call: &Call, filter: &Filter, after: u64) -> Result<Self> {
        let cursor = open_cursor(call, filter, after).await?;
        let is_custom = call.kind.crd_version().is_some();
        let batch = if is_custom { CUSTOM_BATCH_EVENTS } else { BATCH_EVENTS };
        Ok(Self {
            cursor,
            batch,
            was_full: false,
            pacing: call.api.watches.identical.pacing(&call.kind, &call.attributes, &call.request),
        })
    }

    /// Returns whether the events are only those of the objects with the filter's indexed value. They may be
    /// outside the filter's key range.
    pub(super) fn is_indexed(&self) -> bool {
        matches!(self.cursor, Cursor::Index { .. })
    }

    /// Waits for the next events. Returns `None` once no more will come. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Option<Result<Vec<Event>>> {
        if std::mem::take(&mut self.was_full) {
            tokio::task::yield_now().await;
        }

        loop {
            if let Some(pacing) = &mut self.pacing {
                pacing.wait_for_turn().await;
            }

            // Subscribed before taking, so that an event in between is not missed.
            let changed = self.changed();
            match self.take() {
                Ok(events) if events.is_empty() => {}
                taken => return Some(taken),
            }
            if self.is_closed() {
                return None;
            }

            changed.await;
            if let Some(pacing) = &mut self.pacing {
                pacing.schedule_turn();
            }
        }
    }

    /// Returns the next events without waiting. The result is empty only if none is left up to `revision`.
    pub(super) fn take_until(&mut self, revision: u64) -> Result<Vec<Event>> {
        if let Cursor::Index { watcher, .. } = &self.cursor {
            watcher.catch_up(revision);
        }
        if self.progress() >= revision { Ok(Vec::new()) } else { self.take() }
    }

    /// Returns the revision up to which all events have been taken.
    pub(super) fn progress(&mut self) -> u64 {
        match &mut self.cursor {
            Cursor::Store(watcher) => watcher.progress(),
            Cursor::Index { watcher, .. } => watcher.progress(),
        }
    }

    fn take(&mut self) -> Result<Vec<Event>> {
        let events = match &mut self.cursor {
            Cursor::Store(watcher) => watcher.take_up_to(self.batch),
            Cursor::Index { watcher, .. } => watcher.take_up_to(self.batch),
        };
        let events = events.map_err(failure)?;
        self.was_full = events.len() >= self.batch;
        Ok(events)
    }

    fn changed(&self) -> OwnedNotified {
        match &self.cursor {
            Cursor::Store(watcher) => watcher.changed(),
            Cursor::Index { watcher, .. } => watcher.changed(),
        }
    }

    fn is_closed(&self) -> bool {
        match &self.cursor {
            Cursor::Store(watcher) => watcher.is_closed(),
            Cursor::Index { watcher, .. } => watcher.is_closed(),
        }
    }
}
