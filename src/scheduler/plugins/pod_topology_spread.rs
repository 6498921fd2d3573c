//! Spreads matching pods over zones, hosts or any other node label.
//!
//! Pods of Services and controllers that have no constraints get soft ones by host and by zone, so that a
//! workload does not end up on one node (upstream's system defaults).

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, TopologySpreadConstraint};
use serde::Deserialize;

use super::taint_toleration::tolerates_node_taints;
use crate::model::predicates::node_affinity_matches;
use crate::model::stack::one_off::ONE_OFF;
use crate::object::annotations::SERVICE_LABEL;
use crate::object::selector::{Operator, Requirement, Selector};
use crate::object::well_known::label;
use crate::scheduler::class::EquivalenceClass;
use crate::scheduler::cluster::Cluster;
use crate::scheduler::cluster::podset::{PodSet, selector_of};
use crate::scheduler::cluster::topology::Topology;
use crate::scheduler::framework::{
    ClusterEvent, EventKind, FilterFailure, Plugin, PreFilterState, SCORE_MAX,
};
use crate::scheduler::pod::PodInfo;

/// Topology key and `maxSkew` of the default constraints.
const DEFAULTS: [(&str, i64); 2] = [(label::HOSTNAME, 3), (label::ZONE, 5)];

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
pub enum DefaultingType {
    #[default]
    System,
    List,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct PodTopologySpread {
    pub defaulting_type: DefaultingType,
    /// Replaces [`DEFAULTS`] if the type is `List`.
    pub default_constraints: Vec<TopologySpreadConstraint>,
}

impl PodTopologySpread {
    fn uses_system_defaults(&self, pod: &PodInfo) -> bool {
        self.defaulting_type == DefaultingType::System && pod_spread_constraints(pod).is_empty()
    }

    /// The constraints with this `whenUnsatisfiable`: the pod's, or the defaults if it has none at all.
    fn constraints(&self, when: &str, pod: &PodInfo, cluster: &mut Cluster) -> Vec<Constraint> {
        let own = pod_spread_constraints(pod);
        if !own.is_empty() {
            return (own.iter().filter(|one| one.when_unsatisfiable == when))
                .map(|one| Constraint::from_spec(one, constraint_selector(one, pod), pod, cluster))
                .collect();
        }

        let is_system = self.defaulting_type == DefaultingType::System;
        if is_system && when == "DoNotSchedule" {
            return Vec::new();
        }

        let labels = cluster.workloads.selector_for(pod);
        if labels.is_everything() {
            return Vec::new();
        }

        if is_system {
            let prepare = |(key, skew)| Constraint::new(key, skew, labels.clone(), pod, cluster);
            return DEFAULTS.map(prepare).into();
        }
        (self.default_constraints.iter().filter(|one| one.when_unsatisfiable == when))
            .map(|one| Constraint::from_spec(one, labels.clone(), pod, cluster))
            .collect()
    }
}

/// A topology spread constraint, prepared for one scheduling cycle.
struct Constraint {
    /// The index of the constraint's topology key.
    key: usize,
    by_host: bool,
    max_skew: i64,
    min_domains: usize,
    pods: PodSet,
    /// The id of the cached pod counts for the constraint's selector. `None` for an empty selector, which
    /// matches no pods in topology spreading.
    group: Option<usize>,
    honors_affinity: bool,
    honors_taints: bool,
}

/// The constraint's selector combined with the pod's values for `matchLabelKeys`.
fn constraint_selector(constraint: &TopologySpreadConstraint, pod: &PodInfo) -> Selector {
    let mut selector = selector_of(constraint.label_selector.as_ref());
    let value = |key: &String| Some((key.clone(), pod.labels()?.get(key)?.clone()));
    let keys = constraint.match_label_keys.iter().flatten();
    let same: BTreeMap<String, String> = keys.filter_map(value).collect();

    for requirement in Selector::from_pairs(&same).requirements {
        // The API server has usually merged `matchLabelKeys` into the selector already.
        if !selector.requirements.contains(&requirement) {
            selector.requirements.push(requirement);
        }
    }

    // A one-off command has the labels of its service, but must not take the place of a replica.
    if selector.requirements.iter().any(|requirement| requirement.key == SERVICE_LABEL) {
        let key = ONE_OFF.to_owned();
        let operator = Operator::DoesNotExist;
        selector.requirements.push(Requirement { key, operator, values: [].into() });
    }
    selector
}

fn pod_spread_constraints(pod: &PodInfo) -> &[TopologySpreadConstraint] {
    let spec = pod.pod.spec.as_ref();
    spec.and_then(|spec| spec.topology_spread_constraints.as_deref()).unwrap_or_default()
}

/// The pod's `DoNotSchedule` constraints.
fn hard_constraints(pod: &PodInfo) -> impl Iterator<Item = &TopologySpreadConstraint> {
    pod_spread_constraints(pod).iter().filter(|one| one.when_unsatisfiable == "DoNotSchedule")
}

/// Whether the pod has a `ScheduleAnyway` constraint of its own.
pub(crate) fn has_soft_constraints(pod: &PodInfo) -> bool {
    pod_spread_constraints(pod).iter().any(|one| one.when_unsatisfiable == "ScheduleAnyway")
}

/// Whether the pod has a `nodeSelector` or a node affinity.
fn selects_nodes(pod: &PodInfo) -> bool {
    pod.pod.spec.as_ref().is_some_and(|spec| {
        spec.node_selector.is_some()
            || spec.affinity.as_ref().is_some_and(|affinity| affinity.node_affinity.is_some())
    })
}

impl Constraint {
    fn new(key: &str, max_skew: i64, labels: Selector, pod: &PodInfo, into: &mut Cluster) -> Self {
        let pods = PodSet::in_namespace(&pod.key.0, labels);
        Self {
            key: into.table.topology_key(key),
            by_host: key == label::HOSTNAME,
            max_skew,
            min_domains: 1,
            group: (!pods.labels.is_everything()).then(|| into.group(vec![pods.clone()])),
            pods,
            honors_affinity: true,
            honors_taints: false,
        }
    }

    fn from_spec(
        constraint: &TopologySpreadConstraint,
        labels: Selector,
        pod: &PodInfo,
        cluster: &mut Cluster,
    ) -> Self {
        let key = constraint.topology_key.as_str();
        let skew = i64::from(constraint.max_skew);
        let base = Self::new(key, skew, labels, pod, cluster);
        Self {
            min_domains: constraint.min_domains.unwrap_or(1).max(1) as usize,
            honors_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
            honors_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
            ..base
        }
    }

    /// Whether the node passes the constraint's `nodeAffinityPolicy` and `nodeTaintsPolicy`. A feasible
    /// node always does.
    fn includes_node(
        &self,
        pod: &PodInfo,
        cluster: &Cluster,
        class: &EquivalenceClass,
        row: usize,
    ) -> bool {
        let node = cluster.table.row(row);
        class.is_known_to_fit(&node)
            || node.node().is_some_and(|node| {
                (!self.honors_affinity || node_affinity_matches(&pod.pod, node))
                    && (!self.honors_taints || tolerates_node_taints(pod, node))
            })
    }

    /// Whether each node with this constraint's key is included, and has the keys of `required`.
    fn includes_all_nodes(&self, pod: &PodInfo, cluster: &Cluster, required: &[Self]) -> bool {
        let is_on_all_nodes = |key: usize| {
            let nodes: u32 = cluster.table.topology().nodes_by_domain(key).iter().sum();
            nodes as usize == cluster.table.len()
        };
        let filters_nodes = self.honors_taints || (self.honors_affinity && selects_nodes(pod));
        !filters_nodes && required.iter().all(|one| one.key == self.key || is_on_all_nodes(one.key))
    }

    /// Returns [`ConstraintState::rows`] and [`ConstraintState::pods`]. `all` has the pod's hard
    /// constraints.
    fn count_on_eligible_nodes(
        &self,
        pod: &PodInfo,
        cluster: &mut Cluster,
        class: &EquivalenceClass,
        all: &[Self],
    ) -> (Vec<bool>, Vec<Option<i64>>) {
        if self.includes_all_nodes(pod, cluster, all) {
            let pods = self.count_by_domain(pod, cluster, class, all);
            let nodes = cluster.table.topology().nodes_by_domain(self.key);
            let pods =
                pods.into_iter().zip(nodes).map(|(pods, nodes)| (*nodes > 0).then_some(pods));
            return (vec![true; cluster.table.rows_end()], pods.collect());
        }

        let topology = cluster.table.topology();
        let mut counted = vec![false; cluster.table.rows_end()];
        let mut pods = vec![None; topology.domains(self.key)];
        for row in cluster.table.rows().filter(|row| has_all_keys(topology, all, *row)) {
            if self.includes_node(pod, cluster, class, row)
                && let Some(domain) = topology.domain(self.key, row)
            {
                counted[row] = true;
                pods[domain] = Some(0);
            }
        }

        let matching = self.group.into_iter().flat_map(|id| cluster.groups.rows(id));
        for (row, matching) in matching.filter(|(row, _)| counted[*row]) {
            if let Some(domain) = topology.domain(self.key, row) {
                *pods[domain].get_or_insert(0) += matching.staying;
            }
        }
        (counted, pods)
    }

    /// Counts the matching pods by domain, on the included nodes that have the keys of `required`.
    fn count_by_domain(
        &self,
        pod: &PodInfo,
        cluster: &mut Cluster,
        class: &EquivalenceClass,
        required: &[Self],
    ) -> Vec<i64> {
        let topology = cluster.table.topology();
        if self.includes_all_nodes(pod, cluster, required)
            && let Some(id) = self.group
        {
            return cluster.groups.staying_by_domain(id, self.key, topology);
        }

        let mut counts = vec![0; topology.domains(self.key)];
        for (row, matching) in self.group.into_iter().flat_map(|id| cluster.groups.rows(id)) {
            if let Some(domain) = topology.domain(self.key, row)
                && has_all_keys(topology, required, row)
                && self.includes_node(pod, cluster, class, row)
            {
                counts[domain] += matching.staying;
            }
        }
        counts
    }
}

fn has_all_keys(topology: &Topology, constraints: &[Constraint], row: usize) -> bool {
    constraints.iter().all(|one| topology.domain(one.key, row).is_some())
}

/// The PreFilter state of one `DoNotSchedule` constraint.
struct ConstraintState {
    constraint: Constraint,
    /// 1 if the incoming pod matches the constraint's selector, otherwise 0.
    self_match: i64,
    /// Per node index: whether the node, if it has the topology label, is counted in the skew.
    rows: Vec<bool>,
    /// Matching pods by domain; `None` for a domain without eligible nodes.
    pods: Vec<Option<i64>>,
    /// The global minimum of matching pods per domain.
    global_min: i64,
}

impl ConstraintState {
    fn update_min_match_count(&mut self) {
        let known = self.pods.iter().flatten();
        let enough = known.clone().count() >= self.constraint.min_domains;
        self.global_min = if enough { known.min().copied().unwrap_or(0) } else { 0 };
    }
}

struct SpreadState(Vec<ConstraintState>);

impl PreFilterState for SpreadState {
    fn filter(&self, cluster: &Cluster, row: usize) -> Result<(), FilterFailure> {
        for domains in &self.0 {
            let Some(domain) = cluster.table.topology().domain(domains.constraint.key, row) else {
                return Err(FilterFailure::unresolvable(
                    "node(s) didn't match pod topology spread constraints \
                     (missing required label)",
                ));
            };
            let pods = domains.pods[domain].unwrap_or(0);
            if pods + domains.self_match - domains.global_min > domains.constraint.max_skew {
                return Err(FilterFailure::resolvable(
                    "node(s) didn't match pod topology spread constraints",
                ));
            }
        }
        Ok(())
    }

    fn shift(&mut self, cluster: &Cluster, row: usize, other: &PodInfo, sign: i64) {
        for domains in &mut self.0 {
            let counted = domains.constraint.group.is_some()
                && domains.rows[row]
                && !other.terminating
                && domains.constraint.pods.matches(other, &cluster.namespaces);
            let topology = cluster.table.topology();
            if counted && let Some(domain) = topology.domain(domains.constraint.key, row) {
                *domains.pods[domain].get_or_insert(0) += sign;
                domains.update_min_match_count();
            }
        }
    }
}

impl Plugin for PodTopologySpread {
    fn name(&self) -> &'static str {
        "PodTopologySpread"
    }

    fn span(
        &self,
        pod: &PodInfo,
        cluster: &mut Cluster,
        class: &EquivalenceClass,
    ) -> Option<Box<dyn PreFilterState>> {
        let all = self.constraints("DoNotSchedule", pod, cluster);
        if all.is_empty() {
            return None;
        }

        let counts: Vec<_> =
            all.iter().map(|one| one.count_on_eligible_nodes(pod, cluster, class, &all)).collect();
        let domains = all.into_iter().zip(counts).map(|(constraint, (rows, pods))| {
            let self_match = i64::from(constraint.pods.labels.matches_labels(pod.labels()));
            let mut domains = ConstraintState { constraint, self_match, rows, pods, global_min: 0 };
            domains.update_min_match_count();
            domains
        });
        Some(Box::new(SpreadState(domains.collect())))
    }

    fn weight(&self) -> i64 {
        2
    }

    fn rank(
        &self,
        pod: &PodInfo,
        cluster: &mut Cluster,
        class: &EquivalenceClass,
        rows: &[usize],
    ) -> Option<Vec<i64>> {
        let constraints = self.constraints("ScheduleAnyway", pod, cluster);
        if constraints.is_empty() {
            return None;
        }

        // With explicit spread constraints, nodes that lack a topology label are ignored in scoring; with
        // the system defaults they are scored.
        let required: &[Constraint] =
            if self.uses_system_defaults(pod) { &[] } else { &constraints };
        let topology = cluster.table.topology();
        let scored: Vec<bool> =
            rows.iter().map(|row| has_all_keys(topology, required, *row)).collect();

        let mut sums = vec![0.0; rows.len()];
        for constraint in &constraints {
            let by_domain = (!constraint.by_host)
                .then(|| constraint.count_by_domain(pod, cluster, class, required));
            let topology = cluster.table.topology();

            // As in upstream, a pod weighs more the more domains there are.
            let ranked = rows.iter().zip(&scored).filter(|(_, scored)| **scored);
            let domains = match &by_domain {
                Some(counts) => count_distinct_domains(
                    ranked.map(|(row, _)| topology.domain(constraint.key, *row)),
                    counts.len(),
                ),
                None => ranked.count(),
            };
            let weight = ((domains + 2) as f64).ln();

            for (sum, row) in sums.iter_mut().zip(rows) {
                let Some(domain) = topology.domain(constraint.key, *row) else { continue };
                let pods = match &by_domain {
                    Some(counts) => counts[domain],
                    None => constraint.group.map_or(0, |id| cluster.groups.staying_on(id, *row)),
                };
                *sum += pods as f64 * weight + (constraint.max_skew - 1) as f64;
            }
        }

        Some(normalize_scores(&sums, &scored))
    }

    fn wakes_on(&self) -> &'static [EventKind] {
        &[EventKind::Node, EventKind::PodCame, EventKind::PodLeft]
    }

    fn helps(&self, pod: &PodInfo, event: &ClusterEvent<'_>, _cluster: &Cluster) -> bool {
        // A pod without constraints was rejected by the profile's, for which there is no finer hint.
        if pod_spread_constraints(pod).is_empty() {
            return true;
        }

        match event {
            ClusterEvent::Node { old, new } => node_event_may_help(pod, *old, *new),
            ClusterEvent::Pod { old, new } => hard_constraints(pod).any(|constraint| {
                let selector = constraint_selector(constraint, pod);
                let counts = |other: &Option<&PodInfo>| {
                    other.is_some_and(|other| {
                        other.key.0 == pod.key.0
                            && !other.terminating
                            && selector.matches_labels(other.labels())
                    })
                };
                counts(old) != counts(new)
            }),
        }
    }
}

/// Counts distinct domains; a missing label counts as one domain.
fn count_distinct_domains(domains: impl Iterator<Item = Option<usize>>, all: usize) -> usize {
    let mut seen = vec![false; all + 1];
    domains.for_each(|domain| seen[domain.unwrap_or(all)] = true);
    seen.iter().filter(|seen| **seen).count()
}

/// Normalizes raw scores, where lower is better, to the range from 0 to [`SCORE_MAX`]. Ignored nodes
/// score 0.
fn normalize_scores(sums: &[f64], scored: &[bool]) -> Vec<i64> {
    let sums: Vec<i64> = sums.iter().map(|sum| sum.round() as i64).collect();
    let known = sums.iter().zip(scored).filter_map(|(sum, scored)| scored.then_some(*sum));
    let min = known.clone().min().unwrap_or(0);
    let max = known.max().unwrap_or(0);

    let score = |(sum, scored): (&i64, &bool)| match (scored, max) {
        (false, _) => 0,
        (true, 0) => SCORE_MAX,
        (true, max) => SCORE_MAX * (max + min - sum) / max,
    };
    sums.iter().zip(scored).map(score).collect()
}

/// Whether a node event changes the topology domains of the pod's `DoNotSchedule` constraints.
fn node_event_may_help(pod: &PodInfo, old: Option<&Node>, new: Option<&Node>) -> bool {
    let value = |node: Option<&Node>, key: &str| -> Option<String> {
        node?.metadata.labels.as_ref()?.get(key).cloned()
    };
    let has_all_keys =
        |node| hard_constraints(pod).all(|one| value(node, &one.topology_key).is_some());
    let taints = |node: Option<&Node>| node?.spec.as_ref()?.taints.clone();

    match (has_all_keys(old), has_all_keys(new)) {
        (false, false) => false,
        (true, true) => {
            let moved = |one: &TopologySpreadConstraint| {
                value(old, &one.topology_key) != value(new, &one.topology_key)
            };
            hard_constraints(pod).any(moved) || taints(old) != taints(new)
        }
        _ => true,
    }
}
