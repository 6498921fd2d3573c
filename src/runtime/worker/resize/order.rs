//! Decides whether a resize fits, given that the node's pending resizes are served in upstream's order.
//!
//! Each worker decides for its own pod, at any time. It leaves room for the resizes before its own that
//! fit, so the result does not depend on which worker runs first.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use crate::model::predicates::pod_requests;
use crate::reconcile::Object;
use crate::runtime::pod::admission::{self, Shortage};
use crate::runtime::pod::resources::qos_class;

/// A resize that the node has not accepted yet.
#[derive(Clone)]
pub(in crate::runtime::worker) struct PendingResize {
    /// The pod with the resources that it asks for.
    pub requested: Arc<core::Pod>,
    /// Since when it waits, on the monotonic clock.
    pub since: Duration,
}

impl PendingResize {
    /// Higher priority comes first, then the class Guaranteed, then the longer wait.
    fn rank(&self) -> (Reverse<i32>, bool, Duration) {
        let priority = self.requested.spec.as_ref().and_then(|spec| spec.priority);
        (Reverse(priority.unwrap_or(0)), qos_class(&self.requested) != "Guaranteed", self.since)
    }
}

/// Returns the resource that the node lacks for changing a pod from `allocated` to `requested`. `others` are
/// the node's other pods with their allocated resources.
pub(super) fn find_shortage(
    allocated: &Arc<core::Pod>,
    requested: &core::Pod,
    others: &[Arc<core::Pod>],
    mut pending: Vec<PendingResize>,
    node: &core::Node,
) -> Option<Shortage> {
    let mut pods = others.to_vec();
    pods.push(allocated.clone());

    pending.sort_unstable_by(|a, b| {
        a.rank().cmp(&b.rank()).then_with(|| a.requested.uid().cmp(b.requested.uid()))
    });
    for earlier in pending.into_iter().take_while(|one| one.requested.uid() != requested.uid()) {
        let Some(position) = pods.iter().position(|pod| pod.uid() == earlier.requested.uid())
        else {
            continue;
        };
        let current = pods.swap_remove(position);
        let fits = first_shortage(&current, &earlier.requested, &pods, node).is_none();
        pods.push(if fits { earlier.requested } else { current });
    }
    pods.retain(|pod| pod.uid() != requested.uid());

    // What an earlier resize frees is available only once it has been accepted.
    first_shortage(allocated, requested, others, node)
        .or_else(|| first_shortage(allocated, requested, &pods, node))
}

fn first_shortage(
    allocated: &core::Pod,
    requested: &core::Pod,
    others: &[Arc<core::Pod>],
    node: &core::Node,
) -> Option<Shortage> {
    let held = pod_requests(allocated);
    let mut shortages = admission::find_shortages(requested, others, node);

    // A request that does not increase always fits, even on an overcommitted node.
    shortages.retain(|one| one.requested > held.get(&one.resource).copied().unwrap_or(0));
    shortages.retain(|one| one.resource != "pods");

    // A request that can never fit is the one to report.
    shortages.into_iter().min_by_key(|one| one.requested <= one.capacity)
}
