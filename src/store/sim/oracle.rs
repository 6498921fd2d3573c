//! What really happened: the committed log, as the first member that handed it on had it.
//!
//! Why a copy of its own: members may only ever repeat it. Every other one must hand on the same
//! entries and come to the same bytes, every answer and every watched event must be in it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::store::encoding::command;
use crate::store::encoding::rows::{self, Row};
use crate::store::raft::storage::decode_members;
use crate::store::state::apply::Committed;
use crate::store::state::machine::{self, Applied, State};
use crate::store::{Event, EventKind, KeyRange, Keyspace};

/// The bytes of two members are compared at each entry whose index this divides.
const COMPARE_EVERY: u64 = 16;

/// The log, and everything that follows from it.
#[derive(Default)]
pub(super) struct Truth {
    /// Term and checksum of each entry.
    entries: BTreeMap<u64, (u64, u32)>,
    /// Checksums of members' states.
    sums: BTreeMap<u64, u32>,
    state: State,
    /// Every change since the beginning.
    events: [Vec<Event>; 3],
    /// The same by key.
    by_key: BTreeMap<(Keyspace, Bytes), Vec<Event>>,
    /// The revisions at which a value was written.
    by_value: BTreeMap<(Keyspace, Bytes), Vec<u64>>,
}

/// A checksum of everything that a state holds.
pub(super) fn sum(state: &State) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    rows::all(state, |row| {
        if let Row::Put(table, key, value) = row {
            sum.update(&[table as u8]);
            sum.update(&key);
            sum.update(&value);
        }
    });
    sum.finalize()
}

impl Truth {
    /// A member hands on committed entries.
    pub(super) fn committed(&mut self, entries: &[Committed]) {
        for entry in entries {
            let found = (entry.term, crc32fast::hash(&entry.data));
            if let Some(known) = self.entries.get(&entry.index) {
                assert_eq!(
                    *known, found,
                    "two members committed different entries {}",
                    entry.index
                );
                continue;
            }
            if let Some((last, _)) = self.entries.last_key_value() {
                assert_eq!(
                    entry.index,
                    last + 1,
                    "an entry was committed before the one before it"
                );
            }
            self.entries.insert(entry.index, found);
            let mut command = (!entry.data.is_empty())
                .then(|| command::decode(&entry.data).expect("a committed entry is readable"));
            if let Some(members) = &entry.members {
                self.state.members = members.clone();
            }
            let mut applied = Applied::default();
            if let Some(origin) = &entry.origin
                && !machine::settle(&mut self.state, origin, &mut applied)
            {
                command = None;
            }
            machine::apply(&mut self.state, (entry.index, entry.term), command, &mut applied);
            for (keyspace, _, event) in applied.events {
                let key = (keyspace, event.entry.key.clone());
                self.by_key.entry(key).or_default().push(event.clone());
                if event.kind == EventKind::Put {
                    let value = (keyspace, event.entry.value.clone());
                    self.by_value.entry(value).or_default().push(event.revision);
                }
                self.events[keyspace.index()].push(event);
            }
        }
    }

    /// A member has come to this state.
    pub(super) fn applied(&mut self, state: &State) {
        if state.index.is_multiple_of(COMPARE_EVERY) {
            self.compare(state);
        }
    }

    /// Compares with what another member had at the same entry.
    pub(super) fn compare(&mut self, state: &State) {
        let found = sum(state);
        let known = *self.sums.entry(state.index).or_insert(found);
        assert_eq!(known, found, "two members differ after entry {}", state.index);
    }

    /// Who votes; nobody before the first change.
    pub(super) fn voters(&self) -> Vec<u64> {
        decode_members(&self.state.members).expect("the members are readable").voters
    }

    /// The last committed entry.
    pub(super) fn last_index(&self) -> u64 {
        self.entries.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// The newest revision.
    pub(super) fn revision(&self, keyspace: Keyspace) -> u64 {
        self.state.space(keyspace).revision
    }

    /// The changes of a range after one revision and up to another.
    pub(super) fn changes(
        &self,
        keyspace: Keyspace,
        range: &KeyRange,
        (after, until): (u64, u64),
    ) -> Vec<Event> {
        let events = &self.events[keyspace.index()];
        let first = events.partition_point(|event| event.revision <= after);
        let found = events[first..].iter().take_while(|event| event.revision <= until);
        found.filter(|event| range.contains(&event.entry.key)).cloned().collect()
    }

    /// The change that made a key what it was at a revision.
    fn last_change(&self, keyspace: Keyspace, key: &Bytes, revision: u64) -> Option<&Event> {
        let events = self.by_key.get(&(keyspace, key.clone()))?;
        events[..events.partition_point(|event| event.revision <= revision)].last()
    }

    /// A key's value as it was at a revision.
    pub(super) fn value(&self, keyspace: Keyspace, key: &Bytes, revision: u64) -> Option<Bytes> {
        let event = self.last_change(keyspace, key, revision)?;
        (event.kind == EventKind::Put).then(|| event.entry.value.clone())
    }

    /// The revisions at which a value was written.
    pub(super) fn written(&self, keyspace: Keyspace, value: &Bytes) -> Vec<u64> {
        self.by_value.get(&(keyspace, value.clone())).cloned().unwrap_or_default()
    }
}
