//! The record, in a policy or a Cluster, of the kinds that it has affected.
//!
//! It is written before the first object of a kind is placed. A new leader so knows where to look for objects
//! that were deleted, or are no longer selected.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use crate::client::{PatchKind, SharedClient, Target, WriteOptions};
use crate::object::federation::FINALIZER;
use crate::object::status::Result;
use crate::object::{GroupVersion, Gvk, meta};

/// The annotation, such as "v1/Secret,apps/v1/Deployment".
const ANNOTATION: &str = "federation.clusterd.io/resources";

pub(super) type Kinds = BTreeSet<Gvk>;

pub(super) fn kind(api_version: &str, kind: &str) -> Option<Gvk> {
    GroupVersion::parse(api_version).map(|it| Gvk::new(it.group, it.version, kind))
}

pub(super) fn read(metadata: &ObjectMeta) -> Kinds {
    let text = metadata.annotations.as_ref().and_then(|all| all.get(ANNOTATION));
    let entries = text.into_iter().flat_map(|text| text.split(','));
    entries.filter_map(|entry| entry.rsplit_once('/')).filter_map(|it| kind(it.0, it.1)).collect()
}

/// Whether an object has this record, and has the finalizer unless the record is empty.
pub(super) fn is_written(metadata: &ObjectMeta, kinds: &Kinds) -> bool {
    let has_finalizer = metadata.finalizers.iter().flatten().any(|it| it == FINALIZER);
    read(metadata) == *kinds && has_finalizer != kinds.is_empty()
}

/// Brings the record and the finalizer of an object up to date.
pub(super) async fn write(client: &SharedClient, target: &Target, kinds: &Kinds) -> Result<()> {
    let object = match client.get(target).await {
        Err(error) if error.is_not_found() => return Ok(()),
        other => other?,
    };

    let old_finalizers = meta::finalizers(&object);
    let mut finalizers = old_finalizers.clone();
    if kinds.is_empty() {
        finalizers.retain(|it| *it != FINALIZER);
    } else if !finalizers.contains(&FINALIZER) && !meta::is_deleting(&object) {
        finalizers.push(FINALIZER);
    }

    let entries: Vec<_> =
        kinds.iter().map(|it| format!("{}/{}", it.api_version(), it.kind)).collect();
    let text = entries.join(",");
    let old_text = meta::text(&object, &["metadata", "annotations", ANNOTATION]);
    if finalizers == old_finalizers && text == old_text {
        return Ok(());
    }

    let patch = json!({"metadata": {
        "resourceVersion": meta::resource_version(&object),
        "finalizers": finalizers,
        "annotations": {ANNOTATION: (!text.is_empty()).then_some(text)},
    }});
    client.patch(target, PatchKind::Merge, patch, &WriteOptions::default()).await.map(drop)
}
