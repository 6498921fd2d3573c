//! Kubelet admission: as upstream, a pod that is bound to this node but does not fit is failed.
//!
//! The scheduler's checks are repeated because pods can be bound manually and schedulers can race. Both
//! use [`crate::model::predicates`], so they always agree.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use crate::model::predicates::{
    Amounts, amounts, host_ports, node_affinity_matches, pod_requests, untolerated,
};
use crate::object::well_known::label;
use crate::reconcile::Object;
use crate::runtime::devices::is_backed_by_claim;
use crate::runtime::static_pods::is_static;
use crate::stdx::sort::StableSort;

/// The resources that every node has, in the order in which upstream checks them.
const STANDARD_RESOURCES: [&str; 4] = ["pods", "cpu", "memory", "ephemeral-storage"];

/// A resource of which a node has too little for a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::runtime) struct Shortage {
    pub resource: String,
    pub requested: i64,
    pub used: i64,
    pub capacity: i64,
}

impl Shortage {
    /// Returns how much of the resource other pods would have to release for the pod to fit.
    pub(in crate::runtime) fn missing(&self) -> i64 {
        self.used.saturating_add(self.requested).saturating_sub(self.capacity)
    }

    pub(in crate::runtime) fn message(&self) -> String {
        let Self { resource, requested, used, capacity } = self;
        format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, \
             capacity: {capacity}"
        )
    }
}

/// The reason for which a node rejects a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::runtime) struct Rejection {
    pub reason: String,
    pub message: String,
    /// The insufficient resources, if they are the only reason for rejecting the pod.
    pub shortages: Vec<Shortage>,
}

impl Rejection {
    pub(in crate::runtime) fn new(reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self { reason: reason.into(), message: message.into(), shortages: Vec::new() }
    }
}

/// Runs upstream's admission predicates, in upstream's order.
pub(in crate::runtime) fn check_fit(
    pod: &core::Pod,
    others: &[Arc<core::Pod>],
    node: &core::Node,
) -> Result<(), Rejection> {
    check_operating_system(pod)?;

    let shortages = find_shortages(pod, others, node);
    let failed = failed_predicate(pod, others, node);
    let first =
        shortages.first().map(|first| (format!("OutOf{}", first.resource), first.message()));
    match (first, failed) {
        (Some((reason, message)), None) => Err(Rejection { reason, message, shortages }),
        (Some((reason, message)), Some(_)) => Err(Rejection::new(reason, message)),
        (None, Some((name, text))) => {
            Err(Rejection::new(name, format!("Predicate {name} failed: {text}")))
        }
        (None, None) => Ok(()),
    }
}

fn check_operating_system(pod: &core::Pod) -> Result<(), Rejection> {
    if pod.label(label::OS).is_some_and(|name| name != "linux") {
        let message =
            "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return Err(Rejection::new("PodOSSelectorNodeLabelDoesNotMatch", message));
    }
    if pod.spec.as_ref().and_then(|spec| spec.os.as_ref()).is_some_and(|os| os.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Err(Rejection::new("PodOSNotSupported", message));
    }
    Ok(())
}

/// Returns the name and the message of the first failed predicate other than the resource check.
fn failed_predicate(
    pod: &core::Pod,
    others: &[Arc<core::Pod>],
    node: &core::Node,
) -> Option<(&'static str, &'static str)> {
    if !node_affinity_matches(pod, node) {
        return Some(("NodeAffinity", "node(s) didn't match Pod's node affinity/selector"));
    }

    let ports = host_ports(pod);
    let mut used_ports = others.iter().flat_map(|other| host_ports(other));
    if used_ports.any(|used| ports.iter().any(|port| port.conflicts(&used))) {
        return Some(("NodePorts", "node(s) didn't have free ports for the requested pod ports"));
    }

    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref());
    let is_tainted = untolerated(taints, tolerations.unwrap_or_default(), &["NoExecute"]).is_some();
    (is_tainted && !is_static(pod))
        .then_some(("TaintToleration", "node(s) had taints that the pod didn't tolerate"))
}

/// Returns a pod's requests that no claim satisfies, plus a request of 1 for the `pods` resource.
pub(super) fn requests_with_count(pod: &core::Pod) -> Amounts {
    let mut requests = pod_requests(pod);
    requests.retain(|resource, _| !is_backed_by_claim(pod, resource));
    requests.insert("pods".to_owned(), 1);
    requests
}

/// Returns the resources that the node lacks for a pod. As upstream, an extended resource that the node
/// does not advertise is skipped, because a scheduler extender may manage it for the whole cluster.
pub(in crate::runtime) fn find_shortages(
    pod: &core::Pod,
    others: &[Arc<core::Pod>],
    node: &core::Node,
) -> Vec<Shortage> {
    let allocatable = amounts(node.status.as_ref().and_then(|status| status.allocatable.as_ref()));
    let others: Vec<Amounts> = others.iter().map(|other| requests_with_count(other)).collect();

    let mut shortages = Vec::new();
    for (resource, requested) in requests_with_count(pod) {
        let capacity = allocatable.get(&resource).copied();
        if requested == 0 || (capacity.is_none() && resource.contains('/')) {
            continue;
        }

        let used = others.iter().filter_map(|other| other.get(&resource));
        let used = used.fold(0, |sum: i64, more| sum.saturating_add(*more));
        let shortage = Shortage { resource, requested, used, capacity: capacity.unwrap_or(0) };
        if shortage.missing() > 0 {
            shortages.push(shortage);
        }
    }

    let position = |name: &str| STANDARD_RESOURCES.iter().position(|known| *known == name);
    shortages.sort_stable_by_key(|shortage| position(&shortage.resource).unwrap_or(usize::MAX));
    shortages
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::pod::model::tests::pod_model_from_spec;
    use serde_json::{Value, json};

    fn spec(requests: &Value, port: i32) -> Value {
        json!({"tolerations": [{"key": "drain", "operator": "Exists"}], "containers": [{"name": "a",
            "ports": [{"containerPort": 1, "hostPort": port}], "resources": {"requests": requests}}]})
    }

    /// Returns the reason for rejecting a pod beside one that has 500m CPU, the only GPU and port 80.
    fn rejection_reason(pod: Value) -> String {
        let node = json!({"metadata": {"name": "n1", "labels": {"disk": "ssd"}},
            "spec": {"taints": [{"key": "drain", "effect": "NoExecute"},
                {"key": "soft", "effect": "NoSchedule"}]},
            "status": {"allocatable": {"cpu": "1", "pods": "2", "a.example/gpu": "1"}}});
        let other = pod_model_from_spec(spec(&json!({"cpu": "500m", "a.example/gpu": "1"}), 80));
        let node = serde_json::from_value(node).unwrap();
        let result = check_fit(&pod_model_from_spec(pod).pod, &[other.pod], &node);
        result.err().map(|rejection| rejection.reason).unwrap_or_default()
    }

    #[test]
    fn pods_that_do_not_fit_are_rejected_with_upstream_reasons() {
        for (pod, reason) in [
            (spec(&json!({"cpu": "500m", "a.example/licence": "9"}), 81), ""),
            (spec(&json!({"cpu": "501m", "a.example/gpu": "1"}), 80), "OutOfcpu"),
            (spec(&json!({"a.example/gpu": "1"}), 81), "OutOfa.example/gpu"),
            (spec(&json!({"hugepages-2Mi": "2Mi"}), 81), "OutOfhugepages-2Mi"),
            (spec(&json!({}), 80), "NodePorts"),
            (json!({"nodeSelector": {"disk": "hdd"}, "containers": []}), "NodeAffinity"),
            (json!({"containers": []}), "TaintToleration"),
            (json!({"os": {"name": "windows"}, "containers": []}), "PodOSNotSupported"),
        ] {
            assert_eq!(rejection_reason(pod), reason);
        }
    }
}
