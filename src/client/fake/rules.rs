//! Per-kind behavior of the fake server: defaults, the status subresource and deletion.
//!
//! It covers only what a controller under test can observe. The complete rules are in `api`.

use jiff::Timestamp;
use serde_json::json;

use super::client::propagation_finalizer;
use crate::client::{DeleteOptions, PatchKind, Propagation, Target};
use crate::object::status::Result;
use crate::object::well_known::label;
use crate::object::{Gvr, Status, Value, meta, patch, schema, time};

/// Resources whose status can be written only through the `status` subresource.
const WITH_STATUS: &[&str] = &[
    "cronjobs",
    "daemonsets",
    "deployments",
    "horizontalpodautoscalers",
    "ingresses",
    "jobs",
    "namespaces",
    "nodes",
    "persistentvolumeclaims",
    "persistentvolumes",
    "poddisruptionbudgets",
    "pods",
    "replicasets",
    "replicationcontrollers",
    "resourcequotas",
    "services",
    "statefulsets",
];
/// The default termination grace period of a pod.
const POD_GRACE_SECONDS: i64 = 30;

/// Applies defaults and clears the fields that a create request may not set.
pub(super) fn prepare_create(gvr: &Gvr, object: &mut Value, addresses: &mut u32) {
    let resource = gvr.resource.as_str();
    if WITH_STATUS.contains(&resource) {
        if resource != "nodes" {
            meta::remove(object, &["status"]);
        }
        meta::set(object, &["metadata", "generation"], 1);
    }

    match resource {
        "namespaces" => {
            meta::set(object, &["spec", "finalizers"], json!(["kubernetes"]));
            meta::set(object, &["status", "phase"], "Active");
            let name = meta::name(object).to_owned();
            meta::set(object, &["metadata", "labels", label::NAMESPACE_NAME], name);
        }
        "pods" => {
            meta::set(object, &["status", "phase"], "Pending");
            default_spec_field(object, "terminationGracePeriodSeconds", || {
                json!(POD_GRACE_SECONDS)
            });
            default_spec_field(object, "restartPolicy", || json!("Always"));
        }
        "deployments" => {
            default_spec_field(object, "replicas", || json!(1));
            default_spec_field(object, "revisionHistoryLimit", || json!(10));
            default_spec_field(object, "progressDeadlineSeconds", || json!(600));
            default_spec_field(object, "strategy", || json!({"type": "RollingUpdate"}));
            if meta::text(object, &["spec", "strategy", "type"]) == "RollingUpdate" {
                for field in ["maxSurge", "maxUnavailable"] {
                    let path = ["spec", "strategy", "rollingUpdate", field];
                    if meta::at(object, &path).is_none() {
                        meta::set(object, &path, "25%");
                    }
                }
            }
        }
        "replicasets" => default_spec_field(object, "replicas", || json!(1)),
        "replicationcontrollers" => {
            default_spec_field(object, "replicas", || json!(1));
            let path = ["spec", "template", "metadata", "labels"];
            let labels = meta::at(object, &path).cloned().unwrap_or_else(|| json!({}));
            default_spec_field(object, "selector", || labels);
        }
        "daemonsets" => {
            default_spec_field(object, "revisionHistoryLimit", || json!(10));
            let rolling = json!({"maxUnavailable": 1, "maxSurge": 0});
            let strategy = json!({"type": "RollingUpdate", "rollingUpdate": rolling});
            default_spec_field(object, "updateStrategy", || strategy);
        }
        "statefulsets" => {
            default_spec_field(object, "replicas", || json!(1));
            default_spec_field(object, "podManagementPolicy", || json!("OrderedReady"));
            let rolling = json!({"partition": 0});
            let strategy = json!({"type": "RollingUpdate", "rollingUpdate": rolling});
            default_spec_field(object, "updateStrategy", || strategy);
        }
        "cronjobs" => {
            default_spec_field(object, "concurrencyPolicy", || json!("Allow"));
            default_spec_field(object, "successfulJobsHistoryLimit", || json!(3));
            default_spec_field(object, "failedJobsHistoryLimit", || json!(1));
        }
        "jobs" => prepare_job(object),
        "services" => prepare_service(object, addresses),
        _ => {}
    }
}

fn default_spec_field(object: &mut Value, field: &str, value: impl FnOnce() -> Value) {
    if meta::at(object, &["spec", field]).is_none_or(Value::is_null) {
        meta::set(object, &["spec", field], value());
    }
}

fn prepare_job(object: &mut Value) {
    let both_unset = ["completions", "parallelism"]
        .iter()
        .all(|field| meta::at(object, &["spec", field]).is_none());
    if both_unset {
        default_spec_field(object, "completions", || json!(1));
    }

    default_spec_field(object, "parallelism", || json!(1));
    default_spec_field(object, "backoffLimit", || json!(6));
    default_spec_field(object, "completionMode", || json!("NonIndexed"));
    default_spec_field(object, "suspend", || json!(false));
    default_spec_field(object, "podReplacementPolicy", || json!("TerminatingOrFailed"));

    if meta::at(object, &["spec", "manualSelector"]) == Some(&Value::Bool(true)) {
        return;
    }

    let uid = meta::uid(object).to_owned();
    let name = meta::name(object).to_owned();
    for (key, value) in [
        (label::LEGACY_JOB_CONTROLLER_UID, &uid),
        (label::LEGACY_JOB_NAME, &name),
        (label::JOB_CONTROLLER_UID, &uid),
        (label::JOB_NAME, &name),
    ] {
        let path = ["spec", "template", "metadata", "labels", key];
        meta::set(object, &path, value.as_str());
    }

    let labels = json!({"matchLabels": {label::JOB_CONTROLLER_UID: uid}});
    meta::set(object, &["spec", "selector"], labels);
}

fn prepare_service(object: &mut Value, addresses: &mut u32) {
    default_spec_field(object, "type", || json!("ClusterIP"));
    default_spec_field(object, "sessionAffinity", || json!("None"));
    if meta::text(object, &["spec", "type"]) != "ExternalName" {
        *addresses += 1;
        let address = format!("10.43.1.{}", *addresses % 250 + 1);
        default_spec_field(object, "clusterIP", || json!(address));
        let address = meta::text(object, &["spec", "clusterIP"]).to_owned();
        default_spec_field(object, "clusterIPs", || json!([address]));
        default_spec_field(object, "ipFamilies", || json!(["IPv4"]));
        default_spec_field(object, "ipFamilyPolicy", || json!("SingleStack"));
    }

    let ports = meta::at_mut(object, &["spec", "ports"]).and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten() {
        let number = port.get("port").cloned().unwrap_or(Value::Null);
        if let Some(port) = port.as_object_mut() {
            port.entry("protocol").or_insert_with(|| json!("TCP"));
            port.entry("targetPort").or_insert(number);
        }
    }
}

/// Returns the result of updating `old`, or its `subresource`, with the request body `new`.
pub(super) fn merge_update(gvr: &Gvr, subresource: &str, old: &Value, new: Value) -> Result<Value> {
    let mut merged = match subresource {
        "" => new,
        // As in the real server, a status update may also change annotations.
        "status" => {
            let mut merged = old.clone();
            copy_field(&new, &mut merged, &["status"]);
            copy_field(&new, &mut merged, &["metadata", "annotations"]);
            merged
        }
        "finalize" => {
            let mut merged = old.clone();
            copy_field(&new, &mut merged, &["spec", "finalizers"]);
            merged
        }
        _ => return Err(Status::no_such_path()),
    };

    for preserved in [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "resourceVersion",
        "deletionGracePeriodSeconds",
        "generation",
    ] {
        copy_field(old, &mut merged, &["metadata", preserved]);
    }

    if subresource.is_empty() && WITH_STATUS.contains(&gvr.resource.as_str()) {
        copy_field(old, &mut merged, &["status"]);
        if old.get("spec") != merged.get("spec") {
            meta::set(&mut merged, &["metadata", "generation"], meta::generation(old) + 1);
        }
    }

    Ok(merged)
}

fn copy_field(from: &Value, to: &mut Value, path: &[&str]) {
    match meta::at(from, path) {
        Some(value) => meta::set(to, path, value.clone()),
        None => {
            meta::remove(to, path);
        }
    }
}

/// Returns whether a terminating object has no finalizers and no grace period left.
pub(super) fn is_deletion_complete(gvr: &Gvr, object: &Value) -> bool {
    let grace = meta::at(object, &["metadata", "deletionGracePeriodSeconds"]);
    let has_spec_finalizers = gvr.resource == "namespaces"
        && meta::at(object, &["spec", "finalizers"])
            .and_then(Value::as_array)
            .is_some_and(|finalizers| !finalizers.is_empty());
    meta::is_deleting(object)
        && meta::finalizers(object).is_empty()
        && grace.and_then(Value::as_i64).unwrap_or(0) == 0
        && !has_spec_finalizers
}

fn deletion_grace_seconds(gvr: &Gvr, object: &Value, options: &DeleteOptions) -> i64 {
    if gvr.resource != "pods" {
        return 0;
    }

    let phase = meta::text(object, &["status", "phase"]);
    let unscheduled = meta::text(object, &["spec", "nodeName"]).is_empty();
    if unscheduled || phase == "Succeeded" || phase == "Failed" {
        return 0;
    }

    let from_spec =
        meta::at(object, &["spec", "terminationGracePeriodSeconds"]).and_then(Value::as_i64);
    options.grace_period_seconds.or(from_spec).unwrap_or(POD_GRACE_SECONDS).max(0)
}

/// Marks an object as being deleted, as upstream's `BeforeDelete` and finalizer rules do.
pub(super) fn begin_deletion(
    gvr: &Gvr,
    object: &mut Value,
    options: &DeleteOptions,
    now: Timestamp,
) {
    let grace = deletion_grace_seconds(gvr, object, options);
    let current = meta::at(object, &["metadata", "deletionGracePeriodSeconds"]);
    let current = current.and_then(Value::as_i64);
    let is_first_delete = !meta::is_deleting(object);

    if is_first_delete || current.is_some_and(|current| grace < current) {
        let end = now + std::time::Duration::from_secs(grace.unsigned_abs());
        meta::set(object, &["metadata", "deletionTimestamp"], time::seconds(end));
        meta::set(object, &["metadata", "deletionGracePeriodSeconds"], grace);
    }

    if is_first_delete {
        let generation = meta::generation(object);
        if generation > 0 {
            meta::set(object, &["metadata", "generation"], generation + 1);
        }
        if gvr.resource == "namespaces" {
            meta::set(object, &["status", "phase"], "Terminating");
        }
    }

    let orphans = matches!(gvr.resource.as_str(), "replicationcontrollers" | "jobs");
    let default = if orphans { Propagation::Orphan } else { Propagation::Background };
    if options.propagation.is_none() && !is_first_delete {
        return;
    }

    let policy_finalizer = propagation_finalizer(options.propagation.unwrap_or(default));
    let mut finalizers: Vec<String> =
        meta::finalizers(object).into_iter().map(str::to_owned).collect();
    let is_explicit = options.propagation.is_some();
    finalizers.retain(|name| {
        let policy = name == "orphan" || name == "foregroundDeletion";
        !(is_explicit && policy && Some(name.as_str()) != policy_finalizer)
    });
    if let Some(policy_finalizer) = policy_finalizer
        && !finalizers.iter().any(|name| name == policy_finalizer)
    {
        finalizers.push(policy_finalizer.to_owned());
    }

    if finalizers.is_empty() {
        meta::remove(object, &["metadata", "finalizers"]);
    } else {
        meta::set(object, &["metadata", "finalizers"], json!(finalizers));
    }
}

/// Assigns a pod to the node named in a Binding.
pub(super) fn bind_pod_to_node(
    target: &Target,
    pod: &mut Value,
    body: &Value,
    now: Timestamp,
) -> Result<()> {
    let node = meta::text(body, &["target", "name"]);
    let current = meta::text(pod, &["spec", "nodeName"]);
    let conflict = |message: String| Err(Status::conflict(&target.gvr, &target.name, &message));

    if meta::is_deleting(pod) {
        return conflict(format!(
            "pod {} is being deleted, cannot be assigned to a host",
            target.name
        ));
    }
    if !current.is_empty() {
        return conflict(format!("pod {} is already assigned to node {current:?}", target.name));
    }

    meta::set(pod, &["spec", "nodeName"], node);
    meta::remove(pod, &["status", "nominatedNodeName"]);
    let conditions = meta::at_mut(pod, &["status", "conditions"]);
    if let Some(conditions) = conditions {
        let mut list: Vec<Value> = conditions.as_array().cloned().unwrap_or_default();
        list.retain(|condition| meta::text(condition, &["type"]) != "PodScheduled");
        list.push(json!({"type": "PodScheduled", "status": "True",
            "lastTransitionTime": time::seconds(now)}));
        *conditions = json!(list);
    }
    Ok(())
}

/// Applies a patch to an object.
pub(super) fn patch(object: &mut Value, kind: PatchKind, body: &Value) -> Result<()> {
    *object = match kind {
        PatchKind::Merge => patch::merge::apply(object, body),
        PatchKind::Json => patch::json::apply(object, body)?,
        PatchKind::Strategic => {
            let root = meta::gvk(object).and_then(|gvk| schema::builtin().root(&gvk));
            let Some(root) = root else {
                return Err(Status::bad_request(
                    "a strategic patch needs an object of a known kind",
                ));
            };
            patch::strategic::apply(root, object, body)?
        }
        PatchKind::Apply => return Err(Status::internal("an apply needs its field manager")),
    };
    Ok(())
}
