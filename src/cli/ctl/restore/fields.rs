//! Reads and removes fields of objects of any kind.

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use crate::object::{Value, meta};
use crate::reconcile::Object;

/// Returns the API group and the kind of an object or an owner reference.
pub(super) fn group_kind(object: &Value) -> (&str, &str) {
    let group = meta::text(object, &["apiVersion"]).split_once('/').map_or("", |(group, _)| group);
    (group, meta::text(object, &["kind"]))
}

/// Returns the JSON pointer at which the object has the spec of its pods, if it has any.
pub(super) fn pod_spec_pointer(object: &Value) -> &'static str {
    match group_kind(object) {
        ("", "Pod") => "/spec",
        ("batch", "CronJob") => "/spec/jobTemplate/spec/template/spec",
        _ => "/spec/template/spec",
    }
}

/// Returns a pod with the spec of a pod or of a workload's template.
pub(super) fn pod_of(object: &Value) -> Option<Pod> {
    let spec = object.pointer(pod_spec_pointer(object))?;
    Pod::from_value(json!({"metadata": {}, "spec": spec})).ok()
}

/// Returns the items of the list at a JSON pointer.
pub(super) fn items_mut<'a>(object: &'a mut Value, pointer: &str) -> &'a mut [Value] {
    match object.pointer_mut(pointer) {
        Some(Value::Array(items)) => items,
        _ => &mut [],
    }
}

pub(super) fn remove_from_spec(object: &mut Value, fields: &[&str]) {
    for field in fields {
        meta::remove(object, &["spec", field]);
    }
}

pub(super) fn remove_cluster_ips(service: &mut Value) {
    if meta::text(service, &["spec", "clusterIP"]) != "None" {
        remove_from_spec(service, &["clusterIP", "clusterIPs"]);
    }
}

pub(super) fn remove_node_ports(service: &mut Value) {
    remove_from_spec(service, &["healthCheckNodePort"]);
    for port in items_mut(service, "/spec/ports") {
        meta::remove(port, &["nodePort"]);
    }
}
