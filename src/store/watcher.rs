//! Watches: each watcher reads the history of the published state behind a cursor of its own.
//!
//! Why no queue per watcher: history is the one bounded buffer, shared by all, so a slow watcher
//! costs nothing but its cursor, and a watcher cannot be skipped: either history still reaches its
//! cursor, or it ends with [`Error::Compacted`] once. The hub knows whom to wake: watchers of the same
//! range share a group, and a change wakes the groups whose range holds its key. A group also keeps the
//! revisions of those changes, so that history which passes by a quiet range ends no watch of it.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

use super::error::Error;
use super::shared::Shared;
use super::state::machine::{Space, State};
use super::txn::{Event, KeyRange, Keyspace};

/// Most events of one batch: the task that sends them yields between batches.
const BATCH_EVENTS_MAX: usize = 1_000;

/// Fewer ranges than this are never swept.
const SWEEP_RANGES_MIN: usize = 64;

/// The watchers of one range.
struct Group {
    keyspace: Keyspace,
    range: KeyRange,
    wake: Arc<Notify>,
    /// The last batch that woke it: once is enough.
    batch: AtomicU64,
    past: Mutex<Past>,
}

/// When a range has changed.
struct Past {
    /// The last change that history has forgotten, or may have: those before the group's first watcher
    /// nobody has counted.
    lost: u64,
    /// The revisions of all later ones.
    changes: VecDeque<u64>,
}

impl Past {
    fn forget(&mut self, compacted: u64) {
        while let Some(revision) = self.changes.front().filter(|revision| **revision <= compacted) {
            self.lost = *revision;
            self.changes.pop_front();
        }
    }
}

/// Whom to wake.
#[derive(Default)]
pub(super) struct Hub {
    groups: Mutex<Groups>,
    /// The revisions up to which the groups know all changes.
    known: [AtomicU64; 3],
}

#[derive(Default)]
struct Groups {
    /// Ranges of one key.
    keys: [HashMap<Bytes, Weak<Group>>; 3],
    /// Prefix ranges, found by cutting a changed key to each length that occurs.
    prefixes: [HashMap<Bytes, Weak<Group>>; 3],
    /// The lengths of all prefixes.
    lengths: BTreeSet<usize>,
    /// Every other range.
    others: Vec<Weak<Group>>,
    /// How many ranges there may be before those that nobody watches are forgotten.
    sweep_at: usize,
    /// Batches published so far.
    batch: u64,
    closed: bool,
}

/// One state's changes on their way to the groups.
struct Round<'a> {
    state: &'a State,
    batch: u64,
    woken: Vec<Arc<Group>>,
}

impl Round<'_> {
    fn tell(&mut self, group: Arc<Group>, revision: u64) {
        let mut past = group.past.lock();
        past.changes.push_back(revision);
        if group.batch.swap(self.batch, Ordering::Relaxed) != self.batch {
            past.forget(self.state.space(group.keyspace).compacted);
            drop(past);
            self.woken.push(group);
        }
    }
}

impl Hub {
    fn join(&self, keyspace: Keyspace, range: &KeyRange) -> Arc<Group> {
        let mut groups = self.groups.lock();
        if let Some(group) = groups.find(keyspace, range) {
            return group;
        }
        groups.sweep();
        let group = Arc::new(Group {
            keyspace,
            range: range.clone(),
            wake: Arc::new(Notify::new()),
            batch: AtomicU64::new(0),
            past: Mutex::new(Past {
                lost: self.known[keyspace.index()].load(Ordering::Acquire),
                changes: VecDeque::new(),
            }),
        });
        let member = Arc::downgrade(&group);
        if range.is_key() {
            groups.keys[keyspace.index()].insert(range.start.clone(), member);
        } else if range.is_prefix() {
            groups.prefixes[keyspace.index()].insert(range.start.clone(), member);
            groups.lengths.insert(range.start.len());
        } else {
            groups.others.push(member);
        }
        group
    }

    /// Wakes the watchers of what changed, given by revision and key. The state that holds the events
    /// is published before.
    pub(super) fn publish<'a>(
        &self,
        state: &State,
        events: impl Iterator<Item = (Keyspace, u64, &'a [u8])>,
    ) {
        let mut groups = self.groups.lock();
        groups.batch += 1;
        let mut round = Round { state, batch: groups.batch, woken: Vec::new() };
        for (keyspace, revision, key) in events {
            if let Some(group) = groups.keys[keyspace.index()].get(key).and_then(Weak::upgrade) {
                round.tell(group, revision);
            }
            let prefixes = &groups.prefixes[keyspace.index()];
            for length in groups.lengths.iter().take_while(|length| **length <= key.len()) {
                if let Some(group) = prefixes.get(&key[..*length]).and_then(Weak::upgrade) {
                    round.tell(group, revision);
                }
            }
            let others = groups.others.iter().filter_map(Weak::upgrade);
            others
                .filter(|group| group.keyspace == keyspace && group.range.contains(key))
                .for_each(|group| round.tell(group, revision));
        }
        let mut some_waited = false;
        for (known, space) in self.known.iter().zip(&state.spaces) {
            some_waited |= known.swap(space.revision, Ordering::AcqRel) < space.compacted;
        }
        // Who found less known than forgotten waits for this, whether or not its range has changed now.
        match some_waited {
            true => groups.all().for_each(|group| group.wake.notify_waiters()),
            false => round.woken.iter().for_each(|group| group.wake.notify_waiters()),
        }
    }

    /// Takes note of a state that did not come change by change, and wakes whom
    /// it concerns.
    pub(super) fn replace(&self, state: &State) {
        let known = self.known.each_ref().map(|known| known.load(Ordering::Acquire));
        for group in self.groups.lock().all() {
            let compacted = state.space(group.keyspace).compacted;
            if compacted > known[group.keyspace.index()] {
                *group.past.lock() = Past { lost: compacted, changes: VecDeque::new() };
            }
        }
        let news = Keyspace::ALL.into_iter().flat_map(|keyspace| {
            let behind = (known[keyspace.index()] + 1, 0);
            let events = state.space(keyspace).history.range(behind..);
            events.map(move |(place, event)| (keyspace, place.0, &event.entry.key[..]))
        });
        self.publish(state, news);
    }

    /// The last change of a group's range that history up to `compacted` has forgotten; `None` while
    /// not all of them are known.
    fn last_lost(&self, group: &Group, compacted: u64) -> Option<u64> {
        if self.known[group.keyspace.index()].load(Ordering::Acquire) < compacted {
            return None;
        }
        let mut past = group.past.lock();
        past.forget(compacted);
        Some(past.lost)
    }

    /// Wakes everyone, also for the end.
    pub(super) fn wake_all(&self, closed: bool) {
        let mut groups = self.groups.lock();
        groups.closed |= closed;
        groups.all().for_each(|group| group.wake.notify_waiters());
    }

    fn is_closed(&self) -> bool {
        self.groups.lock().closed
    }

    /// How many ranges are watched.
    pub(super) fn ranges(&self) -> usize {
        self.groups.lock().all().count()
    }
}

impl Groups {
    fn all(&self) -> impl Iterator<Item = Arc<Group>> {
        let hashed = self.keys.iter().chain(&self.prefixes).flat_map(HashMap::values);
        hashed.chain(&self.others).filter_map(Weak::upgrade)
    }

    fn find(&self, keyspace: Keyspace, range: &KeyRange) -> Option<Arc<Group>> {
        if range.is_key() {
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

    /// Forgets ranges that nobody watches any more, whenever there are twice as many as were left
    /// the last time: a hundred thousand watchers that come one by one must not look at all each.
    fn sweep(&mut self) {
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

/// The changes of a range, each once and in order.
pub struct Watcher {
    shared: Arc<Shared>,
    group: Arc<Group>,
    /// Every change of the range up to and including this revision has been handed out.
    cursor: u64,
    ended: bool,
}

impl Watcher {
    pub(super) fn new(
        shared: Arc<Shared>,
        keyspace: Keyspace,
        range: KeyRange,
        after: u64,
    ) -> Result<Self, Error> {
        let group = shared.hub.join(keyspace, &range);
        let state = shared.state.load();
        let space = state.space(keyspace);
        let cursor = if after == 0 { space.revision } else { after };
        if cursor < space.compacted {
            return Err(Error::Compacted { requested: cursor, oldest: space.compacted });
        }
        drop(state);
        Ok(Self { shared, group, cursor, ended: false })
    }

    /// The next changes, at least one; `None` once the store has stopped or after an error.
    /// Safe to cancel: what was not returned is returned next time.
    pub async fn next(&mut self) -> Option<Result<Vec<Event>, Error>> {
        loop {
            if self.ended {
                return None;
            }
            let group = self.group.clone();
            let woken = group.wake.notified();
            tokio::pin!(woken);
            // Registered before looking, so a change between the look and the wait is not missed.
            woken.as_mut().enable();
            match self.take() {
                Ok(events) if events.is_empty() => {}
                Ok(events) => return Some(Ok(events)),
                Err(error) => {
                    self.ended = true;
                    return Some(Err(error));
                }
            }
            if self.shared.hub.is_closed() {
                self.ended = true;
                return None;
            }
            woken.await;
        }
    }

    /// Resolves once something may have happened in the range after this call, or the store has
    /// stopped. For who keeps many watchers in one task: call this, then [`Self::take`], then wait.
    pub fn news(&self) -> OwnedNotified {
        self.group.wake.clone().notified_owned()
    }

    /// The changes that are there already, perhaps none; never waits.
    pub fn take(&mut self) -> Result<Vec<Event>, Error> {
        let state = self.shared.state.load_full();
        self.take_from(&state)
    }

    fn take_from(&mut self, state: &State) -> Result<Vec<Event>, Error> {
        let space = state.space(self.group.keyspace);
        let mut events: Vec<Event> = Vec::new();
        if !self.keep_up(space)? || self.cursor >= space.revision {
            return Ok(events);
        }
        for ((revision, _), event) in space.history.range((self.cursor + 1, 0)..) {
            // A batch ends between revisions, never inside one: a transaction is seen whole.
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

    /// Moves the cursor to where history begins now, if the range has not changed in between. False:
    /// that will be known in a moment, and who has missed something is woken then.
    fn keep_up(&mut self, space: &Space) -> Result<bool, Error> {
        if self.cursor >= space.compacted {
            return Ok(true);
        }
        let Some(lost) = self.shared.hub.last_lost(&self.group, space.compacted) else {
            return Ok(false);
        };
        if lost > self.cursor {
            return Err(Error::Compacted { requested: self.cursor, oldest: space.compacted });
        }
        self.cursor = space.compacted;
        Ok(true)
    }

    /// The revision up to which every change of the range has been handed out: what a bookmark may
    /// say. It moves on over changes of other keys, and stands still while some of this range wait.
    pub fn progress(&mut self) -> u64 {
        let state = self.shared.state.load_full();
        let space = state.space(self.group.keyspace);
        if self.keep_up(space).is_ok_and(|known| known) && self.cursor < space.revision {
            let waiting = space.history.range((self.cursor + 1, 0)..);
            let mut waiting =
                waiting.filter(|(_, event)| self.group.range.contains(&event.entry.key));
            self.cursor = match waiting.next() {
                Some(((revision, _), _)) => revision - 1,
                None => space.revision,
            };
        }
        self.cursor
    }
}
