//! Whether a history of operations on one key could have happened one after the other.
//!
//! Wing and Gong's search with Lowe's memory: take any operation that no other one ended before,
//! let the register do it, go on with the rest, go back where an answer does not fit; a set of
//! operations that led to a value once is not tried again. Why per key: operations on other keys
//! never make a history of this one impossible, and the search is exponential in what overlaps.

use std::collections::HashSet;

/// A value written once; `None`: the key is absent.
pub(super) type Value = Option<u64>;

/// When an operation ended of which nobody heard: it may happen at any later time, or never.
pub(super) const NEVER: u64 = u64::MAX;

/// Most steps of a search; histories of the simulation need a few for each operation.
const STEPS_MAX: usize = 2_000_000;

/// What an operation wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wish {
    /// Know the value.
    Read,
    /// Set it.
    Write(Value),
    /// Set it if it is the first.
    Swap(Value, Value),
}

/// An operation as its client saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Operation {
    /// When it was called.
    pub(super) called: u64,
    /// When it ended, or [`NEVER`].
    pub(super) ended: u64,
    /// What it wanted.
    pub(super) wish: Wish,
    /// The value it found, where it was told.
    pub(super) found: Option<Value>,
    /// Whether a swap says that it took place, where it was told.
    pub(super) swapped: Option<bool>,
}

impl Operation {
    /// The value that a swap took for granted.
    pub(super) fn expected(&self) -> Option<Value> {
        match self.wish {
            Wish::Swap(old, _) => Some(old),
            Wish::Read | Wish::Write(_) => None,
        }
    }

    /// The value after this operation; `None` if it cannot have met `value`.
    fn after(&self, value: Value) -> Option<Value> {
        if self.found.is_some_and(|found| found != value) {
            return None;
        }
        match self.wish {
            Wish::Read => Some(value),
            Wish::Write(new) => Some(new),
            Wish::Swap(old, new) => {
                let swaps = old == value;
                let fits = self.swapped.is_none_or(|swapped| swapped == swaps);
                fits.then_some(if swaps { new } else { value })
            }
        }
    }
}

/// A set of operations by number.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Taken(Vec<u64>);

impl Taken {
    fn has(&self, number: usize) -> bool {
        self.0[number / 64] & (1 << (number % 64)) != 0
    }

    fn flip(&mut self, number: usize) {
        self.0[number / 64] ^= 1 << (number % 64);
    }
}

/// An order in which the operations may have happened, of a key that was absent before them. An
/// operation of which nobody heard may be missing in it. `Err`: there is none.
pub(super) fn order(history: &[Operation]) -> Result<Vec<usize>, String> {
    let mut by_call: Vec<usize> = (0..history.len()).collect();
    by_call.sort_by_key(|number| history[*number].called);
    let heard = history.iter().filter(|operation| operation.ended != NEVER).count();
    let mut search = Search {
        history,
        by_call,
        taken: Taken(vec![0; history.len() / 64 + 1]),
        tried: HashSet::new(),
        path: Vec::new(),
    };
    let (mut value, mut left) = (None, heard);
    let mut candidates = search.candidates();
    for _ in 0..STEPS_MAX {
        if left == 0 {
            return Ok(search.path.iter().map(|step| step.number).collect());
        }
        let Some(number) = candidates.pop() else {
            // Nothing fits: undo the last step and try its next alternative.
            let Some(step) = search.path.pop() else {
                let lines = history.iter().map(|operation| format!("\n  {operation:?}"));
                return Err(format!("no order explains{}", lines.collect::<String>()));
            };
            search.taken.flip(step.number);
            left += usize::from(history[step.number].ended != NEVER);
            (value, candidates) = (step.before, step.others);
            continue;
        };
        let Some(after) = history[number].after(value) else { continue };
        search.taken.flip(number);
        if !search.tried.insert((search.taken.clone(), after)) {
            search.taken.flip(number);
            continue;
        }
        search.path.push(Step { number, before: value, others: candidates });
        left -= usize::from(history[number].ended != NEVER);
        value = after;
        candidates = search.candidates();
    }
    Err(format!("no order found in {STEPS_MAX} steps for {} operations", history.len()))
}

struct Step {
    number: usize,
    before: Value,
    /// What else could have come here.
    others: Vec<usize>,
}

struct Search<'a> {
    history: &'a [Operation],
    by_call: Vec<usize>,
    taken: Taken,
    tried: HashSet<(Taken, Value)>,
    path: Vec<Step>,
}

impl Search<'_> {
    /// What may come next: everything called before the first end of what is left. The one that
    /// ends first comes last, to be tried first.
    fn candidates(&self) -> Vec<usize> {
        let mut first_end = NEVER;
        let mut found = Vec::new();
        for number in self.by_call.iter().copied().filter(|number| !self.taken.has(*number)) {
            let operation = &self.history[number];
            if operation.called > first_end {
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

    fn operation(called: u64, ended: u64, wish: Wish, found: Option<Value>) -> Operation {
        Operation { called, ended, wish, found, swapped: None }
    }

    fn read(called: u64, ended: u64, found: Value) -> Operation {
        operation(called, ended, Wish::Read, Some(found))
    }

    fn write(called: u64, ended: u64, value: u64) -> Operation {
        operation(called, ended, Wish::Write(Some(value)), None)
    }

    fn swap(called: u64, ended: u64, (old, new): (u64, u64), swapped: bool) -> Operation {
        let wish = Wish::Swap(Some(old), Some(new));
        Operation { swapped: Some(swapped), ..operation(called, ended, wish, None) }
    }

    #[test]
    fn histories_that_one_register_could_have_made_have_an_order() {
        for good in [
            vec![],
            vec![read(1, 2, None), write(3, 4, 1), read(5, 6, Some(1))],
            // Overlapping: either order.
            vec![write(1, 10, 1), write(2, 9, 2), read(11, 12, Some(1))],
            vec![write(1, 10, 1), write(2, 9, 2), read(11, 12, Some(2))],
            // A write is seen before it is acknowledged, and stays seen.
            vec![write(1, 10, 1), read(2, 3, Some(1)), read(4, 5, Some(1))],
            // Nobody heard of it, and it happened late, or never.
            vec![write(1, NEVER, 1), write(2, 3, 2), read(4, 5, Some(2)), read(6, 7, Some(1))],
            vec![write(1, NEVER, 1), write(2, 3, 2), read(4, 5, Some(2)), read(6, 7, Some(2))],
            vec![write(1, 2, 1), swap(3, 6, (1, 2), true), swap(4, 5, (1, 3), false)],
        ] {
            let order = order(&good).unwrap();
            assert!(order.len() + 1 >= good.len(), "{order:?}");
        }
    }

    #[test]
    fn histories_that_no_register_could_have_made_are_found() {
        for bad in [
            // A stale read.
            vec![write(1, 2, 1), write(3, 4, 2), read(5, 6, Some(1))],
            // A lost write.
            vec![write(1, 2, 1), read(3, 4, None)],
            // A value that nobody wrote.
            vec![write(1, 2, 1), read(3, 4, Some(7))],
            // Seen, and then not any more.
            vec![write(1, 10, 1), read(2, 3, Some(1)), read(4, 5, None)],
            // Two readers disagree on the order of two writes.
            vec![
                write(1, 20, 1),
                write(2, 19, 2),
                read(3, 4, Some(1)),
                read(5, 6, Some(2)),
                read(7, 8, Some(1)),
            ],
            // Both swaps of one value took place.
            vec![write(1, 2, 1), swap(3, 6, (1, 2), true), swap(4, 5, (1, 3), true)],
            // A swap that says it did not take place, though it must have.
            vec![write(1, 2, 1), swap(3, 4, (1, 2), false)],
            // What nobody heard of happened twice.
            vec![write(1, NEVER, 1), read(2, 3, Some(1)), write(4, 5, 2), read(6, 7, Some(1))],
            // A write that says what it replaced.
            vec![write(1, 2, 1), operation(3, 4, Wish::Write(None), Some(None))],
        ] {
            assert!(order(&bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_long_history_with_writes_nobody_heard_of_ends_soon() {
        let mut history: Vec<_> = (0..10).map(|number| write(number, NEVER, number)).collect();
        for number in 0..300 {
            let at = 100 + number * 10;
            history.push(write(at, at + 15, 1_000 + number));
            history.push(read(at + 1, at + 12, Some(1_000 + number)));
        }
        order(&history).unwrap();
        history.push(read(10_000, 10_001, Some(1_000)));
        assert!(order(&history[9..]).is_err());
    }
}
