//! A linearizability checker for the history of one key.
//!
//! This is Wing and Gong's search with Lowe's memoization. It picks an operation that no pending one
//! precedes, applies it to a register, and backtracks if a response does not match. A set of operations
//! that already led to the same value is not tried again. Keys are checked separately, because
//! linearizability is compositional and the search is exponential in the number of concurrent operations.

use std::collections::HashSet;

/// A key's value; each write uses a unique number. `None` means that the key does not exist.
pub(super) type Value = Option<u64>;

/// The end time of an operation without a response. It may take effect at any later time, or never.
pub(super) const NEVER: u64 = u64::MAX;

/// The step limit of the search for a linearization. Simulated request histories need a few steps per
/// operation.
const STEPS_MAX: usize = 2_000_000;

/// The type and arguments of a register operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OpKind {
    Read,
    Write(Value),
    /// Compare-and-swap: the expected value and the new value.
    Swap(Value, Value),
}

/// An operation as observed by its client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Operation {
    /// The invocation time.
    pub(super) invoked: u64,
    /// The response time, or [`NEVER`].
    pub(super) ended: u64,
    pub(super) kind: OpKind,
    /// The key's value that the operation observed, if the response included one.
    pub(super) found: Option<Value>,
    /// Whether a compare-and-swap succeeded, if there was a response.
    pub(super) swapped: Option<bool>,
}

impl Operation {
    /// Returns the value that a compare-and-swap operation expects.
    pub(super) fn expected_swap_value(&self) -> Option<Value> {
        match self.kind {
            OpKind::Swap(old, _) => Some(old),
            OpKind::Read | OpKind::Write(_) => None,
        }
    }

    /// Returns the key's value after this operation, or `None` if the operation's response is impossible
    /// when the key holds `value`.
    fn next_register_value(&self, value: Value) -> Option<Value> {
        if self.found.is_some_and(|found| found != value) {
            return None;
        }
        match self.kind {
            OpKind::Read => Some(value),
            OpKind::Write(new) => Some(new),
            OpKind::Swap(old, new) => {
                let swaps = old == value;
                let fits = self.swapped.is_none_or(|swapped| swapped == swaps);
                fits.then_some(if swaps { new } else { value })
            }
        }
    }
}

/// A bit set of operation indexes.
#[derive(Clone, PartialEq, Eq, Hash)]
struct BitSet(Vec<u64>);

impl BitSet {
    fn contains(&self, number: usize) -> bool {
        self.0[number / 64] & (1 << (number % 64)) != 0
    }

    fn flip(&mut self, number: usize) {
        self.0[number / 64] ^= 1 << (number % 64);
    }
}

/// Finds a linearization of `history` for an initially missing key, or fails if there is none. Operations
/// without a response may be omitted from it.
pub(super) fn find_linearization(history: &[Operation]) -> Result<Vec<usize>, String> {
    let mut by_call: Vec<usize> = (0..history.len()).collect();
    by_call.sort_by_key(|number| history[*number].invoked);
    let completed = history.iter().filter(|operation| operation.ended != NEVER).count();
    let mut search = LinearizationSearch {
        history,
        by_call,
        taken: BitSet(vec![0; history.len() / 64 + 1]),
        tried: HashSet::new(),
        path: Vec::new(),
    };
    let (mut value, mut left) = (None, completed);
    let mut candidates = search.candidate_operations();
    for _ in 0..STEPS_MAX {
        if left == 0 {
            return Ok(search.path.iter().map(|step| step.number).collect());
        }
        let Some(number) = candidates.pop() else {
            // No candidate operation can be linearized next. Backtrack to the previous step's next
            // alternative.
            let Some(step) = search.path.pop() else {
                let lines = history.iter().map(|operation| format!("\n  {operation:?}"));
                return Err(format!("history is not linearizable:{}", lines.collect::<String>()));
            };
            search.taken.flip(step.number);
            left += usize::from(history[step.number].ended != NEVER);
            (value, candidates) = (step.before, step.others);
            continue;
        };
        let Some(after) = history[number].next_register_value(value) else { continue };
        search.taken.flip(number);
        if !search.tried.insert((search.taken.clone(), after)) {
            search.taken.flip(number);
            continue;
        }
        search.path.push(SearchStep { number, before: value, others: candidates });
        left -= usize::from(history[number].ended != NEVER);
        value = after;
        candidates = search.candidate_operations();
    }
    Err(format!("no order found in {STEPS_MAX} steps for {} operations", history.len()))
}

struct SearchStep {
    number: usize,
    before: Value,
    /// The candidate operations not yet tried at this point of the search.
    others: Vec<usize>,
}

struct LinearizationSearch<'a> {
    history: &'a [Operation],
    by_call: Vec<usize>,
    taken: BitSet,
    tried: HashSet<(BitSet, Value)>,
    path: Vec<SearchStep>,
}

impl LinearizationSearch<'_> {
    /// Returns the pending operations that were invoked before the earliest pending response. The one
    /// that ends first is last in the list, so that it is tried first.
    fn candidate_operations(&self) -> Vec<usize> {
        let mut first_end = NEVER;
        let mut found = Vec::new();
        for number in self.by_call.iter().copied().filter(|number| !self.taken.contains(*number)) {
            let operation = &self.history[number];
            if operation.invoked > first_end {
                break;
            }
            first_end = first_end.min(operation.ended);
            found.push(number);
        }
        found.sort_by_key(|number| std::cmp::Reverse(self.history[*number].ended));
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn completed_operation(
        invoked: u64,
        ended: u64,
        kind: OpKind,
        found: Option<Value>,
    ) -> Operation {
        Operation { invoked, ended, kind, found, swapped: None }
    }

    fn read_operation(invoked: u64, ended: u64, found: Value) -> Operation {
        completed_operation(invoked, ended, OpKind::Read, Some(found))
    }

    fn write_operation(invoked: u64, ended: u64, value: u64) -> Operation {
        completed_operation(invoked, ended, OpKind::Write(Some(value)), None)
    }

    fn compare_and_swap_op(
        invoked: u64,
        ended: u64,
        (old, new): (u64, u64),
        swapped: bool,
    ) -> Operation {
        let kind = OpKind::Swap(Some(old), Some(new));
        Operation { swapped: Some(swapped), ..completed_operation(invoked, ended, kind, None) }
    }

    #[test]
    fn linearizable_histories_are_accepted() {
        for good in [
            vec![],
            vec![
                read_operation(1, 2, None),
                write_operation(3, 4, 1),
                read_operation(5, 6, Some(1)),
            ],
            // Concurrent writes can take effect in either order.
            vec![
                write_operation(1, 10, 1),
                write_operation(2, 9, 2),
                read_operation(11, 12, Some(1)),
            ],
            vec![
                write_operation(1, 10, 1),
                write_operation(2, 9, 2),
                read_operation(11, 12, Some(2)),
            ],
            // A write is visible before it is acknowledged, and stays visible.
            vec![
                write_operation(1, 10, 1),
                read_operation(2, 3, Some(1)),
                read_operation(4, 5, Some(1)),
            ],
            // An unacknowledged write takes effect late, or never.
            vec![
                write_operation(1, NEVER, 1),
                write_operation(2, 3, 2),
                read_operation(4, 5, Some(2)),
                read_operation(6, 7, Some(1)),
            ],
            vec![
                write_operation(1, NEVER, 1),
                write_operation(2, 3, 2),
                read_operation(4, 5, Some(2)),
                read_operation(6, 7, Some(2)),
            ],
            vec![
                write_operation(1, 2, 1),
                compare_and_swap_op(3, 6, (1, 2), true),
                compare_and_swap_op(4, 5, (1, 3), false),
            ],
        ] {
            let order = find_linearization(&good).unwrap();
            assert!(order.len() + 1 >= good.len(), "{order:?}");
        }
    }

    #[test]
    fn non_linearizable_histories_are_rejected() {
        for bad in [
            // A stale read.
            vec![write_operation(1, 2, 1), write_operation(3, 4, 2), read_operation(5, 6, Some(1))],
            // A lost write.
            vec![write_operation(1, 2, 1), read_operation(3, 4, None)],
            // A read returns a value that was never written.
            vec![write_operation(1, 2, 1), read_operation(3, 4, Some(7))],
            // A value is visible and then disappears.
            vec![
                write_operation(1, 10, 1),
                read_operation(2, 3, Some(1)),
                read_operation(4, 5, None),
            ],
            // Two readers disagree on the order of two writes.
            vec![
                write_operation(1, 20, 1),
                write_operation(2, 19, 2),
                read_operation(3, 4, Some(1)),
                read_operation(5, 6, Some(2)),
                read_operation(7, 8, Some(1)),
            ],
            // Two swaps of the same value both succeeded.
            vec![
                write_operation(1, 2, 1),
                compare_and_swap_op(3, 6, (1, 2), true),
                compare_and_swap_op(4, 5, (1, 3), true),
            ],
            // A swap reports failure although it must have succeeded.
            vec![write_operation(1, 2, 1), compare_and_swap_op(3, 4, (1, 2), false)],
            // An unacknowledged write took effect twice.
            vec![
                write_operation(1, NEVER, 1),
                read_operation(2, 3, Some(1)),
                write_operation(4, 5, 2),
                read_operation(6, 7, Some(1)),
            ],
            // A write reports the wrong previous value.
            vec![
                write_operation(1, 2, 1),
                completed_operation(3, 4, OpKind::Write(None), Some(None)),
            ],
        ] {
            assert!(find_linearization(&bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn long_history_with_unacknowledged_writes_is_checked_quickly() {
        let mut history: Vec<_> =
            (0..10).map(|number| write_operation(number, NEVER, number)).collect();
        for number in 0..300 {
            let at = 100 + number * 10;
            history.push(write_operation(at, at + 15, 1_000 + number));
            history.push(read_operation(at + 1, at + 12, Some(1_000 + number)));
        }
        find_linearization(&history).unwrap();
        history.push(read_operation(10_000, 10_001, Some(1_000)));
        assert!(find_linearization(&history[9..]).is_err());
    }
}
