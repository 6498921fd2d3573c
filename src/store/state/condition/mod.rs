//! Range comparisons, nested transactions and the validation that precedes a transaction's writes.
//!
//! Everything is evaluated before the first write, so that an error leaves no partial changes. All
//! comparisons, including nested ones, see the state before the outermost transaction. etcd's clients and
//! checkers rely on this rule.

use std::cmp::Ordering;
use std::collections::VecDeque;

use bytes::Bytes;

use super::lease::Leases;
use super::machine::{KeyspaceState, evaluate_compare};
use crate::store::error::Error;
use crate::store::txn::{Compare, Entry, KeyRange, Op};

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

    fn matches_ordering(self, found: Ordering) -> bool {
        match self {
            Relation::Equal => found.is_eq(),
            Relation::Greater => found.is_gt(),
            Relation::Less => found.is_lt(),
            Relation::NotEqual => found.is_ne(),
        }
    }
}

impl Field {
    fn compare(&self, entry: Option<&Entry>) -> Option<Ordering> {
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

/// Returns the first key in the range that fails the comparison. An empty range counts as a missing key.
pub(crate) fn first_key_failing_compare(
    space: &KeyspaceState,
    range: &KeyRange,
    field: &Field,
    relation: Relation,
) -> Option<Bytes> {
    let matches = |entry: Option<&Entry>| {
        field.compare(entry).is_some_and(|found| relation.matches_ordering(found))
    };
    let mut found = space.entries_in_range(range).peekable();
    if found.peek().is_none() {
        return (!matches(None)).then(|| range.start.clone());
    }
    found.find(|(_, entry)| !matches(Some(&*entry.entry()))).map(|(key, _)| key.clone())
}

/// Checks the preconditions of `ops`, and records the branch that each nested transaction takes, in
/// execution order.
pub(crate) fn validate_ops(
    space: &KeyspaceState,
    leases: &Leases,
    ops: &[Op],
    branches: &mut VecDeque<bool>,
) -> Result<(), Error> {
    for op in ops {
        match op {
            Op::PutLeased { key, value, lease } => {
                if let Some(lease) = lease.filter(|lease| *lease != 0 && !leases.contains(*lease)) {
                    return Err(Error::NoLease(lease));
                }
                if (value.is_none() || lease.is_none()) && !space.map.contains_key(key) {
                    return Err(Error::NoKey);
                }
            }
            Op::Look { at: Some(revision) } => space.check_txn_revision(*revision)?,
            Op::Compact { revision } => {
                space.check_txn_revision(*revision)?;
                if *revision == space.logical_compacted {
                    let (requested, oldest) = (*revision, space.logical_compacted);
                    return Err(Error::Compacted { requested, oldest });
                }
            }
            Op::Nested(nested) => {
                let succeeded =
                    nested.compares.iter().all(|one| evaluate_compare(space, one, &mut Vec::new()));
                branches.push_back(succeeded);
                validate_ops(space, leases, nested.branch_ops(succeeded), branches)?;
            }
            _ => {}
        }
    }
    Ok(())
}

impl Nested {
    /// Iterates over the operations of the success and failure branches.
    pub(crate) fn ops(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure)
    }

    fn branch_ops(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.success } else { &self.failure }
    }
}

#[cfg(test)]
mod tests;
