//! Rejects nodes on which one of the pod's host ports is in use.
//!
//! The same port on two different host IPs is not a conflict.

use crate::scheduler::cluster::Cluster;
use crate::scheduler::cluster::table::NodeRow;
use crate::scheduler::framework::{ClusterEvent, EventKind, FilterFailure, Plugin};
use crate::scheduler::pod::PodInfo;

pub struct NodePorts;

impl Plugin for NodePorts {
    fn name(&self) -> &'static str {
        "NodePorts"
    }

    fn filter(&self, pod: &PodInfo, node: &NodeRow<'_>) -> Result<(), FilterFailure> {
        let taken = |port| node.host_ports().any(|used| used.conflicts(port));
        if pod.host_ports.iter().any(taken) {
            let reason = "node(s) didn't have free ports for the requested pod ports";
            return Err(FilterFailure::resolvable(reason));
        }
        Ok(())
    }

    fn wakes_on(&self) -> &'static [EventKind] {
        &[EventKind::Node, EventKind::PodLeft]
    }

    fn helps(&self, pod: &PodInfo, event: &ClusterEvent<'_>, _cluster: &Cluster) -> bool {
        match event {
            ClusterEvent::Node { old, .. } => old.is_none(),
            ClusterEvent::Pod { old: Some(deleted), new: None } => {
                let freed = |port| deleted.host_ports.iter().any(|used| used.conflicts(port));
                pod.host_ports.iter().any(freed)
            }
            ClusterEvent::Pod { .. } => false,
        }
    }
}
