//! Why the nodes were rejected, for the FailedScheduling message and for preemption.

use std::collections::{BTreeMap, BTreeSet};

use super::class::PluginFailure;

/// The filter failure of each rejected node.
#[derive(Debug, Default)]
pub struct Diagnosis {
    failures: Vec<PluginFailure>,
    /// For each rejected node: its node index, and the index of its filter failure in `failures`.
    rows: Vec<(usize, usize)>,
}

impl Diagnosis {
    /// Starts with failures that [`Self::push_known`] can refer to.
    pub(super) fn with_failures(failures: Vec<PluginFailure>) -> Self {
        Self { failures, rows: Vec::new() }
    }

    /// Records that a node has the failure at this index of those given to [`Self::with_failures`].
    pub(super) fn push_known(&mut self, row: usize, index: usize) {
        self.rows.push((row, index));
    }

    /// Records the filter failure of a node.
    pub fn push(&mut self, row: usize, failure: PluginFailure) {
        let known = self.failures.iter().position(|other| *other == failure);
        let index = known.unwrap_or_else(|| {
            self.failures.push(failure);
            self.failures.len() - 1
        });
        self.rows.push((row, index));
    }

    /// The number of rejected nodes.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// The indexes of the nodes on which preemption might help.
    pub fn resolvable(&self) -> Vec<usize> {
        let resolvable = |(_, index): &&(usize, usize)| !self.failures[*index].refusal.unresolvable;
        self.rows.iter().filter(resolvable).map(|(row, _)| *row).collect()
    }

    /// Formats upstream's `FitError` message: the number of nodes per reason, sorted. `rest` is the
    /// reason given for nodes without a recorded failure.
    pub fn explain(&self, nodes: usize, rest: &str) -> String {
        let mut counts = vec![0_usize; self.failures.len()];
        self.rows.iter().for_each(|(_, index)| counts[*index] += 1);
        let mut reasons: BTreeMap<&str, usize> = BTreeMap::new();
        for (failure, count) in self.failures.iter().zip(counts) {
            for reason in failure.refusal.texts() {
                *reasons.entry(reason).or_insert(0) += count;
            }
        }

        if nodes > self.len() && !rest.is_empty() {
            *reasons.entry(rest).or_insert(0) += nodes - self.len();
        }

        let texts = reasons.iter().filter(|(_, count)| **count > 0);
        let mut texts: Vec<String> =
            texts.map(|(reason, count)| format!("{count} {reason}")).collect();
        texts.sort();
        format!("0/{nodes} nodes are available: {}.", texts.join(", "))
    }

    pub(super) fn rejecting_plugins(&self) -> Vec<&'static str> {
        let failures: BTreeSet<usize> = self.rows.iter().map(|(_, index)| *index).collect();
        let mut names: Vec<_> = failures.iter().map(|index| self.failures[*index].plugin).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}
