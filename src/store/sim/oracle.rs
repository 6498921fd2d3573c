//! The reference copy of the committed log, recorded from the first member that applies each entry.
//!
//! Every other member must apply the same entries and reach the same state. Every response and watch
//! event is checked against it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::store::encoding::command;
use crate::store::encoding::rows::{self, RowChange};
use crate::store::raft::apply::CommittedEntry;
use crate::store::raft::storage::decode_members;
use crate::store::state::machine::{self, AppliedEffects, State};
use crate::store::{Event, EventKind, KeyRange, Keyspace};

/// Members' states are compared at each log index that is a multiple of this.
const COMPARE_EVERY: u64 = 16;

/// The committed log, and the state and events that result from it.
#[derive(Default)]
pub(super) struct Oracle {
    /// The term and checksum of each committed Raft entry, by log index.
    entries: BTreeMap<u64, (u64, u32)>,
    /// The checksum of the state machine's data, by log index.
    checksums: BTreeMap<u64, u32>,
    state: State,
    /// All events of each keyspace.
    events: [Vec<Event>; 3],
    /// All committed put and delete events, by key.
    by_key: BTreeMap<(Keyspace, Bytes), Vec<Event>>,
    /// For each value, the revisions at which it was written.
    by_value: BTreeMap<(Keyspace, Bytes), Vec<u64>>,
}

/// Returns a checksum over all rows of a state.
pub(super) fn checksum(state: &State) -> u32 {
    let mut checksum = crc32fast::Hasher::new();
    rows::emit_all_rows(state, |row| {
        if let RowChange::Put(table, key, value) = row {
            checksum.update(&[table as u8]);
            checksum.update(&key);
            checksum.update(&value);
        }
    });
    checksum.finalize()
}

impl Oracle {
    /// Records entries that a member is about to apply, or checks them against those already recorded.
    pub(super) fn record_committed_entries(&mut self, entries: &[CommittedEntry]) {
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
                assert_eq!(entry.index, last + 1, "entries were committed out of order");
            }
            self.entries.insert(entry.index, found);
            let mut command = (!entry.data.is_empty())
                .then(|| command::decode(&entry.data).expect("a committed entry is readable"));
            if let Some(members) = &entry.members {
                self.state.members = members.clone();
            }
            let mut applied = AppliedEffects::default();
            if let Some(origin) = &entry.origin
                && !machine::mark_group_applied(&mut self.state, origin, &mut applied)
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

    /// Compares a member's state with the other members' if its applied index is a multiple of
    /// [`COMPARE_EVERY`].
    pub(super) fn sample_applied_state(&mut self, state: &State) {
        if state.index.is_multiple_of(COMPARE_EVERY) {
            self.assert_state_matches_peers(state);
        }
    }

    /// Asserts that the state equals that of other members at the same index.
    pub(super) fn assert_state_matches_peers(&mut self, state: &State) {
        let found = checksum(state);
        let known = *self.checksums.entry(state.index).or_insert(found);
        assert_eq!(known, found, "two members differ after entry {}", state.index);
    }

    /// Returns the voters. Empty before the first membership change.
    pub(super) fn voters(&self) -> Vec<u64> {
        decode_members(&self.state.members).expect("the members are readable").voters
    }

    /// Returns the last committed index.
    pub(super) fn last_index(&self) -> u64 {
        self.entries.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// Returns a keyspace's latest revision in the committed log.
    pub(super) fn revision(&self, keyspace: Keyspace) -> u64 {
        self.state.keyspace_state(keyspace).revision
    }

    /// Returns the events of a range with revisions in `(after, until]`.
    pub(super) fn events_in_range(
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

    /// Returns a key's last event at or before a revision.
    fn last_event_for_key(&self, keyspace: Keyspace, key: &Bytes, revision: u64) -> Option<&Event> {
        let events = self.by_key.get(&(keyspace, key.clone()))?;
        events[..events.partition_point(|event| event.revision <= revision)].last()
    }

    /// Returns a key's value at a revision.
    pub(super) fn value_at_revision(
        &self,
        keyspace: Keyspace,
        key: &Bytes,
        revision: u64,
    ) -> Option<Bytes> {
        let event = self.last_event_for_key(keyspace, key, revision)?;
        (event.kind == EventKind::Put).then(|| event.entry.value.clone())
    }

    /// Returns the revisions at which a value was written.
    pub(super) fn revisions_with_value(&self, keyspace: Keyspace, value: &Bytes) -> Vec<u64> {
        self.by_value.get(&(keyspace, value.clone())).cloned().unwrap_or_default()
    }
}
