//! One scheduling cycle: filter, score and select a node, or look for preemption victims if none fits.
//!
//! The cycle is deterministic. The caller passes the tie-break, so that equal nodes share the load and
//! tests are repeatable.

mod refresh;
mod sample;

use std::sync::Arc;

use super::advice::Advice;
use super::class::EquivalenceClass;
use super::cluster::Cluster;
use super::cycle_state::CycleState;
use super::devices::filter::DeviceFilter;
pub(crate) use super::diagnosis::Diagnosis;
use super::framework::Plugin;
use super::pod::PodInfo;
use super::preemption::{self, Candidate, CandidateLimits, Preemption};

/// The result of a scheduling cycle.
#[derive(Clone, Debug)]
pub enum Decision {
    /// Bind the pod to this node.
    Bind(String),
    /// No node is feasible.
    Unschedulable(Unschedulable),
}

/// Why a pod is unschedulable, and the result of preemption.
#[derive(Clone, Debug)]
pub struct Unschedulable {
    /// Why no node fits.
    pub cause: String,
    /// What preemption can do about it, if it was tried.
    pub preemption: Option<String>,
    /// The plugins that rejected at least one node.
    pub refused_by: Vec<&'static str>,
    /// The update to `status.nominatedNodeName`.
    pub nominate: Nomination,
    /// The pods to preempt, most important first.
    pub victims: Vec<Arc<PodInfo>>,
}

impl Unschedulable {
    /// Returns the message of the FailedScheduling event and the PodScheduled condition.
    pub fn message(&self) -> String {
        match &self.preemption {
            Some(outcome) => format!("{} preemption: {outcome}", self.cause),
            None => self.cause.clone(),
        }
    }
}

/// An update to `status.nominatedNodeName`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Nomination {
    /// Leave the pod's nominated node unchanged.
    Keep,
    /// Nominate this node, on which victims are preempted.
    Node(String),
    /// Clear the pod's nominated node, because preemption cannot help.
    Nowhere,
}

/// The settings of a profile that are no plugin's own.
#[derive(Clone, Copy, Debug)]
pub(super) struct CycleSettings {
    /// The profile's position in the configuration.
    pub(super) profile: usize,
    /// `percentageOfNodesToScore`.
    pub(super) nodes_percentage: usize,
    /// `None` turns preemption off.
    pub(super) preemption: Option<CandidateLimits>,
    pub(super) devices_weight: i64,
}

impl Default for CycleSettings {
    fn default() -> Self {
        let preemption = Some(CandidateLimits::default());
        Self { profile: 0, nodes_percentage: 0, preemption, devices_weight: 2 }
    }
}

/// Everything that filters and scores the nodes in one cycle.
#[derive(Clone, Copy)]
pub struct Rules<'a> {
    pub(super) plugins: &'a [Box<dyn Plugin>],
    pub(super) settings: CycleSettings,
    pub(super) devices: Option<&'a dyn DeviceFilter>,
    pub(super) advice: Option<&'a Advice>,
}

impl<'a> Rules<'a> {
    /// Returns the rules for `plugins` with the default settings, and without devices or extenders.
    pub fn new(plugins: &'a [Box<dyn Plugin>]) -> Self {
        Self { plugins, settings: CycleSettings::default(), devices: None, advice: None }
    }

    /// Whether a sample might miss the only node that an extender accepts, or the one with the best devices.
    fn needs_all_nodes(&self) -> bool {
        self.advice.is_some() || self.devices.is_some_and(|devices| devices.has_preferences())
    }
}

/// Finds a node for `pod`.
pub fn schedule(
    pod: &Arc<PodInfo>,
    cluster: &mut Cluster,
    rules: &Rules<'_>,
    tie_break: u64,
) -> Decision {
    if cluster.table.is_empty() {
        return Decision::Unschedulable(Unschedulable {
            cause: "no nodes available to schedule pods".to_owned(),
            preemption: None,
            refused_by: Vec::new(),
            nominate: Nomination::Nowhere,
            victims: Vec::new(),
        });
    }

    cluster.table.begin_decision();
    let mut class = cluster.classes.take(pod, rules.settings.profile);
    let decision = run_scheduling_cycle(pod, cluster, rules, &mut class, tie_break);
    cluster.classes.return_to_cache(class);
    decision
}

fn run_scheduling_cycle(
    pod: &Arc<PodInfo>,
    cluster: &mut Cluster,
    rules: &Rules<'_>,
    class: &mut EquivalenceClass,
    tie_break: u64,
) -> Decision {
    let plugins = rules.plugins;
    let search_order =
        sample::search_order(pod, cluster, tie_break).filter(|_| !rules.needs_all_nodes());
    match search_order {
        Some(_) => class.resize(&cluster.table, plugins),
        None => class.refresh(pod, &cluster.table, plugins),
    }

    let mut state = CycleState::new(pod, cluster, plugins, class);
    state.devices = rules.devices;

    // Try the nominated node first, and use it without scoring if it is feasible.
    let nominated = state.cluster.nominated.node_of(&pod.uid);
    if let Some(row) = nominated.and_then(|node| state.cluster.table.find(node))
        && state.fits(row).is_ok()
        && rules.advice.is_none_or(|it| it.score(state.cluster.table.row(row).name()).is_some())
    {
        return Decision::Bind(state.cluster.table.row(row).name().to_owned());
    }

    if let Some(rows) = search_order {
        let size = sample::size(state.cluster.table.len(), rules.settings.nodes_percentage);
        let feasible = sample::find_feasible_sample(&mut state, class, plugins, rows, size);
        if !feasible.is_empty() {
            drop(state);
            return Decision::Bind(select_node(pod, cluster, rules, class, &feasible, tie_break));
        }

        // The message and preemption need the failure of every node.
        class.refresh(pod, &state.cluster.table, plugins);
    }

    let mut diagnosis = Diagnosis::with_failures(class.failures().to_vec());
    let mut feasible = find_feasible_nodes(&mut state, class, &mut diagnosis);
    if let Some(advice) = rules.advice {
        feasible.retain(|row| {
            let verdict = advice.filter(state.cluster.table.row(*row).name());
            verdict.map_err(|failure| diagnosis.push(*row, failure)).is_ok()
        });
    }
    if feasible.is_empty() {
        let why = build_unschedulable_result(state, rules, &diagnosis, tie_break);
        return Decision::Unschedulable(why);
    }

    drop(state);
    Decision::Bind(select_node(pod, cluster, rules, class, &feasible, tie_break))
}

/// Returns the indexes of the feasible nodes, and records why each other node was rejected.
fn find_feasible_nodes(
    state: &mut CycleState<'_>,
    class: &EquivalenceClass,
    diagnosis: &mut Diagnosis,
) -> Vec<usize> {
    let rows: Vec<usize> = state.cluster.table.rows().collect();
    let mut feasible = Vec::with_capacity(rows.len());
    for row in rows {
        if let Some(index) = class.failure_index(row) {
            diagnosis.push_known(row, index);
            continue;
        }
        match state.run_uncached_filters(row) {
            Ok(()) => feasible.push(row),
            Err(failure) => diagnosis.push(row, failure),
        }
    }
    feasible
}

fn build_unschedulable_result(
    mut state: CycleState<'_>,
    rules: &Rules<'_>,
    diagnosis: &Diagnosis,
    tie_break: u64,
) -> Unschedulable {
    let nodes = state.cluster.table.len();
    let cause = diagnosis.explain(nodes, "");
    let refused_by = diagnosis.rejecting_plugins();

    let may_still_fit = rules.advice.is_some_and(Advice::has_open_nodes);
    let Some(limits) = rules.settings.preemption.filter(|_| !may_still_fit) else {
        let nominate = Nomination::Keep;
        return Unschedulable {
            cause,
            preemption: None,
            refused_by,
            nominate,
            victims: Vec::new(),
        };
    };

    let review = |cluster: &Cluster, candidate: Candidate| match rules.advice {
        Some(advice) => advice.review(cluster, candidate),
        None => Some(candidate),
    };
    let preemption = preemption::preempt(&mut state, diagnosis, limits, &review, tie_break);
    let (outcome, nominate, victims) = match preemption {
        Preemption::Possible { node, victims } => {
            let outcome = format!(
                "found a potential placement for pod on node {node}, preempting {} victims",
                victims.len()
            );
            (outcome, Nomination::Node(node), victims)
        }
        Preemption::Useless(why) => (why, Nomination::Nowhere, Vec::new()),
        Preemption::NotAllowed(why) => (why, Nomination::Keep, Vec::new()),
    };

    Unschedulable { cause, preemption: Some(outcome), refused_by, nominate, victims }
}

fn select_node(
    pod: &PodInfo,
    cluster: &mut Cluster,
    rules: &Rules<'_>,
    class: &EquivalenceClass,
    feasible: &[usize],
    tie_break: u64,
) -> String {
    let mut totals = vec![0_i64; feasible.len()];
    if feasible.len() > 1 {
        totals = class.scores(feasible);
        for plugin in rules.plugins.iter().filter(|plugin| plugin.weight() > 0) {
            let ranks = plugin.rank(pod, cluster, class, feasible);
            for (total, rank) in totals.iter_mut().zip(ranks.into_iter().flatten()) {
                *total += plugin.weight() * rank;
            }
        }
    }

    if let Some(devices) = rules.devices {
        for (total, rank) in totals.iter_mut().zip(devices.rank(feasible)) {
            *total += rules.settings.devices_weight * rank;
        }
    }
    if let Some(advice) = rules.advice {
        for (total, row) in totals.iter_mut().zip(feasible) {
            let score = advice.score(cluster.table.row(*row).name());
            *total = total.saturating_add(score.unwrap_or(0));
        }
    }

    let top = totals.iter().copied().max().unwrap_or(0);
    let ties = totals.iter().filter(|total| **total == top).count().max(1);
    let winner = (tie_break % ties as u64) as usize;
    let mut winners = feasible.iter().zip(&totals).filter(|(_, total)| **total == top);
    let chosen = winners.nth(winner).map_or(feasible[0], |(row, _)| *row);
    cluster.table.row(chosen).name().to_owned()
}

#[cfg(test)]
mod tests;
