//! A bounded queue from the sources that push entries, events and clusterd's own log, to the collector.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::entry::{Fields, Level};

/// An entry that is not stored yet.
pub(super) struct NewEntry {
    pub time: i64,
    pub level: Level,
    pub fields: Fields,
    pub message: String,
    /// The source's position after this entry, if it has positions.
    pub position: Option<u64>,
}

#[derive(Default)]
struct Queue {
    entries: Vec<NewEntry>,
    /// The total size of the entries.
    bytes: usize,
}

#[derive(Default)]
pub(super) struct Inbox {
    queue: Mutex<Queue>,
    pub filled: Notify,
    pub emptied: Notify,
    /// The number of entries that a source dropped because the queue was full.
    pub dropped: AtomicU64,
}

impl Inbox {
    pub(super) fn bytes(&self) -> usize {
        self.queue.lock().bytes
    }

    /// The caller limits the queue by [`Self::bytes`].
    pub(super) fn push(&self, entry: NewEntry) {
        let mut queue = self.queue.lock();
        queue.bytes += size_of::<NewEntry>() + entry.fields.as_str().len() + entry.message.len();
        queue.entries.push(entry);
        drop(queue);
        self.filled.notify_one();
    }

    pub(super) fn count_dropped(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn take(&self) -> Vec<NewEntry> {
        let Queue { entries, .. } = std::mem::take(&mut *self.queue.lock());
        if !entries.is_empty() {
            self.emptied.notify_one();
        }
        entries
    }
}
