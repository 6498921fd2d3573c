//! The `__meta_kubernetes_*` labels of Prometheus' service discovery, which relabelings read.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::discovery::Candidate;
use super::relabel::LabelMap;
use crate::reconcile::Object;

/// Replaces the characters that a label name may not have with underscores.
pub(super) fn sanitize_name(name: &str) -> String {
    name.replace(|character: char| !character.is_ascii_alphanumeric(), "_")
}

fn add(labels: &mut LabelMap, name: &str, value: Option<&str>) {
    if let Some(value) = value.filter(|value| !value.is_empty()) {
        labels.insert(format!("__meta_kubernetes_{name}"), value.to_owned());
    }
}

fn add_metadata(labels: &mut LabelMap, role: &str, metadata: &ObjectMeta) {
    add(labels, &format!("{role}_name"), metadata.name.as_deref());
    for (kind, entries) in [("label", &metadata.labels), ("annotation", &metadata.annotations)] {
        for (key, value) in entries.iter().flatten() {
            add(labels, &format!("{role}_{kind}_{}", sanitize_name(key)), Some(value));
            add(labels, &format!("{role}_{kind}present_{}", sanitize_name(key)), Some("true"));
        }
    }
}

pub(super) fn add_all(port: Candidate<'_>, labels: &mut LabelMap) {
    let pod = port.pod;
    let status = port.pod.status.as_ref();
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    let mut conditions = status.into_iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.any(|it| it.type_ == "Ready" && it.status == "True").to_string();
    let (container, declared) = port.container.unzip();
    let number = declared.map(|declared| declared.container_port.to_string());

    add_metadata(labels, "pod", &pod.metadata);
    for (name, value) in [
        ("namespace", Some(pod.namespace())),
        ("pod_uid", Some(pod.uid())),
        ("pod_ip", status.and_then(|status| status.pod_ip.as_deref())),
        ("pod_host_ip", status.and_then(|status| status.host_ip.as_deref())),
        ("pod_phase", status.and_then(|status| status.phase.as_deref())),
        ("pod_ready", Some(ready.as_str())),
        ("pod_node_name", node),
        ("pod_controller_kind", pod.controller().map(|owner| owner.kind.as_str())),
        ("pod_controller_name", pod.controller().map(|owner| owner.name.as_str())),
        ("pod_container_name", container.map(|container| container.name.as_str())),
        ("pod_container_image", container.and_then(|container| container.image.as_deref())),
        (
            "pod_container_init",
            container.map(|it| it.restart_policy.as_ref().map_or("false", |_| "true")),
        ),
        ("pod_container_port_name", declared.and_then(|declared| declared.name.as_deref())),
        ("pod_container_port_number", number.as_deref()),
        ("pod_container_port_protocol", declared.map(|_| "TCP")),
    ] {
        add(labels, name, value);
    }

    let Some(service) = port.service else { return };
    add_metadata(labels, "service", &service.metadata);
    let port_name = port.service_port.and_then(|port| port.name.as_deref());
    for (name, value) in [
        ("endpoints_name", Some(service.name())),
        ("endpoint_node_name", node),
        ("endpoint_ready", Some(ready.as_str())),
        ("endpointslice_endpoint_node_name", node),
        ("endpointslice_endpoint_conditions_ready", Some(ready.as_str())),
    ] {
        add(labels, name, value);
    }

    for role in ["endpoint", "endpointslice"] {
        add(labels, &format!("{role}_port_name"), port_name);
        add(labels, &format!("{role}_port_protocol"), Some("TCP"));
        add(labels, &format!("{role}_address_target_kind"), Some("Pod"));
        add(labels, &format!("{role}_address_target_name"), Some(pod.name()));
    }
}
