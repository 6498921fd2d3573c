//! A local-path claim with its PersistentVolume, and the annotations that record the volume's copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::error::{Error, Result};
use crate::client::{PatchKind, SharedClient, Target, WriteOptions};
use crate::model::storage::{ClaimOrVolume, claim_uid, volume_name};
use crate::model::volume_copies::{KeepReason, origin_of};
use crate::object::Value;
use crate::object::volume_usage::{HAS_HELD_DATA, Usage};
use crate::reconcile::{Object, ObjectKey};
use crate::volume_data::job::Origin;

/// The annotation with the [`Standby`].
pub(super) const STANDBY: &str = "volume.clusterd.io/standby";
/// The annotation with the [`FormerNodes`].
pub(super) const FORMER_NODES: &str = "volume.clusterd.io/former-nodes";

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Standby {
    pub node: String,
    /// The copy has all writes from before this time, by the leader's clock. `None` until it is complete.
    pub time: Option<Timestamp>,
}

/// The other nodes that may have data in the volume's live directory, which is to be retired.
pub(super) type FormerNodes = BTreeMap<String, KeepReason>;

#[derive(Clone)]
pub(super) struct LocalVolume {
    pub claim: Arc<PersistentVolumeClaim>,
    pub object: Arc<PersistentVolume>,
    pub origin: Origin,
}

/// Reads an object past the caches.
pub(super) async fn fetch_object<T: Object>(client: &SharedClient, key: &ObjectKey) -> Result<T> {
    let target = Target::object(&T::gvr(), &key.namespace, &key.name);
    Ok(T::from_value(client.get(&target).await?)?)
}

/// Like [`fetch_object`], for an object that need not exist.
pub(super) async fn fetch_optional<T: Object>(
    client: &SharedClient,
    key: &ObjectKey,
) -> Result<Option<T>> {
    match fetch_object(client, key).await {
        Err(Error::Api(status)) if status.is_not_found() => Ok(None),
        found => found.map(Some),
    }
}

impl LocalVolume {
    pub fn new(claim: Arc<PersistentVolumeClaim>, object: Arc<PersistentVolume>) -> Result<Self> {
        // A tenant can name any volume in a claim, so only the volume's own reference proves the binding.
        if claim.phase() != "Bound" || claim_uid(&object) != claim.uid() {
            return Err(Error::Unbound(claim.name().to_owned()));
        }

        let origin = origin_of(&object).ok_or_else(|| Error::NotLocalPath(claim.name().into()))?;
        Ok(Self { claim, object, origin })
    }

    /// Reads the current objects. Work that changes a node's data starts from these, since a cache may lag.
    pub async fn fetch(client: &SharedClient, key: &ObjectKey) -> Result<Self> {
        let claim: PersistentVolumeClaim = fetch_object(client, key).await?;
        if claim.phase() != "Bound" {
            return Err(Error::Unbound(key.name.clone()));
        }

        let object = fetch_object(client, &ObjectKey::new("", volume_name(&claim))).await?;
        Self::new(Arc::new(claim), Arc::new(object))
    }

    /// Reads the objects again, and fails unless they still describe the same data.
    pub async fn refresh(&self, client: &SharedClient) -> Result<Self> {
        let current = Self::fetch(client, &self.claim.key()).await?;
        if current.object.uid() != self.object.uid() || current.node() != self.node() {
            return Err(Error::Changed(self.origin.claim.clone()));
        }

        Ok(current)
    }

    pub fn node(&self) -> &str {
        &self.origin.node
    }

    pub fn has_held_data(&self) -> bool {
        self.object.annotation(HAS_HELD_DATA).map(Usage::parse) != Some(Usage::Unused)
    }

    pub fn standby(&self) -> Option<Standby> {
        serde_json::from_str(self.object.annotation(STANDBY)?).ok()
    }

    pub fn former_nodes(&self) -> FormerNodes {
        let text = self.object.annotation(FORMER_NODES);
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Applies a merge patch to the PersistentVolume, unless it has changed since it was read.
    pub async fn patch(&self, client: &SharedClient, mut patch: Value) -> Result<()> {
        patch["metadata"]["resourceVersion"] = json!(self.object.metadata.resource_version);

        let target = self.object.target();
        client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await?;
        Ok(())
    }

    pub async fn annotate(&self, client: &SharedClient, annotations: Value) -> Result<()> {
        self.patch(client, json!({"metadata": {"annotations": annotations}})).await
    }
}

/// Returns the value of [`FORMER_NODES`] for a merge patch.
pub(super) fn former_nodes_value(nodes: &FormerNodes) -> Value {
    if nodes.is_empty() { Value::Null } else { json!(nodes).to_string().into() }
}
