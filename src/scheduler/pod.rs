//! A pod with the values that plugins need precomputed.
//!
//! A pod is compared with thousands of nodes, so its quantities and selectors are parsed only once.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, Toleration};

use super::affinity::Affinity;
use crate::model::predicates::{self, Amounts, HostPort};

/// The CPU request, in millicores, that scoring assumes for a container without one (upstream's
/// `DefaultMilliCPURequest`).
pub(crate) const SCORE_CPU_MILLIS: i64 = 100;
/// The memory request, in bytes, that scoring assumes for a container without one.
pub(crate) const SCORE_MEMORY_BYTES: i64 = 200 * 1024 * 1024;

/// A pod and its precomputed scheduling inputs.
#[derive(Clone, Debug)]
pub struct PodInfo {
    /// The Pod object.
    pub pod: Arc<Pod>,
    /// `metadata.uid`.
    pub uid: String,
    /// Namespace and name.
    pub key: (String, String),
    /// `spec.priority`.
    pub priority: i32,
    /// The effective resource requests, including those that a resize has not yet released.
    pub requests: Amounts,
    /// The non-zero requests for scoring: CPU in millicores and memory in bytes.
    pub weighed: (i64, i64),
    /// The requested host ports.
    pub host_ports: Vec<HostPort>,
    /// The parsed pod affinity and anti-affinity, if any.
    pub affinity: Option<Box<Affinity>>,
    /// Whether `metadata.deletionTimestamp` is set.
    pub terminating: bool,
}

impl PodInfo {
    /// Precomputes the scheduling inputs of `pod`.
    pub fn new(pod: Arc<Pod>) -> Self {
        let spec = pod.spec.as_ref();
        let meta = &pod.metadata;
        Self {
            uid: meta.uid.clone().unwrap_or_default(),
            key: (
                meta.namespace.clone().unwrap_or_default(),
                meta.name.clone().unwrap_or_default(),
            ),
            priority: spec.and_then(|spec| spec.priority).unwrap_or(0),
            requests: predicates::reserved_requests(&pod),
            weighed: non_zero_requests(&pod),
            host_ports: predicates::host_ports(&pod),
            affinity: Affinity::of(&pod).map(Box::new),
            terminating: meta.deletion_timestamp.is_some(),
            pod,
        }
    }

    /// The node the pod is bound to, or "".
    pub fn node(&self) -> &str {
        let spec = self.pod.spec.as_ref();
        spec.and_then(|spec| spec.node_name.as_deref()).unwrap_or("")
    }

    /// `metadata.labels`.
    pub fn labels(&self) -> Option<&BTreeMap<String, String>> {
        self.pod.metadata.labels.as_ref()
    }

    /// `spec.tolerations`.
    pub fn tolerations(&self) -> &[Toleration] {
        let spec = self.pod.spec.as_ref();
        spec.and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default()
    }

    /// `status.nominatedNodeName`, or "".
    pub(crate) fn nominated_node(&self) -> &str {
        let status = self.pod.status.as_ref();
        status.and_then(|status| status.nominated_node_name.as_deref()).unwrap_or("")
    }

    /// Whether the pod's DisruptionTarget condition says that the scheduler preempted it.
    pub(crate) fn was_preempted(&self) -> bool {
        let conditions = self.pod.status.as_ref().and_then(|status| status.conditions.as_ref());
        conditions.into_iter().flatten().any(|condition| {
            condition.type_ == "DisruptionTarget"
                && condition.status == "True"
                && condition.reason.as_deref() == Some("PreemptionByScheduler")
        })
    }

    /// Whether both pods have the same requests, labels, priority and deletion state, so that replacing
    /// one with the other changes no totals in the scheduler cache.
    pub(crate) fn has_same_footprint(&self, other: &Self) -> bool {
        let same_object = Arc::ptr_eq(&self.pod, &other.pod);
        same_object
            || (self.terminating == other.terminating
                && self.labels() == other.labels()
                && self.priority == other.priority
                && self.requests == other.requests
                && self.weighed == other.weighed)
    }

    /// The key of the pod's equivalence class: all pod fields that node-local plugins read. Pods with
    /// equal keys get equal plugin results.
    pub(crate) fn class_key(&self) -> Vec<u8> {
        let spec = self.pod.spec.as_ref();
        let affinity = spec.and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref());
        let selector = spec.and_then(|spec| spec.node_selector.as_ref());
        let port = |port: &HostPort| (port.ip.clone(), port.protocol.clone(), port.port);
        let ports: Vec<_> = self.host_ports.iter().map(port).collect();

        let fields = (
            (self.node(), self.tolerations(), selector, affinity),
            (ports, &self.requests, self.weighed),
        );
        // Serializing these types cannot fail.
        serde_json::to_vec(&fields).unwrap_or_default()
    }
}

/// The pod's CPU and memory requests for scoring, with defaults for missing requests.
fn non_zero_requests(pod: &Pod) -> (i64, i64) {
    let Some(spec) = &pod.spec else { return (0, 0) };
    let cpu = non_zero_request(spec, "cpu", SCORE_CPU_MILLIS);
    (cpu, non_zero_request(spec, "memory", SCORE_MEMORY_BYTES))
}

/// Like [`predicates::pod_requests`] for one resource, but a container without a request counts as `default`.
fn non_zero_request(spec: &PodSpec, resource: &str, default: i64) -> i64 {
    let mut running: i64 = 0;
    let mut init_peak = 0;
    for container in spec.init_containers.iter().flatten() {
        let total = running.saturating_add(request_or(container, resource, default));
        init_peak = total.max(init_peak);
        if container.restart_policy.as_deref() == Some("Always") {
            running = total;
        }
    }
    for container in &spec.containers {
        running = running.saturating_add(request_or(container, resource, default));
    }

    let pod_level = spec.resources.as_ref().and_then(|all| all.requests.as_ref()?.get(resource));
    let pod_level = pod_level.map(|quantity| predicates::amount(resource, quantity));
    let overhead = spec.overhead.as_ref().and_then(|all| all.get(resource));
    let overhead = overhead.map_or(0, |quantity| predicates::amount(resource, quantity));
    pod_level.unwrap_or(running.max(init_peak)).saturating_add(overhead)
}

fn request_or(container: &Container, resource: &str, default: i64) -> i64 {
    let requests = container.resources.as_ref().and_then(|all| all.requests.as_ref());
    let given = requests.and_then(|all| all.get(resource));
    given.map_or(default, |quantity| predicates::amount(resource, quantity))
}
