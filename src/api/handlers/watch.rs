//! WATCH: sends the initial state if requested, then each change exactly once and in order.
//!
//! A watch is a cursor into the store's history and has no buffer of its own. A slow client therefore
//! costs no memory: it gets a 410 when it falls behind, and never misses an event.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use rand::Rng;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::filter::Filter;
use super::{convert, list};
use crate::api::custom;
use crate::api::kind::Kind;
use crate::api::state::{Api, Call};
use crate::client::{ListOptions, Watch, WatchEvent};
use crate::object::status::{Result, Status};
use crate::stdx::limits::{WATCH_BOOKMARK_INTERVAL, WATCH_TIMEOUT_MIN};
use crate::store::{Entry, Event, EventKind, Watcher};

/// How long before its timeout a watch sends a final bookmark.
const LAST_BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);

struct WatchState {
    api: Arc<Api>,
    kind: Arc<Kind>,
    filter: Filter,
    watcher: Watcher,
    ready: VecDeque<Result<WatchEvent>>,
    bookmarks: Option<Interval>,
    /// The latest store revision that this watch has processed.
    last_revision: u64,
    last_bookmark: Option<Instant>,
    end: Instant,
    stop: CancellationToken,
    /// For a custom resource, a token that is cancelled when its CRD changes.
    replaced: Option<CancellationToken>,
    ended: bool,
}

/// Starts a watch on a collection.
pub async fn watch(call: &Call, options: &ListOptions) -> Result<Watch> {
    let filter = Filter::new(call, options)?;
    let version = options.resource_version.as_str();
    let from_state = matches!(version, "" | "0") || options.send_initial_events;
    let mut ready = VecDeque::new();
    let after = if from_state {
        let view = list::view(call, version).await?;
        let entries: Vec<_> = view.range(&filter.range, None).collect();
        for batch in entries.chunks(filter.batch(usize::MAX)) {
            let matching = filter.filter_entries(&call.api, batch).await?;
            ready.extend(matching.into_iter().flatten().map(|bytes| Ok(WatchEvent::Added(bytes))));
        }
        if options.send_initial_events && options.allow_bookmarks {
            let resource_version = view.revision();
            let end = WatchEvent::Bookmark { resource_version, initial_events_end: true };
            ready.push_back(Ok(end));
        }
        view.revision()
    } else {
        list::revision(version)?
    };
    let watcher = call.api.data.watch(filter.range.clone(), after)?;
    let timeout = match options.timeout_seconds {
        0 => WATCH_TIMEOUT_MIN.mul_f64(1.0 + rand::rng().random_range(0.0..1.0)),
        seconds => Duration::from_secs(seconds.min(24 * 60 * 60)),
    };
    let end = Instant::now() + timeout;
    let bookmarks = options.allow_bookmarks.then(|| {
        let first = Instant::now() + WATCH_BOOKMARK_INTERVAL;
        let mut ticks = tokio::time::interval_at(first, WATCH_BOOKMARK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    });
    let last_bookmark = bookmarks.as_ref().and_then(|_| end.checked_sub(LAST_BOOKMARK_BEFORE_END));
    let state = WatchState {
        api: call.api.clone(),
        kind: call.kind.clone(),
        filter,
        watcher,
        ready,
        bookmarks,
        last_revision: after,
        last_bookmark,
        end,
        stop: call.api.tasks.stop_token(),
        replaced: call.kind.crd_version().map(custom::Version::definition_changed_token),
        ended: false,
    };
    // The stream is polled after this function has returned, so it carries the request's span itself.
    let span = Span::current();
    let step = move |mut state: WatchState| {
        async move { state.next().await.map(|event| (event, state)) }.instrument(span.clone())
    };
    Ok(futures::stream::unfold(state, step).boxed())
}

impl WatchState {
    async fn next(&mut self) -> Option<Result<WatchEvent>> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                self.ended |= event.is_err();
                return Some(event);
            }
            if self.ended {
                return None;
            }
            let tick = async {
                match &mut self.bookmarks {
                    Some(ticks) => drop(ticks.tick().await),
                    None => std::future::pending().await,
                }
            };
            let last = self.last_bookmark;
            let last = async move {
                match last {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            let replaced = async {
                match &self.replaced {
                    Some(token) => token.cancelled().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = self.stop.cancelled() => self.ended = true,
                () = tokio::time::sleep_until(self.end) => self.ended = true,
                () = replaced => Box::pin(self.flush_and_close()).await,
                events = self.watcher.next() => match events {
                    Some(Ok(events)) => self.enqueue(events).await,
                    Some(Err(error)) => {
                        self.ready.push_back(Err(crate::api::object_store::failure(error)));
                    }
                    None => self.ended = true,
                },
                () = tick => self.enqueue_bookmark(),
                () = last => {
                    self.last_bookmark = None;
                    self.enqueue_bookmark();
                }
            }
        }
    }

    fn enqueue_bookmark(&mut self) {
        let resource_version = self.watcher.progress();
        if resource_version > self.last_revision {
            self.last_revision = resource_version;
            let mark = WatchEvent::Bookmark { resource_version, initial_events_end: false };
            self.ready.push_back(Ok(mark));
        }
    }

    /// Ends the watch after sending pending events, such as the DELETED events that precede a CRD's
    /// removal.
    async fn flush_and_close(&mut self) {
        let last = self.api.data.cached().revision();
        while !self.ended && self.last_revision < last {
            let Some(Some(Ok(events))) = self.watcher.next().now_or_never() else { break };
            self.enqueue(events).await;
        }
        self.ended = true;
    }

    async fn enqueue(&mut self, events: Vec<Event>) {
        self.last_revision =
            events.iter().map(|event| event.revision).fold(self.last_revision, u64::max);
        let filtered = match self.kind.crd_version() {
            Some(version) => {
                Box::pin(filter_custom_events(&self.api, version, &self.filter, &events)).await
            }
            None => {
                events.iter().filter_map(|event| self.filter_event(event).transpose()).collect()
            }
        };
        match filtered {
            Ok(filtered) => self.ready.extend(filtered.into_iter().map(Ok)),
            Err(status) => {
                self.ready.push_back(Err(status));
                self.ended = true;
            }
        }
    }

    /// Applies the filter to an event: an object that starts to match is ADDED, and one that stops
    /// matching is DELETED.
    fn filter_event(&self, event: &Event) -> Result<Option<WatchEvent>> {
        let matched =
            |entry: Option<&Arc<Entry>>| entry.is_some_and(|entry| self.filter.matches(entry));
        let last_state =
            |entry: &Entry| self.to_served_version(&entry.value_at_revision(event.revision));
        if event.kind == EventKind::Delete {
            let last = &event.entry;
            return Ok(match matched(Some(last)) {
                true => Some(WatchEvent::Deleted(last_state(last)?)),
                false => None,
            });
        }
        let (before, after) = (matched(event.prev.as_ref()), matched(Some(&event.entry)));
        Ok(match (before, after, &event.prev) {
            (false, true, _) => {
                Some(WatchEvent::Added(self.to_served_version(&event.entry.value)?))
            }
            (true, true, _) => {
                Some(WatchEvent::Modified(self.to_served_version(&event.entry.value)?))
            }
            (true, false, Some(prev)) => Some(WatchEvent::Deleted(last_state(prev)?)),
            _ => None,
        })
    }

    fn to_served_version(&self, stored: &Bytes) -> Result<Bytes> {
        convert::built_in_bytes(&self.kind, stored)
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

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::error_stream as refused;
