//! Builds the copy of a hub object that a cluster gets.

use serde_json::json;
use sha2::{Digest, Sha256};

use super::dependencies;
use super::key::{Key, Resource};
use crate::federation::hub::CopyError;
use crate::federation::view::{Counter, WorkloadSpec, spec_of};
use crate::model::storage::BOUND_BY_CONTROLLER;
use crate::object::federation::{HUB_LABEL, Patch, workload};
use crate::object::rollout::{AUTO_ROLLBACK, COMPLETED_REVISION, ROLLED_BACK};
use crate::object::well_known::{annotation, finalizer, label};
use crate::object::{Map, Value, meta, patch};
use crate::stdx::budget::{self, Charge, Exceeded, MIB};
use crate::stdx::encoding::json_size::json_size;
use crate::stdx::limits::OBJECT_BYTES_MAX;

/// The limit of the JSON of all overrides for one copy.
const OVERRIDE_BYTES_MAX: usize = MIB;

/// The annotation of a copy with the [`Manifest::digest`] that it was made from.
pub(super) const REVISION: &str = "federation.clusterd.io/revision";

/// The annotation of a copy with the UID of the hub's object.
pub(super) const ORIGIN: &str = "federation.clusterd.io/origin";

/// Prefixes of the annotations that describe an object's life in one cluster.
const LOCAL_ANNOTATIONS: [&str; 14] = [
    "federation.clusterd.io/",
    annotation::LAST_APPLIED,
    "deployment.kubernetes.io/",
    "deprecated.daemonset.template.generation",
    "pv.kubernetes.io/",
    "volume.kubernetes.io/",
    annotation::BETA_STORAGE_PROVISIONER,
    finalizer::JOB_TRACKING,
    annotation::CLAIMED_AT,
    annotation::MANIFEST,
    // A member's own rollback would be undone as drift.
    AUTO_ROLLBACK,
    ROLLED_BACK,
    COMPLETED_REVISION,
    annotation::LEADER,
];

const JOB_UID_LABELS: [&str; 2] = [label::LEGACY_JOB_CONTROLLER_UID, label::JOB_CONTROLLER_UID];

/// Why a cluster's overrides give no usable copy.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum OverrideError {
    #[error("OverridePolicy {policy}: {exceeded}")]
    PatchTooLarge { policy: String, exceeded: Exceeded },
    #[error(
        "OverridePolicy {policy}: cannot {op} {path}; check that the object has this path, and \
         that the overrides together stay within the limits of one JSON patch"
    )]
    OperationFailed { policy: String, op: String, path: String },
    #[error("OverridePolicy {policy}: the copy is larger than an object may be")]
    CopyTooLarge { policy: String },
    #[error(transparent)]
    Refused(#[from] CopyError),
}

/// What the clusters with the same overrides should have, apart from their share of the replicas.
#[derive(Debug)]
pub(super) struct Manifest {
    pub value: Value,
    /// The UID of the hub's object.
    pub origin: String,
    /// Covers everything but `spec.replicas`.
    pub digest: u64,
    /// The replicas that an override sets, which replace the cluster's share.
    pub fixed_replicas: Option<i64>,
    pub references: Vec<Key>,
}

impl PartialEq for Manifest {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest && self.origin == other.origin
    }
}

impl Manifest {
    /// Applies JSON patches, each with the name of its OverridePolicy, to the [`portable`] form of an object.
    pub(super) fn new(
        resource: &Resource,
        object: &Value,
        patches: &[(&str, &Patch)],
    ) -> Result<Self, OverrideError> {
        let origin = meta::uid(object).to_owned();
        let value = portable(resource, object.clone());
        let total = replicas(&value);

        let overrides = Overrides::decode(patches)?;
        let sets_replicas = overrides.operations.iter().any(|it| it["path"] == "/spec/replicas");
        let mut value = overrides.apply(value)?;

        let fixed_replicas = replicas(&value).filter(|own| sets_replicas || Some(*own) != total);
        let references = dependencies::references(resource, &value);
        Ok(Self { digest: digest(&mut value), value, origin, fixed_replicas, references })
    }

    pub(super) fn with_replicas(&self, replicas: Option<i64>) -> Value {
        let mut value = self.value.clone();
        if let Some(replicas) = replicas {
            meta::set(&mut value, &["spec", "replicas"], replicas);
        }
        value
    }

    /// Returns what is applied in a member.
    pub(super) fn body(&self, replicas: Option<i64>, hub_id: &str) -> Value {
        let mut body = self.with_replicas(replicas);
        let revision = format!("{:016x}", self.digest);

        meta::set(&mut body, &["metadata", "labels", HUB_LABEL], hub_id);
        meta::set(&mut body, &["metadata", "annotations", REVISION], revision);
        meta::set(&mut body, &["metadata", "annotations", ORIGIN], self.origin.as_str());
        body
    }
}

/// All overrides of a copy as one JSON patch, so that the limits of a patch hold for them together.
struct Overrides<'a> {
    operations: Vec<Value>,
    /// The OverridePolicy of each operation.
    policies: Vec<&'a str>,
}

impl<'a> Overrides<'a> {
    fn decode(patches: &[(&'a str, &Patch)]) -> Result<Self, OverrideError> {
        let mut charge =
            Charge::standalone(budget::Resource::Bytes("overrides"), OVERRIDE_BYTES_MAX);
        let mut operations = Vec::new();
        let mut policies = Vec::new();
        for (policy, own) in patches {
            charge.add(own.size()).map_err(|exceeded| OverrideError::PatchTooLarge {
                policy: (*policy).to_owned(),
                exceeded,
            })?;
            operations.extend(own.operations());
            policies.resize(operations.len(), *policy);
        }
        Ok(Self { operations, policies })
    }

    /// Applies the first `count` operations, without copying them.
    fn apply_first(&mut self, object: &Value, count: usize) -> Option<Value> {
        let rest = self.operations.split_off(count);
        let first = Value::Array(std::mem::take(&mut self.operations));
        let patched = patch::json::apply(object, &first).ok();

        if let Value::Array(first) = first {
            self.operations = first;
        }
        self.operations.extend(rest);
        patched
    }

    fn apply(mut self, object: Value) -> Result<Value, OverrideError> {
        let Some(&last_policy) = self.policies.last() else { return Ok(object) };

        let Some(patched) = self.apply_first(&object, self.operations.len()) else {
            // The API's own message does not name the operation.
            let counts = Vec::from_iter(1..self.operations.len());
            let failed =
                counts.partition_point(|count| self.apply_first(&object, *count).is_some());
            return Err(OverrideError::OperationFailed {
                policy: self.policies[failed].to_owned(),
                op: meta::text(&self.operations[failed], &["op"]).to_owned(),
                path: meta::text(&self.operations[failed], &["path"]).to_owned(),
            });
        };

        if json_size(&patched) > OBJECT_BYTES_MAX {
            return Err(OverrideError::CopyTooLarge { policy: last_policy.to_owned() });
        }
        Ok(patched)
    }
}

pub(super) fn replicas(object: &Value) -> Option<i64> {
    Counter::Replicas.get(spec_of(object))
}

/// Hashes an object without its `spec.replicas`, and leaves it as it was.
pub(super) fn digest(object: &mut Value) -> u64 {
    let replicas = meta::remove(object, &["spec", "replicas"]);
    let hash = Sha256::digest(serde_json::to_vec(object).unwrap_or_default());
    if let Some(replicas) = replicas {
        meta::set(object, &["spec", "replicas"], replicas);
    }
    hash.iter().take(8).fold(0, |digest, byte| (digest << 8) | u64::from(*byte))
}

/// Removes from an object what its own cluster has added or allocated.
pub(super) fn portable(resource: &Resource, mut object: Value) -> Value {
    let mut old = meta::remove(&mut object, &["metadata"]).unwrap_or_default();
    let is_bound_here = old["annotations"].get(BOUND_BY_CONTROLLER).is_some();
    let mut take_without = |field: &str, prefixes: &[&str]| {
        let mut map = match meta::remove(&mut old, &[field]) {
            Some(Value::Object(map)) => map,
            _ => Map::new(),
        };
        map.retain(|key, _| !prefixes.iter().any(|prefix| key.starts_with(prefix)));
        map
    };

    // Both maps are always there, so that an override can add a key.
    let labels = take_without("labels", &[HUB_LABEL]);
    let annotations = take_without("annotations", &LOCAL_ANNOTATIONS);
    let mut metadata = json!({"name": old["name"], "labels": labels, "annotations": annotations});
    if resource.is_namespaced {
        metadata["namespace"] = old["namespace"].clone();
    }
    meta::set(&mut object, &["metadata"], metadata);
    meta::remove(&mut object, &["status"]);

    match resource.built_in() {
        "Service" => strip_service(&mut object, &old["managedFields"]),
        "Job" => strip_job(&mut object),
        "Pod" => strip_pod(&mut object),
        "PersistentVolumeClaim" => {
            if is_bound_here {
                remove_from_spec(&mut object, &["volumeName"]);
            }
            strip_default(&mut object, "storageClassName", &old["managedFields"]);
        }
        "" if resource.gvr.group_resource() == "ingresses.networking.k8s.io" => {
            strip_default(&mut object, "ingressClassName", &old["managedFields"]);
        }
        // Each cluster aggregates its own roles.
        "" if resource.gvr.group_resource() == "clusterroles.rbac.authorization.k8s.io"
            && !object["aggregationRule"].is_null() =>
        {
            meta::remove(&mut object, &["rules"]);
        }
        "PersistentVolume" if is_bound_here => remove_from_spec(&mut object, &["claimRef"]),
        "PersistentVolume" => {
            meta::remove(&mut object, &["spec", "claimRef", "uid"]);
            meta::remove(&mut object, &["spec", "claimRef", "resourceVersion"]);
        }
        "ServiceAccount" => drop(meta::remove(&mut object, &["secrets"])),
        "Namespace" => drop(meta::remove(&mut object, &["spec"])),
        _ => {}
    }
    object
}

fn remove_from_spec(object: &mut Value, fields: &[&str]) {
    for field in fields {
        meta::remove(object, &["spec", field]);
    }
}

/// Removes a class that admission has filled in, so that each cluster uses its own default. Such a field has
/// no field manager.
fn strip_default(object: &mut Value, field: &str, managed_fields: &Value) {
    let step = format!("f:{field}");
    let owns = |manager: &Value| manager["fieldsV1"]["f:spec"].get(&step).is_some();
    if managed_fields.as_array().is_some_and(|managers| !managers.iter().any(owns)) {
        remove_from_spec(object, &[field]);
    }
}

fn strip_service(service: &mut Value, managed_fields: &Value) {
    if service["spec"]["clusterIP"] != "None" {
        remove_from_spec(service, &["clusterIP"]);
    }
    remove_from_spec(service, &["clusterIPs", "healthCheckNodePort"]);

    // Each cluster uses its own families, unless somebody chose them.
    let path = ["fieldsV1", "f:spec", "f:ipFamilies"];
    let mut managers = managed_fields.as_array().into_iter().flatten();
    if !managers.any(|manager| meta::at(manager, &path).is_some()) {
        remove_from_spec(service, &["ipFamilies"]);
    }

    let ports = service.pointer_mut("/spec/ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten() {
        // A node port that somebody chose has a field manager, and an allocated one has none.
        let item = format!(r#"k:{{"port":{},"protocol":{}}}"#, port["port"], port["protocol"]);
        let path = ["fieldsV1", "f:spec", "f:ports", &item, "f:nodePort"];
        let mut managers = managed_fields.as_array().into_iter().flatten();
        if !managers.any(|manager| meta::at(manager, &path).is_some()) {
            meta::remove(port, &["nodePort"]);
        }
    }
}

fn strip_job(job: &mut Value) {
    let WorkloadSpec { suspend, manual_selector, .. } = WorkloadSpec::of(job);

    // The hub deletes the Job, and with it the copies. A copy that deleted itself would run again.
    remove_from_spec(job, &["ttlSecondsAfterFinished"]);
    if suspend == Some(false) {
        // The member's queues may suspend it.
        remove_from_spec(job, &["suspend"]);
    }

    if manual_selector != Some(true) {
        remove_from_spec(job, &["selector"]);
        for label in JOB_UID_LABELS {
            meta::remove(job, &["metadata", "labels", label]);
            meta::remove(job, &["spec", "template", "metadata", "labels", label]);
        }
    }
}

fn strip_pod(pod: &mut Value) {
    remove_from_spec(pod, &["nodeName", "priority", "ephemeralContainers"]);
    if let Some(Value::Array(mut gates)) = meta::remove(pod, &["spec", "schedulingGates"]) {
        gates.retain(|gate| gate["name"] != workload::GATE);
        if !gates.is_empty() {
            meta::set(pod, &["spec", "schedulingGates"], gates);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_chosen_ip_families_are_copied() {
        let mut service = json!({"spec": {"ipFamilies": ["IPv6"]}});

        strip_service(&mut service, &json!([{"fieldsV1": {"f:spec": {"f:ipFamilies": {}}}}]));
        assert_eq!(service["spec"]["ipFamilies"], json!(["IPv6"]));

        strip_service(&mut service, &json!([{"fieldsV1": {"f:spec": {}}}]));
        assert!(service["spec"]["ipFamilies"].is_null());
    }
}
