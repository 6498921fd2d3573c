//! The annotation that records which masters have an object in their manifests.
//!
//! Masters change it only with a `resourceVersion` precondition, so they cannot overwrite each other.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::ManifestsContext;
use crate::client::{PatchKind, Target, WriteOptions};
use crate::object::status::Result;
use crate::object::{Value, meta};

pub(super) const ANNOTATION: &str = "clusterd.io/manifest";
/// The field manager of all masters, so that a field that leaves a file also leaves the object.
pub(super) const FIELD_MANAGER: &str = "clusterd-manifests";

/// The value of the annotation.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Holders {
    /// Whether a manifest created the object. An object that existed before is never deleted.
    pub(super) created: bool,
    /// The holding masters, by node name.
    pub(super) masters: BTreeMap<String, Source>,
}

/// A master's version of an object.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Source {
    pub(super) file: String,
    pub(super) checksum: String,
}

impl Holders {
    /// Reads an object's annotation, without the masters that have left the cluster.
    pub(super) fn read(object: &Value, context: &ManifestsContext) -> Self {
        let text = meta::text(object, &["metadata", "annotations", ANNOTATION]);
        let mut holders: Self = serde_json::from_str(text).unwrap_or_default();
        let current = (context.current_masters)();
        holders.masters.retain(|name, _| *name == context.master || current.contains(name));
        holders
    }

    pub(super) fn to_annotation(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Changes only the annotation of `live`, and removes it if no holder is left.
    pub(super) async fn write(
        &self,
        context: &ManifestsContext,
        target: &Target,
        live: &Value,
    ) -> Result<()> {
        let value = (!self.masters.is_empty()).then(|| self.to_annotation());
        let patch = json!({"metadata": {"resourceVersion": meta::resource_version(live),
            "annotations": {ANNOTATION: value}}});
        let options = WriteOptions { field_manager: FIELD_MANAGER.into(), ..Default::default() };
        context.client.patch(target, PatchKind::Merge, patch, &options).await.map(drop)
    }
}
