//! Kubelet admission: as upstream, a pod that is bound to this node but does not fit is failed.
//!
//! The scheduler's checks are repeated because pods can be bound manually and schedulers can race. Both
//! use [`crate::reconcile::predicates`], so they always agree.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use crate::reconcile::Object;
use crate::reconcile::predicates::{
    Amounts, amounts, host_ports, is_terminal, node_affinity_matches, pod_requests,
};
use crate::runtime::Host;

/// The resources that kubelet admission checks. As upstream, the scheduler's accounting is trusted for
/// all others.
const CHECKED_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// Returns the reason and message if the node must reject the pod.
pub fn check_pod_admission(host: &Host, pod: &core::Pod) -> Option<(String, String)> {
    let others = host
        .pods
        .list("")
        .into_iter()
        .filter(|other| other.uid() != pod.uid() && has_started(other) && !is_terminal(other));
    let others: Vec<Arc<core::Pod>> = others.collect();
    // Admit the pod if the Node is not registered yet: it cannot have been scheduled by node labels.
    let node = host.nodes.get("", &host.config.name);
    check_admission_on_node(pod, &others, node.as_deref()?)
}

/// Whether the kubelet has admitted the pod, which sets `status.startTime`.
fn has_started(pod: &core::Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.start_time.is_some())
}

fn check_admission_on_node(
    pod: &core::Pod,
    others: &[Arc<core::Pod>],
    node: &core::Node,
) -> Option<(String, String)> {
    if !node_affinity_matches(pod, node) {
        let text =
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        return Some(("NodeAffinity".to_owned(), text.to_owned()));
    }
    let used_ports: Vec<_> = others.iter().flat_map(|other| host_ports(other)).collect();
    if host_ports(pod).iter().any(|port| used_ports.iter().any(|other| port.conflicts(other))) {
        let text = "Predicate NodePorts failed: node(s) didn't have free ports for the requested \
                    pod ports";
        return Some(("NodePorts".to_owned(), text.to_owned()));
    }
    let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
    let capacity = amounts(allocatable);
    let mut used = Amounts::new();
    for (name, more) in others.iter().flat_map(|other| pod_requests(other)) {
        *used.entry(name).or_insert(0) += more;
    }
    let insufficient = |name: &str, wanted: i64, used: i64| {
        let capacity = capacity.get(name).copied().unwrap_or(0);
        (wanted > 0 && used + wanted > capacity).then(|| {
            let text = format!(
                "Node didn't have enough resource: {name}, requested: {wanted}, used: {used}, \
                 capacity: {capacity}"
            );
            (format!("OutOf{name}"), text)
        })
    };
    let requests = pod_requests(pod);
    insufficient("pods", 1, others.len() as i64).or_else(|| {
        CHECKED_RESOURCES.iter().find_map(|name| {
            let of = |amounts: &Amounts| amounts.get(*name).copied().unwrap_or(0);
            insufficient(name, of(&requests), of(&used))
        })
    })
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::check_pod_admission as refuse;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::pod::model::tests::pod_model_from_spec;
    use serde_json::{Value, json};

    fn rejection_reason(spec: Value, other: Value) -> Option<String> {
        let node = json!({"metadata": {"name": "n1", "labels": {"disk": "ssd"}},
            "status": {"allocatable": {"cpu": "1", "pods": "2"}}});
        let node = serde_json::from_value(node).unwrap();
        let rejected = check_admission_on_node(
            &pod_model_from_spec(spec).pod,
            &[pod_model_from_spec(other).pod],
            &node,
        );
        rejected.map(|(reason, _)| reason)
    }

    #[test]
    fn pods_that_do_not_fit_are_rejected_with_upstream_reasons() {
        let pod = |cpu: &str, port: i32| {
            json!({"containers": [{"name": "a", "ports": [{"containerPort": 1, "hostPort": port}],
                "resources": {"requests": {"cpu": cpu}}}]})
        };
        assert_eq!(rejection_reason(pod("500m", 80), pod("500m", 81)), None);
        assert_eq!(rejection_reason(pod("501m", 80), pod("500m", 81)).as_deref(), Some("OutOfcpu"));
        assert_eq!(rejection_reason(pod("1m", 80), pod("1m", 80)).as_deref(), Some("NodePorts"));
        let selector = json!({"nodeSelector": {"disk": "hdd"}, "containers": []});
        assert_eq!(
            rejection_reason(selector, json!({"containers": []})).as_deref(),
            Some("NodeAffinity")
        );
    }
}
