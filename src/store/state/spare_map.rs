//! Lets writes change the key maps in place (the left-right technique).
//!
//! A write to a map that is shared with readers copies every B-tree node from the root to the key. So each
//! keyspace has two trees, which share their keys and values: one is published, and the next batch is
//! applied to the other. Nothing waits for readers. If one still holds a tree when it is written again,
//! the map copies the nodes on the path as usual, and the reader's snapshot stays as it was.

use std::sync::Arc;

use super::machine::{AppliedEffects, State};
use crate::stdx::build_info::IS_DEVELOPMENT;
use crate::store::txn::EventKind;

/// Gives `state`, which has just been published, the trees of the state that was published before it, and
/// repeats the changes on them. `applied` must be exactly the changes from `previous` to `state`.
pub(in crate::store) fn switch(
    state: &mut State,
    previous: Arc<State>,
    applied: &mut AppliedEffects,
) {
    let mut maps = previous.spaces.each_ref().map(|space| space.map.clone());
    drop(previous);

    for (keyspace, _, event) in &applied.events {
        let map = &mut maps[keyspace.index()];
        let entry = &event.entry;
        match event.kind {
            EventKind::Put => map.insert(entry.key.clone(), entry.clone().into()),
            EventKind::Delete => map.remove(&entry.key),
        };
    }

    // Both trees must hold the packed form, or the whole value would stay in memory.
    for (keyspace, key) in std::mem::take(&mut applied.packed) {
        if let Some(stored) = state.keyspace_state(keyspace).map.get(&key) {
            maps[keyspace.index()].insert(key, stored.clone());
        }
    }

    // Unchanged keyspaces switch too: otherwise their second tree would be dropped.
    for (space, map) in state.spaces.iter_mut().zip(maps) {
        if IS_DEVELOPMENT {
            assert_eq!(space.map.len(), map.len());
        }
        space.map = map;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;

    use super::*;
    use crate::store::encoding::command::Command;
    use crate::store::state::machine::apply;
    use crate::store::stored::StoredEntry;
    use crate::store::txn::{Keyspace, Op, Txn};

    const SPACE: Keyspace = Keyspace::Kubernetes;
    const KEYS: usize = 200;

    /// The states of the apply thread and of the readers.
    #[derive(Default)]
    struct Pair {
        working: State,
        published: Arc<State>,
    }

    impl Pair {
        fn run(&mut self, compact: Vec<(Keyspace, u64)>, ops: impl IntoIterator<Item = Op>) {
            let txns = ops.into_iter().map(|op| Txn::new(SPACE).then(op)).collect();
            let (position, mut applied) = ((self.working.index + 1, 1), AppliedEffects::default());
            apply(&mut self.working, position, Some(Command { compact, txns }), &mut applied);
            let previous = std::mem::replace(&mut self.published, Arc::new(self.working.clone()));
            switch(&mut self.working, previous, &mut applied);
        }
    }

    fn key(number: usize) -> Bytes {
        format!("k{:03}", number % KEYS).into()
    }

    fn put(number: usize) -> Op {
        Op::put(key(number), format!("{number} {:?}", (0..200).collect::<Vec<usize>>()))
    }

    fn entries(state: &State) -> impl Iterator<Item = &StoredEntry> {
        state.keyspace_state(SPACE).map.values()
    }

    #[test]
    fn writes_copy_no_nodes_once_both_trees_exist() {
        let mut pair = Pair::default();
        pair.run(Vec::new(), (0..KEYS).map(put));
        let slots = |pair: &Pair| -> BTreeSet<_> {
            let both = entries(&pair.working).chain(entries(&pair.published));
            both.map(std::ptr::from_ref).collect()
        };
        let before = slots(&pair);
        assert_eq!(before.len(), 2 * KEYS);
        for number in 0..KEYS {
            // Every third batch is empty.
            pair.run(Vec::new(), (number % 3 > 0).then(|| put(number * 37)));
            assert!(slots(&pair) == before, "batch {number} copied a node");
        }
    }

    #[test]
    fn both_trees_share_their_entries_and_held_snapshots_do_not_change() {
        let (mut pair, mut held) = (Pair::default(), Vec::new());
        let values = |state: &State| entries(state).map(StoredEntry::value).collect::<Vec<_>>();
        let mut packed = 0;
        for batch in 0..100 {
            let op = |it: usize| match it % 5 {
                0 => Op::delete(key(it * 7 / 3)),
                _ => put(it * 7 / 9),
            };
            let revision = pair.working.keyspace_state(SPACE).revision;
            let compact = (batch % 4 == 3).then_some((SPACE, revision));
            pair.run(compact.into_iter().collect(), (batch * 20..batch * 20 + 20).map(op));
            assert!(pair.working == *pair.published);
            for (left, right) in entries(&pair.working).zip(entries(&pair.published)) {
                assert!(std::ptr::eq(left.header(), right.header()));
                packed += usize::from(left.header().value != left.value());
            }
            if batch % 7 == 0 {
                held.push((pair.published.clone(), values(&pair.published)));
            }
        }
        assert!(packed > 0);
        for (state, expected) in held {
            assert_eq!(values(&state), expected);
        }
    }
}
