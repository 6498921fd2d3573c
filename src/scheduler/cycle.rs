//! One decision: filter, score, choose, and if nothing fits see whose place could be taken. Pure but
//! for the tie-break that is handed in.
//!
//! Why the tie-break is a number from outside: equal nodes must share the load, and a test must get
//! the same answer twice.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use super::class::{Class, Refused};
use super::cluster::Cluster;
use super::cycle_state::Trial;
use super::framework::Plugin;
use super::pod::PodInfo;
use super::preemption::{self, Preemption};

/// What came of a cycle.
#[derive(Clone, Debug)]
pub enum Decision {
    /// Bind the pod to this node.
    Bind(String),
    /// No node can take it.
    Unschedulable(Unschedulable),
}

/// Why no node can take a pod, and what is done about it.
#[derive(Clone, Debug)]
pub struct Unschedulable {
    /// As the event and the condition say it.
    pub message: String,
    /// The plug-ins that refused.
    pub refused_by: Vec<&'static str>,
    /// What becomes of `status.nominatedNodeName`.
    pub nominate: Nominate,
    /// Pods that must go, the most important first.
    pub victims: Vec<Arc<PodInfo>>,
}

/// What becomes of `status.nominatedNodeName`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Nominate {
    /// It stays as it is.
    Keep,
    /// Room is being made on this node.
    Node(String),
    /// No room can be made.
    Nowhere,
}

/// The refusals of a scan, by node.
#[derive(Debug, Default)]
pub struct Refusals {
    kinds: Vec<Refused>,
    /// Rows and places in `kinds`.
    rows: Vec<(usize, usize)>,
}

impl Refusals {
    /// One more node refused.
    pub fn push(&mut self, row: usize, refused: Refused) {
        let known = self.kinds.iter().position(|other| *other == refused);
        let kind = known.unwrap_or_else(|| {
            self.kinds.push(refused);
            self.kinds.len() - 1
        });
        self.rows.push((row, kind));
    }

    /// How many nodes refused.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether none did.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The nodes on which the removal of pods may help.
    pub fn resolvable(&self) -> Vec<usize> {
        let resolvable = |(_, kind): &&(usize, usize)| !self.kinds[*kind].refusal.unresolvable;
        self.rows.iter().filter(resolvable).map(|(row, _)| *row).collect()
    }

    /// Upstream's `FitError`: how many nodes refused for which reason, the texts sorted. `rest` is
    /// said of the nodes that are not in here.
    pub fn explain(&self, nodes: usize, rest: &str) -> String {
        let mut counts = vec![0_usize; self.kinds.len()];
        self.rows.iter().for_each(|(_, kind)| counts[*kind] += 1);
        let mut reasons: BTreeMap<&str, usize> = BTreeMap::new();
        for (refused, count) in self.kinds.iter().zip(counts) {
            for reason in refused.refusal.texts() {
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

    fn plugins(&self) -> Vec<&'static str> {
        let kinds: BTreeSet<usize> = self.rows.iter().map(|(_, kind)| *kind).collect();
        let mut names: Vec<_> = kinds.iter().map(|kind| self.kinds[*kind].plugin).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

/// Finds a node for `pod`.
pub fn schedule(
    pod: &Arc<PodInfo>,
    cluster: &mut Cluster,
    plugins: &[Box<dyn Plugin>],
    tie_break: u64,
) -> Decision {
    if cluster.table.is_empty() {
        return Decision::Unschedulable(Unschedulable {
            message: "no nodes available to schedule pods".to_owned(),
            refused_by: Vec::new(),
            nominate: Nominate::Nowhere,
            victims: Vec::new(),
        });
    }
    cluster.table.begin_decision();
    let mut class = cluster.classes.take(pod);
    class.refresh(pod, &cluster.table, plugins);
    let decision = decide(pod, cluster, plugins, &class, tie_break);
    cluster.classes.give_back(class);
    decision
}

fn decide(
    pod: &Arc<PodInfo>,
    cluster: &mut Cluster,
    plugins: &[Box<dyn Plugin>],
    class: &Class,
    tie_break: u64,
) -> Decision {
    let mut trial = Trial::new(pod, cluster, plugins, class);
    // Room was made for it there: no other node is looked at while that one will do.
    let nominated = trial.cluster.nominated.node_of(&pod.uid);
    if let Some(row) = nominated.and_then(|node| trial.cluster.table.find(node))
        && trial.fits(row).is_ok()
    {
        return Decision::Bind(trial.cluster.table.row(row).name().to_owned());
    }
    let mut refusals = Refusals { kinds: class.refusals().to_vec(), rows: Vec::new() };
    let feasible = scan(&mut trial, class, &mut refusals);
    if feasible.is_empty() {
        return Decision::Unschedulable(unschedulable(trial, &refusals, tie_break));
    }
    drop(trial);
    Decision::Bind(best(pod, cluster, plugins, class, &feasible, tie_break))
}

/// The rows that can take the pod.
fn scan(trial: &mut Trial<'_>, class: &Class, refusals: &mut Refusals) -> Vec<usize> {
    let (nominated, table) = (&trial.cluster.nominated, &trial.cluster.table);
    let reserved: HashSet<usize> = nominated.nodes().filter_map(|node| table.find(node)).collect();
    let rows: Vec<usize> = table.rows().collect();
    let mut feasible = Vec::with_capacity(rows.len());
    for row in rows {
        if let Some(kind) = class.refusal(row) {
            refusals.rows.push((row, kind));
            continue;
        }
        let reserved = !reserved.is_empty() && reserved.contains(&row);
        let answer = if reserved { trial.fits(row) } else { trial.across(row) };
        match answer {
            Ok(()) => feasible.push(row),
            Err(refused) => refusals.push(row, refused),
        }
    }
    feasible
}

fn unschedulable(mut trial: Trial<'_>, refusals: &Refusals, tie_break: u64) -> Unschedulable {
    let nodes = trial.cluster.table.len();
    let mut message = refusals.explain(nodes, "");
    let (nominate, victims) = match preemption::preempt(&mut trial, refusals, tie_break) {
        Preemption::Possible { node, victims } => (Nominate::Node(node), victims),
        Preemption::Useless(why) => {
            message += &format!(" preemption: {why}");
            (Nominate::Nowhere, Vec::new())
        }
        Preemption::NotAllowed(why) => {
            message += &format!(" preemption: {why}");
            (Nominate::Keep, Vec::new())
        }
    };
    Unschedulable { message, refused_by: refusals.plugins(), nominate, victims }
}

fn best(
    pod: &PodInfo,
    cluster: &mut Cluster,
    plugins: &[Box<dyn Plugin>],
    class: &Class,
    feasible: &[usize],
    tie_break: u64,
) -> String {
    let mut totals = vec![0; feasible.len()];
    if feasible.len() > 1 {
        totals = class.scores(feasible);
        for plugin in plugins.iter().filter(|plugin| plugin.weight() > 0) {
            let ranks = plugin.rank(pod, cluster, class, feasible);
            for (total, rank) in totals.iter_mut().zip(ranks.into_iter().flatten()) {
                *total += plugin.weight() * rank;
            }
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
