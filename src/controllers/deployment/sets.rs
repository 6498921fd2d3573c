//! The ReplicaSets of a Deployment: finding the new one, and their names, hashes, revisions and
//! annotations.
//!
//! `kubectl rollout history` and `undo` read the revision annotations.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::scale::max_surge;
use crate::object::lifecycle::STOPPED;
use crate::object::well_known::annotation::{
    DESIRED_REPLICAS, LAST_APPLIED, MAX_REPLICAS, REVISION, REVISION_HISTORY,
};
use crate::object::well_known::label::POD_TEMPLATE_HASH;
use crate::object::{rollout, schema};
use crate::reconcile::Object;
use crate::stdx::ids;
use crate::stdx::sort::StableSort;

/// Maximum size of the revision history annotation; the oldest revisions are dropped.
const REVISION_HISTORY_BYTES_MAX: usize = 2000;
/// Deployment annotations that are not copied to its ReplicaSets.
const NOT_COPIED: &[&str] = &[
    LAST_APPLIED,
    rollout::COMPLETED_REVISION,
    rollout::FAILED_REVISION,
    rollout::ROLLED_BACK,
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
    crate::object::federation::workload::PLACEMENT,
];

/// `spec.replicas` of a ReplicaSet.
pub fn size(set: &ReplicaSet) -> i32 {
    set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

/// `status.availableReplicas` of a ReplicaSet.
pub fn available(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0)
}

pub(super) fn template_without_hash_label(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = template.clone();
    let metadata = template.metadata.get_or_insert_default();
    if let Some(labels) = &mut metadata.labels {
        labels.remove(POD_TEMPLATE_HASH);
        if labels.is_empty() {
            metadata.labels = None;
        }
    }
    template
}

/// Whether a ReplicaSet has the Deployment's template, ignoring the hash label.
pub fn has_template(set: &ReplicaSet, deployment: &Deployment) -> bool {
    let theirs = set.spec.as_ref().and_then(|spec| spec.template.as_ref());
    let ours = deployment.spec.as_ref().map(|spec| &spec.template);
    theirs.zip(ours).is_some_and(|(a, b)| {
        is_same_template(&template_without_hash_label(a), &template_without_hash_label(b))
    })
}

/// Compares pod templates, ignoring zero values such as `hostPID: false`. A template stored by an earlier
/// release can contain them, but the API server drops them from a new ReplicaSet.
fn is_same_template(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    fn images(template: &PodTemplateSpec) -> impl Iterator<Item = &Option<String>> {
        template.spec.iter().flat_map(|spec| &spec.containers).map(|container| &container.image)
    }

    let normalized = |template: &PodTemplateSpec| {
        let mut value = serde_json::to_value(template).unwrap_or_default();
        if let Some(root) = schema::builtin().root_by_name("core.v1.PodTemplateSpec") {
            root.normalize(&mut value);
        }
        value
    };

    a == b || (images(a).eq(images(b)) && normalized(a) == normalized(b))
}

/// The new ReplicaSet: the oldest one that has the Deployment's template.
pub fn newest<'a>(deployment: &Deployment, sets: &'a [Arc<ReplicaSet>]) -> Option<&'a ReplicaSet> {
    let mut matching: Vec<&ReplicaSet> =
        sets.iter().map(|set| &**set).filter(|set| has_template(set, deployment)).collect();
    matching.sort_stable_by(|a, b| compare_by_creation_time(a, b));
    matching.first().copied()
}

/// Orders ReplicaSets by creation time, oldest first, then by name.
pub fn compare_by_creation_time(a: &ReplicaSet, b: &ReplicaSet) -> std::cmp::Ordering {
    let key = |set: &ReplicaSet| {
        (set.metadata.creation_timestamp.as_ref().map(|time| time.0), set.name().to_owned())
    };
    key(a).cmp(&key(b))
}

/// The number in a ReplicaSet's revision annotation, or 0 if it has none.
pub fn revision(set: &ReplicaSet) -> i64 {
    set.annotation(REVISION).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Computes the `pod-template-hash`: FNV-1a of the pod template's JSON and the collision count, encoded
/// for use in a ReplicaSet name.
fn template_hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    let json = serde_json::to_vec(template).unwrap_or_default();
    let collisions = collisions.map(i32::to_le_bytes).unwrap_or_default();
    let hash = json
        .iter()
        .chain(&collisions)
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    ids::safe_encode(&hash.to_string())
}

/// Builds the ReplicaSet for a Deployment's current template, with zero replicas.
pub fn new_replica_set(deployment: &Deployment, spec: &DeploymentSpec) -> ReplicaSet {
    let collisions = deployment.status.as_ref().and_then(|status| status.collision_count);
    let hash = template_hash(&spec.template, collisions);

    let mut template = spec.template.clone();
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert(POD_TEMPLATE_HASH.to_owned(), hash.clone());
    let labels = labels.clone();

    let mut selector = spec.selector.clone();
    selector
        .match_labels
        .get_or_insert_default()
        .insert(POD_TEMPLATE_HASH.to_owned(), hash.clone());

    let prefix: String = deployment.name().chars().take(253 - 1 - hash.len()).collect();
    ReplicaSet {
        metadata: ObjectMeta {
            name: Some(format!("{prefix}-{hash}")),
            namespace: deployment.metadata.namespace.clone(),
            labels: Some(labels),
            owner_references: Some(vec![deployment.owner_reference()]),
            ..ObjectMeta::default()
        },
        spec: Some(ReplicaSetSpec {
            replicas: Some(0),
            min_ready_seconds: spec.min_ready_seconds,
            selector,
            template: Some(template),
        }),
        status: None,
    }
}

/// Copies the Deployment's annotations to the new ReplicaSet, and sets its revision and revision history
/// annotations.
pub fn annotate_new_replica_set(
    deployment: &Deployment,
    set: &mut ReplicaSet,
    revision: i64,
    is_new: bool,
) {
    let annotations = set.metadata.annotations.get_or_insert_default();
    for (key, value) in deployment.metadata.annotations.iter().flatten() {
        if !NOT_COPIED.contains(&key.as_str()) {
            annotations.insert(key.clone(), value.clone());
        }
    }

    let old = annotations.get(REVISION).cloned();
    let number: i64 = match old.as_deref() {
        None | Some("") => 0,
        // Leave a non-numeric revision unchanged.
        Some(text) => text.parse().unwrap_or(i64::MAX),
    };
    if number < revision {
        annotations.insert(REVISION.to_owned(), revision.to_string());
        if let Some(old) = old {
            let history = annotations.get(REVISION_HISTORY).cloned().unwrap_or_default();
            let history = append_revision_history(&history, &old);
            annotations.insert(REVISION_HISTORY.to_owned(), history);
        }
    }

    if is_new {
        set_replicas_annotations(deployment, set);
    }
}

/// Returns a ReplicaSet that is stopped exactly if its Deployment is. Other annotations reach only the new
/// ReplicaSet, and are never removed from it.
pub(super) fn stopped_like(deployment: &Deployment, set: &ReplicaSet) -> ReplicaSet {
    let mut set = set.clone();
    if let Some(value) = deployment.annotation(STOPPED) {
        let annotations = set.metadata.annotations.get_or_insert_default();
        annotations.insert(STOPPED.to_owned(), value.to_owned());
    } else if let Some(annotations) = &mut set.metadata.annotations {
        annotations.remove(STOPPED);
    }
    set
}

fn append_revision_history(history: &str, revision: &str) -> String {
    let mut all: Vec<&str> = history.split(',').filter(|it| !it.is_empty()).collect();
    all.push(revision);

    let mut joined = all.join(",");
    while joined.len() > REVISION_HISTORY_BYTES_MAX && all.len() > 1 {
        all.remove(0);
        joined = all.join(",");
    }
    joined
}

/// Sets a ReplicaSet's `desired-replicas` and `max-replicas` annotations. Returns whether they changed.
pub fn set_replicas_annotations(deployment: &Deployment, set: &mut ReplicaSet) -> bool {
    let replicas = super::scale::replicas(deployment);
    let annotations = set.metadata.annotations.get_or_insert_default();
    let mut changed = false;
    for (key, value) in
        [(DESIRED_REPLICAS, replicas), (MAX_REPLICAS, replicas + max_surge(deployment))]
    {
        let value = value.to_string();
        changed |= annotations.insert(key.to_owned(), value.clone()) != Some(value);
    }
    changed
}

/// Parses a non-negative integer annotation.
pub fn parse_integer_annotation(set: &ReplicaSet, key: &str) -> Option<i32> {
    set.annotation(key)?.parse().ok().filter(|number| *number >= 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_revision_history_drops_its_oldest_entries_beyond_2000_characters() {
        let full: Vec<String> = (1000..1400).map(|revision: i32| revision.to_string()).collect();
        let history = append_revision_history(&full.join(","), "1400");
        assert_eq!(history.len(), 1999);
        assert!(history.starts_with("1001,") && history.ends_with(",1400"));
    }

    #[test]
    fn template_comparison_ignores_zero_values() {
        let template = |spec| serde_json::from_value(json!({ "spec": spec })).unwrap();
        let plain = template(json!({}));
        assert!(is_same_template(&plain, &template(json!({"hostPID": false}))));
        assert!(!is_same_template(&plain, &template(json!({"hostPID": true}))));
        assert!(!is_same_template(&plain, &template(json!({"hostUsers": false}))));
    }
}
