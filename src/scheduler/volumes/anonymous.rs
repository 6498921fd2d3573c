//! Sends a stack's new pod to the anonymous volumes that its predecessor has left.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};

use crate::model::predicates::{node_affinity_matches, untolerated};
use crate::model::stack::claims::{anonymous_name_of, first_name};
use crate::model::storage::StorageInformers;
use crate::model::volume_copies::origin_of;
use crate::object::annotations::{STACK_LABEL, STARTS_FIRST};
use crate::reconcile::Object;

/// Returns the volume on whose node the pod must run.
///
/// The only volume of a service is waited for, like a named one. One of several replicas starts empty
/// elsewhere if the node of its volume takes no pods.
pub(super) fn volume_to_follow(
    caches: &StorageInformers,
    pod: &Pod,
) -> Option<Arc<PersistentVolume>> {
    let stack = pod.label(STACK_LABEL)?;
    let first = anonymous_name_of(pod)?;
    if pod.controller().is_some_and(|owner| owner.kind == "DaemonSet") {
        return None;
    }

    let mut claims = caches.claims.list(pod.namespace());
    claims.retain(|claim| {
        first_name(claim.name()) == first
            && claim.label(STACK_LABEL) == Some(stack)
            && !claim.is_deleting()
    });
    claims.sort_unstable_by(|a, b| a.name().cmp(b.name()));

    let free = claims.iter().filter(|claim| {
        let mut users = caches.pods_referencing_claim(&claim.key()).into_iter();
        users.all(|user| user.is_deleting() || user.is_terminal() || gives_way(&*user, pod))
    });
    let mut volumes = free.filter_map(|claim| caches.bound_volume(claim));
    volumes.find(|volume| claims.len() == 1 || can_run_beside(caches, volume, pod))
}

/// Whether `pod` is the next version of `user`, and starts before that stops.
fn gives_way(user: &impl Object, pod: &Pod) -> bool {
    let [old, new] =
        [user.controller(), pod.controller()].map(|owner| owner.map(|reference| &reference.uid));
    old != new && pod.annotation(STARTS_FIRST).is_some()
}

fn can_run_beside(caches: &StorageInformers, volume: &PersistentVolume, pod: &Pod) -> bool {
    let node = origin_of(volume).and_then(|origin| caches.nodes.get("", &origin.node));
    let Some(node) = node else { return false };

    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref());
    untolerated(taints, tolerations.unwrap_or_default(), &["NoSchedule", "NoExecute"]).is_none()
        && node_affinity_matches(pod, &node)
}
