//! A work queue with deduplication, delays and per-key exponential backoff, like client-go's `workqueue`.
//! A key is processed by one worker at a time.
//!
//! It holds keys, not events: a worker reads the latest state, so many changes cost one reconcile. When
//! the queue is full, new keys are dropped; the next resync enqueues them again.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::batching::Load;
use super::queue_metrics::{self, QueueStats, QueueStatsSource};
use crate::stdx::tasks::backoff::Backoff;

/// Maximum number of keys in the work queue. Ready and delayed keys are limited separately.
pub const QUEUE_KEYS_MAX: usize = 200_000;
/// The default backoff for failed keys.
pub const RETRY: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(60));
/// The maximum requeue delay: 100 years. User-specified delays could otherwise overflow an `Instant`.
pub const DELAY_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);
/// The number of keys for which an idle queue keeps memory.
const IDLE_CAPACITY: usize = 32;
/// While other keys are ready, a key of a resync is enqueued once for this many of them.
const KEYS_PER_RESYNC_KEY: usize = 4;

struct State<K> {
    ready: VecDeque<K>,
    /// The keys of a resync that are not enqueued yet.
    resync: VecDeque<K>,
    /// How many keys workers have taken.
    taken: usize,
    /// The work queue's dirty set, as in client-go: all keys that need processing, including those
    /// re-added while a worker processes them. The value is when the key was added.
    dirty: HashMap<K, Instant>,
    /// The keys that workers have, and since when.
    processing: HashMap<K, Instant>,
    delayed: BTreeSet<(Instant, K)>,
    due: HashMap<K, Instant>,
    failures: HashMap<K, u32>,
    adds: u64,
    retries: u64,
}

struct SharedQueueState<K> {
    state: Mutex<State<K>>,
    load: Mutex<Load>,
    wake: Notify,
    retry: Backoff,
    /// The name in the metrics. A queue without one has none.
    name: Option<&'static str>,
}

impl<K: Send> QueueStatsSource for SharedQueueState<K> {
    fn stats(&self) -> QueueStats {
        let state = self.state.lock();
        let ages = state.processing.values().map(Instant::elapsed);
        QueueStats {
            adds: state.adds,
            retries: state.retries,
            depth: state.dirty.len() + state.resync.len(),
            unfinished: ages.clone().sum(),
            longest_running: ages.max().unwrap_or_default(),
        }
    }
}

/// A handle to a work queue. Clones share the queue.
pub struct Queue<K> {
    inner: Arc<SharedQueueState<K>>,
}

impl<K> Clone for Queue<K> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

impl<K: Clone + Ord + Hash> Default for Queue<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Clone + Ord + Hash> Queue<K> {
    /// Creates a queue with the default backoff, [`RETRY`].
    pub fn new() -> Self {
        Self::with_retry(RETRY)
    }

    /// Creates a queue with a custom backoff.
    pub(crate) fn with_retry(retry: Backoff) -> Self {
        Self::with_retry_and_name(retry, None)
    }

    /// Like [`Self::new`], for a queue that has the `workqueue_*` metrics.
    pub(crate) fn named(name: &'static str) -> Self
    where
        K: Send + 'static,
    {
        let queue = Self::with_retry_and_name(RETRY, Some(name));
        let source: Arc<dyn QueueStatsSource> = queue.inner.clone();
        queue_metrics::register(name, Arc::downgrade(&source));
        queue
    }

    fn with_retry_and_name(retry: Backoff, name: Option<&'static str>) -> Self {
        let state = State {
            ready: VecDeque::new(),
            resync: VecDeque::new(),
            taken: 0,
            dirty: HashMap::new(),
            processing: HashMap::new(),
            delayed: BTreeSet::new(),
            due: HashMap::new(),
            failures: HashMap::new(),
            adds: 0,
            retries: 0,
        };

        Self {
            inner: Arc::new(SharedQueueState {
                state: Mutex::new(state),
                load: Mutex::default(),
                wake: Notify::new(),
                retry,
                name,
            }),
        }
    }

    /// Enqueues a key, unless it is already queued.
    pub fn add(&self, key: K) {
        if self.inner.state.lock().enqueue(key) {
            self.inner.wake.notify_one();
        }
    }

    /// Enqueues the keys of a resync one by one, so that keys which are added later need not wait for them.
    /// They are left out if the previous resync is still under way.
    pub(super) fn resync(&self, keys: Vec<K>) {
        let mut state = self.inner.state.lock();
        if state.resync.is_empty() {
            state.resync = keys.into();
        }
        drop(state);
        self.inner.wake.notify_one();
    }

    /// Whether events are being batched.
    pub(super) fn is_busy(&self) -> bool {
        self.inner.load.lock().is_overdrawn()
    }

    /// Enqueues a key for a frequent kind of event: at once, unless the load is high (see
    /// [`super::batching`]).
    pub(crate) fn add_batched(&self, key: K) {
        let delay = self.inner.load.lock().delay_of_event();
        self.add_after(key, delay);
    }

    /// Adds a reconcile that handled this many objects to the load.
    pub(super) fn record_objects(&self, objects: usize) {
        self.inner.load.lock().record_objects(objects);
    }

    /// Enqueues a key after a delay. If it is already scheduled, the earlier time wins.
    pub fn add_after(&self, key: K, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }

        let mut state = self.inner.state.lock();
        let at = Instant::now() + delay.min(DELAY_MAX);
        match state.due.get(&key).copied() {
            Some(scheduled) if scheduled <= at => return,
            Some(scheduled) => {
                state.delayed.remove(&(scheduled, key.clone()));
            }
            None if state.due.len() >= QUEUE_KEYS_MAX => return,
            None => {}
        }

        state.due.insert(key.clone(), at);
        state.delayed.insert((at, key));
        drop(state);
        self.inner.wake.notify_one();
    }

    /// Cancels [`Self::add_after`] for a key.
    pub(crate) fn cancel_delay(&self, key: &K) {
        let mut state = self.inner.state.lock();
        if let Some((key, at)) = state.due.remove_entry(key) {
            state.delayed.remove(&(at, key));
        }
    }

    /// Counts a failure and requeues the key with backoff. Returns the delay.
    pub(crate) fn retry(&self, key: K) -> Duration {
        let failures = {
            let mut state = self.inner.state.lock();
            state.retries += 1;
            let failures = state.failures.entry(key.clone()).or_default();
            *failures = failures.saturating_add(1);
            *failures
        };

        let delay = self.inner.retry.delay(failures);
        self.add_after(key, delay);
        delay
    }

    /// Resets a key's backoff.
    pub fn forget(&self, key: &K) {
        self.inner.state.lock().failures.remove(key);
    }

    /// The number of consecutive failures of a key.
    pub fn failures(&self, key: &K) -> u32 {
        self.inner.state.lock().failures.get(key).copied().unwrap_or(0)
    }

    /// Waits for the next key. No other worker receives it until [`Queue::done`] is called.
    pub async fn next(&self) -> K {
        loop {
            let wake = self.inner.wake.notified();
            let due = {
                let mut state = self.inner.state.lock();
                let now = Instant::now();
                state.enqueue_due_keys(now);
                state.enqueue_resync_key();
                if let Some(key) = state.ready.pop_front() {
                    state.taken = state.taken.wrapping_add(1);
                    let added = state.dirty.remove(&key);
                    state.processing.insert(key.clone(), now);

                    let more = !state.ready.is_empty()
                        || !state.resync.is_empty()
                        || !state.delayed.is_empty();
                    drop(state);

                    if let Some((name, added)) = self.inner.name.zip(added) {
                        queue_metrics::record_wait(name, now - added);
                    }

                    if more {
                        // Wake another worker, in case this worker consumed the wake-up for another ready
                        // key.
                        self.inner.wake.notify_one();
                    }
                    return key;
                }

                state.delayed.first().map(|(at, _)| *at)
            };

            match due {
                Some(at) => tokio::select! {
                    () = wake => {}
                    () = tokio::time::sleep_until(at) => {}
                },
                None => wake.await,
            }
        }
    }

    /// Marks a key as processed, and requeues it if it was added in the meantime.
    pub fn done(&self, key: &K) {
        let mut state = self.inner.state.lock();
        let started = state.processing.remove(key);

        let is_dirty = state.dirty.contains_key(key);
        if is_dirty {
            state.ready.push_back(key.clone());
        } else if state.ready.is_empty() {
            state.release_spare_capacity();
        }
        drop(state);

        if is_dirty {
            self.inner.wake.notify_one();
        }
        if let Some((name, started)) = self.inner.name.zip(started) {
            queue_metrics::record_work(name, started.elapsed());
        }
    }
}

impl<K: Clone + Ord + Hash> State<K> {
    fn enqueue(&mut self, key: K) -> bool {
        if self.dirty.contains_key(&key) {
            return false;
        }
        if self.dirty.len() >= QUEUE_KEYS_MAX {
            return false;
        }

        self.adds += 1;
        self.dirty.insert(key.clone(), Instant::now());
        if self.processing.contains_key(&key) {
            return false;
        }

        self.ready.push_back(key);
        true
    }

    /// Frees the memory that a burst of keys, such as a resync, has left in empty collections.
    fn release_spare_capacity(&mut self) {
        self.ready.shrink_to(IDLE_CAPACITY);
        if self.dirty.is_empty() {
            self.dirty.shrink_to(IDLE_CAPACITY);
        }
        if self.due.is_empty() {
            self.due.shrink_to(IDLE_CAPACITY);
        }
    }

    fn enqueue_resync_key(&mut self) {
        let mut has_turn = self.ready.is_empty() || self.taken.is_multiple_of(KEYS_PER_RESYNC_KEY);
        while has_turn && let Some(key) = self.resync.pop_front() {
            self.enqueue(key);
            has_turn = self.ready.is_empty();
            if self.resync.is_empty() {
                self.resync = VecDeque::new();
            }
        }
    }

    fn enqueue_due_keys(&mut self, now: Instant) {
        while let Some((at, _)) = self.delayed.first()
            && *at <= now
            && let Some((_, key)) = self.delayed.pop_first()
        {
            self.due.remove(&key);
            self.enqueue(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn keys_are_deduplicated_and_never_processed_concurrently() {
        let queue = Queue::new();
        queue.add("a");
        queue.add("a");
        queue.add("b");
        assert_eq!(queue.next().await, "a");
        queue.add("a");
        assert_eq!(queue.next().await, "b");
        let early = tokio::time::timeout(Duration::from_secs(1), queue.next()).await;
        assert!(early.is_err(), "a is still being processed");
        queue.done(&"a");
        assert_eq!(queue.next().await, "a");
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_delay_gives_way_to_a_later_one() {
        let queue = Queue::new();
        let start = Instant::now();
        queue.add_after("a", Duration::from_secs(3));
        queue.cancel_delay(&"a");
        queue.add_after("a", Duration::from_secs(9));

        assert_eq!(queue.next().await, "a");
        assert_eq!(start.elapsed().as_secs(), 9);
    }

    #[tokio::test(start_paused = true)]
    async fn delays_keep_the_earliest_time_and_grow_with_failures() {
        let exact = Backoff { jitter: 0.0, ..RETRY };
        let queue = Queue::with_retry(exact);
        let start = Instant::now();
        queue.add_after("a", Duration::from_secs(9));
        queue.add_after("a", Duration::from_secs(3));
        queue.add_after("a", Duration::from_secs(5));
        assert_eq!(queue.next().await, "a");
        assert_eq!(start.elapsed().as_secs(), 3);
        queue.done(&"a");
        let late = tokio::time::timeout(Duration::from_secs(60), queue.next()).await;
        assert!(late.is_err());
        assert_eq!(queue.retry("a"), Duration::from_millis(5));
        assert_eq!(queue.retry("a"), Duration::from_millis(10));
        queue.forget(&"a");
        assert_eq!(queue.retry("a"), Duration::from_millis(5));
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_queue_frees_the_memory_of_a_burst() {
        let queue = Queue::new();
        (0..5000).for_each(|key| queue.add_after(key, Duration::from_secs(1)));
        for _ in 0..5000 {
            queue.done(&queue.next().await);
        }
        let state = queue.inner.state.lock();
        let capacities = [state.ready.capacity(), state.dirty.capacity(), state.due.capacity()];
        assert!(capacities.iter().all(|it| *it <= 2 * IDLE_CAPACITY), "{capacities:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_resync_neither_delays_other_keys_nor_starves() {
        let queue = Queue::new();
        queue.resync((0..5000).collect());
        assert_eq!(queue.next().await, 0);
        queue.add(9000);
        assert_eq!(queue.next().await, 9000);
        let mut resynced = 0;
        for key in 10_000..10_100 {
            queue.add(key);
            resynced += usize::from(queue.next().await < 5000);
        }
        assert!((15..=25).contains(&resynced), "{resynced}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_overflowing_delay_is_clamped() {
        let queue = Queue::new();
        queue.add_after("a", Duration::MAX);
        queue.add_after("a", Duration::from_secs(3));
        assert_eq!(queue.next().await, "a");
    }

    #[tokio::test(start_paused = true)]
    async fn every_waiting_worker_is_woken() {
        let queue = Queue::new();
        let work = async { tokio::join!(queue.next(), queue.next(), queue.next()) };
        let feed = async {
            queue.add(1);
            queue.add(2);
            queue.add(3);
        };
        let ((a, b, c), ()) = tokio::join!(work, feed);
        assert_eq!(BTreeSet::from([a, b, c]).len(), 3);
    }
}
