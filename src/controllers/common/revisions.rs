//! ControllerRevisions: the numbered template history of a DaemonSet or StatefulSet.
//!
//! A revision's `data` is a patch, because `kubectl rollout undo` applies it to the live object
//! (upstream's `pkg/controller/history`).

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use serde_json::json;

use super::pods::is_ready;
use crate::object::rollout::FAILED_REVISION;
use crate::object::status::Result;
use crate::object::well_known::label;
use crate::object::{Status, Value};
use crate::reconcile::change::Pass;
use crate::reconcile::{CachedPod, Change, Object};
use crate::stdx::ids;
use crate::stdx::sort::StableSort;

/// The label that identifies a pod's ControllerRevision. Its value is the revision's hash for a
/// DaemonSet, whose revisions carry the same label, and the revision's name for a StatefulSet.
pub const HASH: &str = label::REVISION_HASH;
/// Maximum length of the owner's name within a revision's name.
const PREFIX_BYTES_MAX: usize = 223;
/// An older revision without ready pods has probably worked, and fails for a cause outside its template.
const BLAMED_FOR: SignedDuration = SignedDuration::from_hours(1);

/// Returns the `data` of a ControllerRevision: a patch that restores this pod template.
pub fn data(template: &PodTemplateSpec) -> Value {
    let mut template = serde_json::to_value(template).unwrap_or_default();
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}

/// Whether a ControllerRevision stores exactly this pod template patch.
pub fn has_data(revision: &ControllerRevision, data: &Value) -> bool {
    revision.data.as_ref().is_some_and(|stored| stored.0 == *data)
}

/// Returns a ControllerRevision's `controller-revision-hash` label.
pub fn hash(revision: &ControllerRevision) -> &str {
    revision.label(HASH).unwrap_or("")
}

/// Returns the FNV-1a hash of a ControllerRevision's data and the collision count, encoded for use in its
/// name.
fn revision_hash(data: &Value, collisions: Option<i32>) -> String {
    let json = serde_json::to_vec(data).unwrap_or_default();
    let collisions = collisions.filter(|count| *count > 0).map(|count| count.to_string());
    let bytes = json.iter().copied().chain(collisions.unwrap_or_default().into_bytes());
    let hash = bytes
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    ids::safe_encode(&hash.to_string())
}

/// Extracts the pod template from a revision.
pub fn extract_pod_template(revision: &ControllerRevision) -> PodTemplateSpec {
    let data = revision.data.as_ref().map(|data| &data.0);
    let template = data.and_then(|data| data.get("spec")?.get("template"));
    // Through text, because decoding from a `Value` would compile a second decoder for the whole pod.
    let json = serde_json::to_vec(&template).unwrap_or_default();
    serde_json::from_slice(&json).unwrap_or_default()
}

/// Builds a ControllerRevision for `owner`, with its hash as the value of the label `label`.
pub fn new_revision<C: Object>(
    owner: &C,
    template: &PodTemplateSpec,
    revision: i64,
    collisions: Option<i32>,
    label: &str,
) -> ControllerRevision {
    let data = data(template);
    let hash = revision_hash(&data, collisions);
    let prefix: String = owner.name().chars().take(PREFIX_BYTES_MAX).collect();

    let given = template.metadata.as_ref().and_then(|metadata| metadata.labels.clone());
    let mut labels = given.unwrap_or_default();
    labels.insert(label.to_owned(), hash.clone());

    ControllerRevision {
        metadata: ObjectMeta {
            name: Some(format!("{prefix}-{hash}")),
            namespace: owner.metadata().namespace.clone(),
            labels: Some(labels),
            annotations: owner.metadata().annotations.clone(),
            owner_references: Some(vec![owner.owner_reference()]),
            ..ObjectMeta::default()
        },
        data: Some(RawExtension(data)),
        revision,
    }
}

/// Creates a revision, or returns an identical existing one. Returns `None` on a hash collision; the
/// owner's `collisionCount` must then be incremented.
pub async fn create(
    pass: &Pass,
    revision: &ControllerRevision,
) -> Result<Option<Arc<ControllerRevision>>> {
    let read =
        |value| ControllerRevision::from_value(value).map(Arc::new).map_err(Status::internal);
    match pass.apply(Change::create(revision)).await {
        Err(status) if status.is_already_exists() => {
            let existing = read(pass.client().get(&revision.target()).await?)?;
            let same = revision.data.as_ref().is_some_and(|data| has_data(&existing, &data.0));
            Ok(same.then_some(existing))
        }
        other => read(other?).map(Some),
    }
}

/// Sets the `revision` number of a ControllerRevision.
pub async fn renumber(pass: &Pass, revision: &ControllerRevision, number: i64) -> Result<()> {
    pass.apply(Change::merge(revision, json!({"revision": number}))).await.map(drop)
}

/// Records that a replaced revision has no ready pod, so that no rollback chooses it once its pods are gone.
/// `source` is its ReplicaSet or ControllerRevision.
pub fn mark_as_failed(source: &impl Object, number: i64, now: Timestamp) -> Option<Change> {
    let number = number.to_string();
    let age = now.duration_since(source.metadata().creation_timestamp.as_ref()?.0);
    if age > BLAMED_FOR || source.annotation(FAILED_REVISION) == Some(number.as_str()) {
        return None;
    }
    Some(Change::merge(source, json!({"metadata": {"annotations": {FAILED_REVISION: number}}})))
}

/// Marks those of the `replaced` revisions that have pods, of which none is ready.
pub fn mark_failures(
    replaced: &[Arc<ControllerRevision>],
    pods: &[Arc<CachedPod>],
    now: Timestamp,
) -> Vec<Change> {
    let has_failed = |revision: &&Arc<ControllerRevision>| {
        let labels = [revision.name(), hash(revision)];
        let own = pods.iter().filter(|pod| {
            !pod.is_deleting() && pod.label(HASH).is_some_and(|label| labels.contains(&label))
        });
        own.map(|pod| is_ready(pod)).max() == Some(false)
    };

    let failed = replaced.iter().filter(has_failed);
    failed.filter_map(|revision| mark_as_failed(&**revision, revision.revision, now)).collect()
}

/// Returns the highest `revision` number among the ControllerRevisions, or 0 if there are none.
pub fn highest_revision_number(revisions: &[Arc<ControllerRevision>]) -> i64 {
    revisions.iter().map(|revision| revision.revision).max().unwrap_or(0)
}

/// Deletes the oldest ControllerRevisions beyond the history `limit`, except those still in use.
/// `revisions` must not include the current one. A negative limit keeps them all.
pub async fn truncate_history(
    pass: &Pass,
    revisions: &[Arc<ControllerRevision>],
    limit: i32,
    is_live: impl Fn(&ControllerRevision) -> bool,
) -> Result<()> {
    let surplus = revisions.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
    let mut oldest: Vec<_> = revisions.iter().collect();
    oldest.sort_stable_by_key(|revision| revision.revision);
    oldest.retain(|revision| !is_live(revision));

    let deletes: Vec<Change> =
        oldest.into_iter().take(surplus).map(|it| Change::delete(&**it)).collect();
    pass.apply_all(deletes).await
}
