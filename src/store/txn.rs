//! The store's data model: keyspaces, keys, entries, transactions and events.
//!
//! The store only knows bytes and revisions. A Kubernetes update, a lease operation and an etcd
//! transaction are all expressed as "if these comparisons hold, do this, else do that".

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::condition::{Field, NESTING_MAX, Nested, Relation};
use super::error::Error;
use super::lease::{Lease, LeaseOp};
use super::view::View;
use crate::stdx::limits::OBJECT_BYTES_MAX;

/// A set of keys with its own revision counter. Stored as the first byte of each key on disk.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
#[repr(u8)]
pub enum Keyspace {
    /// API objects. Each changed key gets its own revision.
    Kubernetes = 1,
    /// Keys of the etcd endpoint. All changes of a transaction share one revision.
    Etcd = 2,
    /// clusterd's own metadata. Each changed key gets its own revision.
    Internal = 3,
}

impl Keyspace {
    /// All keyspaces, in the order of their on-disk bytes.
    pub const ALL: [Keyspace; 3] = [Keyspace::Kubernetes, Keyspace::Etcd, Keyspace::Internal];

    /// Returns the byte that identifies the keyspace on disk.
    pub fn byte(self) -> u8 {
        self as u8
    }

    /// Returns the keyspace with the given on-disk byte, if there is one.
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|keyspace| keyspace.byte() == byte)
    }

    pub(super) fn index(self) -> usize {
        self as usize - 1
    }

    /// Whether the operations of one transaction share a revision.
    pub(super) fn one_revision_per_txn(self) -> bool {
        self == Keyspace::Etcd
    }
}

/// A half-open range of keys: `start` is included, `end` is not.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct KeyRange {
    /// The inclusive lower bound.
    pub start: Bytes,
    /// The exclusive upper bound. `None` means unbounded.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// Returns the range of all keys.
    pub fn all() -> Self {
        Self { start: Bytes::new(), end: None }
    }

    /// Returns the range that contains only `key`.
    pub fn key(key: impl Into<Bytes>) -> Self {
        let start = key.into();
        let mut end = start.to_vec();
        end.push(0);
        Self { start, end: Some(end.into()) }
    }

    /// Returns the range from `start` (inclusive) to `end` (exclusive).
    pub(crate) fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: Some(end.into()) }
    }

    /// Returns the range of all keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let mut end = start.to_vec();
        while let Some(last) = end.pop() {
            if last < u8::MAX {
                end.push(last + 1);
                return Self { start, end: Some(end.into()) };
            }
        }
        Self { start, end: None }
    }

    /// Returns whether the range covers exactly one key.
    pub(super) fn is_single_key(&self) -> bool {
        let end = self.end.as_ref().and_then(|end| end.strip_suffix(&[0]));
        end == Some(&self.start[..])
    }

    /// Returns whether the range covers exactly the keys that start with `start`.
    pub(super) fn is_prefix(&self) -> bool {
        Self::prefix(self.start.clone()).end == self.end
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && self.end.as_ref().is_none_or(|end| key < &end[..])
    }

    /// Returns whether the range cannot contain any key.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    pub(super) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let end = self.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
        (Bound::Included(&self.start[..]), end)
    }
}

/// A condition that must hold for a transaction to take its `success` branch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Compare {
    /// The key was last modified at the given revision.
    ModRevision {
        /// The key to compare.
        key: Bytes,
        /// The expected revision. 0 means that the key does not exist.
        equals: u64,
    },
    /// The key was created at the given revision.
    CreateRevision {
        /// The key to compare.
        key: Bytes,
        /// The expected revision. 0 means that the key does not exist.
        equals: u64,
    },
    /// The key has the given version: the number of writes since its creation.
    Version {
        /// The key to compare.
        key: Bytes,
        /// The expected version. 0 means that the key does not exist.
        equals: u64,
    },
    /// The key exists and has exactly the given value.
    Value {
        /// The key to compare.
        key: Bytes,
        /// The expected value.
        equals: Bytes,
    },
    /// The range contains no keys.
    RangeEmpty {
        /// The range that must be empty.
        range: KeyRange,
    },
    /// Every key in the range satisfies a comparison. An empty range is treated as one missing key.
    Each {
        /// The keys to compare.
        range: KeyRange,
        /// The field to compare and the value to compare it with.
        field: Field,
        /// The comparison operator.
        relation: Relation,
    },
}

/// One operation of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// Creates or overwrites a key.
    Put {
        /// The key to write.
        key: Bytes,
        /// The new value.
        value: Bytes,
        /// The byte offset in `value` at which the store inserts the new revision as decimal digits, for
        /// example to fill in `metadata.resourceVersion`.
        slot: Option<u32>,
        /// Unix time in milliseconds at which the leader proposes to delete the key. It does so earlier
        /// if more than 100,000 keys have an expiry time.
        expires_at_ms: Option<u64>,
    },
    /// Deletes a key. Does nothing if the key does not exist.
    Delete {
        /// The key to delete.
        key: Bytes,
    },
    /// Deletes all keys in a range.
    DeleteRange {
        /// The keys to delete.
        range: KeyRange,
    },
    /// Reads a key, including the changes made earlier in the transaction.
    Get {
        /// The key to read.
        key: Bytes,
    },
    /// Writes a key and optionally attaches it to a lease. Only for [`Keyspace::Etcd`].
    PutLeased {
        /// The key to write.
        key: Bytes,
        /// The new value. `None` keeps the current value; the key must then exist.
        value: Option<Bytes>,
        /// The lease id, or 0 for no lease. `None` keeps the current lease; the key must then exist.
        lease: Option<i64>,
    },
    /// Returns a view of the keyspace, including the changes made earlier in the transaction.
    Look {
        /// If set, the transaction fails when this revision is compacted or in the future.
        at: Option<u64>,
    },
    /// A nested transaction. Its comparisons see the state before the outermost transaction.
    Nested(Box<Nested>),
    /// Compacts history up to and including a revision.
    Compact {
        /// The revision to compact to. It must not be compacted already.
        revision: u64,
    },
    /// Grants, renews or revokes a lease ([`Keyspace::Etcd`]). Must be the transaction's only operation.
    Lease(LeaseOp),
}

/// An atomic "if all compares hold then `success` else `failure`" on one keyspace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Txn {
    /// The keyspace that all comparisons and operations refer to.
    pub keyspace: Keyspace,
    /// The Raft term in which the transaction must be applied; in any other it fails. Leader-only writers
    /// use it as a fencing token.
    pub term: Option<u64>,
    /// Makes retries idempotent. A second transaction with this id changes nothing and returns the first
    /// one's outcome, with `repeated` set.
    pub request_id: Option<u128>,
    /// The conditions, all of which must hold.
    pub compares: Vec<Compare>,
    /// The operations to run if all conditions hold.
    pub success: Vec<Op>,
    /// The operations to run if any comparison fails.
    pub failure: Vec<Op>,
    /// Lets the write wait up to one tick to share an fsync with another write. Not stored in the log.
    /// See [`Txn::deferrable`].
    pub patient: bool,
}

/// The maximum length of a key in bytes.
pub const KEY_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of comparisons and operations in one transaction.
pub const TXN_OPERATIONS_MAX: usize = 10_000;
/// The maximum encoded size of a transaction: enough for several objects of the largest size.
pub const TXN_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum size of a value: the largest object plus what the server adds to it.
pub const VALUE_BYTES_MAX: usize = OBJECT_BYTES_MAX + 64 * 1024;

/// Why a transaction is malformed or exceeds a limit.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidTxn {
    #[error("its size of {0} bytes exceeds the limit")]
    TooLarge(usize),
    #[error("{0} operations exceed the limit of {TXN_OPERATIONS_MAX}")]
    TooManyOperations(usize),
    #[error("leases are only supported in the etcd keyspace")]
    LeaseOutsideEtcd,
    #[error("a lease operation must be the only operation")]
    LeaseOpNotAlone,
    #[error("the lease id must not be 0")]
    ZeroLeaseId,
    #[error("empty key")]
    EmptyKey,
    #[error("key of {0} bytes is too long")]
    KeyTooLong(usize),
    #[error("value of {0} bytes is too large")]
    ValueTooLarge(usize),
    #[error("slot {slot} is outside a value of {length} bytes")]
    SlotOutsideValue { slot: u32, length: usize },
}

impl From<InvalidTxn> for Error {
    fn from(reason: InvalidTxn) -> Self {
        Self::Invalid(format!("invalid transaction: {reason}"))
    }
}

impl Txn {
    /// Creates an empty transaction without a term or a request id.
    pub fn new(keyspace: Keyspace) -> Self {
        Self {
            keyspace,
            term: None,
            request_id: None,
            compares: Vec::new(),
            success: Vec::new(),
            failure: Vec::new(),
            patient: false,
        }
    }

    /// Adds a comparison.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.compares.push(compare);
        self
    }

    /// Adds an operation to the success branch.
    #[must_use]
    pub fn then(mut self, op: Op) -> Self {
        self.success.push(op);
        self
    }

    /// Adds an operation to the failure branch.
    #[must_use]
    pub(crate) fn otherwise(mut self, op: Op) -> Self {
        self.failure.push(op);
        self
    }

    /// Makes the transaction fail with [`super::Error::Fenced`] unless it is applied in `term`.
    #[must_use]
    pub(crate) fn in_term(mut self, term: u64) -> Self {
        self.term = Some(term);
        self
    }

    /// Marks a write that is not latency-sensitive, such as a lease renewal. It is proposed together with
    /// the next write, or at the next tick.
    #[must_use]
    pub(crate) fn deferrable(mut self) -> Self {
        self.patient = true;
        self
    }

    /// Iterates over the operations of the success and failure branches.
    fn ops(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure)
    }

    /// Returns whether `test` holds for any operation, including nested ones.
    fn has_op(&self, test: fn(&Op) -> bool) -> bool {
        self.ops().any(|op| op.any_op_matches(&test))
    }

    /// Returns whether the transaction adds no data. Such transactions are allowed on a nearly full disk.
    pub(super) fn only_deletes(&self) -> bool {
        !self.has_op(|op| {
            matches!(op, Op::Put { .. } | Op::PutLeased { .. } | Op::Lease(LeaseOp::Grant { .. }))
        })
    }

    pub(super) fn only_reads(&self) -> bool {
        !self.has_op(|op| !matches!(op, Op::Get { .. } | Op::Look { .. } | Op::Nested(_)))
    }

    /// Validates the transaction against all limits, so that applying it cannot fail halfway.
    pub(super) fn validate_limits(&self) -> Result<(), InvalidTxn> {
        let operations =
            self.compares.len() + self.ops().map(|op| op.count_ops_and_compares(0)).sum::<usize>();
        if operations > TXN_OPERATIONS_MAX {
            return Err(InvalidTxn::TooManyOperations(operations));
        }

        if self.keyspace != Keyspace::Etcd
            && self.has_op(|op| matches!(op, Op::Lease(_) | Op::PutLeased { .. }))
        {
            return Err(InvalidTxn::LeaseOutsideEtcd);
        }
        if operations > 1 && self.has_op(|op| matches!(op, Op::Lease(_))) {
            return Err(InvalidTxn::LeaseOpNotAlone);
        }

        self.ops().try_for_each(Op::validate_limits)?;
        self.compares.iter().filter_map(Compare::key).try_for_each(check_key)
    }
}

fn check_key(key: &Bytes) -> Result<(), InvalidTxn> {
    match key.len() {
        0 => Err(InvalidTxn::EmptyKey),
        length if length > KEY_BYTES_MAX => Err(InvalidTxn::KeyTooLong(length)),
        _ => Ok(()),
    }
}

fn check_value(value: &Bytes) -> Result<(), InvalidTxn> {
    match value.len() {
        length if length > VALUE_BYTES_MAX => Err(InvalidTxn::ValueTooLarge(length)),
        _ => Ok(()),
    }
}

impl Compare {
    fn key(&self) -> Option<&Bytes> {
        match self {
            Compare::ModRevision { key, .. }
            | Compare::CreateRevision { key, .. }
            | Compare::Version { key, .. }
            | Compare::Value { key, .. } => Some(key),
            Compare::RangeEmpty { .. } | Compare::Each { .. } => None,
        }
    }
}

impl Op {
    /// Returns a plain put: the revision is not inserted into the value, and the key does not expire.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Op::Put { key: key.into(), value: value.into(), slot: None, expires_at_ms: None }
    }

    /// Returns an operation that deletes `key`.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Op::Delete { key: key.into() }
    }

    /// Returns whether `test` holds for this operation or any nested one.
    fn any_op_matches(&self, test: &dyn Fn(&Op) -> bool) -> bool {
        let inner = |nested: &Nested| nested.ops().any(|op| op.any_op_matches(test));
        test(self) || matches!(self, Op::Nested(nested) if inner(nested))
    }

    /// Counts the operations and comparisons. Returns more than the limit if nesting is too deep.
    fn count_ops_and_compares(&self, depth: usize) -> usize {
        let Op::Nested(nested) = self else { return 1 };
        if depth >= NESTING_MAX {
            return TXN_OPERATIONS_MAX + 1;
        }
        nested.ops().fold(1 + nested.compares.len(), |sum, op| {
            sum.saturating_add(op.count_ops_and_compares(depth + 1))
        })
    }

    fn validate_limits(&self) -> Result<(), InvalidTxn> {
        match self {
            Op::PutLeased { key, value, .. } => {
                check_key(key)?;
                value.as_ref().map_or(Ok(()), check_value)
            }
            Op::Nested(nested) => {
                nested.ops().try_for_each(Op::validate_limits)?;
                nested.compares.iter().filter_map(Compare::key).try_for_each(check_key)
            }
            Op::Lease(LeaseOp::Grant { id: 0, .. }) => Err(InvalidTxn::ZeroLeaseId),
            Op::Look { .. } | Op::Compact { .. } | Op::Lease(_) => Ok(()),
            Op::Put { key, value, slot, .. } => {
                check_key(key)?;
                check_value(value)?;

                match slot {
                    Some(slot) if *slot as usize > value.len() => {
                        Err(InvalidTxn::SlotOutsideValue { slot: *slot, length: value.len() })
                    }
                    _ => Ok(()),
                }
            }
            Op::Delete { key } | Op::Get { key } => check_key(key),
            Op::DeleteRange { .. } => Ok(()),
        }
    }
}

/// The position in a stored value at which the store inserted the revision as decimal digits, such as an
/// object's `metadata.resourceVersion`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Slot {
    /// The byte offset in the value of the revision's first digit.
    pub offset: u32,
    /// The number of decimal digits of the inserted revision.
    pub digits: u8,
}

/// A key-value pair and its metadata at one revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The key, without the keyspace byte.
    pub key: Bytes,
    /// The value, with the revision inserted as decimal digits if the put set `slot`.
    pub value: Bytes,
    /// The position of the revision's digits in `value`.
    pub slot: Option<Slot>,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// The revision at which the key was last modified.
    pub mod_revision: u64,
    /// The number of writes to the key since its creation, including this one.
    pub version: u64,
    /// Unix time in milliseconds at which the leader will propose to delete the key.
    pub expires_at_ms: Option<u64>,
    /// The id of the attached lease, or 0 for none.
    pub lease: i64,
}

impl Entry {
    /// Returns the value with its embedded revision (see [`Slot`]) replaced by `revision`, or unchanged
    /// if it embeds none. A DELETED watch event uses this to show the last value with the revision of the
    /// deletion.
    pub(crate) fn value_at_revision(&self, revision: u64) -> Bytes {
        let Some(slot) = self.slot else { return self.value.clone() };
        let start = slot.offset as usize;
        concat_with_revision(
            &self.value[..start],
            &self.value[start + slot.digits as usize..],
            revision,
        )
        .0
    }

    /// Estimates the entry's memory use, for the history limit.
    pub(super) fn estimated_size(&self) -> usize {
        self.key.len() + self.value.len() + ENTRY_OVERHEAD_BYTES
    }
}

/// Memory per entry in addition to key and value: the headers of two shared buffers, the struct and its
/// share of a map node.
const ENTRY_OVERHEAD_BYTES: usize = 200;

/// Concatenates `before`, the digits of `revision` and `after`. Also returns the number of digits.
pub(super) fn concat_with_revision(before: &[u8], after: &[u8], revision: u64) -> (Bytes, u8) {
    let digits = revision.to_string();
    let mut value = Vec::with_capacity(before.len() + digits.len() + after.len());
    value.extend_from_slice(before);
    value.extend_from_slice(digits.as_bytes());
    value.extend_from_slice(after);
    (value.into(), digits.len() as u8)
}

/// The result of one operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OpResult {
    /// The result of [`Op::Put`] or [`Op::PutLeased`].
    Put {
        /// The new entry.
        entry: Arc<Entry>,
        /// The previous entry, if the key existed.
        prev: Option<Arc<Entry>>,
    },
    /// The result of [`Op::Delete`].
    Delete {
        /// The deleted entry, if the key existed.
        prev: Option<Arc<Entry>>,
    },
    /// The result of [`Op::DeleteRange`].
    DeleteRange {
        /// The deleted entries in key order.
        prev: Vec<Arc<Entry>>,
    },
    /// The result of [`Op::Get`].
    Get {
        /// The entry, if the key exists.
        entry: Option<Arc<Entry>>,
    },
    /// The result of [`Op::Look`]: the keyspace at that point of the transaction.
    Look(View),
    /// The result of [`Op::Nested`].
    Nested {
        /// Whether all comparisons of the nested transaction held.
        succeeded: bool,
        /// One result per operation of the branch taken.
        results: Vec<OpResult>,
    },
    /// The result of [`Op::Compact`].
    Compact,
    /// The lease after a grant or renewal, or before a revocation. `None` if nothing changed.
    Lease(Option<Lease>),
}

/// The response to an applied transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnReply {
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// The keyspace's revision after the transaction.
    pub revision: u64,
    /// One result per operation of the branch taken (none when `repeated`).
    pub results: Vec<OpResult>,
    /// The keys whose comparisons failed, with their current entries.
    pub conflicts: Vec<(Bytes, Option<Arc<Entry>>)>,
    /// Whether the request id had been applied before. If so, this is the original outcome.
    pub repeated: bool,
}

/// The type of a watch event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EventKind {
    /// The key was created or modified.
    Put,
    /// The key was deleted.
    Delete,
}

/// A watch event: one change to one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// The revision of the change.
    pub revision: u64,
    /// Whether the key was written or deleted.
    pub kind: EventKind,
    /// The new entry after a put, or the last entry before a delete (see [`Entry::value_at_revision`]).
    pub entry: Arc<Entry>,
    /// The previous entry. `None` if the key was created.
    pub prev: Option<Arc<Entry>>,
}

impl Event {
    /// Estimates the event's memory use, for the history limit. Only the previous entry is counted: the
    /// new one is shared with the current state, or counted by the event that replaced it.
    pub(super) fn estimated_size(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.prev.as_ref().map_or(0, |prev| prev.estimated_size())
    }
}
