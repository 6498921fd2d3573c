//! Runs the init containers that a pod template marks with [`ONCE_PER_SERVICE`] in only one of its pods.
//!
//! They are Compose's `pre_start` steps, such as a migration, which must not run several times at once. As in
//! Compose, they run whenever no replica has got past them.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use crate::object::lifecycle::ONCE_PER_SERVICE;
use crate::reconcile::{CachedPod, Object};

/// Returns the pods to create now, if `missing` pods like `pod` are to join the `active` ones.
pub fn pods_to_create(mut pod: Pod, missing: usize, active: &[Arc<CachedPod>]) -> Vec<Pod> {
    if pod.annotation(ONCE_PER_SERVICE).is_none() {
        return vec![pod; missing];
    }
    if active.is_empty() {
        return vec![pod];
    }

    let is_past_steps = |other: &Arc<CachedPod>| {
        other.status.phase == "Running" || other.annotation(ONCE_PER_SERVICE).is_none()
    };
    if !active.iter().any(is_past_steps) {
        return Vec::new();
    }

    let annotations = pod.metadata.annotations.get_or_insert_default();
    let names = annotations.remove(ONCE_PER_SERVICE).unwrap_or_default();
    if let Some(containers) = pod.spec.as_mut().and_then(|spec| spec.init_containers.as_mut()) {
        containers.retain(|container| !names.split(',').any(|name| name == container.name));
    }
    vec![pod; missing]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_other_pods_wait_for_the_first_and_lack_its_steps() {
        let in_phase = |phase: &str| {
            json!({"apiVersion": "v1", "kind": "Pod",
                "metadata": {"name": "web", "annotations": {ONCE_PER_SERVICE: "once"}},
                "spec": {"containers": [], "initContainers": [{"name": "once"}, {"name": "each"}]},
                "status": {"phase": phase}})
        };
        let steps_of_new_pods = |phases: &[&str]| {
            let cached = |phase: &&str| Arc::new(CachedPod::from_value(in_phase(phase)).unwrap());
            let active = Vec::from_iter(phases.iter().map(cached));
            let pods = pods_to_create(Pod::from_value(in_phase("")).unwrap(), 2, &active);
            Vec::from_iter(
                pods.into_iter().map(|pod| pod.spec.unwrap().init_containers.unwrap().len()),
            )
        };

        assert_eq!(steps_of_new_pods(&[]), [2]);
        assert!(steps_of_new_pods(&["Pending"]).is_empty());
        assert_eq!(steps_of_new_pods(&["Running"]), [1, 1]);
    }
}
