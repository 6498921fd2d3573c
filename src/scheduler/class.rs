//! The equivalence cache: results of node-local filter and score plugins, shared by equivalent pods.
//!
//! The pods of a workload get the same results on the same nodes, and between two of them usually only
//! one node changes. Only changed nodes are evaluated again, and only when a cycle looks at them.

use std::collections::HashMap;

use super::cluster::table::{NodeRow, NodeTable};
use super::framework::{FilterFailure, Normalization, Plugin, SCORE_MAX};
use super::pod::PodInfo;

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
const FITS: u16 = 0;

/// The cached plugin results for one class of equivalent pods.
#[derive(Debug, Default)]
pub struct EquivalenceClass {
    key: Vec<u8>,
    /// Per node index: the node's generation when it was last evaluated, or 0.
    generations: Vec<u64>,
    /// Per node index: the cached filter result, which is [`FITS`] or the index into `failures` plus one.
    verdicts: Vec<u16>,
    /// Per node index: the weighted sum of the scores that need no normalization.
    base: Vec<i64>,
    /// For each plugin with a normalized score: its weight, its normalization and the raw score of each
    /// node.
    relative: Vec<(i64, Normalization, Vec<i64>)>,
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
        relative.any(|(_, scale, scores)| *scale == Normalization::Less && scores[row] > 0)
    }

    /// The index in [`EquivalenceClass::failures`] of the node's filter failure, if it has one.
    pub fn failure_index(&self, row: usize) -> Option<usize> {
        usize::from(self.verdicts[row]).checked_sub(1)
    }

    /// The distinct filter failures of this equivalence class.
    pub fn failures(&self) -> &[PluginFailure] {
        &self.failures
    }

    /// Reruns the node-local filter and score plugins on the nodes that changed since the last call.
    pub fn refresh(&mut self, pod: &PodInfo, table: &NodeTable, plugins: &[Box<dyn Plugin>]) {
        self.resize(table, plugins);
        table.rows().for_each(|row| self.refresh_node(pod, table, row, plugins));
    }

    /// Makes room for the results of all nodes.
    pub(crate) fn resize(&mut self, table: &NodeTable, plugins: &[Box<dyn Plugin>]) {
        let end = table.rows_end();
        self.generations.resize(end, 0);
        self.verdicts.resize(end, FITS);
        self.base.resize(end, 0);
        if self.relative.is_empty() {
            let relative = plugins
                .iter()
                .filter(|plugin| plugin.weight() > 0 && plugin.scale() != Normalization::Absolute);
            self.relative =
                relative.map(|plugin| (plugin.weight(), plugin.scale(), Vec::new())).collect();
        }
        self.relative.iter_mut().for_each(|(_, _, scores)| scores.resize(end, 0));
    }

    /// Like [`Self::refresh`], for one node. [`Self::resize`] must have been called in this cycle.
    pub(crate) fn refresh_node(
        &mut self,
        pod: &PodInfo,
        table: &NodeTable,
        row: usize,
        plugins: &[Box<dyn Plugin>],
    ) {
        let generation = table.row(row).generation();
        if self.generations[row] != generation {
            self.generations[row] = generation;
            self.run_plugins_on_node(pod, table, row, plugins);
        }
    }

    fn run_plugins_on_node(
        &mut self,
        pod: &PodInfo,
        table: &NodeTable,
        row: usize,
        plugins: &[Box<dyn Plugin>],
    ) {
        let node = table.row(row);
        for plugin in plugins {
            if let Err(refusal) = plugin.filter(pod, &node) {
                self.verdicts[row] =
                    self.intern_failure(PluginFailure { plugin: plugin.name(), refusal });
                return;
            }
        }
        self.verdicts[row] = FITS;
        self.base[row] = 0;
        let mut relative = self.relative.iter_mut();
        for plugin in plugins.iter().filter(|plugin| plugin.weight() > 0) {
            let score = plugin.score(pod, &node);
            if plugin.scale() == Normalization::Absolute {
                self.base[row] += plugin.weight() * score;
            } else if let Some((_, _, scores)) = relative.next() {
                scores[row] = score;
            }
        }
    }

    fn intern_failure(&mut self, failure: PluginFailure) -> u16 {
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
    pub fn scores(&self, rows: &[usize]) -> Vec<i64> {
        let mut totals: Vec<i64> = rows.iter().map(|row| self.base[*row]).collect();
        for (weight, scale, scores) in &self.relative {
            let max = rows.iter().map(|row| scores[*row]).max().unwrap_or(0);
            if max == 0 {
                // This plugin gives all nodes the same score, so it cannot affect the ranking.
                continue;
            }
            for (total, row) in totals.iter_mut().zip(rows) {
                let share = SCORE_MAX * scores[*row] / max;
                let score = if *scale == Normalization::Less { SCORE_MAX - share } else { share };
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
    pub fn take(&mut self, pod: &PodInfo) -> EquivalenceClass {
        let key = pod.class_key();
        self.classes
            .remove(&key)
            .unwrap_or_else(|| EquivalenceClass { key, ..EquivalenceClass::default() })
    }

    /// Caches an equivalence class, so that the next equivalent pod reuses its plugin results.
    pub fn return_to_cache(&mut self, mut class: EquivalenceClass) {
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

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::{EquivalenceCache as Classes, EquivalenceClass as Class, PluginFailure as Refused};

impl EquivalenceClass {
    #[doc(hidden)]
    pub fn refusal(&self, row: usize) -> Option<usize> {
        self.failure_index(row)
    }

    #[doc(hidden)]
    pub fn refusals(&self) -> &[PluginFailure] {
        self.failures()
    }
}

impl EquivalenceCache {
    #[doc(hidden)]
    pub fn give_back(&mut self, class: EquivalenceClass) {
        self.return_to_cache(class)
    }
}
