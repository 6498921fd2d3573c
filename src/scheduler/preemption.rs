//! Whose place a pod of higher priority may take: the fewest and least important pods of one node.
//!
//! Why a dry run on every likely node: which pods must go follows from all filters together (room,
//! ports, affinity, spread), so each node is tried with its lower pods gone, and then as many as
//! possible are put back, those that a PodDisruptionBudget guards first (upstream's
//! `DefaultPreemption`).

use std::cmp::Reverse;
use std::sync::Arc;

use jiff::Timestamp;

use super::class::Refused;
use super::cluster::workloads::Budget;
use super::cycle::Refusals;
use super::cycle_state::Trial;
use super::framework::Refusal;
use super::pod::PodInfo;

/// Nodes with victims that are compared: this share of those that may help, in percent,
const CANDIDATES_PERCENT: usize = 10;
/// but at least so many (upstream's `minCandidateNodesAbsolute`).
const CANDIDATES_MIN: usize = 100;

/// The name under which upstream has this.
const NAME: &str = "DefaultPreemption";
/// Said of nodes on which no removal helps.
const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";

/// What a preemption would do.
#[derive(Clone, Debug)]
pub enum Preemption {
    /// The pod fits on `node` without `victims`.
    Possible {
        /// The node's name.
        node: String,
        /// The most important first; never empty.
        victims: Vec<Arc<PodInfo>>,
    },
    /// It fits nowhere, whoever goes.
    Useless(String),
    /// This pod may not (again) take another's place.
    NotAllowed(String),
}

struct Candidate {
    row: usize,
    victims: Vec<Arc<PodInfo>>,
    violations: usize,
}

/// Looks for pods of lower priority whose removal lets the trial's pod in.
pub fn preempt(trial: &mut Trial<'_>, refusals: &Refusals, tie_break: u64) -> Preemption {
    let potential = refusals.resolvable();
    if let Some(why) = forbidden(trial, &potential) {
        return Preemption::NotAllowed(why.to_owned());
    }
    let enough = (potential.len() * CANDIDATES_PERCENT / 100).max(CANDIDATES_MIN);
    let budgets: Vec<Budget> = trial.cluster.budgets.values().cloned().collect();
    let mut candidates: Vec<Candidate> = Vec::new();
    let mut without_violation = false;
    let mut refused = Refusals::default();
    // Each search begins elsewhere, or the first nodes would give up their pods every time.
    let offset = (tie_break % potential.len().max(1) as u64) as usize;
    for row in potential.iter().cycle().skip(offset).take(potential.len()) {
        match victims_on(trial, *row, &budgets) {
            Ok(candidate) if candidate.victims.is_empty() => {}
            Ok(candidate) => {
                without_violation |= candidate.violations == 0;
                candidates.push(candidate);
                if without_violation && candidates.len() >= enough {
                    break;
                }
            }
            Err(refusal) => refused.push(*row, refusal),
        }
    }
    match candidates.into_iter().min_by_key(Candidate::cost) {
        Some(best) => {
            let node = trial.cluster.table.row(best.row).name().to_owned();
            Preemption::Possible { node, victims: best.victims }
        }
        None => Preemption::Useless(refused.explain(trial.cluster.table.len(), NOT_HELPFUL)),
    }
}

/// Why the pod may not preempt. One that has a node on which pods are already ending for it waits
/// for them; `potential` are the rows on which removals help.
fn forbidden(trial: &Trial<'_>, potential: &[usize]) -> Option<&'static str> {
    let (pod, cluster) = (trial.pod, &trial.cluster);
    let policy = pod.pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref());
    if policy == Some("Never") {
        return Some("not eligible due to preemptionPolicy=Never.");
    }
    let row = cluster.table.find(cluster.nominated.node_of(&pod.uid)?)?;
    let ending = |other: &Arc<PodInfo>| other.priority < pod.priority && cluster.makes_room(other);
    (potential.contains(&row) && cluster.table.row(row).pods().any(ending))
        .then_some("not eligible due to a terminating pod on the nominated node.")
}

/// When a pod started; one that has not counts as the youngest.
fn started(pod: &PodInfo) -> Timestamp {
    let status = pod.pod.status.as_ref();
    status.and_then(|status| status.start_time.as_ref()).map_or(Timestamp::MAX, |time| time.0)
}

/// Orders the most important pod first (upstream's `MoreImportantPod`).
fn importance(pod: &Arc<PodInfo>) -> (Reverse<i32>, Timestamp, String) {
    (Reverse(pod.priority), started(pod), pod.uid.clone())
}

impl Candidate {
    /// Upstream's order of `pickOneNodeForPreemption`: budgets broken, the highest priority, the sum
    /// of priorities, the number of pods, and last the node whose most important victim is youngest.
    fn cost(&self) -> (usize, i32, i64, usize, Reverse<Timestamp>) {
        let highest = self.victims.iter().map(|pod| pod.priority).max().unwrap_or(i32::MIN);
        // Shifted above zero, so that more pods of a negative priority do not count as fewer.
        let sum = |pod: &Arc<PodInfo>| i64::from(pod.priority) + i64::from(i32::MAX) + 1;
        let top = self.victims.iter().filter(|pod| pod.priority == highest);
        let earliest = top.map(|pod| started(pod)).min().unwrap_or(Timestamp::MAX);
        let sum = self.victims.iter().map(sum).sum();
        (self.violations, highest, sum, self.victims.len(), Reverse(earliest))
    }
}

/// The fewest pods that must leave the node at `row`. The trial is afterwards as it was.
fn victims_on(trial: &mut Trial<'_>, row: usize, budgets: &[Budget]) -> Result<Candidate, Refused> {
    let lower = |other: &&Arc<PodInfo>| other.priority < trial.pod.priority;
    let pods = trial.cluster.table.row(row).pods().filter(lower);
    let mut lower: Vec<Arc<PodInfo>> = pods.cloned().collect();
    if lower.is_empty() {
        let refusal = Refusal::unresolvable("No preemption victims found for incoming pod");
        return Err(Refused { plugin: NAME, refusal });
    }
    lower.iter().for_each(|other| trial.lift(row, other));
    if let Err(refused) = trial.fits(row) {
        lower.iter().for_each(|other| trial.add(row, other));
        return Err(refused);
    }
    lower.sort_by_cached_key(importance);
    let (guarded, free) = split_by_budget(lower, budgets);
    let (mut victims, mut violations) = (Vec::new(), 0);
    let guarded = guarded.into_iter().map(|other| (other, 1));
    for (other, violation) in guarded.chain(free.into_iter().map(|other| (other, 0))) {
        trial.add(row, &other);
        if trial.fits(row).is_err() {
            trial.lift(row, &other);
            violations += violation;
            victims.push(other);
        }
    }
    victims.iter().for_each(|other| trial.add(row, other));
    victims.sort_by_cached_key(importance);
    Ok(Candidate { row, victims, violations })
}

/// (pods whose removal breaks a budget, the others), each in order.
fn split_by_budget(
    pods: Vec<Arc<PodInfo>>,
    budgets: &[Budget],
) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let mut allowed: Vec<i32> = budgets.iter().map(|budget| budget.allowed).collect();
    pods.into_iter().partition(|pod| {
        let mut broken = false;
        for (budget, allowed) in budgets.iter().zip(&mut allowed) {
            if budget.guards(pod) {
                *allowed -= 1;
                broken |= *allowed < 0;
            }
        }
        broken
    })
}

#[cfg(test)]
mod tests;
