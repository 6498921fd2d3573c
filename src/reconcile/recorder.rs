//! Records Events, with deduplication, aggregation and rate limiting.
//!
//! Events are what a user reads first when something is wrong, but a crash loop must not fill the store.
//! The rules and limits are those of client-go's `tools/record/events_cache.go`, except that each reason
//! has its own rate limit, and that an Event is forgotten once it has expired in the store.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use super::Object;
use crate::client::{PatchKind, SharedClient, Target, WriteOptions};
use crate::stdx::clock::SharedClock;
use crate::stdx::limits::EVENT_TTL;
use crate::stdx::tasks::Tasks;

/// Capacity of the queue of unwritten events; further events are dropped.
const QUEUED_EVENTS_MAX: usize = 1_000;
/// The number of queued events among which the repeats of an Event are merged into one write.
const BATCH_EVENTS_MAX: usize = 128;
/// The number of queued Events that are written at once, so that they share a commit of the store.
const CONCURRENT_WRITES_MAX: usize = 8;
/// Capacity of each cache for Event deduplication, aggregation and rate limiting; the oldest entries are
/// evicted.
const CACHE_KEYS_MAX: usize = 4_096;
/// How often the entries of expired Events are removed from those caches.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Events of one object and reason are aggregated once they have this many distinct messages.
const SIMILAR_EVENTS_MAX: usize = 10;
/// The time window in which similar Events are aggregated into one.
const SIMILAR_WINDOW: SignedDuration = SignedDuration::from_mins(10);
/// Burst size of the Event rate limit, per involved object and reason.
const BURST_EVENTS: f64 = 25.0;
/// Seconds to refill one token in the token bucket that rate-limits Events.
const REFILL_SECONDS: f64 = 300.0;

/// The `type` of an Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventType {
    /// Informational.
    Normal,
    /// Something may be wrong.
    Warning,
}

impl EventType {
    /// The value of the `type` field.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// Records events for one component. Clones share the queue.
#[derive(Clone)]
pub struct Recorder {
    queue: mpsc::Sender<PendingEvent>,
}

struct PendingEvent {
    regarding: ObjectReference,
    kind: EventType,
    reason: String,
    message: String,
}

impl Recorder {
    /// Creates a recorder for `component`, such as "deployment-controller". `host` may be "".
    pub fn new(
        client: SharedClient,
        clock: SharedClock,
        tasks: &Tasks,
        component: &str,
        host: &str,
    ) -> Self {
        let (queue, mut receiver) = mpsc::channel(QUEUED_EVENTS_MAX);
        let source = EventSource { component: non_empty(component), host: non_empty(host) };
        let stop = tasks.stop_token();

        tasks.spawn_once(format!("events of {component}"), async move {
            let mut correlator = Correlator::new(source);
            let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
            sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);

            loop {
                let mut batch = Vec::new();
                let received = tokio::select! {
                    received = receiver.recv_many(&mut batch, BATCH_EVENTS_MAX) => received,
                    _ = sweeps.tick(), if correlator.entries() > 0 => {
                        correlator.forget_expired(clock.now());
                        continue;
                    }
                    () = stop.cancelled() => return,
                };
                if received == 0 {
                    return;
                }

                for group in concurrent_groups(correlator.observe_all(batch, clock.now())) {
                    if stop.is_cancelled() {
                        return;
                    }
                    write_group(&client, group).await;
                }
            }
        });

        Self { queue }
    }

    /// Queues an event without blocking. The event is dropped if the queue is full.
    pub fn event(
        &self,
        regarding: &ObjectReference,
        kind: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        let pending = PendingEvent {
            regarding: regarding.clone(),
            kind,
            reason: reason.to_owned(),
            message: message.into(),
        };
        if let Err(error) = self.queue.try_send(pending) {
            tracing::debug!(%error, "failed to queue an Event; dropping it");
        }
    }
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// The Event to create or patch after deduplication and aggregation.
#[derive(Clone, Debug)]
struct EventWrite {
    event: Event,
    /// Whether the Event already exists, so that only its count, time and message are patched.
    repeated: bool,
}

/// Splits writes into groups in which no object occurs twice, so that its Events stay in order.
fn concurrent_groups(writes: Vec<EventWrite>) -> Vec<Vec<EventWrite>> {
    let mut groups: Vec<Vec<EventWrite>> = Vec::new();
    for write in writes {
        match groups.last_mut() {
            Some(group) if may_join(group, &write) => group.push(write),
            _ => groups.push(vec![write]),
        }
    }
    groups
}

fn may_join(group: &[EventWrite], write: &EventWrite) -> bool {
    let name = &write.event.involved_object.name;
    group.len() < CONCURRENT_WRITES_MAX
        && group.iter().all(|other| other.event.involved_object.name != *name)
}

async fn write_group(client: &SharedClient, group: Vec<EventWrite>) {
    let writes = join_all(group.into_iter().map(|write| create_or_patch_event(client, write)));
    writes.await;
}

async fn create_or_patch_event(client: &SharedClient, write: EventWrite) {
    let event = &write.event;
    if write.repeated {
        let body = json!({"count": event.count, "message": event.message,
            "lastTimestamp": event.last_timestamp});
        let options = WriteOptions::default();
        match client.patch(&event.target(), PatchKind::Merge, body, &options).await {
            // The Event has expired: recreate it with its count.
            Err(status) if status.is_not_found() => {}
            Err(status) => return tracing::debug!(error = %status, "failed to update event"),
            Ok(_) => return,
        }
    }

    let target = Target::all(&Event::gvr(), event.namespace());
    if let Err(status) = client.create(&target, event.to_value(), &WriteOptions::default()).await {
        tracing::debug!(error = %status, "failed to create event");
    }
}

/// Stands for the texts that identify an Event, an involved object or a message.
///
/// The caches hold no texts, because their entries outlive the pods that they are about by an hour. Each
/// small string would keep one of the allocator's pages in use, long after the rest of that page was freed.
/// The hash has a random key, so nobody can choose texts that collide.
type Digest = u64;

#[derive(Clone, Copy)]
struct SimilarEvents {
    /// The latest distinct messages, newest first.
    messages: [Digest; SIMILAR_EVENTS_MAX - 1],
    len: usize,
    last: Timestamp,
}

impl SimilarEvents {
    fn new(now: Timestamp) -> Self {
        Self { messages: Default::default(), len: 0, last: now }
    }

    /// Tracks a message, and returns whether there are enough distinct ones to aggregate the Events.
    fn should_aggregate(&mut self, message: Digest, now: Timestamp) -> bool {
        if now.duration_since(self.last) > SIMILAR_WINDOW {
            self.len = 0;
        }
        self.last = now;
        if self.messages[..self.len].contains(&message) {
            return false;
        }

        let is_full = self.len == self.messages.len();
        self.messages.rotate_right(1);
        self.messages[0] = message;
        self.len += usize::from(!is_full);
        is_full
    }
}

#[derive(Clone, Copy)]
struct RecordedEvent {
    /// The end of the Event's name, which follows the name of the involved object.
    name_timestamp: i128,
    count: i32,
    first: Timestamp,
    last: Timestamp,
}

#[derive(Clone, Copy)]
struct TokenBucket {
    tokens: f64,
    last: Timestamp,
}

struct Correlator {
    source: EventSource,
    /// The last timestamp used in an Event name, in nanoseconds. It strictly increases, so names are
    /// unique.
    name_timestamp: i128,
    digests: RandomState,
    /// By involved object, type and reason.
    similar: LruMap<SimilarEvents>,
    /// By those, the container and the message.
    recorded: LruMap<RecordedEvent>,
    /// By involved object, container and reason.
    buckets: LruMap<TokenBucket>,
}

impl Correlator {
    fn new(source: EventSource) -> Self {
        Self {
            source,
            name_timestamp: 0,
            digests: RandomState::new(),
            similar: LruMap::default(),
            recorded: LruMap::default(),
            buckets: LruMap::default(),
        }
    }

    fn entries(&self) -> usize {
        self.similar.len() + self.recorded.len() + self.buckets.len()
    }

    /// Forgets the Events that have not recurred within their lifetime. Most are about pods that are gone.
    fn forget_expired(&mut self, now: Timestamp) {
        let is_recent = |last: Timestamp| now.duration_since(last).unsigned_abs() < EVENT_TTL;
        self.similar.retain(|similar| is_recent(similar.last));
        self.recorded.retain(|recorded| is_recent(recorded.last));
        self.buckets.retain(|bucket| is_recent(bucket.last));
    }

    /// Returns the writes for several events, with one write for each Event.
    fn observe_all(&mut self, batch: Vec<PendingEvent>, now: Timestamp) -> Vec<EventWrite> {
        let mut writes: Vec<EventWrite> = Vec::new();
        for write in batch.into_iter().filter_map(|pending| self.observe(pending, now)) {
            let is_same = |earlier: &&mut EventWrite| earlier.event.name() == write.event.name();
            match writes.iter_mut().find(is_same) {
                Some(earlier) => earlier.event = write.event,
                None => writes.push(write),
            }
        }
        writes
    }

    fn observe(&mut self, pending: PendingEvent, now: Timestamp) -> Option<EventWrite> {
        let ObjectReference { api_version, kind, namespace, name, uid, .. } = &pending.regarding;
        let object = self.digests.hash_one((api_version, kind, namespace, name, uid));
        let path = pending.regarding.field_path.as_deref().unwrap_or("");

        // Rate-limit per container and reason, so that frequent Events cannot starve a rare warning.
        let bucket = self.digests.hash_one((object, path, &pending.reason));

        let similar_key = self.digests.hash_one((object, pending.kind.as_str(), &pending.reason));
        let similar = self.similar.entry(similar_key, || SimilarEvents::new(now));
        let detail = self.digests.hash_one(&pending.message);
        let (message, key) = if similar.should_aggregate(detail, now) {
            (format!("(combined from similar events): {}", pending.message), similar_key)
        } else {
            (pending.message, self.digests.hash_one((similar_key, path, detail)))
        };

        self.name_timestamp = now.as_nanosecond().max(self.name_timestamp + 1);
        let name_timestamp = self.name_timestamp;
        let create = || RecordedEvent { name_timestamp, count: 0, first: now, last: now };
        let recorded = self.recorded.entry(key, create);
        recorded.count = recorded.count.saturating_add(1);
        recorded.last = now;
        let RecordedEvent { name_timestamp, count, first, .. } = *recorded;
        let name = format!("{}.{name_timestamp:x}", name.as_deref().unwrap_or(""));

        // An event that is over the limit is still counted, so the next write includes it.
        if !self.take_token(bucket, now) {
            return None;
        }

        let mut event = Event {
            count: Some(count),
            first_timestamp: Some(Time(first)),
            last_timestamp: Some(Time(now)),
            message: Some(message),
            reason: Some(pending.reason),
            type_: Some(pending.kind.as_str().to_owned()),
            reporting_component: self.source.component.clone(),
            reporting_instance: self.source.host.clone(),
            source: Some(self.source.clone()),
            ..Event::default()
        };

        event.metadata.name = Some(name);
        let namespace = pending.regarding.namespace.clone();
        event.metadata.namespace = Some(namespace.unwrap_or_else(|| "default".to_owned()));
        event.involved_object = pending.regarding;

        Some(EventWrite { event, repeated: count > 1 })
    }

    fn take_token(&mut self, key: Digest, now: Timestamp) -> bool {
        let bucket = self.buckets.entry(key, || TokenBucket { tokens: BURST_EVENTS, last: now });

        let waited = now.duration_since(bucket.last).as_secs_f64().max(0.0);
        bucket.tokens = (bucket.tokens + waited / REFILL_SECONDS).min(BURST_EVENTS);
        bucket.last = now;

        if bucket.tokens < 1.0 {
            return false;
        }
        bucket.tokens -= 1.0;
        true
    }
}

/// An approximate LRU map with two generations: when the new one is full, the old one is dropped.
/// Its values are `Copy`, so they own no allocations (see [`Digest`]).
struct LruMap<V> {
    new: HashMap<Digest, V>,
    old: HashMap<Digest, V>,
}

impl<V> Default for LruMap<V> {
    fn default() -> Self {
        Self { new: HashMap::new(), old: HashMap::new() }
    }
}

impl<V: Copy> LruMap<V> {
    fn entry(&mut self, key: Digest, create: impl FnOnce() -> V) -> &mut V {
        if self.new.len() >= CACHE_KEYS_MAX / 2 && !self.new.contains_key(&key) {
            self.old = std::mem::take(&mut self.new);
        }
        let old = self.old.remove(&key);
        self.new.entry(key).or_insert_with(|| old.unwrap_or_else(create))
    }

    fn len(&self) -> usize {
        self.new.len() + self.old.len()
    }

    /// Removes the values that `keep` rejects, and frees their space.
    fn retain(&mut self, keep: impl Fn(&V) -> bool) {
        for generation in [&mut self.new, &mut self.old] {
            generation.retain(|_, value| keep(value));
            generation.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending_event(message: &str) -> PendingEvent {
        let regarding = ObjectReference {
            kind: Some("Pod".to_owned()),
            namespace: Some("ns".to_owned()),
            name: Some("p".to_owned()),
            ..ObjectReference::default()
        };
        let message = message.to_owned();
        PendingEvent { regarding, kind: EventType::Warning, reason: "BackOff".to_owned(), message }
    }

    fn correlator() -> Correlator {
        Correlator::new(EventSource { component: non_empty("kubelet"), host: None })
    }

    #[test]
    fn a_repeated_event_increments_the_count() {
        let mut correlator = correlator();
        let now = Timestamp::from_second(1_700_000_000).unwrap();
        let first = correlator.observe(pending_event("again"), now).unwrap();
        let later = now + SignedDuration::from_secs(5);
        let second = correlator.observe(pending_event("again"), later).unwrap();
        assert!(!first.repeated && second.repeated);
        assert_eq!(first.event.metadata.name, second.event.metadata.name);
        assert_eq!(first.event.name(), format!("p.{:x}", now.as_nanosecond()));
        assert_eq!(second.event.count, Some(2));
        assert_eq!(second.event.first_timestamp, Some(Time(now)));
        assert_eq!(second.event.last_timestamp, Some(Time(later)));
    }

    #[test]
    fn expired_events_are_forgotten_and_a_recurring_one_keeps_its_count() {
        let mut correlator = correlator();
        let start = Timestamp::from_second(1_700_000_000).unwrap();
        correlator.observe(pending_event("again"), start);
        for number in 0..3000 {
            let mut event = pending_event("once");
            event.regarding.name = Some(format!("pod-{number}"));
            correlator.observe(event, start);
        }
        correlator.observe(pending_event("again"), start + EVENT_TTL / 2);

        correlator.forget_expired(start + EVENT_TTL / 2);
        assert_eq!(correlator.entries(), 3 * 3001);

        correlator.forget_expired(start + EVENT_TTL);
        assert_eq!(correlator.entries(), 3);
        assert!(correlator.recorded.new.capacity() + correlator.recorded.old.capacity() < 8);
        let write = correlator.observe(pending_event("again"), start + EVENT_TTL).unwrap();
        assert_eq!(write.event.count, Some(3));
    }

    #[test]
    fn queued_repeats_are_written_once() {
        let batch = (0..40).map(|number| pending_event(&format!("try {number}"))).collect();
        let writes = correlator().observe_all(batch, Timestamp::UNIX_EPOCH);
        assert_eq!(writes.len(), 10);
        assert_eq!((writes[9].event.count, writes[9].repeated), (Some(16), false));
    }

    #[test]
    fn similar_events_are_aggregated_and_rate_limited() {
        let mut correlator = correlator();
        let now = Timestamp::from_second(1_700_000_000).unwrap();
        let mut written = Vec::new();
        for number in 0..40 {
            written.extend(correlator.observe(pending_event(&format!("try {number}")), now));
        }
        assert_eq!(written.len(), 25);
        let combined = written.iter().filter(|write| {
            write.event.message.as_deref().unwrap().starts_with("(combined from similar events): ")
        });
        assert_eq!(combined.count(), 25 - 9);
        assert_eq!(written[24].event.count, Some(16));
        let later = now + SignedDuration::from_secs(300);
        assert!(correlator.observe(pending_event("more"), later).is_some());
        assert!(correlator.observe(pending_event("more"), later).is_none());
    }

    #[test]
    fn events_that_differ_in_any_part_are_counted_apart() {
        let changes: [fn(&mut PendingEvent); 7] = [
            |_| {},
            |event| event.kind = EventType::Normal,
            |event| event.reason.push('x'),
            |event| event.message.push('x'),
            |event| event.regarding.uid = non_empty("new"),
            |event| event.regarding.namespace = non_empty("other"),
            |event| event.regarding.field_path = non_empty("spec.containers{web}"),
        ];

        let mut correlator = correlator();
        for count in 1..=2 {
            for change in changes {
                let mut event = pending_event("again");
                change(&mut event);
                let write = correlator.observe(event, Timestamp::UNIX_EPOCH).unwrap();
                assert_eq!(write.event.count, Some(count));
            }
        }
    }

    #[test]
    fn only_events_of_different_objects_are_written_at_once() {
        let writes = "aababcdefghij".chars().map(|name| {
            let mut event = Event::default();
            event.involved_object.name = Some(name.to_string());
            EventWrite { event, repeated: false }
        });

        let groups = concurrent_groups(writes.collect());
        assert_eq!(Vec::from_iter(groups.iter().map(Vec::len)), [1, 2, 8, 2]);
    }
}
