//! Reads a local-path PVC with its PersistentVolume, and the annotations that record the volume's copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::error::{Error, Result};
use super::settings::BackupSchedule;
use crate::client::{PatchKind, SharedClient, Target, WriteOptions};
use crate::model::stack::claims::{BACKUP_CHOICE, awaits_choice};
use crate::model::storage::{PvcOrVolume, claim_uid, volume_name};
use crate::model::volume_copies::{KeepReason, UNVERIFIED, origin_of};
use crate::model::volume_operations::{BACKUP_SCHEDULE, HELD_BY, RESTORED_ALONE, is_held};
use crate::object::Value;
use crate::object::volume_usage::{HAS_HELD_DATA, Usage};
use crate::reconcile::{Object, ObjectKey};
use crate::volume_worker::job::Origin;

/// The annotation with the [`Standby`].
pub(super) const STANDBY: &str = "volume.clusterd.io/standby";
/// The annotation with the [`FormerNodes`].
pub(super) const FORMER_NODES: &str = "volume.clusterd.io/former-nodes";

/// How many bytes of a PVC's labels, and of its annotations, each copy carries.
const METADATA_BYTES_MAX: usize = 2048;
/// The annotations that describe one binding or one manifest, and would be wrong on a restored PVC.
const TRANSIENT_PREFIXES: [&str; 5] = [
    "pv.kubernetes.io/",
    "volume.kubernetes.io/",
    "volume.beta.kubernetes.io/",
    "volume.clusterd.io/",
    "kubectl.kubernetes.io/",
];

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Standby {
    pub node: String,
    /// The standby has all writes from before this time, by the leader's clock. `None` until it is complete.
    pub time: Option<Timestamp>,
    /// The standby's sequence number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// The time from which the wait for the next full comparison of the standby with the volume is counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compared: Option<Timestamp>,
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
        // A tenant can name any volume in a PVC, so only the volume's own reference proves the binding.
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

    pub async fn fetch_all(client: &SharedClient, claims: &[ObjectKey]) -> Result<Vec<Self>> {
        let mut volumes = Vec::new();
        for claim in claims {
            volumes.push(Self::fetch(client, claim).await?);
        }

        Ok(volumes)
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

    /// Whether it stands for a directory or a file of its host.
    pub fn is_bound_path(&self) -> bool {
        self.origin.host_path.is_some()
    }

    pub fn has_held_data(&self) -> bool {
        self.object.annotation(HAS_HELD_DATA).map(Usage::parse) != Some(Usage::Unused)
    }

    /// Whether the volume has held data, and is not waiting for a restore or an import to fill it.
    pub fn is_filled(&self) -> bool {
        self.has_held_data()
            && (!is_held(&self.object) || self.object.annotation(HELD_BY).is_some())
    }

    /// Returns the time of the data to which the PVC was restored without the other PVCs of its pods.
    pub fn restored_alone(&self) -> Option<Timestamp> {
        self.claim.annotation(RESTORED_ALONE)?.parse().ok()
    }

    pub fn is_unverified(&self) -> bool {
        self.object.annotation(UNVERIFIED).is_some()
    }

    pub fn is_opted_out(&self) -> bool {
        is_opted_out(&self.claim)
    }

    pub fn standby(&self) -> Option<Standby> {
        standby_of(&self.object)
    }

    pub fn former_nodes(&self) -> FormerNodes {
        former_nodes_of(&self.object)
    }

    pub fn origin_with_metadata(&self) -> Origin {
        let metadata = &self.claim.metadata;
        let labels = lasting_entries(metadata.labels.as_ref());
        let annotations = lasting_entries(metadata.annotations.as_ref());

        Origin { labels, annotations, ..self.origin.clone() }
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

    /// Changes annotations of the PVC, unless another PVC has taken its name.
    pub async fn annotate_claim(&self, client: &SharedClient, annotations: Value) -> Result<()> {
        let patch = json!({"metadata": {"uid": self.claim.uid(), "annotations": annotations}});
        client
            .patch(&self.claim.target(), PatchKind::Merge, patch, &WriteOptions::default())
            .await?;
        Ok(())
    }

    /// Sets annotations that only the caller's lane writes, whatever else has changed since the volume was
    /// read.
    pub async fn annotate_current(&self, client: &SharedClient, annotations: Value) -> Result<()> {
        let patch = json!({"metadata": {"uid": self.object.uid(), "annotations": annotations}});
        self.refresh(client).await?;

        client
            .patch(&self.object.target(), PatchKind::Merge, patch, &WriteOptions::default())
            .await?;
        Ok(())
    }
}

pub(super) fn is_opted_out(claim: &PersistentVolumeClaim) -> bool {
    let own =
        claim.annotation(BACKUP_SCHEDULE).and_then(|text| text.parse::<BackupSchedule>().ok());
    own.is_some_and(|schedule| schedule.next(Timestamp::UNIX_EPOCH).is_none())
        || claim.annotation(BACKUP_CHOICE) == Some("false")
        || awaits_choice(claim)
}

fn standby_of(volume: &PersistentVolume) -> Option<Standby> {
    serde_json::from_str(volume.annotation(STANDBY)?).ok()
}

fn former_nodes_of(volume: &PersistentVolume) -> FormerNodes {
    let text = volume.annotation(FORMER_NODES);
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Returns the nodes to which the leader has given data of a local-path volume.
pub(super) fn nodes_of(volume: &PersistentVolume) -> Vec<String> {
    let Some(origin) = origin_of(volume) else { return Vec::new() };

    let mut nodes = vec![origin.node];
    nodes.extend(standby_of(volume).map(|standby| standby.node));
    nodes.extend(former_nodes_of(volume).into_keys());
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

/// Returns the labels or annotations to store with a copy, without the transient ones. If they are too large,
/// the longest are left out. Those by which Helm recognizes its objects are short.
fn lasting_entries(entries: Option<&BTreeMap<String, String>>) -> BTreeMap<String, String> {
    let mut lasting: Vec<_> = entries.into_iter().flatten().collect();
    lasting.retain(|(key, _)| TRANSIENT_PREFIXES.iter().all(|prefix| !key.starts_with(prefix)));
    lasting.sort_unstable_by_key(|(key, value)| (key.len() + value.len(), *key));

    let mut bytes = 0;
    let fitting = lasting.into_iter().take_while(|(key, value)| {
        bytes += key.len() + value.len();
        bytes <= METADATA_BYTES_MAX
    });
    fitting.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Returns the value of [`FORMER_NODES`] for a merge patch.
pub(super) fn former_nodes_value(nodes: &FormerNodes) -> Value {
    if nodes.is_empty() { Value::Null } else { json!(nodes).to_string().into() }
}
