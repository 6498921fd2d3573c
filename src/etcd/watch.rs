//! The Watch RPC, which multiplexes many watches on one stream.
//!
//! Each watch is a cursor into the store's history, so no per-watch task or queue is needed. A watch is
//! polled when its range changes, and only after the client has consumed the pending responses. A watch
//! that falls behind the retained history is cancelled as compacted.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, Either, FutureExt};
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use prost::Message;
use tonic::{Status, Streaming};

use super::kv::{compact_revision, key_range, key_value};
use super::rpc::watch_create_request::Filter;
use super::rpc::watch_request::Request;
use super::rpc::{
    Event, KeyValue, WatchCreateRequest, WatchRequest, WatchResponse, event::Type as EventType,
};
use super::{EtcdServerState, KEYSPACE, status, to_i64};
use crate::stdx::limits::HISTORY_AGE_MAX;
use crate::store::{self, EventKind, Watcher};

/// The watch ID of responses that refer to no watch or to the whole stream.
const NO_WATCH: i64 = -1;
/// The interval of progress notifications for idle watches: a third of the history retention. The first
/// notification after an event may take two intervals, and the client must still be able to resume from
/// the revision that it last saw.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(HISTORY_AGE_MAX.as_secs() / 3);
/// Maximum number of attempts to bring all watches to the same revision for a progress request. If
/// concurrent writes make every attempt fail, no response is sent and the client must retry.
const PROGRESS_ATTEMPTS_MAX: usize = 16;
/// The size at which a WatchResponse is split: at a revision boundary, or between any two events if the
/// watch allows fragments.
const RESPONSE_BYTES: usize = 1024 * 1024;
/// The change notification futures of cancelled watches are purged once a stream has more futures than
/// twice its number of watches plus this margin.
const STALE_WAKEUPS_SLACK: usize = 64;
/// The number of events that a watch reads before the stream's other watches get a turn.
const BATCH_EVENTS: usize = 1_000;

const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Serves a Watch gRPC stream until the client resets it or the server ends it.
pub(super) fn watch(
    etcd: Arc<EtcdServerState>,
    requests: Streaming<WatchRequest>,
    end: BoxFuture<'static, &'static str>,
) -> impl Stream<Item = Result<WatchResponse, Status>> + Send + 'static {
    let stream = WatchStream {
        etcd,
        watches: HashMap::new(),
        next_id: 0,
        next_token: 0,
        wakeups: FuturesUnordered::new(),
        poll_queue: VecDeque::new(),
        ready: VecDeque::new(),
        has_progress_timer: false,
    };

    stream.wait_for_request(Box::new(requests));
    stream.wait_for(end.map(Wakeup::End));
    stream
}

type Requests = Box<Streaming<WatchRequest>>;

/// What a stream has been waiting for.
enum Wakeup {
    /// A watch's range has changed.
    Changed {
        id: i64,
        token: u64,
    },
    Request {
        request: Box<WatchRequest>,
        rest: Requests,
    },
    /// The client sends no more requests. Its watches continue until the stream is reset.
    HalfClosed,
    Failed(Status),
    ProgressDue,
    /// The server must close the stream with this message.
    End(&'static str),
}

/// A future of one watch on the left, or of the whole stream on the right.
type WakeupFuture = Either<BoxFuture<'static, Wakeup>, BoxFuture<'static, Wakeup>>;

struct Watch {
    watcher: Watcher,
    filters: Vec<i32>,
    prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    /// Whether this watch has sent no events during the current progress notification interval.
    idle: bool,
    /// The token of this watch's future in `WatchStream::wakeups`, if any. Watch IDs can be reused, so
    /// the token identifies futures left by a cancelled watch with the same ID.
    wakeup: Option<u64>,
}

struct WatchStream {
    etcd: Arc<EtcdServerState>,
    watches: HashMap<i64, Watch>,
    next_id: i64,
    next_token: u64,
    /// One set for everything, so that an event does not poll the requests, the timer and the shutdown.
    wakeups: FuturesUnordered<WakeupFuture>,
    /// The IDs of the watches to check for events once the client has consumed the pending responses.
    poll_queue: VecDeque<i64>,
    ready: VecDeque<WatchResponse>,
    /// Whether any watch has requested progress notifications.
    has_progress_timer: bool,
}

impl Stream for WatchStream {
    type Item = Result<WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Poll::Ready(Some(Ok(response)));
            }

            // Wakeups and watches take turns, so that a busy watch cannot starve cancel requests.
            match self.wakeups.poll_next_unpin(context) {
                Poll::Ready(Some(wakeup)) => self.handle_wakeup(wakeup)?,
                _ if self.poll_queue.is_empty() => return Poll::Pending,
                _ => {}
            }

            if let Some(id) = self.poll_queue.pop_front() {
                self.poll_watch(id);
            }
        }
    }
}

impl WatchStream {
    fn wait_for(&self, wakeup: impl Future<Output = Wakeup> + Send + 'static) {
        self.wakeups.push(Either::Right(wakeup.boxed()));
    }

    fn wait_for_request(&self, mut rest: Requests) {
        self.wait_for(async move {
            match rest.message().await {
                Ok(Some(request)) => Wakeup::Request { request: Box::new(request), rest },
                Ok(None) => Wakeup::HalfClosed,
                Err(status) => Wakeup::Failed(status),
            }
        });
    }

    fn start_progress_timer(&mut self) {
        self.has_progress_timer = true;
        self.wait_for(tokio::time::sleep(PROGRESS_INTERVAL).map(|()| Wakeup::ProgressDue));
    }

    fn handle_wakeup(&mut self, wakeup: Wakeup) -> Result<(), Status> {
        match wakeup {
            Wakeup::Changed { id, token } => {
                let watch = self.watches.get_mut(&id);
                if let Some(watch) = watch.filter(|watch| watch.wakeup == Some(token)) {
                    watch.wakeup = None;
                    self.poll_queue.push_back(id);
                }
            }
            Wakeup::Request { request, rest } => {
                self.handle_request(*request);
                self.wait_for_request(rest);
            }
            Wakeup::HalfClosed => {}
            Wakeup::ProgressDue => self.notify_idle_watches(),
            Wakeup::Failed(status) => return Err(status),
            Wakeup::End(reason) => return Err(Status::unavailable(reason)),
        }
        Ok(())
    }

    fn handle_request(&mut self, request: WatchRequest) {
        match request.request {
            Some(Request::Create(request)) => self.create(request),
            Some(Request::Cancel(request)) if self.watches.remove(&request.watch_id).is_some() => {
                self.purge_stale_wakeups();
                self.enqueue(WatchResponse {
                    canceled: true,
                    ..self.empty_response(request.watch_id)
                });
            }
            Some(Request::Progress(_)) => self.handle_progress_request(),
            // As in etcd, ignore unknown requests and watch IDs, so that other watches are unaffected.
            Some(Request::Cancel(_)) | None => {}
        }
    }

    fn empty_response(&self, watch_id: i64) -> WatchResponse {
        WatchResponse { header: self.etcd.current_header(), watch_id, ..WatchResponse::default() }
    }

    fn enqueue(&mut self, response: WatchResponse) {
        self.ready.push_back(response);
    }

    fn reject_create(&mut self, reason: &str) {
        self.enqueue(WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..self.empty_response(NO_WATCH)
        });
    }

    fn create(&mut self, request: WatchCreateRequest) {
        let Ok(start) = u64::try_from(request.start_revision) else {
            return self.reject_create(status::COMPACTED);
        };

        // As in etcd, a watch on an empty key starts at the smallest key, `\0`.
        let key = if request.key.is_empty() { vec![0].into() } else { request.key };
        let range = key_range(&key, &request.range_end);
        if range.is_empty() {
            return self.reject_create(EMPTY_RANGE);
        }
        if request.watch_id != 0 && self.watches.contains_key(&request.watch_id) {
            return self.reject_create(DUPLICATE_ID);
        }

        let id = if request.watch_id == 0 { self.allocate_id() } else { request.watch_id };
        let now = self.etcd.store.view(KEYSPACE).revision();
        // etcd's `start_revision` is inclusive, but the store's watch starts after the given revision,
        // which must be at least 1.
        let after = if start == 0 { now } else { (start - 1).max(1) };

        let header = self.etcd.response_header(now);
        self.enqueue(WatchResponse { header, created: true, ..self.empty_response(id) });
        match self.etcd.store.watch(KEYSPACE, range, after) {
            Ok(watcher) => {
                let watch = Watch {
                    watcher,
                    filters: request.filters,
                    prev_kv: request.prev_kv,
                    fragment: request.fragment,
                    progress_notify: request.progress_notify,
                    idle: true,
                    wakeup: None,
                };
                self.watches.insert(id, watch);
                self.poll_queue.push_back(id);
                if request.progress_notify && !self.has_progress_timer {
                    self.start_progress_timer();
                }
            }
            Err(error) => self.cancel_with_error(id, &error),
        }
    }

    fn allocate_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Cancels a watch because of a store error, usually compaction.
    fn cancel_with_error(&mut self, id: i64, error: &store::Error) {
        self.watches.remove(&id);
        self.purge_stale_wakeups();

        let mut response = WatchResponse { canceled: true, ..self.empty_response(id) };
        match error {
            store::Error::Compacted { .. } => {
                response.compact_revision = to_i64(compact_revision(&self.etcd.store));
            }
            other => status::from_store_error(other.clone())
                .message()
                .clone_into(&mut response.cancel_reason),
        }
        self.enqueue(response);
    }

    /// Queues a watch's new events and, if it has caught up, registers for the next change to its key range.
    /// Returns whether there were events.
    fn poll_watch(&mut self, id: i64) -> bool {
        let Some(watch) = self.watches.get_mut(&id) else { return false };

        // Subscribe to changes before reading events, so that a concurrent write is not missed.
        let changed = watch.watcher.changed();
        let events = match watch.watcher.take_up_to(BATCH_EVENTS) {
            Ok(events) => events,
            Err(error) => {
                self.cancel_with_error(id, &error);
                return false;
            }
        };

        let sent = self.ready.len();
        watch.push_responses(&self.etcd, id, &events, &mut self.ready);
        watch.idle &= self.ready.len() == sent;

        if events.len() >= BATCH_EVENTS {
            self.poll_queue.push_back(id);
        } else if watch.wakeup.is_none() {
            self.next_token += 1;
            let token = self.next_token;
            watch.wakeup = Some(token);

            let wakeup = changed.map(move |()| Wakeup::Changed { id, token });
            self.wakeups.push(Either::Left(wakeup.boxed()));
        }
        !events.is_empty()
    }

    /// Drops the change notification futures of cancelled watches once they outnumber the active watches.
    fn purge_stale_wakeups(&mut self) {
        if self.wakeups.len() > self.watches.len() * 2 + STALE_WAKEUPS_SLACK {
            let all = std::mem::take(&mut self.wakeups).into_iter();
            self.wakeups = all.filter(|wakeup| matches!(wakeup, Either::Right(_))).collect();

            self.watches.values_mut().for_each(|watch| watch.wakeup = None);
            self.poll_queue = self.watches.keys().copied().collect();
        }
    }

    /// Handles a progress request: sends all pending events, then the revision that all watches have
    /// reached. As in etcd, there is no response while a watch waits for a future revision.
    fn handle_progress_request(&mut self) {
        let requested_at = self.etcd.store.view(KEYSPACE).revision();
        for _ in 0..PROGRESS_ATTEMPTS_MAX {
            let ids: Vec<i64> = self.watches.keys().copied().collect();
            for id in ids {
                while self.poll_watch(id) {}
            }

            let mut reached = self.watches.values_mut().map(|watch| watch.watcher.progress());
            let Some(first) = reached.next() else { return };
            // A concurrent write may have advanced only some of the watches.
            let all_equal = reached.all(|other| other == first);
            let now = self.etcd.store.view(KEYSPACE).revision();
            if all_equal && (requested_at..=now).contains(&first) {
                let header = self.etcd.response_header(first);
                return self.enqueue(WatchResponse { header, ..self.empty_response(NO_WATCH) });
            }
        }
    }

    fn notify_idle_watches(&mut self) {
        let wanted = |(_, watch): &(&i64, &mut Watch)| watch.progress_notify;
        let mut reports = Vec::new();
        for (id, watch) in self.watches.iter_mut().filter(wanted) {
            if std::mem::replace(&mut watch.idle, true) {
                reports.push((*id, watch.watcher.progress()));
            }
        }

        for (id, reached) in reports {
            let header = self.etcd.response_header(reached);
            self.enqueue(WatchResponse { header, ..self.empty_response(id) });
        }

        self.start_progress_timer();
    }
}

impl Watch {
    /// Splits events into responses: at revision boundaries, or anywhere if fragments are enabled.
    fn push_responses(
        &self,
        etcd: &EtcdServerState,
        id: i64,
        events: &[store::Event],
        into: &mut VecDeque<WatchResponse>,
    ) {
        let mut response = WatchResponse { watch_id: id, ..WatchResponse::default() };
        let mut bytes = 0;
        let mut revision = 0;
        for event in events.iter().filter(|event| self.passes_event_filters(event)) {
            let next = self.to_etcd_event(event);
            let size = next.encoded_len();
            let same_revision = event.revision == revision;
            if bytes > 0 && bytes + size > RESPONSE_BYTES && (!same_revision || self.fragment) {
                response.fragment = same_revision;
                response.header = etcd.response_header(revision);
                into.push_back(std::mem::take(&mut response));
                response.watch_id = id;
                bytes = 0;
            }

            response.events.push(next);
            bytes += size;
            revision = event.revision;
        }

        if !response.events.is_empty() {
            response.header = etcd.response_header(revision);
            into.push_back(response);
        }
    }

    fn passes_event_filters(&self, event: &store::Event) -> bool {
        let unwanted = match event.kind {
            EventKind::Put => Filter::Noput,
            EventKind::Delete => Filter::Nodelete,
        };
        !self.filters.contains(&(unwanted as i32))
    }

    fn to_etcd_event(&self, event: &store::Event) -> Event {
        let (kind, kv) = match event.kind {
            EventKind::Put => (EventType::Put, key_value(&event.entry)),
            EventKind::Delete => {
                let key = event.entry.key.clone();
                let mod_revision = to_i64(event.revision);
                (EventType::Delete, KeyValue { key, mod_revision, ..KeyValue::default() })
            }
        };
        let prev = event.prev.as_ref().filter(|_| self.prev_kv);
        Event { r#type: kind as i32, kv: Some(kv), prev_kv: prev.map(|prev| key_value(prev)) }
    }
}
