//! What the leader asks of nodes about the data of local-path volumes.
//!
//! Besides a volume's live data, a node may have a staged copy that can replace it ([`Slot`]), and data that
//! is no longer in use ([`KeptCopy`]). No request erases live data: it becomes a kept copy. Requests and
//! responses are streams of [`crate::volume_data::frames`].

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use super::local_path::{DRIVER, ENFORCE_SIZE, NODE_ATTRIBUTE};
use super::storage::{ClaimOrVolume, capacity, claim_key, csi_source};
use crate::volume_data::job::{Origin, Repository};

pub(crate) const NODE_SERVICE: &str = "volumes";
pub(crate) const SERVICE_PATH: &str = "/v1";

/// The Node annotation with a digest of the node's [`Inventory`]. It is absent while that is empty.
pub(crate) const INVENTORY_DIGEST: &str = "local-path.clusterd.io/copies";
/// Prefix of the Node annotation that goes with a deletion request if the data is to be kept. The volume
/// handle completes the key, and the value is a [`Keep`].
pub(crate) const KEEP_PREFIX: &str = "keep.local-path.clusterd.io/";

/// Describes a local-path volume that has or had a claim.
pub(crate) fn origin_of(volume: &PersistentVolume) -> Option<Origin> {
    let source = csi_source(volume).filter(|source| source.driver == DRIVER)?;
    let attributes = source.volume_attributes.as_ref()?;
    let claim = claim_key(volume)?;

    Some(Origin {
        namespace: claim.namespace,
        claim: claim.name,
        handle: source.volume_handle.clone(),
        node: attributes.get(NODE_ATTRIBUTE)?.clone(),
        storage_class: volume.class().to_owned(),
        access_mode: volume.modes().first()?.clone(),
        capacity_bytes: capacity(volume).units(),
        enforce_size: attributes.get(ENFORCE_SIZE).is_some_and(|value| value == "true"),
    })
}

/// In every request, `volume` describes the claim and names its volume's handle.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// Results in the [`Inventory`].
    Inventory,
    /// Results in the [`LiveData`].
    Inspect { volume: Origin },
    /// Backs up the live data between the pods' hooks, and results in a `Backup`. Fails if the data is
    /// missing.
    Backup { volume: Origin, repository: Repository, is_manual: bool },
    /// Fills [`Slot::Incoming`] from the backup `id`.
    Restore { volume: Origin, repository: Repository, id: String },
    /// Sends the live data to a `Receive`, and results in a `Copied`. Fails if the data is missing. With
    /// `is_final`, it first waits a little until no pod has the volume mounted, and fails if one still has.
    Send { volume: Origin, is_final: bool },
    /// Sends a kept copy to a `Receive`, which may be on the same node.
    SendKept { id: String },
    /// Updates a slot, and results in a `Copied`.
    Receive { volume: Origin, slot: Slot },
    /// Makes a complete copy the live data of `volume`, and keeps any earlier live data as `displaced` says.
    /// If there is live data, it waits for pods as a final `Send` does. Repeating a `token` changes nothing.
    Promote { volume: Origin, from: Candidate, token: String, displaced: Keep },
    /// Turns the live data, if there is any, into a kept copy. Fails while a pod has it mounted.
    Retire(Keep),
    /// Turns a complete [`Slot::Replica`] into a kept copy, and removes an incomplete one.
    RetireReplica(Keep),
}

/// A place in which a copy of a volume is assembled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Slot {
    /// The standby copy, or the destination of a move. It stays until the leader retires it.
    Replica,
    /// The data of a restore. The node removes it if filling it fails, or if it is not promoted in a day.
    Incoming,
}

/// A copy that can become live data, by which it is used up.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Candidate {
    Slot(Slot),
    /// A kept copy, by its ID. It may come from another volume with the same `enforce_size`.
    Kept(String),
}

/// Why and for how long data is kept.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Keep {
    pub origin: Origin,
    pub reason: KeepReason,
    /// A copy with a limit is also removed when the disk needs its space. Only an operator removes one
    /// without.
    pub seconds: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum KeepReason {
    /// Its claim was deleted.
    Deleted,
    /// A restore replaced it.
    Replaced,
    /// The volume moved to another node.
    Moved,
    /// It was a standby copy.
    Standby,
    /// The volume went on without this node, so the copy may have writes that exist nowhere else.
    SetAside,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KeptCopy {
    /// Eight random hexadecimal digits.
    pub id: String,
    pub origin: Origin,
    pub reason: KeepReason,
    pub time: Timestamp,
    pub expires: Option<Timestamp>,
}

/// The copies on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Inventory {
    pub kept: Vec<KeptCopy>,
    /// The volumes that have a [`Slot::Replica`], complete or not.
    pub replicas: Vec<Origin>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LiveData {
    /// False if a pod would wait for missing data, or get a new volume.
    pub is_present: bool,
    /// The token of the promotion that the live data came from.
    pub token: Option<String>,
}
