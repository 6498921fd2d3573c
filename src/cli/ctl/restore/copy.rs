//! Adapts objects for a restore into another namespace. The new namespace takes no host name, address, port
//! or volume of the original, even if the original was deleted, since it may be restored next.
//!
//! Its pods have the original's credentials, so they reach nothing outside it, and nothing runs on a
//! schedule.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;

use super::fields::{self, group_kind, items_mut, remove_from_spec};
use super::request::Request;
use crate::cli::ctl::names::LAST_APPLIED;
use crate::model::stack::{parts, schedule};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::label::NAMESPACE_NAME;
use crate::object::{Value, federation, helm, meta, stack};

/// The name of the NetworkPolicy that keeps the pods of a copy inside their namespace.
pub(super) const EGRESS_POLICY: &str = "clusterd-copy";

const RELEASE_NAMESPACE: [&str; 3] = ["metadata", "annotations", "meta.helm.sh/release-namespace"];
const LOAD_BALANCER_FIELDS: [&str; 4] = [
    "allocateLoadBalancerNodePorts",
    "loadBalancerClass",
    "loadBalancerIP",
    "loadBalancerSourceRanges",
];
/// The sources of a pod's volumes that belong to the pod or to its namespace.
const PRIVATE_SOURCES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

pub(super) fn reason_to_omit(object: &Value) -> Option<&'static str> {
    const ROUTE: &str = "its host names and ports stay with the original";
    const HISTORY: &str = "a stack's revisions have the host names and ports of the original";

    match group_kind(object) {
        ("networking.k8s.io", "Ingress") | ("gateway.networking.k8s.io", _) => Some(ROUTE),
        ("networking.k8s.io", "NetworkPolicy") if meta::name(object) == EGRESS_POLICY => {
            Some("the copy gets its own")
        }
        (_, kind) if kind.starts_with("IngressRoute") => Some(ROUTE),
        (helm::GROUP | federation::GROUP, _) => Some("it would act outside the copy"),
        (stack::GROUP, _) => Some(HISTORY),
        ("", "Secret") if object["type"] == parts::SECRET_TYPE => Some(HISTORY),
        _ => None,
    }
}

pub(super) fn relocate(request: &Request, object: &mut Value) {
    rename(request, object, &["metadata", "namespace"]);
    rename(request, object, &RELEASE_NAMESPACE);
    if let Ok(mut applied) = serde_json::from_str(meta::text(object, &LAST_APPLIED)) {
        rename(request, &mut applied, &["metadata", "namespace"]);
        meta::set(object, &LAST_APPLIED, format!("{applied}\n"));
    }

    match group_kind(object) {
        ("", "Service") => remove_addresses(object),
        ("rbac.authorization.k8s.io", "RoleBinding") => {
            for subject in items_mut(object, "/subjects") {
                rename(request, subject, &["namespace"]);
            }
        }
        // Policies add up, so any of these rules could open what the copy's own policy closes.
        ("networking.k8s.io", "NetworkPolicy") => remove_from_spec(object, &["egress"]),
        ("batch", "CronJob") => {
            meta::set(object, &["spec", "suspend"], true);
            remove_host_ports(object);
        }
        _ => {
            schedule::suspend(object, "in a restored copy");
            remove_host_ports(object);
        }
    }
}

/// Returns the policy under which the pods of a copy reach only each other and DNS.
pub(super) fn egress_policy(request: &Request) -> Value {
    let dns = json!({
        "namespaceSelector": {"matchLabels": {NAMESPACE_NAME: SYSTEM_NAMESPACE}},
        "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}},
    });

    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": EGRESS_POLICY, "namespace": request.target()},
        "spec": {
            "podSelector": {},
            "policyTypes": ["Egress"],
            "egress": [{"to": [{"podSelector": {}}, dns]}],
        },
    })
}

/// Whether the object's pods use the network of their host, to which no NetworkPolicy applies.
pub(super) fn has_host_network(object: &Value) -> bool {
    fields::pod_of(object).and_then(|pod| pod.spec?.host_network) == Some(true)
}

fn rename(request: &Request, object: &mut Value, path: &[&str]) {
    if meta::text(object, path) == request.name {
        meta::set(object, path, request.target());
    }
}

fn remove_addresses(service: &mut Value) {
    fields::remove_cluster_ips(service);
    fields::remove_node_ports(service);
    remove_from_spec(service, &["externalIPs"]);

    // A load balancer has its ports on the nodes, or an address that it asks for.
    if meta::text(service, &["spec", "type"]) == "LoadBalancer" {
        meta::set(service, &["spec", "type"], "ClusterIP");
        remove_from_spec(service, &LOAD_BALANCER_FIELDS);
    }
    if meta::text(service, &["spec", "type"]) != "NodePort" {
        remove_from_spec(service, &["externalTrafficPolicy"]);
    }
}

fn remove_host_ports(object: &mut Value) {
    for list in ["containers", "initContainers"] {
        let pointer = format!("{}/{list}", fields::pod_spec_pointer(object));
        for container in items_mut(object, &pointer) {
            for port in items_mut(container, "/ports") {
                meta::remove(port, &["hostPort"]);
            }
        }
    }
}

/// Returns the name of a volume, such as a host path, to which the pods of both namespaces would write.
pub(super) fn shared_volume(object: &Value) -> Option<String> {
    let spec = fields::pod_of(object)?.spec?;
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    let written: Vec<&str> =
        mounts.filter(|it| it.read_only != Some(true)).map(|it| it.name.as_str()).collect();

    let volumes = object.pointer(fields::pod_spec_pointer(object))?["volumes"].as_array()?;
    let shared = volumes.iter().filter(|it| PRIVATE_SOURCES.iter().all(|key| it[key].is_null()));
    shared.map(|it| meta::text(it, &["name"])).find(|it| written.contains(it)).map(str::to_owned)
}

/// Whether the text occurs in the object, or in a Secret's values.
pub(super) fn mentions(object: &Value, text: &str) -> bool {
    let values = object["data"].as_object().into_iter().flat_map(|data| data.values());
    let mut decoded = values.filter_map(|value| BASE64_STANDARD.decode(value.as_str()?).ok());

    object.to_string().contains(text)
        || decoded.any(|value| String::from_utf8_lossy(&value).contains(text))
}
