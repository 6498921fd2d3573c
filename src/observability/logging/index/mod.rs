//! The log store of a node: compressed blocks of entries, and indexes that find the blocks with a word.
//!
//! | module | contents |
//! |---|---|
//! | `block`, `segment` | 256 KiB of entries; a file of up to 64 MiB of them |
//! | `term_index`, `term_files`, `archive` | the tantivy index of a segment, its writer, and its file |
//! | `block_terms`, `row_lists` | the rows that have a term, in memory and in that file |
//! | `journal` | the newest entries and the read positions |
//! | `writer`, `recovery` | appending, limits, and the start after a crash |
//! | `job` | syncs, index builds and removals, for which the writer does not wait |
//! | `scan` | searches, histograms and reading in order |
//!
//! Readers work on an immutable [`Snapshot`], so they never delay the writer.

mod archive;
mod block;
mod block_terms;
mod encoding;
mod job;
mod journal;
mod recovery;
mod row_lists;
#[cfg(test)]
mod row_tests;
mod scan;
mod segment;
mod term_files;
mod term_index;
#[cfg(test)]
mod tests;
mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) use job::{Job, Outcome};
use parking_lot::Mutex;
pub(crate) use scan::{Batch, Page, Scan};
use tokio::sync::watch;
pub(crate) use writer::{Limits, Writer};

use super::query::Query;

/// The stored entries at one moment.
pub(crate) struct Snapshot {
    segments: Vec<Arc<segment::Segment>>,
    head: block::Block,
    pub disk_bytes: u64,
}

impl Snapshot {
    /// Returns the sequence number that the next entry will get.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.head.end_sequence()
    }
}

/// The readers' handle to a store. It is empty while no [`Writer`] has the store open.
#[derive(Clone, Default)]
pub(crate) struct Store(Arc<Shared>);

#[derive(Default)]
struct Shared {
    snapshot: Mutex<Option<Arc<Snapshot>>>,
    next_sequence: watch::Sender<u64>,
    damage: AtomicU64,
}

impl Store {
    pub(crate) fn snapshot(&self) -> Option<Arc<Snapshot>> {
        self.0.snapshot.lock().clone()
    }

    /// Returns a channel with the sequence number of the next entry, or 0 while the store is not open.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.next_sequence.subscribe()
    }

    /// Reads about `bytes_max` of entries in the order of arrival, starting at `sequence`, or at the
    /// oldest entry if it is 0. It blocks.
    pub(crate) fn read_from(&self, sequence: u64, bytes_max: usize) -> Batch {
        let Some(snapshot) = self.snapshot() else {
            return Batch { entries: Vec::new(), next: sequence, skipped: 0 };
        };
        let query = Query::everything();
        let mut scan = Scan::new(&snapshot, &query, i64::MIN..i64::MAX, &|| false);
        let batch = scan.read_from(sequence, bytes_max);
        self.count_damage(scan.damaged_blocks);
        batch
    }

    /// Returns how often damaged data was found.
    pub(crate) fn damage(&self) -> u64 {
        self.0.damage.load(Ordering::Relaxed)
    }

    pub(crate) fn count_damage(&self, count: u64) {
        self.0.damage.fetch_add(count, Ordering::Relaxed);
    }

    fn publish(&self, snapshot: Option<Snapshot>) {
        let next = snapshot.as_ref().map_or(0, Snapshot::next_sequence);
        *self.0.snapshot.lock() = snapshot.map(Arc::new);
        self.0.next_sequence.send_if_modified(|known| std::mem::replace(known, next) != next);
    }
}
