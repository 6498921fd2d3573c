//! The replicated state and the pure function that moves it: `apply(&mut State, Command)`.
//!
//! Why pure: two members that read the same log must hold the same bytes, so nothing here reads a
//! clock, a random source or the environment. Why persistent maps: a clone of the whole state costs
//! a few pointers, so what readers see is simply the state as it was after a log entry, and it
//! never changes under them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;

use super::condition::{broken_by, foresee};
use super::lease::{Lease, LeaseOp, Leases};
use crate::store::encoding::command::{Command, Origin};
use crate::store::error::Error;
use crate::store::txn::{
    Compare, Entry, Event, EventKind, KeyRange, Keyspace, Op, OpResult, Slot, Txn, TxnReply, splice,
};
use crate::store::view::View;

/// How many request ids are remembered; an older repeat would be applied again, so a forwarder
/// must give up long before that many other writes.
pub(crate) const REQUESTS_KEPT_MAX: usize = 10_000;
/// The revision of an empty keyspace.
pub(crate) const FIRST_REVISION: u64 = 1;

/// An event's place in history: its revision, and its number among those of the revision.
pub(crate) type Place = (u64, u32);

/// One keyspace.
#[derive(Clone, PartialEq)]
pub(crate) struct Space {
    /// The newest revision.
    pub(crate) revision: u64,
    /// History up to and including this revision is gone.
    pub(crate) compacted: u64,
    /// The same as transactions are judged by: what every member knew at this log entry. Only while a
    /// start applies the log again it is less, for some history is not there any more.
    pub(crate) judged: u64,
    /// What exists now.
    pub(crate) map: OrdMap<Bytes, Arc<Entry>>,
    /// What happened after `compacted`.
    pub(crate) history: OrdMap<Place, Event>,
    /// What history weighs.
    pub(crate) history_bytes: usize,
}

/// How a request with an id went.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Requested {
    /// Its number among all requests with ids.
    pub(crate) order: u64,
    /// Whether its compares held.
    pub(crate) succeeded: bool,
    /// The keyspace's revision after it.
    pub(crate) revision: u64,
}

/// Which of a member's groups of transactions have been applied. A member sends a group again when
/// it does not know whether a leader has it, so the log may hold it twice.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Settled {
    /// The member's run.
    pub(crate) session: u64,
    /// Every group below is applied, or given up by its sender.
    pub(crate) below: u64,
    /// Those above that have been applied before a lower one, in order.
    pub(crate) ahead: Vec<u64>,
}

/// Everything that the log describes.
#[derive(Clone, PartialEq)]
pub(crate) struct State {
    /// The last log entry in it.
    pub(crate) index: u64,
    /// That entry's term.
    pub(crate) term: u64,
    /// The group's members as of that entry, encoded by the Raft side.
    pub(crate) members: Bytes,
    /// By member; one that has left keeps its few bytes, for a late repeat must stay harmless.
    pub(crate) settled: OrdMap<u64, Settled>,
    /// The keyspaces, by [`Keyspace::index`].
    pub(crate) spaces: [Space; 3],
    /// Requests with ids, so that a repeat is harmless.
    pub(crate) requests: OrdMap<u128, Requested>,
    /// The same in the order of their arrival.
    pub(crate) requests_by_order: OrdMap<u64, u128>,
    /// The leases of [`Keyspace::Etcd`].
    pub(crate) leases: Leases,
}

/// What one command did, for disk, watchers and the proposer.
#[derive(Default)]
pub(crate) struct Applied {
    /// One per transaction.
    pub(crate) outcomes: Vec<Result<TxnReply, Error>>,
    /// Every change, in order.
    pub(crate) events: Vec<(Keyspace, Place, Event)>,
    /// History dropped up to and including these revisions.
    pub(crate) compacted: Vec<(Keyspace, u64)>,
    /// Request ids remembered, and forgotten (`None`).
    pub(crate) requests: Vec<(u128, Option<Requested>)>,
    /// Members whose groups were settled.
    pub(crate) settled: BTreeSet<u64>,
    /// Leases granted or renewed, and ended (`None`).
    pub(crate) leases: Vec<(i64, Option<Lease>)>,
}

impl Applied {
    /// Adds what came after it. Nobody waits for the outcomes any more.
    pub(crate) fn append(&mut self, next: Self) {
        self.events.extend(next.events);
        self.compacted.extend(next.compacted);
        self.requests.extend(next.requests);
        self.settled.extend(next.settled);
        self.leases.extend(next.leases);
    }
}

impl Settled {
    /// Notes that a group is applied; false where it had been before, or was given up.
    fn settle(&mut self, origin: &Origin) -> bool {
        if origin.session > self.session {
            *self = Self { session: origin.session, below: origin.oldest, ahead: Vec::new() };
        }
        if !self.is_open(origin) {
            return false;
        }
        let place = self.ahead.partition_point(|group| *group < origin.group);
        self.ahead.insert(place, origin.group);
        self.below = self.below.max(origin.oldest);
        let below = &mut self.below;
        self.ahead.retain(|group| {
            *below += u64::from(*group == *below);
            *group > *below
        });
        true
    }

    fn is_open(&self, origin: &Origin) -> bool {
        let known = origin.group < self.below || self.ahead.contains(&origin.group);
        origin.session == self.session && !known
    }
}

impl Space {
    fn new() -> Self {
        Self {
            revision: FIRST_REVISION,
            compacted: FIRST_REVISION,
            judged: FIRST_REVISION,
            map: OrdMap::new(),
            history: OrdMap::new(),
            history_bytes: 0,
        }
    }

    pub(crate) fn remember(&mut self, place: Place, event: Event) {
        self.history_bytes += event.weight();
        self.history.insert(place, event);
    }

    /// Drops history up to and including `revision`; false if it was gone already.
    fn compact(&mut self, revision: u64) -> bool {
        let revision = revision.min(self.revision);
        self.judged = self.judged.max(revision);
        if revision <= self.compacted {
            return false;
        }
        self.compacted = revision;
        while let Some((place, event)) = self.history.get_min() {
            if place.0 > revision {
                break;
            }
            self.history_bytes -= event.weight();
            let place = *place;
            self.history.remove(&place);
        }
        true
    }

    /// Begins history anew behind a revision, for everyone.
    pub(crate) fn begin_history(&mut self, revision: u64) {
        (self.history, self.history_bytes) = (OrdMap::new(), 0);
        (self.compacted, self.judged) = (revision, revision);
    }

    /// Refuses a revision that does not exist yet, or that history no longer reaches.
    pub(crate) fn reaches(&self, requested: u64) -> Result<(), Error> {
        self.is_within(requested, self.compacted)
    }

    /// The same for a transaction: all members must come to the same answer, whenever they ask.
    pub(crate) fn judge(&self, requested: u64) -> Result<(), Error> {
        self.is_within(requested, self.judged)
    }

    fn is_within(&self, requested: u64, oldest: u64) -> Result<(), Error> {
        let current = self.revision;
        match requested {
            _ if requested > current => Err(Error::Future { requested, current }),
            _ if requested < oldest => Err(Error::Compacted { requested, oldest }),
            _ => Ok(()),
        }
    }

    /// What exists of a range.
    pub(crate) fn in_range<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Arc<Entry>)> {
        // The map's range panics on bounds that cross.
        let found = (!range.is_empty()).then(|| self.map.range::<_, [u8]>(range.bounds()));
        found.into_iter().flatten()
    }

    /// The keys as they were after `revision`, which history must reach: the newest state with
    /// every later change undone.
    pub(crate) fn map_at(&self, revision: u64) -> OrdMap<Bytes, Arc<Entry>> {
        let mut map = self.map.clone();
        for (_, event) in self.history.range((revision + 1, 0)..).rev() {
            match &event.prev {
                Some(prev) => map.insert(prev.key.clone(), prev.clone()),
                None => map.remove(&event.entry.key),
            };
        }
        map
    }
}

impl Default for State {
    fn default() -> Self {
        Self {
            index: 0,
            term: 0,
            members: Bytes::new(),
            settled: OrdMap::new(),
            spaces: [Space::new(), Space::new(), Space::new()],
            requests: OrdMap::new(),
            requests_by_order: OrdMap::new(),
            leases: Leases::default(),
        }
    }
}

impl State {
    pub(crate) fn space(&self, keyspace: Keyspace) -> &Space {
        &self.spaces[keyspace.index()]
    }

    pub(crate) fn space_mut(&mut self, keyspace: Keyspace) -> &mut Space {
        &mut self.spaces[keyspace.index()]
    }

    /// Where it stands, without keys, history, requests and leases.
    pub(crate) fn outline(&self) -> Self {
        let spaces = self.spaces.each_ref().map(|space| Space {
            revision: space.revision,
            compacted: space.compacted,
            judged: space.judged,
            ..Space::new()
        });
        let (members, settled) = (self.members.clone(), self.settled.clone());
        Self { index: self.index, term: self.term, members, settled, spaces, ..Self::default() }
    }

    fn remember_request(&mut self, id: u128, reply: &TxnReply, applied: &mut Applied) {
        let order = self.requests_by_order.get_max().map_or(0, |(order, _)| order + 1);
        let requested = Requested { order, succeeded: reply.succeeded, revision: reply.revision };
        self.requests.insert(id, requested);
        self.requests_by_order.insert(order, id);
        applied.requests.push((id, Some(requested)));
        if self.requests.len() > REQUESTS_KEPT_MAX
            && let Some((order, oldest)) = self.requests_by_order.get_min().copied()
        {
            self.requests_by_order.remove(&order);
            self.requests.remove(&oldest);
            applied.requests.push((oldest, None));
        }
    }
}

/// Notes that a member's group is being applied. False: its transactions must be skipped, for they
/// were applied before.
pub(crate) fn settle(state: &mut State, origin: &Origin, applied: &mut Applied) -> bool {
    let mut settled = state.settled.get(&origin.member).cloned().unwrap_or_default();
    let first = settled.settle(origin);
    if first {
        state.settled.insert(origin.member, settled);
        applied.settled.insert(origin.member);
    }
    first
}

/// Moves the state by one log entry. `None` is an entry that says nothing to the state (a new
/// leader's first one, a change of members).
pub(crate) fn apply(
    state: &mut State,
    (index, term): (u64, u64),
    command: Option<Command>,
    applied: &mut Applied,
) {
    (state.index, state.term) = (index, term);
    let Some(command) = command else { return };
    for (keyspace, revision) in command.compact {
        let space = state.space_mut(keyspace);
        if space.compact(revision) {
            let compacted = space.compacted;
            applied.compacted.push((keyspace, compacted));
        }
    }
    for txn in command.txns {
        let outcome = apply_txn(state, term, txn, applied);
        applied.outcomes.push(outcome);
    }
}

/// What a transaction would do to the state; the caller drops it.
pub(crate) fn dry_run(state: &mut State, txn: Txn) -> Result<TxnReply, Error> {
    let term = state.term;
    apply_txn(state, term, txn, &mut Applied::default())
}

fn apply_txn(
    state: &mut State,
    term: u64,
    txn: Txn,
    applied: &mut Applied,
) -> Result<TxnReply, Error> {
    if let Some(expected) = txn.term.filter(|expected| *expected != term) {
        return Err(Error::Fenced { expected, current: term });
    }
    if let Some(known) = txn.request_id.and_then(|id| state.requests.get(&id)) {
        return Ok(TxnReply {
            succeeded: known.succeeded,
            revision: known.revision,
            results: Vec::new(),
            conflicts: Vec::new(),
            repeated: true,
        });
    }
    // The proposer checked this too; here it guards the log of a member with other bounds.
    txn.check().map_err(Error::Invalid)?;
    let (index, leases) = (state.index, &mut state.leases);
    let space = &mut state.spaces[txn.keyspace.index()];
    let mut conflicts = Vec::new();
    let mut succeeded = true;
    for compare in &txn.compares {
        succeeded &= holds(space, compare, &mut conflicts);
    }
    let branch = if succeeded { txn.success } else { txn.failure };
    let mut nested = VecDeque::new();
    foresee(space, leases, &branch, &mut nested)?;
    let (keyspace, base) = (txn.keyspace, space.revision);
    let mut run = Run { keyspace, base, sub: 0, index, nested, space, leases, applied };
    let results = branch.into_iter().map(|op| run.op(op)).collect();
    let revision = run.space.revision;
    let reply = TxnReply { succeeded, revision, results, conflicts, repeated: false };
    if let Some(id) = txn.request_id {
        state.remember_request(id, &reply, applied);
    }
    Ok(reply)
}

pub(crate) fn holds(
    space: &Space,
    compare: &Compare,
    conflicts: &mut Vec<(Bytes, Option<Arc<Entry>>)>,
) -> bool {
    let number = |key: &Bytes, of: fn(&Entry) -> u64| space.map.get(key).map_or(0, |e| of(e));
    let (key, good) = match compare {
        Compare::ModRevision { key, equals } => (key, number(key, |e| e.mod_revision) == *equals),
        Compare::CreateRevision { key, equals } => {
            (key, number(key, |e| e.create_revision) == *equals)
        }
        Compare::Version { key, equals } => (key, number(key, |e| e.version) == *equals),
        Compare::Value { key, equals } => {
            (key, space.map.get(key).is_some_and(|entry| entry.value == *equals))
        }
        Compare::RangeEmpty { range } => {
            let Some((key, entry)) = space.in_range(range).next() else { return true };
            conflicts.push((key.clone(), Some(entry.clone())));
            return false;
        }
        Compare::Each { range, field, relation } => {
            let Some(key) = broken_by(space, range, field, *relation) else { return true };
            let entry = space.map.get(&key).cloned();
            conflicts.push((key, entry));
            return false;
        }
    };
    if !good {
        conflicts.push((key.clone(), space.map.get(key).cloned()));
    }
    good
}

/// One transaction's branch under way.
struct Run<'a> {
    keyspace: Keyspace,
    /// The revision before the transaction.
    base: u64,
    /// Changes so far that share its revision.
    sub: u32,
    /// The log entry.
    index: u64,
    /// The branches that nested transactions take, in their order.
    nested: VecDeque<bool>,
    space: &'a mut Space,
    leases: &'a mut Leases,
    applied: &'a mut Applied,
}

impl Run<'_> {
    fn op(&mut self, op: Op) -> OpResult {
        match op {
            Op::Put { key, value, slot, expires_at_ms } => {
                let (entry, prev) = self.put(key, value, slot, expires_at_ms, 0);
                OpResult::Put { entry, prev }
            }
            Op::PutLeased { key, value, lease } => {
                // Of a key that the same transaction deleted nothing is left to keep.
                let kept = self.space.map.get(&key).cloned();
                let value = value.or_else(|| kept.as_ref().map(|kept| kept.value.clone()));
                let lease = lease.or_else(|| kept.as_ref().map(|kept| kept.lease));
                let (value, lease) = (value.unwrap_or_default(), lease.unwrap_or_default());
                let (entry, prev) = self.put(key, value, None, None, lease);
                OpResult::Put { entry, prev }
            }
            Op::Nested(nested) => {
                let succeeded = self.nested.pop_front().unwrap_or_default();
                let branch = if succeeded { nested.success } else { nested.failure };
                let results = branch.into_iter().map(|op| self.op(op)).collect();
                OpResult::Nested { succeeded, results }
            }
            Op::Look { .. } => {
                let (revision, map) = (self.space.revision, self.space.map.clone());
                OpResult::Look(View { revision, map })
            }
            Op::Compact { revision } => {
                if self.space.compact(revision) {
                    self.applied.compacted.push((self.keyspace, revision));
                }
                OpResult::Compact
            }
            Op::Lease(op) => OpResult::Lease(self.lease(&op)),
            Op::Delete { key } => OpResult::Delete { prev: self.delete(&key) },
            Op::DeleteRange { range } => {
                let found = self.space.in_range(&range);
                let keys: Vec<Bytes> = found.map(|(key, _)| key.clone()).collect();
                OpResult::DeleteRange {
                    prev: keys.iter().filter_map(|key| self.delete(key)).collect(),
                }
            }
            Op::Get { key } => OpResult::Get { entry: self.space.map.get(&key).cloned() },
        }
    }

    /// The place of the next change.
    fn next_place(&mut self) -> Place {
        if !self.keyspace.one_revision_per_txn() {
            self.space.revision += 1;
            return (self.space.revision, 0);
        }
        self.space.revision = self.base + 1;
        self.sub += 1;
        (self.space.revision, self.sub - 1)
    }

    fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
        slot: Option<u32>,
        expires_at_ms: Option<u64>,
        lease: i64,
    ) -> (Arc<Entry>, Option<Arc<Entry>>) {
        let place = self.next_place();
        let revision = place.0;
        let (value, slot) = match slot {
            None => (value, None),
            Some(offset) => {
                let (before, after) = value.split_at(offset as usize);
                let (value, digits) = splice(before, after, revision);
                (value, Some(Slot { offset, digits }))
            }
        };
        let prev = self.space.map.get(&key).cloned();
        // All states of a key share its bytes.
        let key = prev.as_ref().map_or(key, |prev| prev.key.clone());
        let entry = Arc::new(Entry {
            create_revision: prev.as_ref().map_or(revision, |prev| prev.create_revision),
            mod_revision: revision,
            version: prev.as_ref().map_or(1, |prev| prev.version + 1),
            key: key.clone(),
            value,
            slot,
            expires_at_ms,
            lease,
        });
        self.space.map.insert(key, entry.clone());
        self.record(place, EventKind::Put, entry.clone(), prev.clone());
        (entry, prev)
    }

    fn delete(&mut self, key: &Bytes) -> Option<Arc<Entry>> {
        let prev = self.space.map.remove(key)?;
        let place = self.next_place();
        self.record(place, EventKind::Delete, prev.clone(), Some(prev.clone()));
        Some(prev)
    }

    /// Also deletes the keys of a lease that ends, all at one revision.
    fn lease(&mut self, op: &LeaseOp) -> Option<Lease> {
        let (LeaseOp::Grant { id, .. } | LeaseOp::Renew { id } | LeaseOp::Revoke { id, .. }) = op;
        let known = self.leases.get(*id);
        let next = match op {
            LeaseOp::Grant { id, ttl } if known.is_none() => {
                Some(Lease { id: *id, ttl: *ttl, renewed: self.index })
            }
            LeaseOp::Grant { .. } => return None,
            LeaseOp::Renew { .. } => Some(Lease { renewed: self.index, ..known? }),
            LeaseOp::Revoke { renewed, .. } => {
                if renewed.is_some_and(|last| known.is_none_or(|known| known.renewed != last)) {
                    return None;
                }
                known?;
                for key in self.leases.keys(*id) {
                    self.delete(&key);
                }
                None
            }
        };
        match next {
            Some(lease) => self.leases.put(lease),
            None => self.leases.remove(*id),
        }
        self.applied.leases.push((*id, next));
        next.or(known)
    }

    fn record(
        &mut self,
        place: Place,
        kind: EventKind,
        entry: Arc<Entry>,
        prev: Option<Arc<Entry>>,
    ) {
        let event = Event { revision: place.0, kind, entry, prev };
        self.leases.follow(&event);
        self.space.remember(place, event.clone());
        self.applied.events.push((self.keyspace, place, event));
    }
}

#[cfg(test)]
mod tests;
