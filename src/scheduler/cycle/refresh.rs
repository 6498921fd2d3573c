//! Fills an equivalence class by running the node-local plugins on the nodes that have changed.

use crate::scheduler::class::{EquivalenceClass, FITS, PluginFailure, RawScores};
use crate::scheduler::cluster::table::NodeTable;
use crate::scheduler::framework::{Normalization, Plugin};
use crate::scheduler::pod::PodInfo;

impl EquivalenceClass {
    /// Reruns the node-local filter and score plugins on the nodes that changed since the last call.
    pub(crate) fn refresh(
        &mut self,
        pod: &PodInfo,
        table: &NodeTable,
        plugins: &[Box<dyn Plugin>],
    ) {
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
            self.relative = relative
                .map(|plugin| RawScores {
                    weight: plugin.weight(),
                    normalization: plugin.scale(),
                    by_row: Vec::new(),
                })
                .collect();
        }
        self.relative.iter_mut().for_each(|raw| raw.by_row.resize(end, 0));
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
            } else if let Some(raw) = relative.next() {
                raw.by_row[row] = score;
            }
        }
    }
}
