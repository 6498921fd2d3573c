//! etcd leases: a lease's keys are deleted together unless it is renewed in time.
//!
//! The state holds no timestamps, so a wall clock jump cannot expire a lease. It only records the log
//! index of the last grant or renewal, and each member counts the TTL from when it applied that entry.
//! The leader proposes the revocation on the condition that there was no later renewal, so a renewal in
//! flight wins. A new leader restarts all TTLs, because clients could not renew during the election.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::store::lease::Lease;
use crate::store::txn::{Event, EventKind};

/// The maximum number of leases revoked per pass.
const REVOCATIONS_PER_PASS_MAX: usize = 500;

/// All leases and their keys.
#[derive(Clone, PartialEq, Default)]
pub(crate) struct Leases {
    all: OrdMap<i64, Lease>,
    /// An index of (lease id, attached key). It is rebuilt from the keys' lease ids and not persisted.
    keys: OrdSet<(i64, Bytes)>,
}

impl Leases {
    pub(crate) fn contains(&self, id: i64) -> bool {
        self.all.contains_key(&id)
    }

    pub(crate) fn get(&self, id: i64) -> Option<Lease> {
        self.all.get(&id).copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Lease> {
        self.iter_after_id(None)
    }

    /// Iterates over the leases with an id above `id`, or over all of them.
    pub(crate) fn iter_after_id(&self, id: Option<i64>) -> impl Iterator<Item = &Lease> {
        let from = id.map_or(Bound::Unbounded, Bound::Excluded);
        self.all.range((from, Bound::Unbounded)).map(|(_, lease)| lease)
    }

    pub(crate) fn put(&mut self, lease: Lease) {
        self.all.insert(lease.id, lease);
    }

    pub(crate) fn remove(&mut self, id: i64) {
        self.all.remove(&id);
    }

    pub(crate) fn attached_keys(&self, id: i64) -> Vec<Bytes> {
        let from = self.keys.range((id, Bytes::new())..);
        from.take_while(|(lease, _)| *lease == id).map(|(_, key)| key.clone()).collect()
    }

    pub(crate) fn attach_key(&mut self, id: i64, key: &Bytes) {
        if id != 0 {
            self.keys.insert((id, key.clone()));
        }
    }

    /// Updates the index of attached keys for one event.
    pub(crate) fn update_attached_keys(&mut self, event: &Event) {
        let before = event.prev.as_ref().map_or(0, |prev| prev.lease);
        let after = if event.kind == EventKind::Put { event.entry.lease } else { 0 };
        if before != after {
            if before != 0 {
                self.keys.remove(&(before, event.entry.key.clone()));
            }
            self.attach_key(after, &event.entry.key);
        }
    }
}

/// Tracks when each lease expires according to this member's clock.
#[derive(Default)]
pub(crate) struct Lessor {
    deadlines: Mutex<LeaseDeadlines>,
    pub(crate) changed: Notify,
}

#[derive(Default)]
struct LeaseDeadlines {
    /// Applied lease grants, renewals and revocations (`None`) that the lease expiry task has not
    /// processed yet, by lease id.
    pending: HashMap<i64, Option<Lease>>,
    by_id: HashMap<i64, (Instant, Lease)>,
    due: BTreeSet<(Instant, i64)>,
}

impl LeaseDeadlines {
    fn apply_pending(&mut self, now: Instant) {
        for (id, lease) in std::mem::take(&mut self.pending) {
            self.set(id, lease, now);
        }
    }

    fn set(&mut self, id: i64, lease: Option<Lease>, now: Instant) {
        if let Some((deadline, _)) = self.by_id.remove(&id) {
            self.due.remove(&(deadline, id));
        }
        if let Some(lease) = lease {
            let deadline = now + Duration::from_secs(lease.ttl);
            self.by_id.insert(id, (deadline, lease));
            self.due.insert((deadline, id));
        }
    }
}

impl Lessor {
    /// Replaces the tracked leases with `leases`.
    pub(crate) fn load(&self, leases: &Leases) {
        let mut deadlines = self.deadlines.lock();
        *deadlines = LeaseDeadlines::default();
        deadlines.pending = leases.iter().map(|lease| (lease.id, Some(*lease))).collect();
        drop(deadlines);
        self.changed.notify_one();
    }

    /// Queues applied lease changes and wakes the lease task, which starts their TTLs.
    pub(crate) fn queue_lease_changes(&self, changes: &[(i64, Option<Lease>)]) {
        if !changes.is_empty() {
            self.deadlines.lock().pending.extend(changes.iter().copied());
            self.changed.notify_one();
        }
    }

    /// Returns a lease's remaining TTL.
    pub(crate) fn remaining_ttl(&self, id: i64) -> Option<Duration> {
        let mut deadlines = self.deadlines.lock();
        let now = Instant::now();
        deadlines.apply_pending(now);
        deadlines.by_id.get(&id).map(|(deadline, _)| deadline.saturating_duration_since(now))
    }

    /// Restarts the TTL of every lease.
    pub(crate) fn restart_all_ttls(&self) {
        let mut deadlines = self.deadlines.lock();
        let now = Instant::now();
        deadlines.apply_pending(now);
        let all: Vec<Lease> = deadlines.by_id.values().map(|(_, lease)| *lease).collect();
        all.into_iter().for_each(|lease| deadlines.set(lease.id, Some(lease), now));
    }

    /// Returns the expired leases and the earliest deadline.
    pub(crate) fn expired_and_next_deadline(&self) -> (Vec<Lease>, Option<Instant>) {
        let mut deadlines = self.deadlines.lock();
        let now = Instant::now();
        deadlines.apply_pending(now);

        let expired = deadlines
            .due
            .iter()
            .take_while(|(deadline, _)| *deadline <= now)
            .take(REVOCATIONS_PER_PASS_MAX);
        let expired =
            expired.filter_map(|(_, id)| deadlines.by_id.get(id).map(|(_, lease)| *lease));
        (expired.collect(), deadlines.due.first().map(|(deadline, _)| *deadline))
    }
}
