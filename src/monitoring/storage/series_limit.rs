//! Counts the active series of the node and of each namespace, and decides who may add more.
//!
//! A namespace may use four fifths of what the others leave free. One alone can thus use most of the
//! limit, and it never takes the last free series.

use std::collections::BTreeMap;

use super::writer::WriteError;

#[derive(Default)]
pub(super) struct ActiveSeries {
    pub(super) total: usize,
    /// Has no zero counts.
    by_namespace: BTreeMap<String, usize>,
}

impl ActiveSeries {
    /// Records that a writer now has `new` series instead of `old`.
    pub(super) fn update(&mut self, namespace: &str, old: usize, new: usize) {
        self.total = self.total + new - old;
        let count = self.by_namespace.remove(namespace).unwrap_or(0) + new - old;
        if count > 0 {
            self.by_namespace.insert(namespace.to_owned(), count);
        }
    }

    /// Fails if `added` series do not fit into `limit` plus `allowance`, or into the namespace's share.
    pub(super) fn check(
        &self,
        namespace: &str,
        added: usize,
        limit: usize,
        allowance: usize,
    ) -> Result<(), WriteError> {
        let capacity = limit.saturating_add(allowance);
        let own = self.by_namespace.get(namespace).copied().unwrap_or(0);
        let available = capacity.saturating_sub(self.total - own);
        let (needed, share) = (own + added, available - available / 5);
        if needed > available {
            Err(WriteError::SeriesLimit(limit))
        } else if needed > share && !namespace.is_empty() {
            Err(WriteError::NamespaceShare { namespace: namespace.to_owned(), needed, share })
        } else {
            Ok(())
        }
    }
}
