//! Evaluates range comparisons, and the validation that precedes a transaction's writes.
//!
//! Everything is evaluated before the first write, so that an error leaves no partial changes. All
//! comparisons, including nested ones, see the state before the outermost transaction. etcd's clients and
//! checkers rely on this rule.

use std::collections::VecDeque;

use bytes::Bytes;

use super::lease::Leases;
use super::machine::{KeyspaceState, evaluate_compare};
use crate::store::condition::{Field, Relation};
use crate::store::error::Error;
use crate::store::txn::{Entry, KeyRange, Op};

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
                    return Err(Error::Compacted {
                        requested: *revision,
                        oldest: space.logical_compacted,
                    });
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

#[cfg(test)]
mod tests;
