//! An immutable snapshot of one keyspace at one revision.
//!
//! Reads never go to RocksDB. A view points into the applied state, so lists, watches and controller
//! caches share the same memory without locking.

use std::ops::Bound;
use std::sync::Arc;

use super::stored::{Entries, StoredEntry};
use super::txn::{Entry, KeyRange};

/// An immutable snapshot of a keyspace at one revision. Clones are cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct View {
    pub(super) revision: u64,
    pub(super) map: Entries,
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let keys = self.map.len();
        f.debug_struct("View").field("revision", &self.revision).field("keys", &keys).finish()
    }
}

impl View {
    /// Returns the revision of this snapshot.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the entry for `key`, if it exists.
    pub fn get(&self, key: &[u8]) -> Option<Arc<Entry>> {
        self.map.get(key).map(StoredEntry::entry)
    }

    /// Like [`Self::get`], but the result takes no memory of its own.
    pub(crate) fn get_stored(&self, key: &[u8]) -> Option<StoredEntry> {
        self.map.get(key).cloned()
    }

    /// Iterates over the entries of `range` in key order, starting after `start_after` for pagination.
    pub fn range<'a>(
        &'a self,
        range: &'a KeyRange,
        start_after: Option<&'a [u8]>,
    ) -> impl Iterator<Item = Arc<Entry>> + 'a {
        self.entries(range, start_after).map(StoredEntry::entry)
    }

    /// Counts the keys in `range` that come after `start_after`.
    pub fn count(&self, range: &KeyRange, start_after: Option<&[u8]>) -> usize {
        let everything = range.start.is_empty() && range.end.is_none() && start_after.is_none();
        if everything { self.map.len() } else { self.entries(range, start_after).count() }
    }

    /// Like [`Self::range`], but unpacks no entry.
    pub(crate) fn entries<'a>(
        &'a self,
        range: &'a KeyRange,
        start_after: Option<&'a [u8]>,
    ) -> impl Iterator<Item = &'a StoredEntry> + 'a {
        let (mut lower, upper) = range.bounds();
        if let Some(after) = start_after.filter(|after| *after >= &range.start[..]) {
            lower = Bound::Excluded(after);
        }

        // `OrdMap::range` panics if start > end, and a continue token can lie past the end of the range.
        let crossed = range.is_empty()
            || matches!((lower, upper), (Bound::Excluded(from), Bound::Excluded(to)) if from >= to);
        let found = (!crossed).then(|| self.map.range::<_, [u8]>((lower, upper)));
        found.into_iter().flatten().map(|(_, entry)| entry)
    }
}
