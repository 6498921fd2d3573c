//! The equivalence cache: results of node-local filter and score plugins, shared by equivalent pods.
//!
//! The pods of a workload get the same results on the same nodes, and between two of them usually only
//! one node changes. Only changed nodes are evaluated again, and only when a cycle looks at them.

use std::collections::HashMap;

use super::cluster::table::NodeRow;
use super::pod::PodInfo;
use super::verdict::{FilterFailure, Normalization, SCORE_MAX};

/// Maximum number of cached equivalence classes; the least recently used is evicted. Each takes about 40
/// bytes per node.
pub const CLASSES_MAX: usize = 32;

/// A filter failure and the plugin that reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginFailure {
    /// The name of the plugin.
    pub plugin: &'static str,
    /// The reasons why the plugin rejected the node.
    pub refusal: FilterFailure,
}

/// The cached filter result of a node that passed all filters.
pub(super) const FITS: u16 = 0;

/// The raw scores of a plugin whose scores are normalized over the feasible nodes.
#[derive(Debug)]
pub(super) struct RawScores {
    pub(super) weight: i64,
    pub(super) normalization: Normalization,
    pub(super) by_row: Vec<i64>,
}

/// The cached plugin results for one class of equivalent pods.
#[derive(Debug, Default)]
pub struct EquivalenceClass {
    key: Vec<u8>,
    /// Per node index: the node's generation when it was last evaluated, or 0.
    pub(super) generations: Vec<u64>,
    /// Per node index: the cached filter result, which is [`FITS`] or the index into `failures` plus one.
    pub(super) verdicts: Vec<u16>,
    /// Per node index: the weighted sum of the scores that need no normalization.
    pub(super) base: Vec<i64>,
    /// The scores that need normalization, in the order of their plugins.
    pub(super) relative: Vec<RawScores>,
    /// The distinct filter failures.
    failures: Vec<PluginFailure>,
    last_used: u64,
}

impl EquivalenceClass {
    /// Whether the node at `row` passed the node-local filters when it was last evaluated. In a large
    /// cluster, a cycle evaluates only the nodes that it samples.
    pub fn fits(&self, row: usize) -> bool {
        self.verdicts[row] == FITS
    }

    /// Like [`Self::fits`], but false if the node has not been evaluated since it last changed.
    pub(crate) fn is_known_to_fit(&self, node: &NodeRow<'_>) -> bool {
        self.generations[node.index] == node.generation() && self.fits(node.index)
    }

    /// Whether a plugin scores against the node, as it does for a `PreferNoSchedule` taint.
    pub(crate) fn is_avoided(&self, row: usize) -> bool {
        let mut relative = self.relative.iter();
        relative.any(|raw| raw.normalization == Normalization::Less && raw.by_row[row] > 0)
    }

    /// The index in [`EquivalenceClass::failures`] of the node's filter failure, if it has one.
    pub(crate) fn failure_index(&self, row: usize) -> Option<usize> {
        usize::from(self.verdicts[row]).checked_sub(1)
    }

    /// The distinct filter failures of this equivalence class.
    pub fn failures(&self) -> &[PluginFailure] {
        &self.failures
    }

    pub(super) fn intern_failure(&mut self, failure: PluginFailure) -> u16 {
        let known = self.failures.iter().position(|other| *other == failure);
        let index = known.unwrap_or_else(|| {
            self.failures.push(failure);
            self.failures.len() - 1
        });

        // There are only a few distinct filter failures, so their index fits in a `u16`; saturate if it
        // ever does not.
        u16::try_from(index + 1).unwrap_or(u16::MAX)
    }

    /// Returns the total score from node-local plugins for each node index in `rows`.
    pub(crate) fn scores(&self, rows: &[usize]) -> Vec<i64> {
        let mut totals: Vec<i64> = rows.iter().map(|row| self.base[*row]).collect();

        for RawScores { weight, normalization, by_row } in &self.relative {
            let max = rows.iter().map(|row| by_row[*row]).max().unwrap_or(0);
            if max == 0 {
                // This plugin gives all nodes the same score, so it cannot affect the ranking.
                continue;
            }

            for (total, row) in totals.iter_mut().zip(rows) {
                let share = SCORE_MAX * by_row[*row] / max;
                let score =
                    if *normalization == Normalization::Less { SCORE_MAX - share } else { share };
                *total += weight * score;
            }
        }

        totals
    }
}

/// An LRU cache of equivalence classes.
#[derive(Debug, Default)]
pub struct EquivalenceCache {
    classes: HashMap<Vec<u8>, EquivalenceClass>,
    uses: u64,
}

impl EquivalenceCache {
    /// Takes the pod's equivalence class out of the cache, or creates an empty one. Put it back with
    /// [`EquivalenceCache::return_to_cache`].
    /// Profiles have different plugins, so they share no results.
    pub(super) fn take(&mut self, pod: &PodInfo, profile: usize) -> EquivalenceClass {
        let mut key = pod.class_key();
        key.extend_from_slice(&profile.to_le_bytes());
        self.classes
            .remove(&key)
            .unwrap_or_else(|| EquivalenceClass { key, ..EquivalenceClass::default() })
    }

    /// Caches an equivalence class, so that the next equivalent pod reuses its plugin results.
    pub(crate) fn return_to_cache(&mut self, mut class: EquivalenceClass) {
        if self.classes.len() >= CLASSES_MAX
            && let Some(oldest) = self.classes.values().min_by_key(|class| class.last_used)
        {
            let key = oldest.key.clone();
            self.classes.remove(&key);
        }

        self.uses += 1;
        class.last_used = self.uses;
        self.classes.insert(class.key.clone(), class);
    }
}
