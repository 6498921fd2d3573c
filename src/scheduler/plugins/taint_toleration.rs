//! Rejects nodes with untolerated `NoSchedule` or `NoExecute` taints, and prefers nodes with fewer
//! untolerated `PreferNoSchedule` taints.

use k8s_openapi::api::core::v1::{Node, Taint};

use crate::model::predicates::{tolerates, untolerated};
use crate::scheduler::cluster::Cluster;
use crate::scheduler::cluster::table::NodeRow;
use crate::scheduler::framework::{
    ClusterEvent, FilterFailure, Normalization, Plugin, node_became_feasible,
};
use crate::scheduler::pod::PodInfo;

pub struct TaintToleration;

fn node_taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}

/// Whether the pod tolerates all `NoSchedule` and `NoExecute` taints of a node.
pub(super) fn tolerates_node_taints(pod: &PodInfo, node: &Node) -> bool {
    untolerated(node_taints(node), pod.tolerations(), &["NoSchedule", "NoExecute"]).is_none()
}

impl Plugin for TaintToleration {
    fn name(&self) -> &'static str {
        "TaintToleration"
    }

    fn filter(&self, pod: &PodInfo, node: &NodeRow<'_>) -> Result<(), FilterFailure> {
        if node.node().is_none_or(|node| tolerates_node_taints(pod, node)) {
            return Ok(());
        }
        Err(FilterFailure::unresolvable("node(s) had untolerated taint(s)"))
    }

    fn weight(&self) -> i64 {
        3
    }

    fn score(&self, pod: &PodInfo, node: &NodeRow<'_>) -> i64 {
        let taints = node.node().map(|node| node_taints(node)).unwrap_or_default();
        let soft = taints.iter().filter(|taint| taint.effect == "PreferNoSchedule");
        soft.filter(|taint| !pod.tolerations().iter().any(|one| tolerates(one, taint))).count()
            as i64
    }

    fn scale(&self) -> Normalization {
        Normalization::Less
    }

    fn helps(&self, pod: &PodInfo, event: &ClusterEvent<'_>, _cluster: &Cluster) -> bool {
        node_became_feasible(event, |node| tolerates_node_taints(pod, node))
    }
}
