//! Pod and node predicates: resource requests, tolerations, node affinity and host ports.
//!
//! The scheduler, kubelet admission and the DaemonSet controller share this code because they must agree:
//! a pod that one accepts and another rejects is recreated forever (upstream's `component-helpers` and
//! `kubelet/lifecycle/predicate.go`).

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container, Node, NodeSelectorRequirement, NodeSelectorTerm, Pod, ResourceRequirements, Taint,
    Toleration,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

use crate::object::pod_resources::{self, ContainerAmounts, ResourceField};
use crate::object::quantity::Quantity;
use crate::object::quota::Amounts as Quantities;

/// Amounts by resource name: millicores for CPU, whole units otherwise.
pub(crate) type Amounts = BTreeMap<String, i64>;

/// Converts a quantity to millicores for CPU and to whole units otherwise.
pub(crate) fn amount(resource: &str, quantity: &ApiQuantity) -> i64 {
    let parsed = Quantity::parse(&quantity.0).unwrap_or(Quantity::ZERO);
    if resource == "cpu" { parsed.millis() } else { parsed.units() }
}

/// Converts a `ResourceList` to integers: millicores for CPU, whole units otherwise.
pub fn amounts(list: Option<&BTreeMap<String, ApiQuantity>>) -> Amounts {
    list.into_iter().flatten().map(|(name, have)| (name.clone(), amount(name, have))).collect()
}

/// Parses a `ResourceList`, skipping invalid quantities.
pub(crate) fn quantities(list: Option<&BTreeMap<String, ApiQuantity>>) -> Quantities {
    let entries = list.into_iter().flatten();
    entries
        .filter_map(|(name, text)| Some((name.clone(), Quantity::parse(&text.0).ok()?)))
        .collect()
}

fn own_quantities(resources: Option<&ResourceRequirements>, field: ResourceField) -> Quantities {
    quantities(resources.and_then(|resources| match field {
        ResourceField::Requests => resources.requests.as_ref(),
        ResourceField::Limits => resources.limits.as_ref(),
    }))
}

fn to_amounts(quantities: Quantities) -> Amounts {
    let convert = |(name, quantity): (String, Quantity)| {
        let amount = if name == "cpu" { quantity.millis() } else { quantity.units() };
        (name, amount)
    };
    quantities.into_iter().map(convert).collect()
}

/// Combines the amounts of a pod's containers with the pod-level amounts and the overhead.
fn combine_quantities(
    pod: &Pod,
    field: ResourceField,
    of_container: impl Fn(&Container) -> Quantities,
    pod_level: Quantities,
) -> Quantities {
    let Some(spec) = &pod.spec else { return Quantities::new() };
    let init = spec.init_containers.iter().flatten();
    let init = init.map(|one| (one.restart_policy.as_deref() != Some("Always"), one));
    let all = init.chain(spec.containers.iter().map(|one| (false, one)));
    let mut total = pod_resources::peak_of_containers(all.map(|(runs_to_completion, one)| {
        ContainerAmounts { runs_to_completion, amounts: of_container(one) }
    }));

    total.extend(pod_level);
    pod_resources::add_overhead(&mut total, field, quantities(spec.overhead.as_ref()));
    total
}

fn pod_level_quantities(pod: &Pod, field: ResourceField) -> Quantities {
    own_quantities(pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()), field)
}

/// The effective requests or limits in a pod's spec, as quantities.
pub(crate) fn pod_quantities(pod: &Pod, field: ResourceField) -> Quantities {
    let of_container = |one: &Container| own_quantities(one.resources.as_ref(), field);
    combine_quantities(pod, field, of_container, pod_level_quantities(pod, field))
}

/// The effective requests of a pod: the maximum of the sum of its containers and of each init container
/// plus the sidecars started before it. Pod-level requests override this, and the overhead is added
/// (component-helpers `resource.PodRequests`).
pub(crate) fn pod_requests(pod: &Pod) -> Amounts {
    to_amounts(pod_quantities(pod, ResourceField::Requests))
}

/// Like [`pod_requests`], for the limits. Containers without a limit add nothing.
pub(crate) fn pod_limits(pod: &Pod) -> Amounts {
    to_amounts(pod_quantities(pod, ResourceField::Limits))
}

/// Like [`pod_requests`], but during a resize the larger of the requests in the spec and in the status.
pub(crate) fn reserved_requests(pod: &Pod) -> Amounts {
    let Some(status) = &pod.status else { return pod_requests(pod) };
    let field = ResourceField::Requests;
    let is_infeasible = status.conditions.iter().flatten().any(|condition| {
        condition.type_ == "PodResizePending" && condition.reason.as_deref() == Some("Infeasible")
    });

    let of_container = |container: &Container, stage: pod_resources::ResizeStage| {
        let spec = own_quantities(container.resources.as_ref(), field);
        let statuses = status.container_statuses.iter().chain(&status.init_container_statuses);
        let Some(found) = statuses.flatten().find(|one| one.name == container.name) else {
            return spec;
        };
        let actuated = own_quantities(found.resources.as_ref(), field);
        let reported = [actuated, quantities(found.allocated_resources.as_ref())];
        stage.select(spec, reported)
    };

    let reported = [own_quantities(status.resources.as_ref(), field), Quantities::new()];
    let spec = pod_level_quantities(pod, field);
    let pod_level = pod_resources::larger_of_spec_and_status(spec, reported, is_infeasible);

    let has_statuses =
        status.container_statuses.is_some() || status.init_container_statuses.is_some();
    to_amounts(pod_resources::peak_of_stages(has_statuses, is_infeasible, &|stage| {
        combine_quantities(pod, field, |one| of_container(one, stage), pod_level.clone())
    }))
}

/// Whether a toleration matches a taint (core/v1 `Toleration.ToleratesTaint`).
pub(crate) fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let effect = toleration.effect.as_deref().unwrap_or("");
    let key = toleration.key.as_deref().unwrap_or("");
    if (!effect.is_empty() && effect != taint.effect) || (!key.is_empty() && key != taint.key) {
        return false;
    }

    match toleration.operator.as_deref().unwrap_or("") {
        "" | "Equal" => {
            toleration.value.as_deref().unwrap_or("") == taint.value.as_deref().unwrap_or("")
        }
        "Exists" => true,
        _ => false,
    }
}

/// Returns the first untolerated taint that has one of `effects`.
pub fn untolerated<'a>(
    taints: &'a [Taint],
    tolerations: &[Toleration],
    effects: &[&str],
) -> Option<&'a Taint> {
    taints
        .iter()
        .filter(|taint| effects.contains(&taint.effect.as_str()))
        .find(|taint| !tolerations.iter().any(|toleration| tolerates(toleration, taint)))
}

fn requirement_matches(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let operands = requirement.values.as_deref().unwrap_or_default();
    let number = |text: &str| text.parse::<i64>().ok();
    let compare = |predicate: fn(i64, i64) -> bool| {
        let want = operands.first().and_then(|text| number(text));
        matches!((value.and_then(number), want), (Some(have), Some(want)) if predicate(have, want))
    };

    match requirement.operator.as_str() {
        "In" => value.is_some_and(|value| operands.iter().any(|one| one == value)),
        "NotIn" => value.is_none_or(|value| !operands.iter().any(|one| one == value)),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => compare(|have, want| have > want),
        "Lt" => compare(|have, want| have < want),
        _ => false,
    }
}

/// Whether a node matches all expressions and fields of a `NodeSelectorTerm`. An empty term matches no
/// node.
pub(crate) fn term_matches(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }

    let label = |key: &str| node.metadata.labels.as_ref()?.get(key).map(String::as_str);
    let field = |key: &str| match key {
        "metadata.name" => node.metadata.name.as_deref(),
        _ => None,
    };

    expressions.iter().all(|requirement| requirement_matches(requirement, label(&requirement.key)))
        && fields
            .iter()
            .all(|requirement| requirement_matches(requirement, field(&requirement.key)))
}

/// Whether a node matches a pod's `spec.nodeSelector` and required node affinity.
pub fn node_affinity_matches(pod: &Pod, node: &Node) -> bool {
    let Some(spec) = &pod.spec else { return true };
    let labels = node.metadata.labels.as_ref();
    let selected = spec
        .node_selector
        .iter()
        .flatten()
        .all(|(key, want)| labels.and_then(|all| all.get(key)) == Some(want));

    let required =
        spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref()).and_then(
            |affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref(),
        );

    selected
        && required.is_none_or(|selector| {
            selector.node_selector_terms.iter().any(|term| term_matches(term, node))
        })
}

/// A host port that a pod requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    /// The host IP to bind; "0.0.0.0" means all addresses.
    pub ip: String,
    /// The port's protocol: "TCP", "UDP" or "SCTP".
    pub protocol: String,
    /// The port number on the host.
    pub port: i32,
}

impl HostPort {
    /// Whether the two ports cannot be bound on the same node.
    pub(crate) fn conflicts(&self, other: &Self) -> bool {
        self.port == other.port
            && self.protocol == other.protocol
            && (self.ip == other.ip || self.ip == "0.0.0.0" || other.ip == "0.0.0.0")
    }
}

/// The host ports of a pod, those of sidecars included.
pub fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let sidecars = spec.init_containers.iter().flatten();
    let sidecars = sidecars.filter(|init| init.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|one| one.ports.iter().flatten());
    let claimed = ports.filter(|port| port.host_port.unwrap_or(0) > 0);

    claimed
        .map(|port| HostPort {
            ip: match port.host_ip.as_deref() {
                None | Some("") => "0.0.0.0".to_owned(),
                Some(ip) => ip.to_owned(),
            },
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            port: port.host_port.unwrap_or(0),
        })
        .collect()
}

/// Whether a pod is Succeeded or Failed, and so no longer uses resources.
pub(crate) fn is_terminal(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(spec: serde_json::Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap()
    }

    #[test]
    fn requests_include_init_containers_and_sidecars() {
        let cpu = |name: &str, cpu: &str| json!({"name": name, "image": "i", "resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = cpu("side", "100m");
        sidecar["restartPolicy"] = json!("Always");
        let pod = pod(json!({
            "initContainers": [cpu("first", "1"), sidecar, cpu("last", "2")],
            "containers": [cpu("a", "500m"), cpu("b", "500m")],
            "overhead": {"cpu": "10m"},
        }));
        // Init container `last` (2000m) plus the sidecar (100m) exceeds the running containers (1100m).
        // Pod overhead adds 10m.
        assert_eq!(pod_requests(&pod)["cpu"], 2110);
    }

    #[test]
    fn a_smaller_request_is_released_only_once_the_node_reports_it() {
        let container = |cpu: &str| json!({"name": "a", "resources": {"requests": {"cpu": cpu}}});
        let mut pod = pod(json!({"containers": [container("1")]}));
        for (reported, reserved) in [("2", 2000), ("1", 1000), ("500m", 1000)] {
            let status = json!({"containerStatuses": [container(reported)]});
            pod.status = serde_json::from_value(status).unwrap();
            assert_eq!(reserved_requests(&pod)["cpu"], reserved);
        }
    }

    #[test]
    fn tolerations_match_by_key_value_and_effect() {
        let taint: Taint =
            serde_json::from_value(json!({"key": "k", "value": "v", "effect": "NoSchedule"}))
                .unwrap();
        let covers = |toleration: serde_json::Value| {
            tolerates(&serde_json::from_value(toleration).unwrap(), &taint)
        };
        assert!(covers(json!({"operator": "Exists"})));
        assert!(covers(json!({"key": "k", "value": "v"})));
        assert!(!covers(json!({"key": "k", "value": "w"})));
        assert!(!covers(json!({"key": "k", "operator": "Exists", "effect": "NoExecute"})));
    }

    #[test]
    fn affinity_terms_are_alternatives() {
        let node: Node = serde_json::from_value(
            json!({"metadata": {"name": "n", "labels": {"zone": "a", "cores": "8"}}}),
        )
        .unwrap();
        let with = |terms: serde_json::Value| {
            let required = json!({"nodeSelectorTerms": terms});
            let affinity = json!({"requiredDuringSchedulingIgnoredDuringExecution": required});
            pod(json!({"containers": [], "affinity": {"nodeAffinity": affinity}}))
        };
        let zone_b =
            json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": ["b"]}]});
        let cores =
            json!({"matchExpressions": [{"key": "cores", "operator": "Gt", "values": ["4"]}]});
        assert!(node_affinity_matches(&with(json!([zone_b, cores])), &node));
        assert!(!node_affinity_matches(&with(json!([zone_b])), &node));
        assert!(!node_affinity_matches(&with(json!([{}])), &node));
    }

    #[test]
    fn the_shared_part_of_a_cached_pod_has_its_ports_and_requests() {
        use crate::reconcile::CachedPod;

        let mut value = json!({"metadata": {"name": "p"},
            "spec": {
                "initContainers": [{"name": "init"}, {"name": "sidecar", "restartPolicy": "Always"}],
                "containers": [{"name": "predicates", "resources": {"requests": {"cpu": "1"}},
                    "ports": [{"containerPort": 80, "hostPort": 8080}]}]},
            "status": {"containerStatuses": [{"name": "predicates",
                "allocatedResources": {"cpu": "500m"}, "resources": {"requests": {"cpu": "500m"}}}]}});

        let pod = CachedPod::from_stored(value.to_string().into()).unwrap();
        assert_eq!(host_ports(pod.shared()), host_ports(&pod.decode().unwrap()));
        assert_eq!(reserved_requests(pod.shared())["cpu"], 1000);

        value["status"]["conditions"] =
            json!([{"type": "PodResizePending", "status": "True", "reason": "Infeasible"}]);
        let pod = CachedPod::from_stored(value.to_string().into()).unwrap();
        assert_eq!(reserved_requests(pod.shared())["cpu"], 500);
    }
}
