//! Conditions on ranges of keys, and what a transaction will do before it does anything.
//!
//! Why decided first: an error must leave no half of a transaction behind, and every condition, also
//! one of a nested transaction, speaks of the state before the whole. That is etcd's rule, which its
//! clients and checkers rely on.

use std::cmp::Ordering;
use std::collections::VecDeque;

use bytes::Bytes;

use super::lease::Leases;
use super::machine::{Space, holds};
use crate::store::error::Error;
use crate::store::txn::{Compare, Entry, KeyRange, Op};

/// Deepest nesting of transactions: the log's decoder recurses as deep.
pub(crate) const NESTING_MAX: usize = 16;

/// What of a key is compared, and with what. Numbers are signed, as etcd's clients send them; an
/// absent key has zeros, and no value that could compare.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Field {
    /// The revision that created it.
    CreateRevision(i64),
    /// The revision that last wrote it.
    ModRevision(i64),
    /// How many writes since its creation.
    Version(i64),
    /// The lease that it ends with.
    Lease(i64),
    /// Its bytes.
    Value(Bytes),
}

/// How the key's field must stand to the given one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Relation {
    /// The same.
    Equal = 0,
    /// Larger.
    Greater = 1,
    /// Smaller.
    Less = 2,
    /// Another.
    NotEqual = 3,
}

/// A transaction inside another.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Nested {
    /// What must hold before the outermost transaction.
    pub compares: Vec<Compare>,
    /// What happens if it does.
    pub success: Vec<Op>,
    /// What happens if not.
    pub failure: Vec<Op>,
}

impl Relation {
    /// The relation of a byte on disk.
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Equal, Self::Greater, Self::Less, Self::NotEqual].into_iter().nth(usize::from(byte))
    }

    fn holds(self, found: Ordering) -> bool {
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

/// The first key of the range that breaks the condition; an empty range is one absent key.
pub(crate) fn broken_by(
    space: &Space,
    range: &KeyRange,
    field: &Field,
    relation: Relation,
) -> Option<Bytes> {
    let good =
        |entry: Option<&Entry>| field.compare(entry).is_some_and(|found| relation.holds(found));
    let mut found = space.in_range(range).peekable();
    if found.peek().is_none() {
        return (!good(None)).then(|| range.start.clone());
    }
    found.find(|(_, entry)| !good(Some(entry.as_ref()))).map(|(key, _)| key.clone())
}

/// Checks what the operations need and finds out which branches the nested transactions among them
/// take, in the order in which they run.
pub(crate) fn foresee(
    space: &Space,
    leases: &Leases,
    ops: &[Op],
    branches: &mut VecDeque<bool>,
) -> Result<(), Error> {
    for op in ops {
        match op {
            Op::PutLeased { key, value, lease } => {
                if let Some(lease) = lease.filter(|lease| *lease != 0 && !leases.holds(*lease)) {
                    return Err(Error::NoLease(lease));
                }
                if (value.is_none() || lease.is_none()) && !space.map.contains_key(key) {
                    return Err(Error::NoKey);
                }
            }
            Op::Look { at: Some(revision) } => space.judge(*revision)?,
            Op::Compact { revision } => {
                space.judge(*revision)?;
                if *revision == space.judged {
                    let (requested, oldest) = (*revision, space.judged);
                    return Err(Error::Compacted { requested, oldest });
                }
            }
            Op::Nested(nested) => {
                let succeeded =
                    nested.compares.iter().all(|one| holds(space, one, &mut Vec::new()));
                branches.push_back(succeeded);
                foresee(space, leases, nested.branch(succeeded), branches)?;
            }
            _ => {}
        }
    }
    Ok(())
}

impl Nested {
    /// The operations of both branches.
    pub(crate) fn ops(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure)
    }

    fn branch(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.success } else { &self.failure }
    }
}

#[cfg(test)]
mod tests;
