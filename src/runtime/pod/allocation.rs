//! The requests and limits that the node has allocated to a pod. During a resize they differ from its spec.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use serde::{Deserialize, Serialize};

/// The requests and limits of a pod and its containers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::runtime) struct Allocation {
    /// The pod-level resources.
    pub pod: core::ResourceRequirements,
    /// The resources of init, sidecar and regular containers, by name.
    pub containers: BTreeMap<String, core::ResourceRequirements>,
}

/// Returns the resource requirements without empty `requests` or `limits`, which the API server may drop.
fn normalized(resources: Option<&core::ResourceRequirements>) -> core::ResourceRequirements {
    let mut resources = resources.cloned().unwrap_or_default();
    resources.requests.take_if(|list| list.is_empty());
    resources.limits.take_if(|list| list.is_empty());
    resources
}

impl Allocation {
    /// Returns the resources that a pod's spec asks for.
    pub(in crate::runtime) fn from_spec(pod: &core::Pod) -> Self {
        let Some(spec) = &pod.spec else { return Self::default() };
        let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
        let entry = |one: &core::Container| (one.name.clone(), normalized(one.resources.as_ref()));
        Self {
            pod: normalized(spec.resources.as_ref()),
            containers: containers.map(entry).collect(),
        }
    }

    /// Returns the allocated resources from a pod's status, falling back to its spec.
    pub(in crate::runtime) fn from_status(pod: &core::Pod) -> Self {
        let mut allocation = Self::from_spec(pod);
        let Some(status) = &pod.status else { return allocation };

        let statuses = status.container_statuses.iter().chain(&status.init_container_statuses);
        for reported in statuses.flatten().filter(|one| one.container_id.is_some()) {
            if let Some(own) = allocation.containers.get_mut(&reported.name)
                && let Some(resources) = &reported.resources
            {
                *own = normalized(Some(resources));
                allocation.pod = normalized(status.resources.as_ref());
            }
        }
        allocation
    }

    /// Returns the pod with these resources in its spec; the same `Arc` if it has them already.
    pub(in crate::runtime) fn apply_to(&self, pod: &Arc<core::Pod>) -> Arc<core::Pod> {
        if *self == Self::from_spec(pod) {
            return pod.clone();
        }

        let mut pod = (**pod).clone();
        if let Some(spec) = &mut pod.spec {
            spec.resources = Some(self.pod.clone()).filter(|own| *own != Default::default());
            for one in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
                one.resources = self.containers.get(&one.name).cloned().or(one.resources.take());
            }
        }
        Arc::new(pod)
    }
}
