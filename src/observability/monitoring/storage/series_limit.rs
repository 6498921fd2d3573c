//! Counts the active series of the node and of each namespace, and decides who may add more.
//!
//! A namespace may use four fifths of what the others leave free, so it never takes the last free series.
//! One that is not trusted also has a fixed share, which bounds the memory that it can take.

use std::collections::BTreeMap;

use super::StorageConfig;
use super::writer::WriteError;

/// The fixed share under the default limit, and under any lower one. So many series take about 50 MB.
const UNTRUSTED_SHARE_MIN: usize = 300_000;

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

    /// Fails if `added` series do not fit into the limit plus `allowance`, or into the namespace's share.
    pub(super) fn check(
        &self,
        namespace: &str,
        added: usize,
        config: &StorageConfig,
        allowance: usize,
    ) -> Result<(), WriteError> {
        let limit = config.max_series;
        let capacity = limit.saturating_add(allowance);
        let own = self.by_namespace.get(namespace).copied().unwrap_or(0);
        let available = capacity.saturating_sub(self.total - own);

        let mut share = available - available / 5;
        if !config.trusted_namespaces.iter().any(|trusted| trusted == namespace) {
            share = share.min((limit / 10 * 3).max(UNTRUSTED_SHARE_MIN).saturating_add(allowance));
        }

        let needed = own + added;
        if needed > available {
            Err(WriteError::SeriesLimit(limit))
        } else if needed > share && !namespace.is_empty() {
            Err(WriteError::NamespaceShare { namespace: namespace.to_owned(), needed, share })
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns the share of a namespace on a node without other series.
    fn share(namespace: &str, max_series: usize) -> usize {
        let config = StorageConfig {
            dir: Default::default(),
            retention: Duration::ZERO,
            max_bytes: 0,
            max_series,
            trusted_namespaces: vec!["monitoring".to_owned()],
        };

        match ActiveSeries::default().check(namespace, max_series, &config, 0) {
            Err(WriteError::NamespaceShare { share, .. }) => share,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_a_trusted_namespace_can_use_most_of_a_high_limit() {
        assert_eq!(share("monitoring", 1_000_000), 800_000);
        assert_eq!(share("shop", 1_000_000), 300_000);
        assert_eq!(share("shop", 2_000_000), 600_000);
        assert_eq!(share("shop", 100_000), 80_000);
    }
}
