//! Buffers applied changes before they are written to RocksDB.
//!
//! The Raft log already holds these changes, and most of them soon become obsolete as keys are
//! overwritten and MVCC history is compacted. They are therefore written only after their history has
//! been compacted, so a hot key costs few RocksDB rows and a watch event costs none. They are written
//! earlier if the Raft log grows too long, and at shutdown. After a crash the state on disk may be
//! minutes old (days on an idle cluster), and replaying the Raft log restores the rest, including
//! history.

use std::collections::VecDeque;

use bytes::Bytes;
use foldhash::HashMap;

use crate::store::state::machine::{AppliedEffects, State};
use crate::store::txn::{EventKind, Keyspace};

/// The size up to which the changes of consecutive Raft entries are merged into one batch. It is small in
/// tests, which write little.
const CHUNK_BYTES: usize = if cfg!(test) { 4 * 1024 } else { 512 * 1024 };
/// The size at which no more changes are added to a RocksDB write. Later Raft entries wait while it runs.
const WRITE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum size of the buffered changes. Above it, the oldest changes are written to RocksDB even if
/// their history is not compacted. A critically full disk pauses these writes, but then only deletions
/// are applied.
const BUFFER_BYTES_MAX: usize = 32 * 1024 * 1024;
/// While the buffer holds more than this, the store is busy, and compacted changes wait to be overwritten.
const BUSY_BYTES: usize = 8 * CHUNK_BYTES;
/// The maximum size of the compacted changes that wait. They must be written at once, because together they
/// lead to the state at one log index.
const COMPACTED_BYTES_MAX: usize = 32 * CHUNK_BYTES;

/// The changes made by applying consecutive Raft log entries.
struct ChangeBatch {
    /// The state machine's metadata after applying the batch's Raft entries, without keys and history.
    after: State,
    applied: AppliedEffects,
    bytes: usize,
}

/// Applied changes that have not been written to RocksDB yet, oldest first.
#[derive(Default)]
pub(crate) struct DeferredWrites {
    /// The oldest changes, whose history is compacted, with only the last one of each key. Most values are
    /// shared with the state or its history.
    compacted: Option<ChangeBatch>,
    /// The position of each key's last event in `compacted`.
    positions: HashMap<(Keyspace, Bytes), usize>,
    later: VecDeque<ChangeBatch>,
}

impl DeferredWrites {
    /// Buffers the changes made by newly applied Raft entries, with the resulting state.
    pub(crate) fn buffer_changes(&mut self, state: &State, applied: AppliedEffects) {
        let bytes = applied.events.iter().map(|(_, _, event)| event.entry.estimated_size()).sum();
        let next = ChangeBatch { after: state.without_data(), applied, bytes };

        match self.later.back_mut().filter(|last| last.bytes < CHUNK_BYTES) {
            Some(last) => last.merge(next),
            None => self.later.push_back(next),
        }
    }

    /// Returns whether [`Self::take_oldest_changes`] has work to do without `all`.
    pub(crate) fn has_due_changes(&self, now: &State) -> bool {
        let buffered = self.later.iter().map(|chunk| chunk.bytes).sum::<usize>();
        let is_due =
            |batch: &ChangeBatch| batch.bytes >= COMPACTED_BYTES_MAX || buffered < BUSY_BYTES;

        buffered > BUFFER_BYTES_MAX
            || self.compacted.as_ref().is_some_and(is_due)
            || self.later.front().is_some_and(|next| next.is_compacted(now))
    }

    /// Takes the oldest buffered changes, up to about [`WRITE_BYTES_MAX`], and returns them with the
    /// resulting state. Unless `all` is set, changes are taken only if their history is compacted or the
    /// buffer is over its limit.
    pub(crate) fn take_oldest_changes(
        &mut self,
        now: &State,
        all: bool,
    ) -> Option<(State, AppliedEffects)> {
        let is_full = self.merge_compacted_changes(now);
        let mut buffered = self.later.iter().map(|chunk| chunk.bytes).sum::<usize>();
        if !all && !is_full && (BUSY_BYTES..=BUFFER_BYTES_MAX).contains(&buffered) {
            return None;
        }

        let mut taken = self.compacted.take();
        self.positions = HashMap::default();

        while let Some(next) = self.later.pop_front() {
            let fits = taken.as_ref().is_none_or(|taken| taken.bytes < WRITE_BYTES_MAX);
            let is_due = all || buffered > BUFFER_BYTES_MAX;
            if !fits || !is_due {
                self.later.push_front(next);
                break;
            }

            buffered -= next.bytes;
            match &mut taken {
                Some(taken) => taken.merge(next),
                None => taken = Some(next),
            }
        }

        taken.map(|taken| taken.without_compacted(now))
    }

    /// Takes the changes whose history is compacted, if they delete a key. Call this when the store is idle.
    ///
    /// The heartbeats of 200 nodes keep the buffer above [`BUSY_BYTES`], and only overwrite each other.
    /// Deleted objects would therefore wait among them, and stay in memory until the Raft log is too long.
    pub(crate) fn take_compacted_deletions(
        &mut self,
        now: &State,
    ) -> Option<(State, AppliedEffects)> {
        let taken = self.compacted.take_if(|batch| batch.has_deletions())?;
        self.positions = HashMap::default();
        Some(taken.without_compacted(now))
    }

    /// Moves the changes whose history is compacted to `compacted`. Returns whether that is full.
    fn merge_compacted_changes(&mut self, now: &State) -> bool {
        while self.compacted.as_ref().is_none_or(|batch| batch.bytes < COMPACTED_BYTES_MAX) {
            let is_due = self.later.front().is_some_and(|next| next.is_compacted(now));
            let Some(mut next) = is_due.then(|| self.later.pop_front()).flatten() else {
                return false;
            };

            // Merge everything but the events, which are deduplicated by key below.
            let events = std::mem::take(&mut next.applied.events);
            next.bytes = 0;
            if let Some(mut earlier) = self.compacted.take() {
                earlier.merge(next);
                next = earlier;
            }

            let ChangeBatch { applied, bytes, .. } = self.compacted.insert(next);
            for (keyspace, event_id, mut event) in events {
                let compacted = now.keyspace_state(keyspace).compacted;
                // Only a history row needs the previous value.
                event.prev = event.prev.take().filter(|_| event_id.0 > compacted);
                *bytes += event.entry.estimated_size();

                let key = (keyspace, event.entry.key.clone());
                let end = applied.events.len();
                let position = self.positions.entry(key).or_insert(end);
                match applied.events.get_mut(*position).filter(|(_, id, _)| id.0 <= compacted) {
                    Some(overwritten) => {
                        *bytes -= overwritten.2.entry.estimated_size();
                        *overwritten = (keyspace, event_id, event);
                    }
                    None => {
                        *position = end;
                        applied.events.push((keyspace, event_id, event));
                    }
                }
            }
        }

        true
    }

    /// Discards all buffered changes, after the entire state has been written to RocksDB.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl ChangeBatch {
    fn merge(&mut self, next: ChangeBatch) {
        self.after = next.after;
        self.applied.append(next.applied);
        self.bytes += next.bytes;
    }

    fn has_deletions(&self) -> bool {
        self.applied.events.iter().any(|(_, _, event)| event.kind == EventKind::Delete)
    }

    /// Whether all revisions in this batch are compacted, except perhaps the last one of each keyspace,
    /// which may be retained forever.
    fn is_compacted(&self, now: &State) -> bool {
        Keyspace::ALL.into_iter().all(|keyspace| {
            self.after.keyspace_state(keyspace).revision
                <= now.keyspace_state(keyspace).compacted + 1
        })
    }

    /// Omits the history that was compacted after this batch was applied. A member that restarts from the
    /// written batch has less history than the other members had at that Raft index, until it replays the
    /// compaction. In the meantime, transactions are validated against the replicated compaction revision
    /// (`logical_compacted`), so all members reach the same outcomes.
    fn without_compacted(mut self, now: &State) -> (State, AppliedEffects) {
        for keyspace in Keyspace::ALL {
            let space = self.after.keyspace_state_mut(keyspace);
            let compacted_to = now.keyspace_state(keyspace).compacted.min(space.revision);
            if compacted_to > space.compacted {
                space.compacted = compacted_to;
                self.applied.compacted.push((keyspace, compacted_to));
            }
        }
        (self.after, self.applied)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use super::*;
    use crate::store::encoding::command::Command;
    use crate::store::encoding::rows::{self, RowChange, StateLoader, Table};
    use crate::store::state::machine::apply;
    use crate::store::txn::{Op, Txn};

    type Rows = BTreeMap<(Table, Vec<u8>), Vec<u8>>;

    fn write_to_disk(disk: &mut Rows, after: &State, applied: &AppliedEffects) {
        rows::emit_changed_rows(after, applied, |row| match row {
            RowChange::Put(table, key, value) => drop(disk.insert((table, key), value)),
            RowChange::Delete(table, key) => drop(disk.remove(&(table, key))),
            RowChange::DeleteRange(table, from, to) => {
                disk.retain(|(t, key), _| *t != table || *key < from || *key >= to);
            }
        });
    }

    fn load_state(disk: &Rows) -> State {
        let mut loader = StateLoader::default();
        for ((table, key), value) in disk {
            loader.load_row(*table, key, value).unwrap();
        }
        loader.finish().unwrap().unwrap()
    }

    /// Applies 400 writes to `keys` keys in turn, with 20 revisions of history. Checks that each written
    /// state is the one at its log index, and returns the number of writes to RocksDB.
    fn count_writes_of_a_busy_store(keys: u64) -> usize {
        let space = Keyspace::Kubernetes;
        let (mut state, mut deferred_writes) = (State::default(), DeferredWrites::default());
        let (mut states, mut disk, mut writes) = (Vec::new(), Rows::new(), 0);
        for index in 1..=400_u64 {
            let key = format!("k{}", index % keys);
            let op = match index.is_multiple_of(11) {
                true => Op::delete(key),
                false => Op::put(key, "x".repeat(CHUNK_BYTES)),
            };
            let compact = vec![(space, state.keyspace_state(space).revision.saturating_sub(20))];
            let command = Command { compact, txns: vec![Txn::new(space).then(op)] };
            let mut applied = AppliedEffects::default();
            apply(&mut state, (index, 1), Some(command), &mut applied);
            deferred_writes.buffer_changes(&state, applied);
            states.push(state.keyspace_state(space).map.clone());
            while let Some((after, applied)) =
                deferred_writes.take_oldest_changes(&state, index == 400)
            {
                write_to_disk(&mut disk, &after, &applied);
                writes += 1;
                let loaded = load_state(&disk);
                assert!(loaded.keyspace_state(space).map == states[after.index as usize - 1]);
            }
        }
        assert!(load_state(&disk) == state);
        writes
    }

    #[test]
    fn busy_store_writes_only_the_last_value_of_a_hot_key() {
        assert_eq!(count_writes_of_a_busy_store(5), 2, "the first change and the end");
        let cold = count_writes_of_a_busy_store(400);
        assert!((11..=14).contains(&cold), "{cold} writes of about 32 values each");
    }

    #[test]
    fn idle_store_releases_a_deleted_value_that_waits_among_heartbeats() {
        let space = Keyspace::Kubernetes;
        let mut state = State::default();
        let mut deferred_writes = DeferredWrites::default();
        let mut disk = Rows::new();
        let mut deleted = None;

        for index in 1..=100_u64 {
            let op = match index {
                1 => Op::put("pod", "value"),
                50 => {
                    deleted = state.keyspace_state(space).get(b"pod");
                    Op::delete("pod")
                }
                _ => Op::put("heartbeat", "x".repeat(CHUNK_BYTES)),
            };
            let compact = vec![(space, state.keyspace_state(space).revision.saturating_sub(20))];
            let command = Command { compact, txns: vec![Txn::new(space).then(op)] };
            let mut applied = AppliedEffects::default();
            apply(&mut state, (index, 1), Some(command), &mut applied);
            applied.outcomes.clear();
            deferred_writes.buffer_changes(&state, applied);

            while let Some((after, applied)) = deferred_writes.take_oldest_changes(&state, false) {
                write_to_disk(&mut disk, &after, &applied);
            }
            if index < 50 {
                assert!(deferred_writes.take_compacted_deletions(&state).is_none());
            }
        }

        let deleted = deleted.unwrap();
        assert_eq!(Arc::strong_count(&deleted), 2);
        let (after, applied) = deferred_writes.take_compacted_deletions(&state).unwrap();
        write_to_disk(&mut disk, &after, &applied);
        drop(applied);
        assert_eq!(Arc::strong_count(&deleted), 1);
        assert!(load_state(&disk).keyspace_state(space).get(b"pod").is_none());

        while let Some((after, applied)) = deferred_writes.take_oldest_changes(&state, true) {
            write_to_disk(&mut disk, &after, &applied);
        }
        assert!(load_state(&disk) == state);
    }

    #[test]
    fn replay_from_any_written_state_converges() {
        // Each Raft entry fills one batch, so the store never counts as busy.
        let large = Bytes::from("x".repeat(CHUNK_BYTES / Keyspace::ALL.len()));
        let put = |keyspace| Txn::new(keyspace).then(Op::put("k", large.clone()));
        let (mut state, mut deferred_writes) = (State::default(), DeferredWrites::default());
        let (mut log, mut disk, mut disk_states) = (Vec::new(), Rows::new(), Vec::new());
        let mut without_history = 0;
        for index in 1..=16_u64 {
            // A read at a past revision succeeds only if that revision is still available after
            // compaction.
            let read = Op::Look { at: Some(state.keyspace_state(Keyspace::Etcd).compacted) };
            let read_txn = Txn::new(Keyspace::Etcd).then(read).then(Op::put("l", "v"));
            let txns = Keyspace::ALL.into_iter().map(put).chain([read_txn]).collect();
            let due =
                |keyspace| (keyspace, state.keyspace_state(keyspace).revision.saturating_sub(4));
            let is_due = index.is_multiple_of(4);
            let compact = if is_due { Keyspace::ALL.map(due).to_vec() } else { Vec::new() };
            let command = Command { compact, txns };
            log.push(command.clone());
            let mut applied = AppliedEffects::default();
            apply(&mut state, (index, 1), Some(command), &mut applied);
            deferred_writes.buffer_changes(&state, applied);
            while let Some((after, applied)) =
                deferred_writes.take_oldest_changes(&state, index.is_multiple_of(7))
            {
                let space = after.keyspace_state(Keyspace::Etcd);
                without_history += usize::from(space.compacted > space.logical_compacted);
                write_to_disk(&mut disk, &after, &applied);
                disk_states.push(disk.clone());
            }
        }
        assert!(disk_states.len() > 3 && without_history > 0);
        for disk in disk_states {
            let mut replayed = load_state(&disk);
            for command in &log[replayed.index as usize..] {
                let position = (replayed.index + 1, 1);
                apply(
                    &mut replayed,
                    position,
                    Some(command.clone()),
                    &mut AppliedEffects::default(),
                );
            }
            assert!(replayed == state);
        }
    }
}
