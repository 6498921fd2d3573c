//! WATCH: sends the initial state if requested, then each change exactly once and in order.
//!
//! A watch is a cursor into the store's history and has no buffer of its own. A slow client therefore
//! costs no memory: it gets a 410 when it falls behind, and never misses an event.

mod source;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use rand::Rng;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tracing::{Instrument, Span};

use self::source::Source;
use super::filter::Filter;
use super::list;
use super::selection::Selection;
use crate::api::custom;
use crate::api::state::{Api, Call};
use crate::api::watches::fan_out::FanOut;
use crate::client::{ListOptions, Watch, WatchEvent};
use crate::object::status::{Result, Status};
use crate::stdx::limits::{WATCH_BOOKMARK_INTERVAL, WATCH_TIMEOUT_MIN};
use crate::store::{Entry, Event, EventKind};

/// How long before its timeout a watch sends a final bookmark.
const LAST_BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);

struct WatchState {
    api: Arc<Api>,
    fan_out: Arc<FanOut>,
    filter: Filter,
    source: Source,
    /// The objects to send as ADDED before any other event.
    initial: Option<Box<Selection>>,
    ready: VecDeque<WatchEvent>,
    /// The error to send after the ready events.
    error: Option<Box<Status>>,
    /// A revision that the client is known to have reached. A bookmark must be newer.
    last_revision: u64,
    /// Fires for the next bookmark, or at `end`.
    timer: Pin<Box<Sleep>>,
    /// Asks for a bookmark before the timer fires.
    early_bookmark: Option<Arc<Notify>>,
    end: Instant,
    stopped: Pin<Box<WaitForCancellationFutureOwned>>,
    /// For a custom resource, a token that is cancelled when its CRD changes.
    replaced: Option<CancellationToken>,
    ended: bool,
}

/// Starts a watch on a collection.
pub async fn watch(call: &Call, options: &ListOptions) -> Result<Watch> {
    let filter = Filter::new(call, options)?;

    let version = options.resource_version.as_str();
    let from_state = matches!(version, "" | "0") || options.send_initial_events;
    let view = if from_state { Some(list::view(call, version).await?) } else { None };
    let after =
        match view.as_ref().map_or_else(|| list::revision(version), |it| Ok(it.revision()))? {
            0 => call.api.data.cached().revision(),
            after => after,
        };

    let source = Source::open(call, &filter, after).await?;
    let initial = match &view {
        Some(view) => Some(Box::new(Selection::new(call, &filter, view, None, usize::MAX).await?)),
        None => None,
    };

    let mut ready = VecDeque::new();
    if options.send_initial_events && options.allow_bookmarks {
        ready.push_back(WatchEvent::Bookmark { resource_version: after, initial_events_end: true });
    }

    let timeout = match options.timeout_seconds {
        0 => WATCH_TIMEOUT_MIN.mul_f64(1.0 + rand::rng().random_range(0.0..1.0)),
        seconds => Duration::from_secs(seconds.min(24 * 60 * 60)),
    };
    let now = Instant::now();
    let bookmarks = options.allow_bookmarks;
    let first = timeout.saturating_sub(LAST_BOOKMARK_BEFORE_END).min(WATCH_BOOKMARK_INTERVAL);
    let state = Box::new(WatchState {
        api: call.api.clone(),
        fan_out: call.api.watches.fan_outs.of(&call.kind),
        filter,
        source,
        initial,
        ready,
        error: None,
        last_revision: after,
        timer: Box::pin(tokio::time::sleep_until(now + if bookmarks { first } else { timeout })),
        early_bookmark: bookmarks.then(|| early_bookmark_signal(call)),
        end: now + timeout,
        stopped: Box::pin(call.api.tasks.stop_token().cancelled_owned()),
        replaced: call.kind.crd_version().map(custom::Version::definition_changed_token),
        ended: false,
    });

    // The stream is polled after this function has returned, so it carries the request's span itself.
    let span = Span::current();
    let step = move |mut state: Box<WatchState>| {
        async move { state.next().await.map(|event| (event, state)) }.instrument(span.clone())
    };
    Ok(futures::stream::unfold(state, step).boxed())
}

impl WatchState {
    async fn next(&mut self) -> Option<Result<WatchEvent>> {
        if let Some(objects) = &mut self.initial {
            match objects.next().await {
                Ok(Some(object)) => return Some(Ok(WatchEvent::Added(object))),
                Ok(None) => {}
                Err(status) => {
                    // The bookmark would tell the client that it has all objects.
                    self.ready.clear();
                    self.fail(status);
                }
            }
            self.initial = None;
        }

        loop {
            if let Some(event) = self.ready.pop_front() {
                return Some(Ok(event));
            }
            if self.ended || Instant::now() >= self.end {
                return self.error.take().map(|status| Err(*status));
            }

            // An idle watch holds no buffers.
            self.ready = VecDeque::new();
            let replaced = async {
                match &self.replaced {
                    Some(token) => token.cancelled().await,
                    None => std::future::pending().await,
                }
            };
            let early_bookmark = async {
                match &self.early_bookmark {
                    Some(signal) => signal.notified().await,
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                biased;
                () = &mut self.stopped => self.ended = true,
                () = replaced => Box::pin(self.flush_and_close()).await,
                events = self.source.next() => match events {
                    Some(Ok(events)) => self.enqueue(events).await,
                    Some(Err(status)) => self.fail(status),
                    None => self.ended = true,
                },
                () = &mut self.timer => self.enqueue_bookmark(),
                () = early_bookmark => self.enqueue_bookmark(),
            }
        }
    }

    fn fail(&mut self, status: Status) {
        self.error = Some(Box::new(status));
        self.ended = true;
    }

    /// Sends a bookmark unless the watch has timed out, and sets the timer for the next one.
    fn enqueue_bookmark(&mut self) {
        let now = Instant::now();
        self.fan_out.drop_old_results(now);
        if now >= self.end {
            return;
        }

        let resource_version = self.source.progress();
        if resource_version > self.last_revision {
            self.last_revision = resource_version;
            let mark = WatchEvent::Bookmark { resource_version, initial_events_end: false };
            self.ready.push_back(mark);
        }

        let last = self.end.checked_sub(LAST_BOOKMARK_BEFORE_END).filter(|last| *last > now);
        let next = last.map_or(self.end, |last| last.min(now + WATCH_BOOKMARK_INTERVAL));
        self.timer.as_mut().reset(next);
    }

    /// Ends the watch after sending pending events, such as the DELETED events that precede a CRD's
    /// removal.
    async fn flush_and_close(&mut self) {
        let last = self.api.data.cached().revision();
        while !self.ended {
            match self.source.take_until(last) {
                Ok(events) if !events.is_empty() => self.enqueue(events).await,
                _ => self.ended = true,
            }
        }
    }

    async fn enqueue(&mut self, mut events: Vec<Event>) {
        events.retain(|event| self.filter.range.contains(&event.entry.key));
        let filtered = match self.fan_out.kind.crd_version() {
            Some(version) => {
                Box::pin(filter_custom_events(&self.api, version, &self.filter, &events)).await
            }
            None => {
                events.iter().filter_map(|event| self.filter_event(event).transpose()).collect()
            }
        };

        match filtered {
            Ok(filtered) => {
                if let Some(last) = events.last().filter(|_| filtered.len() == events.len()) {
                    self.last_revision = last.revision;
                }
                self.ready.extend(filtered);
            }
            Err(status) => self.fail(status),
        }
    }

    fn matches(&self, entry: &Entry) -> bool {
        let filter = &self.filter;
        if filter.is_everything() || (self.source.is_indexed() && filter.has_one_requirement()) {
            return true;
        }
        let object = self.fan_out.selectable(entry, filter.needed_fields());
        object.is_some_and(|object| filter.matches(&object))
    }

    /// Applies the filter to an event: an object that starts to match is ADDED, and one that stops
    /// matching is DELETED.
    fn filter_event(&self, event: &Event) -> Result<Option<WatchEvent>> {
        let (old, new) = match event.kind {
            EventKind::Put => (event.prev.as_ref(), Some(&event.entry)),
            EventKind::Delete => (Some(&event.entry), None),
        };

        let object = |entry: &Entry| self.fan_out.object(entry, event.revision);
        Ok(match (old.filter(|it| self.matches(it)), new.filter(|it| self.matches(it))) {
            (None, Some(new)) => Some(WatchEvent::Added(object(new)?)),
            (Some(_), Some(new)) => Some(WatchEvent::Modified(object(new)?)),
            (Some(old), None) => Some(WatchEvent::Deleted(object(old)?)),
            (None, None) => None,
        })
    }
}

/// Like [`WatchState::filter_event`] for custom objects, which are converted in one batch.
async fn filter_custom_events(
    api: &Api,
    version: &custom::Version,
    filter: &Filter,
    events: &[Event],
) -> Result<Vec<WatchEvent>> {
    let mut stored = Vec::new();
    for event in events {
        let needs_old = event.kind == EventKind::Put && !filter.is_everything();
        for entry in event.prev.iter().filter(|_| needs_old).chain([&event.entry]) {
            let bytes = match entry.mod_revision == event.revision {
                true => entry.value.clone(),
                false => entry.value_at_revision(event.revision),
            };
            stored.push((bytes, entry.mod_revision));
        }
    }

    let mut matching = filter.filter_custom_objects(api, version, stored).await?.into_iter();
    let mut next = || matching.next().flatten();
    // The results are in the order of `stored`: an update has two, unless nothing is filtered.
    let filtered = events.iter().filter_map(|event| match (event.kind, &event.prev) {
        (EventKind::Delete, _) => next().map(WatchEvent::Deleted),
        (EventKind::Put, None) => next().map(WatchEvent::Added),
        (EventKind::Put, Some(_)) if filter.is_everything() => next().map(WatchEvent::Modified),
        (EventKind::Put, Some(_)) => match (next(), next()) {
            (None, new) => new.map(WatchEvent::Added),
            (Some(_), Some(new)) => Some(WatchEvent::Modified(new)),
            (Some(old), None) => Some(WatchEvent::Deleted(old)),
        },
    });
    Ok(filtered.collect())
}

/// Returns a watch with a single error event. An expired revision is reported inside the stream.
pub fn error_stream(status: Status) -> Watch {
    futures::stream::once(async move { Err(status) }).boxed()
}

fn early_bookmark_signal(call: &Call) -> Arc<Notify> {
    let api = &call.api;
    api.watches.early_bookmarks.signal(&call.attributes.user, api.data.store(), &api.tasks)
}
