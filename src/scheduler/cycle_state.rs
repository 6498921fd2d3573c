//! The state of one scheduling cycle, which runs all filters on a node with pods added or removed.
//!
//! Nominated pods and preemption need such dry runs on single nodes. The node table and the PreFilter
//! states are modified in place and reverted, so nothing is copied.

use std::sync::Arc;

use super::class::{EquivalenceClass, PluginFailure};
use super::cluster::Cluster;
use super::devices::filter::DeviceFilter;
use super::framework::{Plugin, PreFilterState};
use super::pod::PodInfo;

/// The state of one pod's scheduling cycle.
pub struct CycleState<'a> {
    /// The pod being scheduled.
    pub pod: &'a Arc<PodInfo>,
    /// The scheduler cache.
    pub cluster: &'a mut Cluster,
    plugins: &'a [Box<dyn Plugin>],
    states: Vec<(&'static str, Box<dyn PreFilterState>)>,
    /// The last filter, for a pod that needs devices.
    pub(super) devices: Option<&'a dyn DeviceFilter>,
}

impl<'a> CycleState<'a> {
    /// Runs the PreFilter plugins.
    pub fn new(
        pod: &'a Arc<PodInfo>,
        cluster: &'a mut Cluster,
        plugins: &'a [Box<dyn Plugin>],
        class: &EquivalenceClass,
    ) -> Self {
        let mut states = Vec::new();
        for plugin in plugins {
            if let Some(state) = plugin.span(pod, cluster, class) {
                states.push((plugin.name(), state));
            }
        }
        Self { pod, cluster, plugins, states, devices: None }
    }

    /// Simulates adding another pod to a node, for a dry run of the filters.
    pub fn add(&mut self, row: usize, other: &PodInfo) {
        self.add_or_remove_pod(row, other, 1);
    }

    /// Simulates removing another pod from a node, for a dry run of the filters.
    pub fn remove(&mut self, row: usize, other: &PodInfo) {
        self.add_or_remove_pod(row, other, -1);
    }

    fn add_or_remove_pod(&mut self, row: usize, other: &PodInfo, sign: i64) {
        self.cluster.table.adjust_requested(row, other, sign);
        for (_, state) in &mut self.states {
            state.shift(self.cluster, row, other, sign);
        }
    }

    /// Runs the filters that have PreFilter state on the node at `row`.
    pub fn run_stateful_filters(&self, row: usize) -> Result<(), PluginFailure> {
        for (plugin, state) in &self.states {
            state.filter(self.cluster, row).map_err(|refusal| PluginFailure { plugin, refusal })?;
        }
        self.devices.map_or(Ok(()), |devices| devices.filter(&self.cluster.table.row(row)))
    }

    /// Runs the filters that remain for a node that passed the cached ones.
    pub(crate) fn run_uncached_filters(&mut self, row: usize) -> Result<(), PluginFailure> {
        let nominated = &self.cluster.nominated;
        let table = &self.cluster.table;
        if nominated.is_empty() || nominated.on(table.row(row).name()).is_empty() {
            return self.run_stateful_filters(row);
        }
        self.fits(row)
    }

    fn run_filters(&self, row: usize) -> Result<(), PluginFailure> {
        let node = self.cluster.table.row(row);
        for plugin in self.plugins {
            let result = plugin.filter(self.pod, &node);
            result.map_err(|refusal| PluginFailure { plugin: plugin.name(), refusal })?;
        }
        self.run_stateful_filters(row)
    }

    /// Runs all filters on a node twice, with and without the pods nominated for it. The incoming pod
    /// must leave room for the nominated pods, and must not depend on them for affinity.
    pub fn fits(&mut self, row: usize) -> Result<(), PluginFailure> {
        let name = self.cluster.table.row(row).name();
        let nominated = self.cluster.nominated.with_priority_at_least(self.pod, name);

        if !nominated.is_empty() {
            nominated.iter().for_each(|other| self.add(row, other));
            let result = self.run_filters(row);
            nominated.iter().for_each(|other| self.remove(row, other));
            result?;
        }

        self.run_filters(row)
    }
}
