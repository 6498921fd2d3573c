//! The replicated state machine: the [`State`] and the deterministic [`apply`] function.
//!
//! Members with the same log must hold identical bytes, so nothing here reads a clock, a random source or
//! the environment. The maps are persistent: cloning the state copies a few pointers, so readers simply
//! hold an immutable state as of some log entry.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;

use super::condition::{first_key_failing_compare, validate_ops};
use super::history::History;
use super::lease::Leases;
use crate::store::encoding::command::{Command, TxnBatchId};
use crate::store::error::Error;
use crate::store::lease::{Lease, LeaseOp};
use crate::store::stored::{self, Entries, StoredEntry};
use crate::store::txn::{
    Compare, Entry, Event, EventKind, KeyRange, Keyspace, Op, OpResult, Slot, Txn, TxnReply,
    concat_with_revision,
};
use crate::store::view::View;

/// The number of request ids retained for deduplication. An older duplicate would be applied again, so a
/// client must stop retrying long before that many other requests.
pub(crate) const REQUEST_IDS_MAX: usize = 10_000;
/// The revision of an empty keyspace.
pub(crate) const FIRST_REVISION: u64 = 1;

/// Identifies an event in history: its revision and its sub-revision within that revision.
pub(crate) type EventId = (u64, u32);

/// The keys and history of one keyspace.
#[derive(Clone, PartialEq)]
pub(crate) struct KeyspaceState {
    /// The latest revision.
    pub(crate) revision: u64,
    /// History up to and including this revision is compacted.
    pub(crate) compacted: u64,
    /// The compacted revision that results from the log entries applied so far, which is the same on all
    /// members. Transactions are validated against it. It is lower than `compacted` only during log
    /// replay at startup, when later compactions have already removed history.
    pub(crate) logical_compacted: u64,
    /// The current key-value pairs.
    pub(crate) map: Entries,
    /// The watch events with revisions above `compacted`.
    pub(crate) history: History,
    /// The estimated memory used by `history`.
    pub(crate) history_bytes: usize,
}

/// The outcome of a transaction with a request id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RequestOutcome {
    /// The transaction's sequence number among those with a request id. The oldest is evicted first.
    pub(crate) order: u64,
    /// Whether the transaction's comparisons held.
    pub(crate) succeeded: bool,
    /// The keyspace's revision after the transaction.
    pub(crate) revision: u64,
}

/// Tracks which of a member's transaction batches ("groups") have been applied. A member resends a batch
/// if it does not know whether a leader received it, so the log can contain duplicates.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct AppliedTxnBatches {
    /// The member's latest session number, which increases each time its process starts.
    pub(crate) session: u64,
    /// All batches with a lower sequence number are applied, or abandoned by their sender.
    pub(crate) below: u64,
    /// The sorted sequence numbers above `below` of batches that were applied out of order.
    pub(crate) out_of_order: Vec<u64>,
}

/// The complete replicated state.
#[derive(Clone, PartialEq)]
pub(crate) struct State {
    /// The index of the last applied log entry.
    pub(crate) index: u64,
    /// The Raft term of the last applied log entry.
    pub(crate) term: u64,
    /// The cluster membership as of the last applied log entry, encoded by the Raft layer.
    pub(crate) members: Bytes,
    /// The applied transaction batches by member id. Removed members stay in the map, so that their late
    /// duplicates are still detected.
    pub(crate) applied_groups: OrdMap<u64, AppliedTxnBatches>,
    /// The keyspaces, by [`Keyspace::index`].
    pub(crate) spaces: [KeyspaceState; 3],
    /// The outcomes of recent transactions by request id, for deduplication.
    pub(crate) requests: OrdMap<u128, RequestOutcome>,
    /// The request ids in the order in which they were applied.
    pub(crate) requests_by_order: OrdMap<u64, u128>,
    /// The leases of [`Keyspace::Etcd`].
    pub(crate) leases: Leases,
}

/// The effects of applied commands, for the disk, the watchers and the callers.
#[derive(Default)]
pub(crate) struct AppliedEffects {
    /// The result of each transaction.
    pub(crate) outcomes: Vec<Result<TxnReply, Error>>,
    /// The put and delete events of the applied transactions, in order.
    pub(crate) events: Vec<(Keyspace, EventId, Event)>,
    /// History was compacted up to and including these revisions.
    pub(crate) compacted: Vec<(Keyspace, u64)>,
    /// The keys whose entries a compaction packed. Only [`super::spare_map`] needs them.
    pub(crate) packed: Vec<(Keyspace, Bytes)>,
    /// Request ids added to the deduplication table, or evicted from it (`None`).
    pub(crate) requests: Vec<(u128, Option<RequestOutcome>)>,
    /// The members whose [`AppliedTxnBatches`] changed.
    pub(crate) applied_groups: BTreeSet<u64>,
    /// Leases that were granted, renewed or revoked (`None`).
    pub(crate) leases: Vec<(i64, Option<Lease>)>,
}

impl AppliedEffects {
    /// Merges in the effects of later entries. Their transaction results are dropped, because the replies
    /// have been sent.
    pub(crate) fn append(&mut self, next: Self) {
        self.events.extend(next.events);
        self.compacted.extend(next.compacted);
        self.requests.extend(next.requests);
        self.applied_groups.extend(next.applied_groups);
        self.leases.extend(next.leases);
    }
}

impl AppliedTxnBatches {
    /// Marks a transaction batch as applied. Returns false if it was already applied, or abandoned by its
    /// sender.
    fn mark_applied(&mut self, origin: &TxnBatchId) -> bool {
        if origin.session > self.session {
            *self =
                Self { session: origin.session, below: origin.oldest, out_of_order: Vec::new() };
        }

        if !self.is_new(origin) {
            return false;
        }

        let position = self.out_of_order.partition_point(|group| *group < origin.group);
        self.out_of_order.insert(position, origin.group);

        // Move `below` past the batches that now follow it without a gap.
        self.below = self.below.max(origin.oldest);
        let below = &mut self.below;
        self.out_of_order.retain(|group| {
            *below += u64::from(*group == *below);
            *group > *below
        });
        true
    }

    fn is_new(&self, origin: &TxnBatchId) -> bool {
        let existing = origin.group < self.below || self.out_of_order.contains(&origin.group);
        origin.session == self.session && !existing
    }
}

impl KeyspaceState {
    fn new() -> Self {
        Self {
            revision: FIRST_REVISION,
            compacted: FIRST_REVISION,
            logical_compacted: FIRST_REVISION,
            map: OrdMap::new(),
            history: History::default(),
            history_bytes: 0,
        }
    }

    pub(crate) fn push_event(&mut self, event_id: EventId, event: Event) {
        self.history_bytes += event.estimated_size();
        self.history.push(event_id, event);
    }

    /// Compacts history up to and including `revision`. Returns false if it was already compacted.
    fn compact(&mut self, keyspace: Keyspace, revision: u64, applied: &mut AppliedEffects) -> bool {
        let revision = revision.min(self.revision);
        self.logical_compacted = self.logical_compacted.max(revision);
        if revision <= self.compacted {
            return false;
        }

        self.compacted = revision;
        for (_, event) in self.history.iter().take_while(|(id, _)| id.0 <= revision) {
            self.history_bytes -= event.estimated_size();
            if stored::pack_if_current(keyspace, &mut self.map, &event.entry) {
                applied.packed.push((keyspace, event.entry.key.clone()));
            }
        }

        self.history.remove_through(revision);
        true
    }

    /// Discards all history, and sets both `compacted` and `logical_compacted` to `revision`.
    pub(crate) fn reset_history(&mut self, revision: u64) {
        self.history = History::default();
        self.history_bytes = 0;
        self.compacted = revision;
        self.logical_compacted = revision;
    }

    /// Fails if a revision is compacted or in the future.
    pub(crate) fn check_revision(&self, requested: u64) -> Result<(), Error> {
        self.check_revision_bounds(requested, self.compacted)
    }

    /// Like [`Self::check_revision`], but gives the same result on all members, as transactions require.
    pub(crate) fn check_txn_revision(&self, requested: u64) -> Result<(), Error> {
        self.check_revision_bounds(requested, self.logical_compacted)
    }

    fn check_revision_bounds(&self, requested: u64, oldest: u64) -> Result<(), Error> {
        let current = self.revision;
        match requested {
            _ if requested > current => Err(Error::Future { requested, current }),
            _ if requested < oldest => Err(Error::Compacted { requested, oldest }),
            _ => Ok(()),
        }
    }

    /// Returns the current entry of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Arc<Entry>> {
        self.map.get(key).map(StoredEntry::entry)
    }

    /// Iterates over the current entries in a range.
    pub(crate) fn entries_in_range<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a Bytes, &'a StoredEntry)> {
        // `OrdMap::range` panics if start > end.
        let found = (!range.is_empty()).then(|| self.map.range::<_, [u8]>(range.bounds()));
        found.into_iter().flatten()
    }

    /// Returns the entries as of `revision`, which must not be compacted, by undoing all later events.
    pub(crate) fn entries_at_revision(&self, revision: u64) -> Entries {
        let mut map = self.map.clone();
        for (_, event) in self.history.range((revision + 1, 0)..).rev() {
            match &event.prev {
                Some(prev) => map.insert(prev.key.clone(), prev.clone().into()),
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
            applied_groups: OrdMap::new(),
            spaces: [KeyspaceState::new(), KeyspaceState::new(), KeyspaceState::new()],
            requests: OrdMap::new(),
            requests_by_order: OrdMap::new(),
            leases: Leases::default(),
        }
    }
}

impl State {
    pub(crate) fn keyspace_state(&self, keyspace: Keyspace) -> &KeyspaceState {
        &self.spaces[keyspace.index()]
    }

    pub(crate) fn keyspace_state_mut(&mut self, keyspace: Keyspace) -> &mut KeyspaceState {
        &mut self.spaces[keyspace.index()]
    }

    /// Returns a copy of the state without keys, history, request ids and leases.
    pub(crate) fn without_data(&self) -> Self {
        let spaces = self.spaces.each_ref().map(|space| KeyspaceState {
            revision: space.revision,
            compacted: space.compacted,
            logical_compacted: space.logical_compacted,
            ..KeyspaceState::new()
        });
        let members = self.members.clone();
        let applied_groups = self.applied_groups.clone();
        Self {
            index: self.index,
            term: self.term,
            members,
            applied_groups,
            spaces,
            ..Self::default()
        }
    }

    fn record_request_outcome(&mut self, id: u128, reply: &TxnReply, applied: &mut AppliedEffects) {
        let order = self.requests_by_order.get_max().map_or(0, |(order, _)| order + 1);
        let outcome =
            RequestOutcome { order, succeeded: reply.succeeded, revision: reply.revision };
        self.requests.insert(id, outcome);
        self.requests_by_order.insert(order, id);
        applied.requests.push((id, Some(outcome)));

        if self.requests.len() > REQUEST_IDS_MAX
            && let Some((order, oldest)) = self.requests_by_order.get_min().copied()
        {
            self.requests_by_order.remove(&order);
            self.requests.remove(&oldest);
            applied.requests.push((oldest, None));
        }
    }
}

/// Marks a member's transaction batch as applied. Returns false for a duplicate, whose transactions must
/// be skipped.
pub(crate) fn mark_group_applied(
    state: &mut State,
    origin: &TxnBatchId,
    applied: &mut AppliedEffects,
) -> bool {
    let mut groups = state.applied_groups.get(&origin.member).cloned().unwrap_or_default();
    let first = groups.mark_applied(origin);
    if first {
        state.applied_groups.insert(origin.member, groups);
        applied.applied_groups.insert(origin.member);
    }
    first
}

/// Applies one log entry. `command` is `None` for a new leader's no-op entry, a membership change or a
/// consistency check.
pub(crate) fn apply(
    state: &mut State,
    (index, term): (u64, u64),
    command: Option<Command>,
    applied: &mut AppliedEffects,
) {
    state.index = index;
    state.term = term;
    let Some(command) = command else { return };

    for (keyspace, revision) in command.compact {
        let space = state.keyspace_state_mut(keyspace);
        if space.compact(keyspace, revision, applied) {
            let compacted = space.compacted;
            applied.compacted.push((keyspace, compacted));
        }
    }

    for txn in command.txns {
        let outcome = apply_txn(state, term, txn, applied);
        applied.outcomes.push(outcome);
    }
}

/// Evaluates a transaction on a state that the caller discards afterwards.
pub(crate) fn dry_run(state: &mut State, txn: Txn) -> Result<TxnReply, Error> {
    let term = state.term;
    apply_txn(state, term, txn, &mut AppliedEffects::default())
}

fn apply_txn(
    state: &mut State,
    term: u64,
    txn: Txn,
    applied: &mut AppliedEffects,
) -> Result<TxnReply, Error> {
    if let Some(expected) = txn.term.filter(|expected| *expected != term) {
        return Err(Error::Fenced { expected, current: term });
    }

    if let Some(existing) = txn.request_id.and_then(|id| state.requests.get(&id)) {
        return Ok(TxnReply {
            succeeded: existing.succeeded,
            revision: existing.revision,
            results: Vec::new(),
            conflicts: Vec::new(),
            repeated: true,
        });
    }

    // The proposing member has validated the transaction too, but may run a release with other limits.
    txn.validate_limits()?;

    let index = state.index;
    let leases = &mut state.leases;
    let space = &mut state.spaces[txn.keyspace.index()];
    // Every comparison is evaluated, so that the reply lists all conflicts.
    let mut conflicts = Vec::new();
    let mut succeeded = true;
    for compare in &txn.compares {
        succeeded &= evaluate_compare(space, compare, &mut conflicts);
    }

    let branch = if succeeded { txn.success } else { txn.failure };
    let mut nested = VecDeque::new();
    validate_ops(space, leases, &branch, &mut nested)?;

    let keyspace = txn.keyspace;
    let base = space.revision;
    let mut executor =
        TxnExecutor { keyspace, base, sub: 0, index, nested, space, leases, applied };
    let results = branch.into_iter().map(|op| executor.execute_op(op)).collect();
    let revision = executor.space.revision;
    let reply = TxnReply { succeeded, revision, results, conflicts, repeated: false };

    if let Some(id) = txn.request_id {
        state.record_request_outcome(id, &reply, applied);
    }
    Ok(reply)
}

pub(crate) fn evaluate_compare(
    space: &KeyspaceState,
    compare: &Compare,
    conflicts: &mut Vec<(Bytes, Option<Arc<Entry>>)>,
) -> bool {
    let number =
        |key: &Bytes, of: fn(&Entry) -> u64| space.map.get(key).map_or(0, |e| of(e.header()));

    let (key, matches) = match compare {
        Compare::ModRevision { key, equals } => (key, number(key, |e| e.mod_revision) == *equals),
        Compare::CreateRevision { key, equals } => {
            (key, number(key, |e| e.create_revision) == *equals)
        }
        Compare::Version { key, equals } => (key, number(key, |e| e.version) == *equals),
        Compare::Value { key, equals } => {
            (key, space.map.get(key).is_some_and(|entry| entry.value() == *equals))
        }
        Compare::RangeEmpty { range } => {
            let Some((key, entry)) = space.entries_in_range(range).next() else { return true };
            conflicts.push((key.clone(), Some(entry.entry())));
            return false;
        }
        Compare::Each { range, field, relation } => {
            let Some(key) = first_key_failing_compare(space, range, field, *relation) else {
                return true;
            };
            let entry = space.get(&key);
            conflicts.push((key, entry));
            return false;
        }
    };

    if !matches {
        conflicts.push((key.clone(), space.get(key)));
    }
    matches
}

/// Executes one branch of a transaction.
struct TxnExecutor<'a> {
    keyspace: Keyspace,
    /// The revision before the transaction.
    base: u64,
    /// The next sub-revision. Only used in the etcd keyspace, where a transaction's changes share one
    /// revision.
    sub: u32,
    /// The index of the Raft log entry being applied.
    index: u64,
    /// The branches that nested transactions take, in execution order.
    nested: VecDeque<bool>,
    space: &'a mut KeyspaceState,
    leases: &'a mut Leases,
    applied: &'a mut AppliedEffects,
}

impl TxnExecutor<'_> {
    fn execute_op(&mut self, op: Op) -> OpResult {
        match op {
            Op::Put { key, value, slot, expires_at_ms } => {
                let (entry, prev) = self.put(key, value, slot, expires_at_ms, 0);
                OpResult::Put { entry, prev }
            }
            Op::PutLeased { key, value, lease } => {
                // If this transaction has already deleted the key, there is no value or lease to reuse.
                let current = self.space.get(&key);
                let value = value.or_else(|| current.as_ref().map(|current| current.value.clone()));
                let lease = lease.or_else(|| current.as_ref().map(|current| current.lease));
                let value = value.unwrap_or_default();
                let lease = lease.unwrap_or_default();
                let (entry, prev) = self.put(key, value, None, None, lease);
                OpResult::Put { entry, prev }
            }
            Op::Nested(nested) => {
                let succeeded = self.nested.pop_front().unwrap_or_default();
                let branch = if succeeded { nested.success } else { nested.failure };
                let results = branch.into_iter().map(|op| self.execute_op(op)).collect();
                OpResult::Nested { succeeded, results }
            }
            Op::Look { .. } => {
                let revision = self.space.revision;
                let map = self.space.map.clone();
                OpResult::Look(View { revision, map })
            }
            Op::Compact { revision } => {
                if self.space.compact(self.keyspace, revision, self.applied) {
                    self.applied.compacted.push((self.keyspace, revision));
                }
                OpResult::Compact
            }
            Op::Lease(op) => OpResult::Lease(self.execute_lease_op(&op)),
            Op::Delete { key } => OpResult::Delete { prev: self.delete(&key) },
            Op::DeleteRange { range } => {
                let found = self.space.entries_in_range(&range);
                let keys: Vec<Bytes> = found.map(|(key, _)| key.clone()).collect();
                OpResult::DeleteRange {
                    prev: keys.iter().filter_map(|key| self.delete(key)).collect(),
                }
            }
            Op::Get { key } => OpResult::Get { entry: self.space.get(&key) },
        }
    }

    /// Allocates the revision and sub-revision of the next event.
    fn next_event_id(&mut self) -> EventId {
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
        let event_id = self.next_event_id();
        let revision = event_id.0;

        let (value, slot) = match slot {
            None => (value, None),
            Some(offset) => {
                let (before, after) = value.split_at(offset as usize);
                let (value, digits) = concat_with_revision(before, after, revision);
                (value, Some(Slot { offset, digits }))
            }
        };

        let stored = self.space.map.get_mut(&key);
        let prev = stored.as_deref().map(StoredEntry::entry);
        // All versions of a key share one key buffer.
        let key = prev.as_ref().map_or(key, |prev| prev.key.clone());
        let entry = Arc::new(Entry {
            create_revision: prev.as_ref().map_or(revision, |prev| prev.create_revision),
            mod_revision: revision,
            version: prev.as_ref().map_or(1, |prev| prev.version + 1),
            key,
            value,
            slot,
            expires_at_ms,
            lease,
        });

        match stored {
            Some(stored) => *stored = entry.clone().into(),
            None => drop(self.space.map.insert(entry.key.clone(), entry.clone().into())),
        }

        self.record_event(event_id, EventKind::Put, entry.clone(), prev.clone());
        (entry, prev)
    }

    fn delete(&mut self, key: &Bytes) -> Option<Arc<Entry>> {
        let prev = self.space.map.remove(key)?.entry();
        let event_id = self.next_event_id();
        self.record_event(event_id, EventKind::Delete, prev.clone(), Some(prev.clone()));
        Some(prev)
    }

    /// Applies a lease operation. A revocation also deletes the lease's keys, all in one revision.
    fn execute_lease_op(&mut self, op: &LeaseOp) -> Option<Lease> {
        let (LeaseOp::Grant { id, .. } | LeaseOp::Renew { id } | LeaseOp::Revoke { id, .. }) = op;
        let existing = self.leases.get(*id);

        let next = match op {
            LeaseOp::Grant { id, ttl } if existing.is_none() => {
                Some(Lease { id: *id, ttl: *ttl, renewed: self.index })
            }
            LeaseOp::Grant { .. } => return None,
            LeaseOp::Renew { .. } => Some(Lease { renewed: self.index, ..existing? }),
            LeaseOp::Revoke { renewed, .. } => {
                if renewed
                    .is_some_and(|last| existing.is_none_or(|existing| existing.renewed != last))
                {
                    return None;
                }
                existing?;
                for key in self.leases.attached_keys(*id) {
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
        next.or(existing)
    }

    fn record_event(
        &mut self,
        event_id: EventId,
        kind: EventKind,
        entry: Arc<Entry>,
        prev: Option<Arc<Entry>>,
    ) {
        let event = Event { revision: event_id.0, kind, entry, prev };
        self.leases.update_attached_keys(&event);
        self.space.push_event(event_id, event.clone());
        self.applied.events.push((self.keyspace, event_id, event));
    }
}

#[cfg(test)]
mod tests;
