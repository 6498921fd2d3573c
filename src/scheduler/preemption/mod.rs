//! Preemption: selects the node on which the fewest and least important pods must be deleted.
//!
//! The victims depend on all filters together (resources, ports, affinity, spreading), so each candidate
//! node gets a dry run. All lower-priority pods are removed, then as many as possible are added back,
//! starting with those that would violate a PodDisruptionBudget (upstream's `DefaultPreemption`).

use std::cmp::Reverse;
use std::sync::Arc;

use jiff::Timestamp;
use serde::Deserialize;

use super::class::PluginFailure;
use super::cluster::Cluster;
use super::cluster::assigned::AssignedPod;
use super::cluster::workloads::Budget;
use super::cycle_state::CycleState;
use super::diagnosis::Diagnosis;
use super::framework::FilterFailure;
use super::pod::PodInfo;

/// The search for candidate nodes may stop when it has reached both numbers.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct CandidateLimits {
    /// Of the nodes where preemption might help.
    #[serde(rename = "minCandidateNodesPercentage")]
    pub(super) percentage: usize,
    #[serde(rename = "minCandidateNodesAbsolute")]
    pub(super) absolute: usize,
}

impl Default for CandidateLimits {
    fn default() -> Self {
        Self { percentage: 10, absolute: 100 }
    }
}

/// The upstream plugin name.
const NAME: &str = "DefaultPreemption";
/// The reason reported for nodes with an unresolvable filter failure.
const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";

/// The result of a preemption dry run.
#[derive(Clone, Debug)]
pub enum Preemption {
    /// The pod fits on a node once the victims are preempted.
    Possible {
        /// The node to nominate.
        node: String,
        /// The pods to delete, most important first; never empty.
        victims: Vec<Arc<PodInfo>>,
    },
    /// Preemption cannot make the pod fit; holds the message.
    Useless(String),
    /// The pod is not eligible to preempt; holds the message.
    NotAllowed(String),
}

pub(super) struct Candidate {
    pub(super) row: usize,
    pub(super) victims: Vec<AssignedPod>,
    pub(super) violations: usize,
}

/// Looks for lower-priority pods whose removal makes the pod schedulable.
/// `review` may change or drop each candidate before the best is chosen.
pub(super) fn preempt(
    state: &mut CycleState<'_>,
    diagnosis: &Diagnosis,
    limits: CandidateLimits,
    review: &dyn Fn(&Cluster, Candidate) -> Option<Candidate>,
    tie_break: u64,
) -> Preemption {
    let potential = diagnosis.resolvable();
    if let Some(reason) = ineligibility_reason(state, &potential) {
        return Preemption::NotAllowed(reason.to_owned());
    }

    if !state.cluster.table.has_pods_below(state.pod.priority) {
        let mut failed = Diagnosis::default();
        potential.iter().for_each(|row| failed.push(*row, no_victims()));
        return Preemption::Useless(failed.explain(state.cluster.table.len(), NOT_HELPFUL));
    }

    let enough = (potential.len() * limits.percentage / 100).max(limits.absolute);
    let budgets: Vec<Budget> = state.cluster.budgets.values().cloned().collect();
    let mut candidates: Vec<Candidate> = Vec::new();
    let mut without_violation = false;
    let mut failed = Diagnosis::default();

    // Start at a varying offset, so that the same nodes are not always the candidates.
    let offset = (tie_break % potential.len().max(1) as u64) as usize;
    for row in potential.iter().cycle().skip(offset).take(potential.len()) {
        match select_victims(state, *row, &budgets) {
            Ok(candidate) if candidate.victims.is_empty() => {}
            Ok(candidate) => {
                without_violation |= candidate.violations == 0;
                candidates.push(candidate);
                if without_violation && candidates.len() >= enough {
                    break;
                }
            }
            Err(refusal) => failed.push(*row, refusal),
        }
    }

    let reviewed = candidates.into_iter().filter_map(|candidate| review(state.cluster, candidate));
    match reviewed.min_by_key(Candidate::preemption_cost) {
        Some(best) => {
            let node = state.cluster.table.row(best.row).name().to_owned();
            let victims = best.victims.iter().map(AssignedPod::with_identity).collect();
            Preemption::Possible { node, victims }
        }
        None => Preemption::Useless(failed.explain(state.cluster.table.len(), NOT_HELPFUL)),
    }
}

/// Returns the reason if the pod is not eligible to preempt. A pod whose victims are still terminating on
/// its nominated node waits for them. `potential` has the indexes of the nodes where preemption might
/// help.
fn ineligibility_reason(state: &CycleState<'_>, potential: &[usize]) -> Option<&'static str> {
    let pod = state.pod;
    let cluster = &state.cluster;
    let policy = pod.pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref());
    if policy == Some("Never") {
        return Some("not eligible due to preemptionPolicy=Never.");
    }

    let row = cluster.table.find(cluster.nominated.node_of(&pod.uid)?)?;
    let is_terminating_victim = |other: &AssignedPod| {
        other.info.priority < pod.priority
            && (cluster.doomed.contains(other.uid())
                || (other.info.terminating && other.was_preempted()))
    };
    (potential.contains(&row) && cluster.table.row(row).assigned_pods().any(is_terminating_victim))
        .then_some("not eligible due to a terminating pod on the nominated node.")
}

/// The pod's start time. A pod that has not started sorts as the newest.
fn start_time(pod: &AssignedPod) -> Timestamp {
    pod.start_time().unwrap_or(Timestamp::MAX)
}

/// Sorts the most important pod first (upstream's `MoreImportantPod`).
fn sort_by_importance(pods: &mut [AssignedPod]) {
    let key = |pod: &AssignedPod| (Reverse(pod.info.priority), start_time(pod));
    pods.sort_by(|one, other| key(one).cmp(&key(other)).then_with(|| one.uid().cmp(other.uid())));
}

impl Candidate {
    /// The sort key of a candidate node, as in upstream's `pickOneNodeForPreemption`. It prefers the
    /// fewest PDB violations, then the lowest maximum victim priority, the lowest sum of priorities, the
    /// fewest victims, and the latest start time of the highest-priority victims.
    fn preemption_cost(&self) -> (usize, i32, i64, usize, Reverse<Timestamp>) {
        let highest = self.victims.iter().map(|pod| pod.info.priority).max().unwrap_or(i32::MIN);
        // Shift each priority to be non-negative, so that more victims with negative priorities do not
        // lower the sum.
        let sum = |pod: &AssignedPod| i64::from(pod.info.priority) + i64::from(i32::MAX) + 1;
        let top = self.victims.iter().filter(|pod| pod.info.priority == highest);
        let earliest = top.map(start_time).min().unwrap_or(Timestamp::MAX);
        let sum = self.victims.iter().map(sum).sum();
        (self.violations, highest, sum, self.victims.len(), Reverse(earliest))
    }
}

fn no_victims() -> PluginFailure {
    let refusal = FilterFailure::unresolvable("No preemption victims found for incoming pod");
    PluginFailure { plugin: NAME, refusal }
}

/// Selects a minimal set of victims on the node at `row`. Leaves `state` unchanged.
fn select_victims(
    state: &mut CycleState<'_>,
    row: usize,
    budgets: &[Budget],
) -> Result<Candidate, PluginFailure> {
    let lower = |other: &&AssignedPod| other.info.priority < state.pod.priority;
    let pods = state.cluster.table.row(row).assigned_pods().filter(lower);
    let mut lower: Vec<AssignedPod> = pods.cloned().collect();
    if lower.is_empty() {
        return Err(no_victims());
    }

    // If the pod does not fit without any of them, no choice of victims helps.
    lower.iter().for_each(|other| state.remove(row, &other.info));
    if let Err(failed) = state.fits(row) {
        lower.iter().for_each(|other| state.add(row, &other.info));
        return Err(failed);
    }

    // Add back as many as possible, starting with those that a budget protects.
    sort_by_importance(&mut lower);
    let (violating, non_violating) = split_by_budget(lower, budgets);
    let mut victims = Vec::new();
    let mut violations = 0;
    let violating = violating.into_iter().map(|other| (other, 1));
    for (other, violation) in violating.chain(non_violating.into_iter().map(|other| (other, 0))) {
        state.add(row, &other.info);
        if state.fits(row).is_err() {
            state.remove(row, &other.info);
            violations += violation;
            victims.push(other);
        }
    }

    victims.iter().for_each(|other: &AssignedPod| state.add(row, &other.info));
    sort_by_importance(&mut victims);
    Ok(Candidate { row, victims, violations })
}

/// Partitions pods into those whose removal violates a PodDisruptionBudget and the rest, preserving
/// order.
fn split_by_budget(
    pods: Vec<AssignedPod>,
    budgets: &[Budget],
) -> (Vec<AssignedPod>, Vec<AssignedPod>) {
    let mut allowed: Vec<i32> = budgets.iter().map(|budget| budget.allowed).collect();
    pods.into_iter().partition(|pod| {
        let mut violates = false;
        for (budget, allowed) in budgets.iter().zip(&mut allowed) {
            if budget.applies_to_replica(&pod.info, pod.name()) {
                *allowed -= 1;
                violates |= *allowed < 0;
            }
        }
        violates
    })
}

#[cfg(test)]
mod tests;
