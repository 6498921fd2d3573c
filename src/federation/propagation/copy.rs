//! What the hub remembers of a copy in a member: digests and status, but not the object.

use super::dependencies;
use super::key::{Key, Resource};
use super::manifest::{self, Manifest, ORIGIN, REVISION};
use crate::federation::view::{Condition, Counter, WorkloadSpec, phase, status_of};
use crate::object::federation::{FIELD_MANAGER, workload};
use crate::object::{Value, meta};

/// How far a cluster has rolled out an object.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Progress {
    Underway,
    Done,
    Failed(String),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct LiveCopy {
    pub uid: String,
    pub resource_version: u64,
    /// The UID of the hub's object, or "" if somebody has removed it from the copy.
    pub origin: String,
    /// The digest of the manifest that was last applied.
    pub revision: Option<u64>,
    /// The digest of what the copy holds now, which includes the member's defaults and other changes.
    pub content: u64,
    pub replicas: Option<i64>,
    pub is_deleting: bool,
    /// Whether `status` describes the present spec.
    pub is_observed: bool,
    pub progress: Progress,
    /// A workload's status in JSON, and "" for other kinds.
    pub status: Box<str>,
    pub references: Vec<Key>,
}

impl LiveCopy {
    pub(super) fn new(resource: &Resource, object: Value) -> Self {
        let revision = meta::text(&object, &["metadata", "annotations", REVISION]);
        let is_workload = workload::is_workload(&resource.gvr);

        let mut copy = Self {
            uid: meta::uid(&object).to_owned(),
            resource_version: meta::resource_version(&object).parse().unwrap_or(0),
            revision: u64::from_str_radix(revision, 16).ok(),
            origin: meta::text(&object, &["metadata", "annotations", ORIGIN]).to_owned(),
            content: 0,
            replicas: manifest::replicas(&object),
            is_deleting: meta::is_deleting(&object),
            is_observed: is_observed(resource.built_in(), &object),
            progress: progress(resource.built_in(), &object),
            status: if is_workload { status_of(&object).to_string().into() } else { "".into() },
            references: dependencies::references(resource, &object),
        };
        copy.content = manifest::digest(&mut manifest::portable(resource, object));
        copy
    }

    /// Whether the copy was made from this manifest, with any number of replicas.
    pub(super) fn has_revision(&self, manifest: &Manifest) -> bool {
        self.revision == Some(manifest.digest)
            && self.origin == manifest.origin
            && !self.is_deleting
    }
}

/// Whether the hub has written a member's object. The hub's label does not prove that, because controllers
/// pass labels on: from a Service to its Endpoints, or from a custom resource to its Secret.
pub(super) fn is_written_by_hub(object: &Value) -> bool {
    match object["metadata"]["managedFields"].as_array().filter(|all| !all.is_empty()) {
        Some(managers) => managers.iter().any(|it| it["manager"] == FIELD_MANAGER),
        None => {
            meta::at(object, &["metadata", "annotations", ORIGIN]).is_some()
                && meta::controller_of(object).is_none()
        }
    }
}

fn is_observed(kind: &str, object: &Value) -> bool {
    match Counter::ObservedGeneration.get(status_of(object)) {
        Some(observed) => observed >= meta::generation(object),
        None => !matches!(
            kind,
            "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet" | "ReplicationController"
        ),
    }
}

fn condition<'a>(object: &'a Value, kind: &str, status: &str) -> Option<Condition<'a>> {
    Condition::all(status_of(object)).find(|it| it.kind == kind && it.status == status)
}

/// Whether a Job or a Pod has run to its end.
pub(super) fn is_finished(kind: &str, object: &Value) -> bool {
    match kind {
        "Job" => ["Complete", "Failed"].iter().any(|it| condition(object, it, "True").is_some()),
        "Pod" => matches!(phase(status_of(object)), "Succeeded" | "Failed"),
        _ => false,
    }
}

/// Judges a rollout as `kubectl rollout status` does. `kind` is [`Resource::built_in`].
pub(super) fn progress(kind: &str, object: &Value) -> Progress {
    if !is_observed(kind, object) {
        return Progress::Underway;
    }

    let status = status_of(object);
    let failure = match kind {
        "Deployment" => condition(object, "Progressing", "False"),
        "Job" => condition(object, "Failed", "True"),
        // A pod's status has its reason and message in the same fields as a condition.
        "Pod" => (phase(status) == "Failed").then(|| Condition::of(status)),
        _ => None,
    };
    if let Some(Condition { reason, message, .. }) = failure {
        return Progress::Failed(format!("{reason}: {message}"));
    }

    let count = |counter: Counter| counter.get(status).unwrap_or(0);
    let wanted = manifest::replicas(object).unwrap_or(1);
    let strategy = WorkloadSpec::of(object).update_strategy;
    let is_manual = strategy.kind == "OnDelete";
    let is_done = match kind {
        "Deployment" => {
            let updated = count(Counter::UpdatedReplicas);
            updated >= wanted
                && count(Counter::Replicas) <= updated
                && count(Counter::AvailableReplicas) >= wanted
        }
        "StatefulSet" => {
            let partition = strategy.rolling_update.map_or(0, |rolling| rolling.partition);
            count(Counter::ReadyReplicas) >= wanted
                && (is_manual || count(Counter::UpdatedReplicas) >= wanted - partition)
        }
        "DaemonSet" => {
            let nodes = count(Counter::DesiredNumberScheduled);
            count(Counter::NumberAvailable) >= nodes
                && (is_manual || count(Counter::UpdatedNumberScheduled) >= nodes)
        }
        "ReplicaSet" | "ReplicationController" => count(Counter::AvailableReplicas) >= wanted,
        "Job" => is_finished(kind, object),
        "Pod" => is_finished(kind, object) || condition(object, "Ready", "True").is_some(),
        _ => ["Ready", "Available"].iter().all(|it| condition(object, it, "False").is_none()),
    };
    if is_done { Progress::Done } else { Progress::Underway }
}
