//! The objects of a list, of a deletecollection or of a watch's initial events.
//!
//! They are selected first, because a response names the next page before its items. Each is then held as a
//! reference of 16 bytes, and is unpacked and converted only when it is sent. A view of the store would be
//! smaller at first, but a slow client would keep the old versions of all other objects alive with it.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::filter::{BATCH_OBJECTS, Candidates, Filter};
use crate::api::kind::Kind;
use crate::api::state::{Api, Call};
use crate::api::{custom, versions};
use crate::object::status::Result;
use crate::store::{Entry, StoredEntry, View};

/// A batch ends with the object that reaches this size. Decoding it takes less than a millisecond.
const BATCH_BYTES: usize = if cfg!(test) { 512 } else { 60 * 1024 };
/// The bytes that a list may convert or encode before they are needed. A page of 500 pods fits.
pub(super) const AHEAD_BYTES_MAX: usize = if cfg!(test) { 2048 } else { 4 * 1024 * 1024 };
/// The number of references that are collected before other tasks get a turn.
const REFERENCES_PER_TURN: usize = 4096;

/// A cursor over the selected objects, in key order. A clone continues from the same place.
#[derive(Clone)]
pub(crate) struct Selection {
    api: Arc<Api>,
    kind: Arc<Kind>,
    stored: Arc<Vec<StoredEntry>>,
    /// The number of `stored` objects that have been converted.
    converted: usize,
    /// The converted objects that have not been taken.
    ready: VecDeque<Bytes>,
    /// Whether more objects match than the limit allows.
    is_truncated: bool,
}

/// The result of a scan.
#[derive(Default)]
struct Matches {
    stored: Vec<StoredEntry>,
    /// The first of them in the requested version, so that a short list is converted only once.
    ready: VecDeque<Bytes>,
}

type StoredEntries<'a> = dyn Iterator<Item = StoredEntry> + Send + 'a;

impl Selection {
    /// Selects up to `limit` objects of `view` after the key `after`.
    pub(super) async fn new(
        call: &Call,
        filter: &Filter,
        view: &View,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Self> {
        let Candidates { mut entries, all_match } = filter.candidates(&call.api, view, after).await;

        // One extra object shows whether another page follows.
        let wanted = limit.saturating_add(1);
        let Matches { mut stored, mut ready } = match all_match {
            true => take_unread(&mut *entries, wanted).await,
            false => take_matching(&call.api, filter, &mut *entries, wanted).await?,
        };
        let is_truncated = stored.len() > limit;
        stored.truncate(limit);
        ready.truncate(limit);

        let mut selection = Self {
            api: call.api.clone(),
            kind: call.kind.clone(),
            stored: Arc::new(stored),
            converted: ready.len(),
            ready,
            is_truncated,
        };
        // A broken conversion webhook fails the request here, while its Status can still be sent.
        selection.refill().await?;
        Ok(selection)
    }

    /// Returns the key after which the next page starts, if there is one.
    pub(super) fn continues_after(&self) -> Option<Bytes> {
        let last = self.stored.last().filter(|_| self.is_truncated)?;
        Some(last.entry().key.clone())
    }

    /// Returns whether all objects have been taken.
    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.converted == self.stored.len()
    }

    /// Takes the next object, in the requested version.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>> {
        self.refill().await?;
        Ok(self.ready.pop_front())
    }

    /// Takes the next few objects. The result is empty only at the end.
    pub(super) async fn next_batch(&mut self) -> Result<Vec<Bytes>> {
        self.refill().await?;

        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(object) = self.ready.pop_front()
        {
            bytes += object.len();
            batch.push(object);
        }
        Ok(batch)
    }

    /// Takes all objects at once.
    pub(super) async fn into_vec(mut self) -> Result<Vec<Bytes>> {
        let mut objects = Vec::with_capacity(self.stored.len());
        while let Some(object) = self.next().await? {
            objects.push(object);
            tokio::task::coop::consume_budget().await;
        }
        Ok(objects)
    }

    /// Takes objects until they have `bytes_max`. If some are left, also returns the key of the last one.
    pub(super) async fn into_first(
        mut self,
        bytes_max: usize,
    ) -> Result<(Vec<Bytes>, Option<Bytes>)> {
        let mut objects = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(object) = self.next().await?
        {
            bytes += object.len();
            objects.push(object);
            tokio::task::coop::consume_budget().await;
        }

        let last = self.stored[..objects.len()].last().filter(|_| !self.is_empty());
        Ok((objects, last.map(|it| it.entry().key.clone())))
    }

    /// Converts the next objects, unless some are ready.
    async fn refill(&mut self) -> Result<()> {
        if !self.ready.is_empty() || self.is_empty() {
            return Ok(());
        }

        let version = self.kind.crd_version();
        let calls_webhook = version.is_some_and(custom::Version::has_conversion_webhook);
        let bytes_max = if calls_webhook { AHEAD_BYTES_MAX } else { BATCH_BYTES };
        let entries = unpack(&self.stored[self.converted..], bytes_max);

        self.ready = match version {
            Some(version) => {
                let stored = entries.iter().map(|it| (it.value.clone(), it.mod_revision)).collect();
                // Boxed, because every idle watch would reserve its memory.
                Box::pin(version.convert_stored_objects(&self.api.backends, stored)).await?.into()
            }
            None => entries
                .iter()
                .map(|entry| versions::built_in_bytes(&self.kind, &entry.value))
                .collect::<Result<_>>()?,
        };
        self.converted += entries.len();
        Ok(())
    }
}

/// Unpacks the first entries, up to the one that reaches `bytes_max`.
fn unpack(stored: &[StoredEntry], bytes_max: usize) -> Vec<Arc<Entry>> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    for entry in stored.iter().take(BATCH_OBJECTS).map(StoredEntry::entry) {
        bytes += entry.value.len();
        entries.push(entry);
        if bytes >= bytes_max {
            break;
        }
    }
    entries
}

/// Takes up to `wanted` entries that are known to match.
async fn take_unread(entries: &mut StoredEntries<'_>, wanted: usize) -> Matches {
    let mut matches = Matches::default();
    while matches.stored.len() < wanted
        && let Some(entry) = entries.next()
    {
        matches.stored.push(entry);
        if matches.stored.len().is_multiple_of(REFERENCES_PER_TURN) {
            tokio::task::yield_now().await;
        }
    }
    matches
}

/// Examines entries until at least `wanted` have matched, or none is left.
async fn take_matching(
    api: &Api,
    filter: &Filter,
    entries: &mut StoredEntries<'_>,
    wanted: usize,
) -> Result<Matches> {
    let mut matches = Matches::default();
    let mut ready_bytes = 0;
    let mut pending = Vec::new();

    while matches.stored.len() < wanted {
        if pending.is_empty() {
            pending.extend((&mut *entries).take(filter.batch(wanted - matches.stored.len())));
        }
        let batch = unpack(&pending, AHEAD_BYTES_MAX);
        if batch.is_empty() {
            break;
        }

        let objects = filter.filter_entries(api, &batch).await?;
        for (entry, object) in pending.drain(..batch.len()).zip(objects) {
            let Some(object) = object else { continue };
            matches.stored.push(entry);
            if ready_bytes < AHEAD_BYTES_MAX {
                ready_bytes += object.len();
                matches.ready.push_back(object);
            }
        }

        if batch.len() == BATCH_OBJECTS || !pending.is_empty() {
            tokio::task::yield_now().await;
        }
    }
    Ok(matches)
}
