//! The parts of a transaction that only etcd clients use: range comparisons and nested transactions.

use std::cmp::Ordering;

use bytes::Bytes;

use super::txn::{Compare, Entry, Op};

/// The maximum nesting depth of transactions, which bounds the decoder's recursion.
pub(crate) const NESTING_MAX: usize = 16;

/// The field of a key to compare, and the value to compare it with. Numbers are signed, as in etcd's API.
/// For a missing key all numbers are 0, and every value comparison fails.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Field {
    /// The revision at which the key was created.
    CreateRevision(i64),
    /// The revision at which the key was last modified.
    ModRevision(i64),
    /// The number of writes since the key was created.
    Version(i64),
    /// The id of the attached lease.
    Lease(i64),
    /// The value, compared bytewise.
    Value(Bytes),
}

/// A comparison operator. The key's field is the left operand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Relation {
    /// The field equals the given value.
    Equal = 0,
    /// The field is greater than the given value.
    Greater = 1,
    /// The field is less than the given value.
    Less = 2,
    /// The field differs from the given value.
    NotEqual = 3,
}

/// A transaction nested inside another.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Nested {
    /// The conditions, evaluated on the state before the outermost transaction.
    pub compares: Vec<Compare>,
    /// The operations to run if all conditions hold.
    pub success: Vec<Op>,
    /// The operations to run if any comparison fails.
    pub failure: Vec<Op>,
}

impl Relation {
    /// Decodes a comparison operator from its on-disk byte.
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Equal, Self::Greater, Self::Less, Self::NotEqual].into_iter().nth(usize::from(byte))
    }

    pub(super) fn matches_ordering(self, found: Ordering) -> bool {
        match self {
            Relation::Equal => found.is_eq(),
            Relation::Greater => found.is_gt(),
            Relation::Less => found.is_lt(),
            Relation::NotEqual => found.is_ne(),
        }
    }
}

impl Field {
    pub(super) fn compare(&self, entry: Option<&Entry>) -> Option<Ordering> {
        let number = |of: fn(&Entry) -> u64, wanted: &i64| {
            let found = i64::try_from(entry.map_or(0, of)).unwrap_or(i64::MAX);
            Some(found.cmp(wanted))
        };
        match self {
            Field::CreateRevision(wanted) => number(|entry| entry.create_revision, wanted),
            Field::ModRevision(wanted) => number(|entry| entry.mod_revision, wanted),
            Field::Version(wanted) => number(|entry| entry.version, wanted),
            Field::Lease(wanted) => Some(entry.map_or(0, |entry| entry.lease).cmp(wanted)),
            Field::Value(wanted) => entry.map(|entry| entry.value.cmp(wanted)),
        }
    }
}

impl Nested {
    /// Iterates over the operations of the success and failure branches.
    pub(crate) fn ops(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure)
    }

    pub(super) fn branch_ops(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.success } else { &self.failure }
    }
}
