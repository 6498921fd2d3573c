//! Watches. Each watcher reads the history of the published state from its own cursor.
//!
//! There is no queue per watcher. History is the one bounded buffer that all share, so a slow watcher
//! costs only its cursor and never misses an event: either history still covers its cursor, or it ends
//! with [`Error::Compacted`].
//!
//! Watchers of the same range share a group, and an event wakes the groups whose range contains its key.
//! A group also records the revisions of its events. Its watchers therefore do not read the events of other
//! ranges, and compaction does not end a watch on a range that has not changed.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

use super::error::Error;
use super::shared::SharedStoreState;
use super::state::machine::{EventId, KeyspaceState, State};
use super::txn::{Event, KeyRange, Keyspace};

/// The maximum number of watch events returned at once.
const BATCH_EVENTS_MAX: usize = 1_000;

/// Finding an event by its revision costs about as much as iterating over this many events.
const LOOKUP_COST_EVENTS: u64 = 8;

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
    /// at which the range was first watched, and moves back when a watch resumes from an earlier one.
    last_compacted: u64,
    /// The revisions of the watched range's changes after `last_compacted`, in ascending order.
    changes: VecDeque<u64>,
}

impl ChangeLog {
    fn push(&mut self, revision: u64) {
        // A transaction can change several keys in one revision, and a snapshot can repeat revisions.
        while self.changes.back().is_some_and(|last| *last >= revision) {
            self.changes.pop_back();
        }
        if revision > self.last_compacted {
            self.changes.push_back(revision);
        }
    }

    fn compact(&mut self, compacted: u64) {
        while let Some(revision) = self.changes.front().filter(|revision| **revision <= compacted) {
            self.last_compacted = *revision;
            self.changes.pop_front();
        }
    }
}

impl WatchGroup {
    /// Extends the change log back to `after`, which must not be compacted in `space`. All watches that
    /// resume on this range, as after a restart, share one pass over the history.
    fn extend_change_log(&self, space: &KeyspaceState, after: u64) {
        let until = self.change_log.lock().last_compacted;
        if until <= after || until > space.revision {
            return;
        }

        // The log is not locked meanwhile, because the apply thread would wait for it.
        let earlier = changes_newest_first(space, &self.range, after, until);

        let mut change_log = self.change_log.lock();
        if change_log.last_compacted == until {
            earlier.into_iter().for_each(|revision| change_log.changes.push_front(revision));
            change_log.last_compacted = after;
        }
    }
}

/// Iterates over the events of one revision.
pub(super) fn events_at(
    space: &KeyspaceState,
    revision: u64,
) -> impl Iterator<Item = (&EventId, &Event)> {
    space.history.range((revision, 0)..).take_while(move |(event_id, _)| event_id.0 == revision)
}

/// Returns the revisions above `after`, up to and including `until`, at which `range` changed.
fn changes_newest_first(
    space: &KeyspaceState,
    range: &KeyRange,
    after: u64,
    mut until: u64,
) -> Vec<u64> {
    let mut changes = Vec::new();

    // The versions of a single key link to each other, back to its creation.
    let current = space.map.get(&range.start).filter(|_| range.is_single_key());
    let mut version = current.map(|current| current.header());
    while let Some(entry) = version {
        if entry.mod_revision <= after {
            return changes;
        }
        if entry.mod_revision <= until {
            changes.push(entry.mod_revision);
            until = entry.mod_revision - 1;
        }
        let written =
            events_at(space, entry.mod_revision).find(|(_, event)| event.entry.key == entry.key);
        version = written.and_then(|(_, event)| event.prev.as_deref());
    }

    let linked = changes.len();
    let events = space.history.range((after + 1, 0)..).take_while(|(id, _)| id.0 <= until);
    changes
        .extend(events.filter(|(_, event)| range.contains(&event.entry.key)).map(|(id, _)| id.0));
    changes[linked..].reverse();
    changes.dedup();
    changes
}

/// All watched ranges, indexed so that an event wakes only the watchers that it affects.
#[derive(Default)]
pub(super) struct WatchRegistry {
    groups: Mutex<WatchGroupIndex>,
    /// Per keyspace, the revision up to which events have been added to the `ChangeLog` of each watched
    /// range.
    recorded: [AtomicU64; 3],
    /// The number of Raft snapshots installed since startup.
    snapshots: AtomicU64,
    closed: AtomicBool,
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
        change_log.push(revision);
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

    /// Records the events of a state installed from a Raft snapshot, and wakes all watchers.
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

        self.snapshots.fetch_add(1, Ordering::SeqCst);
        self.wake_all(false);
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

    /// Frees the compacted part of each change log. A range that no longer changes would keep it forever.
    pub(super) fn shrink_change_logs(&self, state: &State) {
        for group in self.groups.lock().all() {
            let mut change_log = group.change_log.lock();
            change_log.compact(state.keyspace_state(group.keyspace).compacted);

            let length = change_log.changes.len();
            change_log.changes.shrink_to(2 * length);
        }
    }

    /// Wakes all watchers. If `closed` is set, their watches also end.
    pub(super) fn wake_all(&self, closed: bool) {
        self.closed.fetch_or(closed, Ordering::SeqCst);
        self.groups.lock().all().for_each(|group| group.wake.notify_waiters());
    }

    /// Returns the number of Raft snapshots installed since startup.
    pub(super) fn installed_snapshots(&self) -> u64 {
        self.snapshots.load(Ordering::SeqCst)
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

            if self.is_closed() {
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

    /// Returns the events that are available now, possibly none, without waiting.
    pub fn take(&mut self) -> Result<Vec<Event>, Error> {
        self.take_up_to(BATCH_EVENTS_MAX)
    }

    /// Returns whether the store has stopped, so that no further event follows those available now.
    pub(crate) fn is_closed(&self) -> bool {
        self.shared.watchers.closed.load(Ordering::SeqCst)
    }

    /// Like [`Self::take`], but ends the batch with the revision that completes `limit` events.
    pub(crate) fn take_up_to(&mut self, limit: usize) -> Result<Vec<Event>, Error> {
        let state = self.shared.state.load_full();
        let space = state.keyspace_state(self.group.keyspace);

        let mut events: Vec<Event> = Vec::new();
        if !self.skip_compacted(space)? || self.cursor >= space.revision {
            return Ok(events);
        }

        for ((revision, _), event) in self.candidates(space, limit + 1) {
            // Never split a revision across batches, so that a transaction is seen atomically.
            let full = events.len() >= limit;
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

    /// Iterates over events after the cursor, including all those of the watched range. Few events of other
    /// ranges precede the first `wanted` changes.
    fn candidates<'a>(
        &self,
        space: &'a KeyspaceState,
        wanted: usize,
    ) -> impl Iterator<Item = (&'a EventId, &'a Event)> + use<'a> {
        let (logged, scan_after) =
            self.logged_changes(space, wanted).unwrap_or((Vec::new(), self.cursor));
        let logged = logged.into_iter().flat_map(move |revision| events_at(space, revision));
        logged.chain(space.history.range((scan_after + 1, 0)..))
    }

    /// Returns up to `wanted` revisions after the cursor at which the range changed, and the revision up to
    /// which that list is complete. Returns `None` if scanning the history is cheaper, or necessary.
    fn logged_changes(&self, space: &KeyspaceState, wanted: usize) -> Option<(Vec<u64>, u64)> {
        let behind = space.revision.saturating_sub(self.cursor);
        if behind <= LOOKUP_COST_EVENTS {
            return None;
        }

        self.group.extend_change_log(space, self.cursor);
        // A state is published before its events are recorded, and may have been replaced since.
        let recorded = &self.shared.watchers.recorded[self.group.keyspace.index()];
        let recorded = recorded.load(Ordering::Acquire).min(space.revision).max(self.cursor);

        let log = self.group.change_log.lock();
        let first = log.changes.partition_point(|revision| *revision <= self.cursor);
        let count = log.changes.partition_point(|revision| *revision <= recorded) - first;
        if self.cursor < log.last_compacted || count as u64 * LOOKUP_COST_EVENTS >= behind {
            return None;
        }

        let logged = log.changes.range(first..first + count.min(wanted)).copied().collect();
        Some((logged, if count > wanted { log.changes[first + wanted] - 1 } else { recorded }))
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
            let mut candidates = self.candidates(space, 1);
            let undelivered =
                candidates.find(|(_, event)| self.group.range.contains(&event.entry.key));
            self.cursor = match undelivered {
                Some(((revision, _), _)) => revision - 1,
                None => space.revision,
            };
        }
        self.cursor
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::stdx::tasks::Tasks;
    use crate::store::Store;
    use crate::store::{Config, Op, Txn};

    const SPACE: Keyspace = Keyspace::Kubernetes;

    /// Changes one of three rarely changed keys, and then 20 others.
    async fn write(store: &Store, random: &mut StdRng) {
        let key = format!("rare/{}", random.random_range(0..3));
        let op = if random.random_bool(0.3) { Op::delete(key) } else { Op::put(key, "v") };
        let others = (0..20).map(|number| Op::put(format!("busy/{number}"), "v"));
        store.txn(others.fold(Txn::new(SPACE).then(op), Txn::then)).await.unwrap();
    }

    #[tokio::test]
    async fn a_range_that_no_longer_changes_frees_its_compacted_log() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let config = Config { ballast_bytes: 0, ..Config::new(dir.path()) };
        let store = Store::open(config, &tasks).await.unwrap();
        let watcher = store.watch(SPACE, KeyRange::prefix("busy/"), 0).unwrap();
        write(&store, &mut StdRng::seed_from_u64(1)).await;

        let mut state = State::clone(&store.shared.state.load_full());
        store.shared.watchers.shrink_change_logs(&state);
        assert_eq!(watcher.group.change_log.lock().changes.len(), 20);

        let space = state.keyspace_state_mut(SPACE);
        space.reset_history(space.revision);
        store.shared.watchers.shrink_change_logs(&state);
        assert_eq!(watcher.group.change_log.lock().changes.capacity(), 0);
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn resumed_watchers_read_all_events_of_their_range_and_no_others() {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        let config = Config { ballast_bytes: 0, ..Config::new(dir.path()) };
        let store = Store::open(config, &tasks).await.unwrap();
        let mut random = StdRng::seed_from_u64(1);
        let mut watchers = Vec::new();
        for _ in 0..30 {
            write(&store, &mut random).await;
            let after = random.random_range(1..=store.view(SPACE).revision());
            let key = KeyRange::key(format!("rare/{}", random.random_range(0..4)));
            for range in [key, KeyRange::prefix("rare/")] {
                watchers.push((store.watch(SPACE, range, after).unwrap(), after));
            }
        }
        let state = store.shared.state.load_full();
        let space = state.keyspace_state(SPACE);
        for (mut watcher, after) in watchers {
            let range = watcher.group.range.clone();
            let all = space.history.range((after + 1, 0)..).map(|(_, event)| event);
            let wanted = all.filter(|event| range.contains(&event.entry.key));
            let expected: Vec<u64> = wanted.map(|event| event.revision).collect();
            let read = watcher.candidates(space, BATCH_EVENTS_MAX).count();
            assert!(read <= expected.len() + LOOKUP_COST_EVENTS as usize, "{range:?}: {read}");
            let bookmark = expected.first().map_or(space.revision, |first| first - 1);
            assert_eq!(watcher.progress(), bookmark);
            let batches = (0..=expected.len()).flat_map(|_| watcher.take_up_to(2).unwrap());
            let received: Vec<u64> = batches.map(|event| event.revision).collect();
            assert_eq!(received, expected, "{range:?} after {after}");
        }
        tasks.shutdown().await;
    }
}
