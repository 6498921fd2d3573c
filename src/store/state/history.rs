//! The events of a keyspace since its last compaction: a queue that is cheap to clone.
//!
//! Every write adds an event at one end, and later removes it at the other. Events are therefore held in
//! chunks, and only whole chunks enter and leave the persistent tree.

use std::ops::RangeFrom;
use std::sync::Arc;

use imbl::OrdMap;

use super::machine::EventId;
use crate::stdx::build_info::IS_DEVELOPMENT;
use crate::store::txn::Event;

/// The first write after a state is published copies up to this many events.
const CHUNK_EVENTS: usize = 16;

/// An event and its position in the history.
#[derive(Clone)]
struct Recorded {
    id: EventId,
    event: Event,
}

type Chunk = Arc<Vec<Recorded>>;

#[derive(Clone, Default)]
pub(crate) struct History {
    /// All chunks but the newest, by the id of their last event. None is empty.
    older: OrdMap<EventId, Chunk>,
    newest: Chunk,
    len: usize,
}

impl History {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Adds an event that is newer than all others.
    pub(super) fn push(&mut self, id: EventId, event: Event) {
        if IS_DEVELOPMENT {
            assert!(self.range(id..).next().is_none());
        }

        if let Some(last) = self.newest.get(CHUNK_EVENTS - 1).map(|last| last.id) {
            self.older.insert(last, std::mem::take(&mut self.newest));
        }

        let newest = Arc::make_mut(&mut self.newest);
        newest.reserve_exact(CHUNK_EVENTS - newest.len());
        newest.push(Recorded { id, event });
        self.len += 1;
    }

    /// Removes the events up to and including `revision`.
    pub(super) fn remove_through(&mut self, revision: u64) {
        while let Some(&(last, _)) = self.older.get_min() {
            let Some(mut chunk) = self.older.remove(&last) else { break };
            if last.0 <= revision {
                self.len -= chunk.len();
                continue;
            }

            self.len -= remove_from_chunk(&mut chunk, revision);
            self.older.insert(last, chunk);
            return;
        }

        self.len -= remove_from_chunk(&mut self.newest, revision);
    }

    /// Iterates over all events, oldest first.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&EventId, &Event)> {
        self.range((0, 0)..)
    }

    pub(crate) fn range(
        &self,
        ids: RangeFrom<EventId>,
    ) -> impl DoubleEndedIterator<Item = (&EventId, &Event)> {
        // Most watchers are up to date, and need not search the tree.
        let first = ids.start;
        let is_recent = self.newest.first().is_some_and(|oldest| oldest.id <= first);
        let older = (!is_recent).then(|| self.older.range(ids).map(|(_, chunk)| chunk));

        let chunks = older.into_iter().flatten().chain([&self.newest]);
        chunks
            .flat_map(move |chunk| &chunk[chunk.partition_point(|recorded| recorded.id < first)..])
            .map(|recorded| (&recorded.id, &recorded.event))
    }
}

/// Removes the events up to and including `revision`, and returns their number.
fn remove_from_chunk(chunk: &mut Chunk, revision: u64) -> usize {
    let count = chunk.partition_point(|recorded| recorded.id.0 <= revision);
    if count > 0 {
        *chunk = Arc::new(chunk[count..].to_vec());
    }
    count
}

/// Members with the same events can have different chunks, as after a restart.
impl PartialEq for History {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::store::txn::{Entry, EventKind};

    fn event(revision: u64) -> Event {
        let entry = Arc::new(Entry {
            key: "k".into(),
            value: "v".into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            slot: None,
            expires_at_ms: None,
            lease: 0,
        });
        Event { revision, kind: EventKind::Put, entry, prev: None }
    }

    #[test]
    fn every_clone_keeps_the_events_that_a_list_would() {
        let mut random = StdRng::seed_from_u64(1);
        let mut history = History::default();
        let mut list = Vec::new();
        let mut clones = Vec::new();

        for revision in 1..600 {
            let changes = if random.random_bool(0.1) { 40 } else { 1 };
            for sub in 0..changes {
                history.push((revision, sub), event(revision));
                list.push((revision, sub));
            }

            if random.random_bool(0.05) {
                let compacted = revision.saturating_sub([0, 3, 100][random.random_range(0..3)]);
                history.remove_through(compacted);
                list.retain(|id| id.0 > compacted);
            }
            clones.push((revision, history.clone(), list.clone()));
        }

        for (revision, history, mut list) in clones {
            assert_eq!(history.len(), list.len());
            assert!(history.iter().map(|(id, _)| id).eq(&list));

            let first = (revision.saturating_sub(random.random_range(0..30)), revision as u32 % 2);
            list.retain(|id| *id >= first);
            assert!(history.range(first..).map(|(id, _)| id).eq(&list));
            assert!(history.range(first..).rev().map(|(id, _)| id).eq(list.iter().rev()));
        }
    }
}
