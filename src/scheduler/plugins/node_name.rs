//! Rejects every node except the one in `spec.nodeName`.
//!
//! A pod with `spec.nodeName` is already bound, but kubelet admission makes this check too.

use crate::scheduler::cluster::table::NodeRow;
use crate::scheduler::framework::{FilterFailure, Plugin};
use crate::scheduler::pod::PodInfo;

pub struct NodeName;

impl Plugin for NodeName {
    fn name(&self) -> &'static str {
        "NodeName"
    }

    fn filter(&self, pod: &PodInfo, node: &NodeRow<'_>) -> Result<(), FilterFailure> {
        if pod.node().is_empty() || pod.node() == node.name() {
            return Ok(());
        }
        Err(FilterFailure::unresolvable("node(s) didn't match the requested node name"))
    }
}
