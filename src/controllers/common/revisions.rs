//! ControllerRevisions: the templates that a DaemonSet or StatefulSet has had, numbered.
//!
//! Why the data is a patch: `kubectl rollout undo` applies it to the object as it stands (upstream's
//! `pkg/controller/history`).

use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use serde_json::json;

use crate::object::status::Result;
use crate::object::{Status, Value};
use crate::reconcile::change::Pass;
use crate::reconcile::{Change, Object};
use crate::stdx::ids;

/// The label that tells pods of one template from those of another: a DaemonSet's have the revision's
/// hash there, which the revision carries too, a StatefulSet's its name.
pub const HASH: &str = "controller-revision-hash";
/// Longest part of the owner's name in a revision's.
const STEM_BYTES_MAX: usize = 223;

/// What a revision of this template holds.
pub fn data(template: &PodTemplateSpec) -> Value {
    let mut template = serde_json::to_value(template).unwrap_or_default();
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}

/// Whether a revision is of this data.
pub fn holds(revision: &ControllerRevision, data: &Value) -> bool {
    revision.data.as_ref().is_some_and(|held| held.0 == *data)
}

/// A revision's hash.
pub fn hash(revision: &ControllerRevision) -> &str {
    revision.label(HASH).unwrap_or("")
}

/// FNV-1a over the data and the collision count, in the alphabet of names.
fn hash_of(data: &Value, collisions: Option<i32>) -> String {
    let json = serde_json::to_vec(data).unwrap_or_default();
    let collisions = collisions.filter(|count| *count > 0).map(|count| count.to_string());
    let bytes = json.iter().copied().chain(collisions.unwrap_or_default().into_bytes());
    let hash = bytes
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    ids::safe_encode(&hash.to_string())
}

/// The template that a revision holds.
pub fn template(revision: &ControllerRevision) -> PodTemplateSpec {
    let data = revision.data.as_ref().map(|data| &data.0);
    let template = data.and_then(|data| data.get("spec")?.get("template")).cloned();
    serde_json::from_value(template.unwrap_or_default()).unwrap_or_default()
}

/// The next revision of `owner`, not yet stored; its hash stands in `label`.
pub fn make<C: Object>(
    owner: &C,
    template: &PodTemplateSpec,
    revision: i64,
    collisions: Option<i32>,
    label: &str,
) -> ControllerRevision {
    let data = data(template);
    let hash = hash_of(&data, collisions);
    let stem: String = owner.name().chars().take(STEM_BYTES_MAX).collect();
    let given = template.metadata.as_ref().and_then(|metadata| metadata.labels.clone());
    let mut labels = given.unwrap_or_default();
    labels.insert(label.to_owned(), hash.clone());
    ControllerRevision {
        metadata: ObjectMeta {
            name: Some(format!("{stem}-{hash}")),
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

/// Stores a revision; `None` when its name is taken by one with other data, and the owner's
/// collision count has to go up.
pub async fn store(
    pass: &Pass,
    revision: &ControllerRevision,
) -> Result<Option<Arc<ControllerRevision>>> {
    let read =
        |value| ControllerRevision::from_value(value).map(Arc::new).map_err(Status::internal);
    match pass.apply(Change::create(revision)).await {
        Err(status) if status.is_already_exists() => {
            let standing = read(pass.client().get(&revision.target()).await?)?;
            let same = revision.data.as_ref().is_some_and(|data| holds(&standing, &data.0));
            Ok(same.then_some(standing))
        }
        other => read(other?).map(Some),
    }
}

/// Gives a revision another number.
pub async fn renumber(pass: &Pass, revision: &ControllerRevision, number: i64) -> Result<()> {
    pass.apply(Change::merge(revision, json!({"revision": number}))).await.map(drop)
}

/// The numbers' greatest; 0 without any.
pub fn newest(revisions: &[Arc<ControllerRevision>]) -> i64 {
    revisions.iter().map(|revision| revision.revision).max().unwrap_or(0)
}

/// Deletes the oldest revisions beyond `limit`, but none that `is_live`. `revisions` are all but the
/// present one.
pub async fn truncate(
    pass: &Pass,
    revisions: &[Arc<ControllerRevision>],
    limit: i32,
    is_live: impl Fn(&ControllerRevision) -> bool,
) -> Result<()> {
    let surplus = revisions.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
    let mut oldest: Vec<_> = revisions.iter().collect();
    oldest.sort_by_key(|revision| revision.revision);
    oldest.retain(|revision| !is_live(revision));
    let deletes: Vec<Change> =
        oldest.into_iter().take(surplus).map(|it| Change::delete(&**it)).collect();
    pass.apply_all(deletes).await
}
