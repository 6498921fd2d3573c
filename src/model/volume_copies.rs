//! Defines the requests that the leader sends to nodes about the data of local-path volumes.
//!
//! Besides a volume's live data, a node may have a staged copy that can replace it ([`Slot`]), and retained
//! data ([`RetainedData`]). No request erases live data: it becomes retained data. Requests and responses are
//! streams of [`crate::volume_worker::frames`].

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use super::local_path::PATH_ATTRIBUTE;
use super::local_path::{DRIVER, ENFORCE_SIZE, NODE_ATTRIBUTE};
use super::restore_testing::TestRequest;
use super::shared_images::ImageId;
use super::storage::{PvcOrVolume, capacity, claim_key, csi_source};
use crate::reconcile::Object;
use crate::volume_worker::job::{BackupOptions, Comparison, Origin, Repository};
use crate::volume_worker::lineage::Lineage;

pub(crate) const NODE_SERVICE: &str = "volumes";
pub(crate) const SERVICE_PATH: &str = "/v1";

/// The Node annotation with a digest of the node's [`Inventory`]. It is absent while that is empty.
pub(crate) const INVENTORY_DIGEST: &str = "local-path.clusterd.io/copies";
/// Prefix of the Node annotation that goes with a deletion request if the data is to be kept. The volume
/// handle completes the key, and the value is a [`Keep`].
pub(crate) const KEEP_PREFIX: &str = "keep.local-path.clusterd.io/";

/// The PersistentVolume annotation with the [`Lineage`] of its live data.
pub(crate) const LINEAGE: &str = "volume.clusterd.io/lineage";
/// The annotation of a PersistentVolume that comes from a snapshot, until the leader has found that no copy
/// is newer than the data on its node. No container starts on the volume meanwhile.
pub(crate) const UNVERIFIED: &str = "volume.clusterd.io/unverified";
/// The PersistentVolume annotation with which an administrator gives up the other branches of the volume's
/// history. Its value is the current generation's ID, so that it does not apply to a later fork.
pub(crate) const DISCARD_BRANCHES: &str = "volume.clusterd.io/discard-branches";
/// The PersistentVolume annotation that lists the backups which the repository should hold. Removing it
/// acknowledges the loss of those that are missing.
pub(crate) const EXPECTED_BACKUPS: &str = "volume.clusterd.io/expected-backups";

/// Describes a local-path volume that has or had a PVC.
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
        host_path: attributes.get(PATH_ATTRIBUTE).map(Into::into),
        ..Origin::default()
    })
}

/// Returns the lineage that the volume's live data should have.
pub(crate) fn recorded_lineage(volume: &PersistentVolume) -> Option<Lineage> {
    serde_json::from_str(volume.annotation(LINEAGE)?).ok()
}

/// A request from the leader to a node. In every request, `volume` describes the PVC and names its volume's
/// handle. A request that reads live data fails if `volume` has a lineage and the data is not of that
/// generation.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// Results in the [`Inventory`].
    Inventory,
    /// Results in the [`LiveData`].
    Inspect { volume: Origin },
    /// Backs up the live data of the volumes in one pause, between the pods' hooks. It has the result of
    /// `Job::Backup`, and fails if any data is missing.
    BackupSet {
        volumes: Vec<Origin>,
        repository: Repository,
        #[serde(flatten)]
        options: BackupOptions,
    },
    /// Fills [`Slot::Incoming`] from the backup `id`.
    Restore {
        volume: Origin,
        repository: Repository,
        id: String,
        #[serde(default)]
        allow_damaged: bool,
    },
    /// Sends the live data to a `Receive`, and results in a `Copied`. Fails if the data is missing. With
    /// `is_final`, it first waits a little until no pod has the volume mounted, and fails if one still has.
    Send { volume: Origin, is_final: bool },
    /// Sends retained data to a `Receive`, which may be on the same node.
    SendKept { id: String },
    /// Updates a slot, and results in a `Copied`.
    Receive {
        volume: Origin,
        slot: Slot,
        #[serde(default)]
        comparison: Comparison,
    },
    /// Makes a complete copy the live data of `volume`, and keeps any earlier live data as `displaced` says.
    /// If there is live data, it waits for pods as a final `Send` does. Repeating a `token` changes nothing.
    Promote { volume: Origin, from: Candidate, token: String, displaced: Keep },
    /// Turns the live data, if there is any, into retained data. Fails while a pod has it mounted.
    Retire(Keep),
    /// Turns a complete [`Slot::Replica`] into retained data, and removes an incomplete one.
    RetireReplica(Keep),
    /// A `Send` of several volumes in one pause.
    SendSet { volumes: Vec<Origin>, is_final: bool },
    /// Updates the [`Slot::Replica`] of all volumes of a `SendSet`, or of none.
    ReceiveSet {
        volumes: Vec<Origin>,
        #[serde(default)]
        comparison: Comparison,
    },
    /// Sends the [`Slot::Replica`] to a `Receive`, and fails unless it has the data of `time`.
    SendReplica { volume: Origin, time: Timestamp },
    /// A `Promote` of all these volumes, or of none. All displaced data gets the same time.
    PromoteSet { members: Vec<Promotion>, token: String },
    /// Stores `volume`, with its lineage, as the description of the live data. Fails if the data is missing,
    /// or if its generation's ID is neither `former` nor the new one. With `former_sequence`, it also
    /// fails if the stored sequence number is another, so that a number never goes back.
    Describe { volume: Origin, former: Option<String>, former_sequence: Option<u64> },
    /// Removes the time limit of retained data.
    Preserve { id: String },
    /// Results in the bytes that a copy of the data would need: of `copy`, or else of the live data.
    Measure { volume: Origin, copy: Option<Candidate> },
    /// Results in the bytes that copies may still take without evicting a pod or pushing out retained data.
    Room,
    /// Erases retained data, if it exists. It first waits for any restore that is reading the data.
    Discard { id: String },
    /// Restores backups into scratch space, or only reads them. Results in a `TestEnd`.
    TestRestore(TestRequest),

    // Nodes of release 0.4.0 do not know the following requests.
    /// Fails if the path that a volume stands for cannot be replaced by a copy.
    CheckReplaceable { volume: Origin, from: Candidate },
    /// Results in the IDs of the pushed images that the node stores.
    Images,
    /// Backs up the files of a pushed image under the name `volume`, and results in a list of one `Backup`.
    BackUpImage { image: ImageId, volume: Origin, repository: Repository },
    /// Adds the files in the backup `id` to the node's pushed images.
    RestoreImage { id: String, repository: Repository },
    /// Copies the live data of the volumes at one point in time, and keeps each copy as a checkpoint with
    /// this `token`. The node sends a data frame once it has copied ahead, waits for one from the leader, and
    /// sends another once the point in time is fixed. The volumes' earlier checkpoints may give way, except
    /// those with an ID in `keep`.
    Checkpoint { volumes: Vec<Origin>, token: String, keep: Vec<String> },
    /// Has earlier checkpoints give way as for a `Checkpoint`, if that makes room for `bytes`.
    MakeRoom { volumes: Vec<Origin>, bytes: u64, keep: Vec<String> },
    /// Like `Checkpoint`, but each copy fills the [`Slot::Incoming`] of the volume's counterpart in `clones`.
    /// Results in a list that says for each volume whether it is a single file.
    FillClones { volumes: Vec<Origin>, clones: Vec<Origin> },
}

/// One volume of a [`Request::PromoteSet`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Promotion {
    pub volume: Origin,
    pub from: Candidate,
    pub displaced: Keep,
}

/// A place in which a copy of a volume is assembled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Slot {
    /// The standby, or the destination of a move. It stays until the leader retires it.
    Replica,
    /// The data of a restore. The node removes it if filling it fails, or if it is not promoted in a day.
    Incoming,
}

/// A copy that can be promoted to live data. The promotion consumes it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Candidate {
    Slot(Slot),
    /// Retained data, by its ID. It may come from another volume with the same `enforce_size`.
    Kept(String),
}

/// Why and for how long data is retained.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Keep {
    pub origin: Origin,
    pub reason: KeepReason,
    /// The time limit. Without one, the data stays until an operator removes it.
    pub seconds: Option<u64>,
    /// Whether the volume has no backup, so that the data must not be erased before its time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_only_copy: bool,
}

impl Keep {
    /// Returns when the time of data that is retained `now` is up.
    pub(crate) fn expiry(&self, now: Timestamp) -> Option<Timestamp> {
        let lifetime = self.seconds.map(std::time::Duration::from_secs);
        lifetime.map(|lifetime| now.checked_add(lifetime).unwrap_or(Timestamp::MAX))
    }
}

/// Why data went out of use and became retained data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum KeepReason {
    /// Its PVC was deleted.
    Deleted,
    /// A restore replaced it.
    Replaced,
    /// The volume moved to another node.
    Moved,
    /// It was a standby, or it is a checkpoint. Release 0.4.0 knows no other reason for the latter.
    Standby,
    /// The volume went on without this node, so the copy may have writes that exist nowhere else.
    SetAside,
}

/// Retained data: replaced or deleted data that a node keeps for a while.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RetainedData {
    /// Eight random hexadecimal digits.
    pub id: String,
    /// Its lineage, labels and annotations are those that were stored with the data.
    pub origin: Origin,
    pub reason: KeepReason,
    /// When it went out of use.
    pub time: Timestamp,
    pub expires: Option<Timestamp>,
    /// The point in time of a former standby or a checkpoint. All other retained data was live data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copied: Option<Timestamp>,
    /// As in [`Keep`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_only_copy: bool,
    /// The token of the checkpoint that has made it, or of the promotion that has displaced it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// Its disk space, if that has been measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
}

impl RetainedData {
    pub(crate) fn is_checkpoint(&self) -> bool {
        self.copied.is_some() && self.token.is_some()
    }

    /// Whether the node may erase it before its time, for lack of space. What a restore has replaced exists
    /// nowhere else, and nobody has asked for its deletion.
    pub(crate) fn gives_way(&self) -> bool {
        self.expires.is_some() && self.reason != KeepReason::Replaced && !self.is_only_copy
    }
}

/// A complete [`Slot::Replica`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct StandbyCopy {
    /// Its lineage is the one that was committed with the data.
    pub origin: Origin,
    pub time: Timestamp,
}

/// Data in the place of a volume's live data, whether or not the volume is on this node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Directory {
    /// What [`Request::Describe`] stored. Without that, it has only the handle, `enforce_size` and an image's
    /// capacity.
    pub origin: Origin,
    /// The time of a recent change that is cheap to find, to show to people.
    /// Deeper files may have changed later.
    pub modified: Timestamp,
    /// The lineage that was stored for earlier files in this place, if the data has no description. For
    /// example, the data directory was put back from a file-level backup.
    #[serde(rename = "staleLineage", skip_serializing_if = "Option::is_none")]
    pub stale_lineage: Option<Box<Lineage>>,
}

/// The copies on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Inventory {
    pub kept: Vec<RetainedData>,
    /// The volumes that have a [`Slot::Replica`], complete or not.
    pub replicas: Vec<Origin>,
    /// The complete standbys. The digest leaves out the times and sequence numbers in this list and the
    /// next, since they keep changing.
    pub standbys: Vec<StandbyCopy>,
    pub directories: Vec<Directory>,
    /// True in every answer. A leader of release 0.4.0 ignores the lineages of a node that does not say so.
    pub knows_lineage: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LiveData {
    /// False if a pod would wait for missing data or get a new volume, and if the disk has failed.
    pub is_present: bool,
    /// The token of the promotion that the live data came from.
    pub token: Option<String>,
    /// The volume's entries in the [`Inventory`].
    pub directory: Option<Directory>,
    pub standby: Option<StandbyCopy>,
    /// As in the [`Inventory`].
    pub knows_lineage: bool,
    /// The mount points in a bound directory, whose files are in no copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounted_inside: Vec<std::path::PathBuf>,
}
