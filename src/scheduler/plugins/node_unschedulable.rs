//! Rejects cordoned nodes, unless the pod tolerates the `unschedulable` taint, as DaemonSet pods do.

use k8s_openapi::api::core::v1::{Node, Taint};

use crate::model::predicates::tolerates;
use crate::object::well_known::taint;
use crate::scheduler::cluster::Cluster;
use crate::scheduler::cluster::table::NodeRow;
use crate::scheduler::framework::{ClusterEvent, FilterFailure, Plugin, node_became_feasible};
use crate::scheduler::pod::PodInfo;

pub struct NodeUnschedulable;

fn schedulable_or_tolerated(pod: &PodInfo, node: &Node) -> bool {
    if !node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false) {
        return true;
    }

    let taint = Taint {
        key: taint::UNSCHEDULABLE.to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    pod.tolerations().iter().any(|toleration| tolerates(toleration, &taint))
}

impl Plugin for NodeUnschedulable {
    fn name(&self) -> &'static str {
        "NodeUnschedulable"
    }

    fn filter(&self, pod: &PodInfo, node: &NodeRow<'_>) -> Result<(), FilterFailure> {
        if node.node().is_none_or(|node| schedulable_or_tolerated(pod, node)) {
            return Ok(());
        }
        Err(FilterFailure::unresolvable("node(s) were unschedulable"))
    }

    fn helps(&self, pod: &PodInfo, event: &ClusterEvent<'_>, _cluster: &Cluster) -> bool {
        node_became_feasible(event, |node| schedulable_or_tolerated(pod, node))
    }
}
