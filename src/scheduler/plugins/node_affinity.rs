//! Filters nodes by `nodeSelector` and required node affinity, and scores them by preferred node
//! affinity.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    Node, NodeAffinity as AffinitySpec, NodeSelectorRequirement, NodeSelectorTerm,
};
use serde::Deserialize;

use crate::model::predicates::{node_affinity_matches, term_matches};
use crate::scheduler::cluster::Cluster;
use crate::scheduler::cluster::table::NodeRow;
use crate::scheduler::framework::{
    ClusterEvent, FilterFailure, Normalization, Plugin, node_became_feasible,
};
use crate::scheduler::pod::PodInfo;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct NodeAffinity {
    /// Applies to all pods of the profile, in addition to their own.
    pub added_affinity: AffinitySpec,
}

impl NodeAffinity {
    pub fn has_added_preferences(&self) -> bool {
        self.added_affinity.preferred_during_scheduling_ignored_during_execution.is_some()
    }

    fn allows(&self, node: &Node) -> bool {
        let required = &self.added_affinity.required_during_scheduling_ignored_during_execution;
        (required.as_ref())
            .is_none_or(|it| it.node_selector_terms.iter().any(|term| term_matches(term, node)))
    }
}

/// Returns the node names that the pod is restricted to, if every term selects by `metadata.name`, as for
/// DaemonSet pods. Upstream excludes all other nodes in PreFilter, with a different message.
pub(crate) fn required_node_names(pod: &PodInfo) -> Option<BTreeSet<&str>> {
    let affinity = pod.pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
    let terms = &required.node_selector_terms;
    if terms.is_empty() || terms.iter().any(|term| name_requirements(term).next().is_none()) {
        return None;
    }

    let requirements = terms.iter().flat_map(name_requirements);
    let names = requirements.flat_map(|requirement| requirement.values.iter().flatten());
    Some(names.map(String::as_str).collect())
}

fn name_requirements(term: &NodeSelectorTerm) -> impl Iterator<Item = &NodeSelectorRequirement> {
    let fields = term.match_fields.iter().flatten();
    fields.filter(|requirement| requirement.key == "metadata.name" && requirement.operator == "In")
}

impl Plugin for NodeAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
    }

    fn filter(&self, pod: &PodInfo, node: &NodeRow<'_>) -> Result<(), FilterFailure> {
        if node.node().is_some_and(|node| !self.allows(node)) {
            let reason = "node(s) didn't match scheduler-enforced node affinity";
            return Err(FilterFailure::unresolvable(reason));
        }

        if node.node().is_some_and(|node| node_affinity_matches(&pod.pod, node)) {
            return Ok(());
        }
        if required_node_names(pod).is_some_and(|names| !names.contains(node.name())) {
            return Err(FilterFailure::unresolvable(
                "node(s) didn't satisfy plugin(s) [NodeAffinity]",
            ));
        }
        Err(FilterFailure::unresolvable("node(s) didn't match Pod's node affinity/selector"))
    }

    fn weight(&self) -> i64 {
        2
    }

    fn score(&self, pod: &PodInfo, node: &NodeRow<'_>) -> i64 {
        let spec = pod.pod.spec.as_ref();
        let affinity = spec.and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref());
        let terms = affinity
            .and_then(|all| all.preferred_during_scheduling_ignored_during_execution.as_deref())
            .unwrap_or_default();
        let added = &self.added_affinity.preferred_during_scheduling_ignored_during_execution;
        let terms = terms.iter().chain(added.as_deref().unwrap_or_default());

        let Some(node) = node.node() else { return 0 };
        let matching = terms.filter(|term| term_matches(&term.preference, node));
        matching.map(|term| i64::from(term.weight)).sum()
    }

    fn scale(&self) -> Normalization {
        Normalization::More
    }

    fn helps(&self, pod: &PodInfo, event: &ClusterEvent<'_>, _cluster: &Cluster) -> bool {
        node_became_feasible(event, |node| {
            self.allows(node) && node_affinity_matches(&pod.pod, node)
        })
    }
}
