//! What has been applied and is not among the state's rows on the disk yet.
//!
//! Why rows wait: the log holds everything that they say, and most of it is soon of no use. Keys are
//! written again, history is forgotten. So changes become rows once history has let go of them: a busy
//! key costs few rows then, and an event none. Only where the log would grow too long, and at the end,
//! they are written before. A start finds the state as it was minutes ago, or days where little happens,
//! and the log behind it brings back the rest, history included.

use std::collections::VecDeque;

use crate::store::state::machine::{Applied, State};
use crate::store::txn::Keyspace;

/// Bytes of changes that stay together: few in tests, where few are written.
const PART_BYTES: usize = if cfg!(test) { 4 * 1024 } else { 512 * 1024 };
/// Bytes of changes that are written at once: readers of the log wait meanwhile.
const WRITE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of changes that wait at most: beyond them the oldest become rows, whatever history holds. A
/// cramped disk takes no rows, and no changes but removals.
const WAITING_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Changes of successive log entries.
struct Part {
    /// The state after them, without what its maps hold.
    after: State,
    applied: Applied,
    bytes: usize,
}

/// Changes without rows, oldest first.
#[derive(Default)]
pub(crate) struct Unwritten(VecDeque<Part>);

impl Unwritten {
    /// Adds what led to `state`.
    pub(crate) fn add(&mut self, state: &State, applied: Applied) {
        let bytes = applied.events.iter().map(|(_, _, event)| event.entry.weight()).sum();
        let next = Part { after: state.outline(), applied, bytes };
        match self.0.back_mut().filter(|last| last.bytes < PART_BYTES) {
            Some(last) => last.join(next),
            None => self.0.push_back(next),
        }
    }

    /// The oldest changes that history has let go of by now, or the oldest of `all`; as many as are
    /// written at once, with the state that they lead to.
    pub(crate) fn take(&mut self, now: &State, all: bool) -> Option<(State, Applied)> {
        let mut waiting = self.0.iter().map(|part| part.bytes).sum::<usize>();
        let mut taken: Option<Part> = None;
        while let Some(next) = self.0.pop_front() {
            let has_room = taken.as_ref().is_none_or(|taken| taken.bytes < WRITE_BYTES_MAX);
            let is_due = all || waiting > WAITING_BYTES_MAX || next.is_past(now);
            if !has_room || !is_due {
                self.0.push_front(next);
                break;
            }
            waiting -= next.bytes;
            match &mut taken {
                Some(taken) => taken.join(next),
                None => taken = Some(next),
            }
        }
        taken.map(|taken| taken.without_past(now))
    }

    /// Forgets everything: the whole state has been written.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

impl Part {
    fn join(&mut self, next: Part) {
        self.after = next.after;
        self.applied.append(next.applied);
        self.bytes += next.bytes;
    }

    /// Whether nothing of it is history any more, but perhaps each keyspace's last change: that one may
    /// stay for good.
    fn is_past(&self, now: &State) -> bool {
        Keyspace::ALL.into_iter().all(|keyspace| {
            self.after.space(keyspace).revision <= now.space(keyspace).compacted + 1
        })
    }

    /// Leaves out the history that is gone by now. Whoever starts from these rows has less of it than
    /// others had at that entry, until it comes to the one that dropped it: that is in the log. Meanwhile
    /// transactions are judged by what there was.
    fn without_past(mut self, now: &State) -> (State, Applied) {
        for keyspace in Keyspace::ALL {
            let space = self.after.space_mut(keyspace);
            let gone = now.space(keyspace).compacted.min(space.revision);
            if gone > space.compacted {
                space.compacted = gone;
                self.applied.compacted.push((keyspace, gone));
            }
        }
        (self.after, self.applied)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;

    use super::*;
    use crate::store::encoding::command::Command;
    use crate::store::encoding::rows::{self, Loader, Row, Table};
    use crate::store::state::machine::apply;
    use crate::store::txn::{Op, Txn};

    type Rows = BTreeMap<(Table, Vec<u8>), Vec<u8>>;

    fn write(disk: &mut Rows, after: &State, applied: &Applied) {
        rows::changed(after, applied, |row| match row {
            Row::Put(table, key, value) => drop(disk.insert((table, key), value)),
            Row::Delete(table, key) => drop(disk.remove(&(table, key))),
            Row::DeleteRange(table, from, to) => {
                disk.retain(|(t, key), _| *t != table || *key < from || *key >= to);
            }
        });
    }

    fn load(disk: &Rows) -> State {
        let mut loader = Loader::default();
        for ((table, key), value) in disk {
            loader.row(*table, key, value).unwrap();
        }
        loader.finish().unwrap().unwrap()
    }

    #[test]
    fn from_whatever_was_written_the_log_leads_to_the_same_state() {
        let large = Bytes::from("x".repeat(PART_BYTES));
        let put = |keyspace| Txn::new(keyspace).then(Op::put("k", large.clone()));
        let (mut state, mut unwritten) = (State::default(), Unwritten::default());
        let (mut log, mut disk, mut left) = (Vec::new(), Rows::new(), Vec::new());
        let mut without_history = 0;
        for index in 1..=16_u64 {
            // Taken only where history reaches back so far.
            let look = Op::Look { at: Some(state.space(Keyspace::Etcd).compacted) };
            let looks = Txn::new(Keyspace::Etcd).then(look).then(Op::put("l", "v"));
            let txns = Keyspace::ALL.into_iter().map(put).chain([looks]).collect();
            let due = |keyspace| (keyspace, state.space(keyspace).revision.saturating_sub(4));
            let is_due = index.is_multiple_of(4);
            let compact = if is_due { Keyspace::ALL.map(due).to_vec() } else { Vec::new() };
            let command = Command { compact, txns };
            log.push(command.clone());
            let mut applied = Applied::default();
            apply(&mut state, (index, 1), Some(command), &mut applied);
            unwritten.add(&state, applied);
            while let Some((after, applied)) = unwritten.take(&state, index.is_multiple_of(7)) {
                let space = after.space(Keyspace::Etcd);
                without_history += usize::from(space.compacted > space.judged);
                write(&mut disk, &after, &applied);
                left.push(disk.clone());
            }
        }
        assert!(left.len() > 3 && without_history > 0);
        for disk in left {
            let mut again = load(&disk);
            for command in &log[again.index as usize..] {
                let position = (again.index + 1, 1);
                apply(&mut again, position, Some(command.clone()), &mut Applied::default());
            }
            assert!(again == state);
        }
    }
}
