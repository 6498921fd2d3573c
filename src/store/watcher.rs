//! Watches. Each watcher reads the history of the published state from its own cursor.
//!
//! There is no queue per watcher. History is the one bounded buffer that all share, so a slow watcher
//! costs only its cursor and never misses an event: either history still covers its cursor, or it ends
//! with [`Error::Compacted`].
//!
//! Watchers of the same range share a group, and an event wakes the groups whose range contains its key.
//! A group also records the revisions of its events, so that compaction does not end a watch on a range
//! that has not changed.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

use super::error::Error;
use super::shared::SharedStoreState;
use super::state::machine::{KeyspaceState, State};
use super::txn::{Event, KeyRange, Keyspace};

/// The maximum number of watch events returned at once. The task that sends them yields between batches.
const BATCH_EVENTS_MAX: usize = 1_000;

/// Key ranges without watchers are only cleaned up once at least this many ranges are registered.
const SWEEP_RANGES_MIN: usize = 64;

/// The watchers of one key range, which are woken together.
struct WatchGroup {
    keyspace: Keyspace,
    range: KeyRange,
    wake: Arc<Notify>,
    /// The sequence number of the last event batch that woke these watchers, so that each batch wakes
    /// them once.
    batch: AtomicU64,
    change_log: Mutex<ChangeLog>,
}

/// The revisions at which a watched key range changed.
struct ChangeLog {
    /// The revision of the range's latest change that may have been compacted. It starts at the revision
    /// at which the range was first watched, because earlier changes are not recorded.
    last_compacted: u64,
    /// The revisions of the watched range's changes after `last_compacted`.
    changes: VecDeque<u64>,
}

impl ChangeLog {
    fn compact(&mut self, compacted: u64) {
        while let Some(revision) = self.changes.front().filter(|revision| **revision <= compacted) {
            self.last_compacted = *revision;
            self.changes.pop_front();
        }
    }
}

/// All watched ranges, indexed so that an event wakes only the watchers that it affects.
#[derive(Default)]
pub(super) struct WatchRegistry {
    groups: Mutex<WatchGroupIndex>,
    /// Per keyspace, the revision up to which events have been added to the `ChangeLog` of each watched
    /// range.
    recorded: [AtomicU64; 3],
}

#[derive(Default)]
struct WatchGroupIndex {
    /// The watchers of single keys, by keyspace and key.
    keys: [HashMap<Bytes, Weak<WatchGroup>>; 3],
    /// The watchers of key prefixes. They are looked up by truncating the changed key to each length in
    /// `lengths`.
    prefixes: [HashMap<Bytes, Weak<WatchGroup>>; 3],
    /// The distinct lengths of all watched key prefixes.
    lengths: BTreeSet<usize>,
    /// The watchers of ranges that are neither a single key nor a prefix.
    others: Vec<Weak<WatchGroup>>,
    /// The number of registered key ranges at which those without watchers are next removed.
    sweep_at: usize,
    /// The number of event batches announced to watchers so far.
    batch: u64,
    closed: bool,
}

/// Collects the watched ranges whose watchers must be woken for one batch of events.
struct WakeupCollector<'a> {
    state: &'a State,
    batch: u64,
    woken: Vec<Arc<WatchGroup>>,
}

impl WakeupCollector<'_> {
    fn record_range_change(&mut self, group: Arc<WatchGroup>, revision: u64) {
        let mut change_log = group.change_log.lock();
        change_log.changes.push_back(revision);
        if group.batch.swap(self.batch, Ordering::Relaxed) != self.batch {
            change_log.compact(self.state.keyspace_state(group.keyspace).compacted);
            drop(change_log);
            self.woken.push(group);
        }
    }
}

impl WatchRegistry {
    fn register(&self, keyspace: Keyspace, range: &KeyRange) -> Arc<WatchGroup> {
        let mut groups = self.groups.lock();
        if let Some(group) = groups.find(keyspace, range) {
            return group;
        }
        groups.remove_unwatched_ranges();
        let group = Arc::new(WatchGroup {
            keyspace,
            range: range.clone(),
            wake: Arc::new(Notify::new()),
            batch: AtomicU64::new(0),
            change_log: Mutex::new(ChangeLog {
                last_compacted: self.recorded[keyspace.index()].load(Ordering::Acquire),
                changes: VecDeque::new(),
            }),
        });
        let member = Arc::downgrade(&group);
        if range.is_single_key() {
            groups.keys[keyspace.index()].insert(range.start.clone(), member);
        } else if range.is_prefix() {
            groups.prefixes[keyspace.index()].insert(range.start.clone(), member);
            groups.lengths.insert(range.start.len());
        } else {
            groups.others.push(member);
        }
        group
    }

    /// Records events, given by revision and key, and wakes their watchers. The state that contains the
    /// events must already be published.
    pub(super) fn publish<'a>(
        &self,
        state: &State,
        events: impl Iterator<Item = (Keyspace, u64, &'a [u8])>,
    ) {
        let mut groups = self.groups.lock();
        groups.batch += 1;
        let mut dispatch = WakeupCollector { state, batch: groups.batch, woken: Vec::new() };
        for (keyspace, revision, key) in events {
            if let Some(group) = groups.keys[keyspace.index()].get(key).and_then(Weak::upgrade) {
                dispatch.record_range_change(group, revision);
            }
            let prefixes = &groups.prefixes[keyspace.index()];
            for length in groups.lengths.iter().take_while(|length| **length <= key.len()) {
                if let Some(group) = prefixes.get(&key[..*length]).and_then(Weak::upgrade) {
                    dispatch.record_range_change(group, revision);
                }
            }
            let others = groups.others.iter().filter_map(Weak::upgrade);
            others
                .filter(|group| group.keyspace == keyspace && group.range.contains(key))
                .for_each(|group| dispatch.record_range_change(group, revision));
        }
        let mut was_behind = false;
        for (recorded, space) in self.recorded.iter().zip(&state.spaces) {
            was_behind |= recorded.swap(space.revision, Ordering::AcqRel) < space.compacted;
        }
        // If history was compacted past the events recorded here, watchers are waiting to learn whether
        // they missed an event. Wake all of them, whether or not their ranges changed.
        match was_behind {
            true => groups.all().for_each(|group| group.wake.notify_waiters()),
            false => dispatch.woken.iter().for_each(|group| group.wake.notify_waiters()),
        }
    }

    /// Records the events of a state installed from a Raft snapshot, and wakes the affected watchers.
    pub(super) fn catch_up_after_snapshot(&self, state: &State) {
        let recorded = self.recorded.each_ref().map(|recorded| recorded.load(Ordering::Acquire));
        for group in self.groups.lock().all() {
            let compacted = state.keyspace_state(group.keyspace).compacted;
            if compacted > recorded[group.keyspace.index()] {
                *group.change_log.lock() =
                    ChangeLog { last_compacted: compacted, changes: VecDeque::new() };
            }
        }
        let events = Keyspace::ALL.into_iter().flat_map(|keyspace| {
            let from = (recorded[keyspace.index()] + 1, 0);
            let events = state.keyspace_state(keyspace).history.range(from..);
            events.map(move |(event_id, event)| (keyspace, event_id.0, &event.entry.key[..]))
        });
        self.publish(state, events);
    }

    /// Returns the revision of the latest change in the watched range that compacting to `compacted`
    /// discarded, or `None` if the events up to `compacted` have not all been recorded yet.
    fn last_compacted_change(&self, group: &WatchGroup, compacted: u64) -> Option<u64> {
        if self.recorded[group.keyspace.index()].load(Ordering::Acquire) < compacted {
            return None;
        }
        let mut change_log = group.change_log.lock();
        change_log.compact(compacted);
        Some(change_log.last_compacted)
    }

    /// Wakes all watchers. If `closed` is set, their watches also end.
    pub(super) fn wake_all(&self, closed: bool) {
        let mut groups = self.groups.lock();
        groups.closed |= closed;
        groups.all().for_each(|group| group.wake.notify_waiters());
    }

    fn is_closed(&self) -> bool {
        self.groups.lock().closed
    }

    /// Returns the number of watched ranges.
    pub(super) fn watched_range_count(&self) -> usize {
        self.groups.lock().all().count()
    }
}

impl WatchGroupIndex {
    fn all(&self) -> impl Iterator<Item = Arc<WatchGroup>> {
        let hashed = self.keys.iter().chain(&self.prefixes).flat_map(HashMap::values);
        hashed.chain(&self.others).filter_map(Weak::upgrade)
    }

    fn find(&self, keyspace: Keyspace, range: &KeyRange) -> Option<Arc<WatchGroup>> {
        if range.is_single_key() {
            return self.keys[keyspace.index()].get(&range.start).and_then(Weak::upgrade);
        }
        if range.is_prefix() {
            return self.prefixes[keyspace.index()].get(&range.start).and_then(Weak::upgrade);
        }
        let mut others = self.others.iter().filter_map(Weak::upgrade);
        others.find(|group| group.keyspace == keyspace && group.range == *range)
    }

    fn len(&self) -> usize {
        let hashed = self.keys.iter().chain(&self.prefixes).map(HashMap::len).sum::<usize>();
        hashed + self.others.len()
    }

    /// Removes ranges without watchers each time the number of ranges has doubled. This keeps the cost of
    /// adding a watcher amortized constant, even with 100,000 of them.
    fn remove_unwatched_ranges(&mut self) {
        if self.len() < self.sweep_at {
            return;
        }
        self.others.retain(|group| group.strong_count() > 0);
        self.keys.iter_mut().chain(&mut self.prefixes).for_each(|hashed| {
            hashed.retain(|_, group| group.strong_count() > 0);
        });
        self.sweep_at = (self.len() * 2).max(SWEEP_RANGES_MIN);
        self.lengths = self.prefixes.iter().flat_map(HashMap::keys).map(Bytes::len).collect();
    }
}

/// A watch on a key range. It delivers each event exactly once, in revision order.
pub struct Watcher {
    shared: Arc<SharedStoreState>,
    group: Arc<WatchGroup>,
    /// All events of the range up to and including this revision have been delivered.
    cursor: u64,
    ended: bool,
}

impl Watcher {
    pub(super) fn new(
        shared: Arc<SharedStoreState>,
        keyspace: Keyspace,
        range: KeyRange,
        after: u64,
    ) -> Result<Self, Error> {
        let group = shared.watchers.register(keyspace, &range);
        let state = shared.state.load();
        let space = state.keyspace_state(keyspace);
        let cursor = if after == 0 { space.revision } else { after };
        if cursor < space.compacted {
            return Err(Error::Compacted { requested: cursor, oldest: space.compacted });
        }
        drop(state);
        Ok(Self { shared, group, cursor, ended: false })
    }

    /// Waits for the next non-empty batch of events. Returns `None` after an error or once the store has
    /// stopped. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Vec<Event>, Error>> {
        loop {
            if self.ended {
                return None;
            }
            let group = self.group.clone();
            let woken = group.wake.notified();
            tokio::pin!(woken);
            // Register before checking for events, so that an event between check and wait is not missed.
            woken.as_mut().enable();
            match self.take() {
                Ok(events) if events.is_empty() => {}
                Ok(events) => return Some(Ok(events)),
                Err(error) => {
                    self.ended = true;
                    return Some(Err(error));
                }
            }
            if self.shared.watchers.is_closed() {
                self.ended = true;
                return None;
            }
            woken.await;
        }
    }

    /// Returns a future that resolves when the range may have changed after this call, or the store has
    /// stopped. To drive many watchers from one task, call this, then [`Self::take`], then await it.
    pub fn changed(&self) -> OwnedNotified {
        self.group.wake.clone().notified_owned()
    }

    // Former name, kept for compatibility.
    #[doc(hidden)]
    pub fn news(&self) -> OwnedNotified {
        self.changed()
    }

    /// Returns the events that are available now, possibly none, without waiting.
    pub fn take(&mut self) -> Result<Vec<Event>, Error> {
        let state = self.shared.state.load_full();
        self.next_event_batch(&state)
    }

    fn next_event_batch(&mut self, state: &State) -> Result<Vec<Event>, Error> {
        let space = state.keyspace_state(self.group.keyspace);
        let mut events: Vec<Event> = Vec::new();
        if !self.skip_compacted(space)? || self.cursor >= space.revision {
            return Ok(events);
        }
        for ((revision, _), event) in space.history.range((self.cursor + 1, 0)..) {
            // Never split a revision across batches, so that a transaction is seen atomically.
            let full = events.len() >= BATCH_EVENTS_MAX;
            if full && events.last().is_some_and(|last| last.revision < *revision) {
                self.cursor = revision - 1;
                return Ok(events);
            }
            if self.group.range.contains(&event.entry.key) {
                events.push(event.clone());
            }
        }
        self.cursor = space.revision;
        Ok(events)
    }

    /// Advances the watch's cursor past compacted revisions if its key range did not change in them.
    /// Returns false if that is not known yet; the watcher is woken as soon as it is.
    fn skip_compacted(&mut self, space: &KeyspaceState) -> Result<bool, Error> {
        if self.cursor >= space.compacted {
            return Ok(true);
        }
        let Some(last_compacted) =
            self.shared.watchers.last_compacted_change(&self.group, space.compacted)
        else {
            return Ok(false);
        };
        if last_compacted > self.cursor {
            return Err(Error::Compacted { requested: self.cursor, oldest: space.compacted });
        }
        self.cursor = space.compacted;
        Ok(true)
    }

    /// Returns the revision up to which all events of the range have been delivered, for use in a
    /// bookmark. It advances past changes to other keys, but not past undelivered events.
    pub fn progress(&mut self) -> u64 {
        let state = self.shared.state.load_full();
        let space = state.keyspace_state(self.group.keyspace);
        if self.skip_compacted(space).is_ok_and(|recorded| recorded) && self.cursor < space.revision
        {
            let undelivered = space.history.range((self.cursor + 1, 0)..);
            let mut undelivered =
                undelivered.filter(|(_, event)| self.group.range.contains(&event.entry.key));
            self.cursor = match undelivered.next() {
                Some(((revision, _), _)) => revision - 1,
                None => space.revision,
            };
        }
        self.cursor
    }
}
