//! An index of the events, and optionally the keys, of a key range by one value of its objects, such as a
//! pod's node.
//!
//! One task reads the store's events and extracts the value. A watch on a value is woken only by the
//! objects that have or had that value. Like a store watcher, it is a cursor into the history: the index
//! holds revisions, not objects.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

use crate::store::{Entry, Error, Event, EventKind, KeyRange, Keyspace, Store, View, Watcher};

/// Each of its events has a revision of its own, even within a transaction.
const KEYSPACE: Keyspace = Keyspace::Kubernetes;
/// The number of events that are indexed before other tasks get a turn.
const BATCH_EVENTS: usize = 64;
/// Compacted revisions are removed after this many events, or one event per value if that is more.
/// They are also removed once the last event is compacted.
const SWEEP_EVENTS_MIN: usize = 256;

/// Returns the value that an object is indexed by, if it has one.
pub(crate) type Extract = Box<dyn Fn(&Entry) -> Option<String> + Send + Sync>;

/// An event of an object that had the value before, has it afterwards, or both.
#[derive(Clone, Copy)]
struct Change {
    revision: u64,
    before: bool,
    after: bool,
}

/// The objects with one value.
#[derive(Default)]
struct Bucket {
    keys: BTreeSet<Bytes>,
    /// In ascending order of revision.
    changes: VecDeque<Change>,
    /// The revision of the latest change that was removed because it is compacted.
    last_compacted: u64,
    /// Each watch on the value holds a reference.
    wake: Arc<Notify>,
}

impl Bucket {
    fn changes_after(&self, revision: u64) -> impl Iterator<Item = Change> {
        let first = self.changes.partition_point(|change| change.revision <= revision);
        self.changes.range(first..).copied()
    }

    /// Removes compacted changes, and returns whether the bucket is still needed.
    fn sweep(&mut self, compacted: u64) -> bool {
        while let Some(change) = self.changes.front().filter(|it| it.revision <= compacted) {
            self.last_compacted = change.revision;
            self.changes.pop_front();
        }
        self.changes.shrink_to(2 * self.changes.len());
        if self.keys.is_empty() {
            // An emptied tree keeps its root, and `clear` frees it.
            self.keys.clear();
        }

        !self.changes.is_empty() || !self.keys.is_empty() || Arc::strong_count(&self.wake) > 1
    }
}

struct State {
    watcher: Watcher,
    buckets: HashMap<String, Bucket>,
    /// The buckets have all changes after this revision.
    since: u64,
    /// All events up to and including this revision are indexed.
    revision: u64,
    /// If the buckets have keys, the revision at which they were listed. Later events update them.
    listed_at: Option<u64>,
    /// The number of snapshots that the store had installed when the index was created.
    snapshots: u64,
    events_since_sweep: usize,
    /// The revision of the last event, until a sweep has removed it.
    last_event: Option<u64>,
    /// Set once the index no longer follows the store; to an error if it has missed events.
    end: Option<Result<(), Error>>,
}

impl State {
    fn finish(&mut self, end: Result<(), Error>) {
        self.end.get_or_insert(end);
        self.buckets.values().for_each(|bucket| bucket.wake.notify_waiters());
    }

    fn sweep_if_due(&mut self, compacted: u64) {
        let is_all_compacted = self.last_event.take_if(|last| *last <= compacted).is_some();
        if is_all_compacted || self.events_since_sweep >= self.buckets.len().max(SWEEP_EVENTS_MIN) {
            self.buckets.retain(|_, bucket| bucket.sweep(compacted));
            self.since = self.since.max(compacted);
            self.events_since_sweep = 0;
        }
    }

    fn apply(&mut self, event: &Event, extract: &Extract) {
        let key = &event.entry.key;
        let revision = event.revision;
        self.last_event = Some(revision);
        let updates_keys = self.listed_at.is_some_and(|listed_at| revision > listed_at);
        let (old, new) = match event.kind {
            EventKind::Put => (event.prev.as_ref(), extract(&event.entry)),
            EventKind::Delete => (Some(&event.entry), None),
        };

        // Most updates keep the value, which the keys show without a look at the old object.
        let bucket = new.as_ref().filter(|_| updates_keys).and_then(|new| self.buckets.get(new));
        let old = match bucket.is_some_and(|bucket| bucket.keys.contains(key)) {
            true => new.clone(),
            false => old.and_then(|old| extract(old)),
        };

        let stays = old == new;
        let left = old.filter(|_| !stays).map(|value| (value, true, false));
        for (value, before, after) in left.into_iter().chain(new.map(|it| (it, stays, true))) {
            let bucket = self.buckets.entry(value).or_default();
            if updates_keys && !before {
                bucket.keys.insert(key.clone());
            } else if updates_keys && !after {
                bucket.keys.remove(key);
            }
            bucket.changes.push_back(Change { revision, before, after });
            bucket.wake.notify_waiters();
        }
    }
}

/// See the module documentation. The index is current only while [`Index::follow`] runs.
pub(crate) struct Index {
    store: Store,
    extract: Extract,
    state: Mutex<State>,
}

/// Ends the watches of an index when its task ends, panics or is dropped.
struct FinishOnDrop<'a>(&'a Index);

impl Drop for FinishOnDrop<'_> {
    fn drop(&mut self) {
        self.0.state.lock().finish(Ok(()));
    }
}

impl Index {
    /// Creates an index of the events after the revision `since`.
    pub(super) fn of_events(
        store: Store,
        range: KeyRange,
        extract: Extract,
        since: u64,
    ) -> Result<Self, Error> {
        let state = State {
            watcher: store.watch(KEYSPACE, range, since)?,
            buckets: HashMap::default(),
            since,
            revision: since,
            listed_at: None,
            snapshots: store.installed_snapshots(),
            events_since_sweep: 0,
            last_event: None,
            end: None,
        };
        Ok(Self { store, extract, state: Mutex::new(state) })
    }

    /// Creates an index of the keys and the whole history. It reads every object, so it blocks.
    pub(super) fn of_objects(
        store: Store,
        range: KeyRange,
        extract: Extract,
    ) -> Result<Self, Error> {
        let snapshots = store.installed_snapshots();
        let view = store.view(KEYSPACE);
        let mut buckets = HashMap::<String, Bucket>::default();
        for entry in view.range(&range, None) {
            if let Some(value) = extract(&entry) {
                buckets.entry(value).or_default().keys.insert(entry.key.clone());
            }
        }

        let since = store.oldest_revision(KEYSPACE).min(view.revision());
        let index = Self::of_events(store, range, extract, since)?;
        let mut state = index.state.lock();
        state.buckets = buckets;
        state.listed_at = Some(view.revision());
        state.snapshots = snapshots;
        index.catch_up(&mut state, view.revision());
        drop(state);
        Ok(index)
    }

    /// Indexes one batch of events. Returns whether more may be available.
    fn advance(&self, state: &mut State) -> bool {
        if state.end.is_some() {
            return false;
        }

        let events = match state.watcher.take_up_to(BATCH_EVENTS) {
            Ok(events) => events,
            Err(error) => {
                state.finish(Err(error));
                return false;
            }
        };
        events.iter().for_each(|event| state.apply(event, &self.extract));
        state.revision = state.watcher.progress();

        state.events_since_sweep += events.len();
        state.sweep_if_due(self.store.oldest_revision(KEYSPACE));

        // A snapshot can repair corrupt objects without an event, which invalidates the keys.
        let is_stale =
            state.listed_at.is_some() && state.snapshots != self.store.installed_snapshots();
        if is_stale || (events.is_empty() && state.watcher.is_closed()) {
            state.finish(Ok(()));
        }
        !events.is_empty()
    }

    fn catch_up(&self, state: &mut State, revision: u64) {
        while state.revision < revision && self.advance(state) {}
    }

    /// Indexes events until the store stops, the index falls behind compaction, or it must be rebuilt.
    pub(super) async fn follow(&self) {
        let _finish = FinishOnDrop(self);
        loop {
            let (changed, may_have_more) = {
                let mut state = self.state.lock();
                let changed = state.watcher.changed();
                let may_have_more = self.advance(&mut state);
                if state.end.is_some() {
                    return;
                }
                (changed, may_have_more)
            };
            match may_have_more {
                true => tokio::task::yield_now().await,
                false => changed.await,
            }
        }
    }

    pub(super) fn is_store_closed(&self) -> bool {
        self.state.lock().watcher.is_closed()
    }

    /// Returns whether the index can serve a watch that starts after `revision`.
    pub(super) fn covers(&self, revision: u64) -> bool {
        let state = self.state.lock();
        state.end.is_none() && state.since <= revision
    }

    /// Returns the keys of `view` in `range` whose objects have `value`. Returns `None` if the index
    /// cannot tell, and the caller must scan.
    pub(crate) fn keys(
        &self,
        view: &View,
        range: &KeyRange,
        value: &str,
    ) -> Option<BTreeSet<Bytes>> {
        let mut state = self.state.lock();
        self.catch_up(&mut state, view.revision());
        let is_current = state.revision >= view.revision().max(state.listed_at?);
        if !is_current || state.end.is_some() || view.revision() < state.since {
            return None;
        }
        let Some(bucket) = state.buckets.get(value) else { return Some(BTreeSet::new()) };
        let from = (Bound::Included(&range.start[..]), Bound::Unbounded);
        let keys = bucket.keys.range::<[u8], _>(from).take_while(|key| range.contains(key));
        let mut keys: BTreeSet<Bytes> = keys.cloned().collect();
        let later: Vec<Change> =
            bucket.changes_after(view.revision()).filter(|it| it.before != it.after).collect();
        drop(state);
        // The index may be ahead of the view, so undo the later changes.
        for change in later.into_iter().rev() {
            let key = self.store.event_at(KEYSPACE, change.revision)?.entry.key.clone();
            if change.before && range.contains(&key) {
                keys.insert(key);
            } else {
                keys.remove(&key);
            }
        }
        Some(keys)
    }

    /// Watches the objects with `value` after the revision `after`, which the index must cover unless it is
    /// compacted.
    pub(crate) fn watch(self: &Arc<Self>, value: &str, after: u64) -> Result<IndexWatcher, Error> {
        let mut state = self.state.lock();
        let oldest = self.store.oldest_revision(KEYSPACE).max(state.since);
        if after < oldest {
            return Err(Error::Compacted { requested: after, oldest });
        }
        let wake = state.buckets.entry(value.to_owned()).or_default().wake.clone();
        Ok(IndexWatcher { index: self.clone(), value: value.into(), wake, cursor: after })
    }
}

/// A watch on the objects with one value. Its methods are those of [`Watcher`].
///
/// An object that gets the value appears as created, and one that loses it as deleted.
pub(crate) struct IndexWatcher {
    index: Arc<Index>,
    value: Box<str>,
    wake: Arc<Notify>,
    /// All events up to and including this revision have been delivered.
    cursor: u64,
}

impl IndexWatcher {
    pub(crate) fn changed(&self) -> OwnedNotified {
        self.wake.clone().notified_owned()
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.index.state.lock().end, Some(Ok(())))
    }

    /// Makes the events up to `revision` available without waiting for the index's task.
    pub(crate) fn catch_up(&self, revision: u64) {
        self.index.catch_up(&mut self.index.state.lock(), revision);
    }

    fn compacted(&self) -> Error {
        let oldest = self.index.store.oldest_revision(KEYSPACE);
        Error::Compacted { requested: self.cursor, oldest }
    }

    /// Returns up to `limit` undelivered changes, and the revision up to which that list is complete.
    fn pending(&self, limit: usize) -> Result<(Vec<Change>, u64), Error> {
        let state = self.index.state.lock();
        let bucket = state.buckets.get(&*self.value).ok_or_else(|| self.compacted())?;
        if matches!(state.end, Some(Err(_))) || bucket.last_compacted > self.cursor {
            return Err(self.compacted());
        }
        let mut changes = bucket.changes_after(self.cursor);
        let pending = changes.by_ref().take(limit).collect();
        let complete_to = changes.next().map_or(state.revision, |next| next.revision - 1);
        Ok((pending, complete_to.max(self.cursor)))
    }

    pub(crate) fn take_up_to(&mut self, limit: usize) -> Result<Vec<Event>, Error> {
        let (pending, complete_to) = self.pending(limit)?;
        let mut events = Vec::with_capacity(pending.len());
        for Change { revision, before, after } in pending {
            let event = self.index.store.event_at(KEYSPACE, revision);
            let event = event.ok_or_else(|| self.compacted())?;
            events.push(match (before, after, event.prev.clone()) {
                (false, _, _) => Event { prev: None, ..event },
                (true, false, Some(entry)) => Event { kind: EventKind::Delete, entry, ..event },
                _ => event,
            });
        }
        self.cursor = complete_to;
        Ok(events)
    }

    pub(crate) fn progress(&mut self) -> u64 {
        // The index's task is not woken by other key ranges, so its revision may be old.
        self.index.advance(&mut self.index.state.lock());
        if let Ok((_, complete_to)) = self.pending(0) {
            self.cursor = complete_to;
        }
        self.cursor
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::tasks::Tasks;
    use crate::store::{Config, Op, Txn};

    #[tokio::test]
    async fn a_deleted_object_leaves_the_index_without_further_events() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
        let extract: Extract = Box::new(|_: &Entry| Some("node".to_owned()));
        let index = Index::of_objects(store.clone(), KeyRange::prefix("pods/"), extract).unwrap();

        store.txn(Txn::new(KEYSPACE).then(Op::put("pods/a", "{}"))).await.unwrap();
        let deletion = store.txn(Txn::new(KEYSPACE).then(Op::delete("pods/a"))).await.unwrap();
        index.catch_up(&mut index.state.lock(), deletion.revision);

        let buckets_after_compaction = |revision| {
            let mut state = index.state.lock();
            state.sweep_if_due(revision);
            state.buckets.len()
        };
        assert_eq!(buckets_after_compaction(deletion.revision - 1), 1);
        assert_eq!(buckets_after_compaction(deletion.revision), 0);
        tasks.shutdown().await;
    }
}
