//! What a worker process can be asked to do, and its results.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::lineage::Lineage;

/// The Btrfs snapshot that a job may leave in the scratch directory of a [`Source`].
pub(crate) const SNAPSHOT: &str = "snapshot";

/// The only entry in a copy of a single file.
pub(crate) const SINGLE_FILE: &str = ".clusterd-single-file";

/// The start of the error of a job that has met damage in the repository. Nodes send their errors only as
/// text.
pub(crate) const DAMAGE_FOUND: &str = "the backup repository is damaged";
/// The start of the error of a job that could not reach the repository. It says nothing about the backups.
pub(crate) const UNREACHABLE: &str = "cannot reach the backup repository";
/// The start of the error of a job that would have left too little free space.
pub(crate) const DISK_FULL: &str = "the disk is too full";

/// The work of one child process.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Job {
    /// Stores one point in time of some volumes. Results in a [`Backup`] of each, all with the same time.
    Backup { repository: Repository, volumes: Vec<Member>, options: BackupOptions },
    /// Creates the directory `target` from a backup, and syncs it. After a failure, `target` is incomplete.
    /// Without `allow_damaged`, it fails unless the files are all that was backed up.
    Restore { repository: Repository, id: String, target: PathBuf, allow_damaged: bool },
    /// A `Restore` that takes nothing from a cache. Without `target`, it only reads the backup. It reports no
    /// progress before it begins to download, and results in false if the files do not fit.
    TestRestore { repository: Repository, id: String, target: Option<PathBuf> },
    /// Sends one point in time of some directories to a `Receive` job, with which it exchanges data frames.
    /// Results in a [`Copied`].
    Send { sources: Vec<Source> },
    /// Updates a replica for each source. Whenever it is interrupted, `Settle` yields either the earlier
    /// complete copy for all of them, or the new one for all. They must be on one file system. Results in a
    /// [`Copied`].
    Receive { replicas: Vec<Destination> },
    /// Finishes or discards an interrupted `Receive`. Results in a [`Copied`], and fails if the replica has
    /// never been complete.
    Settle { replica: PathBuf },
    /// Copies one point in time of some directories within their node. Results in a [`Checkpointed`].
    Checkpoint(Checkpoint),
    /// Results in the [`Seed`] of a new repository with this one's password, and stores nothing.
    Seed { repository: Repository },
    /// Results in all complete [`Backup`]s.
    List { repository: Repository },
    /// Results in whether the repository has all these backups whole. It fails if it finds damage, such as
    /// data that the index names but that is gone.
    Confirm { repository: Repository, ids: Vec<String> },
    /// Removes these backups, and the remains of the owner's interrupted ones. With `prune`, it also frees
    /// their space. No other job of this cluster may use the repository meanwhile. Results in false if
    /// another's lock was in the way.
    Forget { repository: Repository, owner: Owner, ids: Vec<String>, prune: bool },
    /// Checks the repository's structure, and reads one of `parts` parts of its data, counted from 1. Backups
    /// may run meanwhile. Results in a description of the damage, if there is any, and fails if it cannot
    /// tell.
    Check { repository: Repository, part: u32, parts: u32 },
    /// Makes the repository's index list only the data that exists, so that backups store lost data again. No
    /// other job of this cluster may use the repository meanwhile.
    RebuildIndex { repository: Repository, cluster: String },
}

/// What a `Checkpoint` job copies, and where to.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Checkpoint {
    /// They have no cgroups, because pods may come and go while the job copies ahead.
    pub sources: Vec<Source>,
    /// The directory to create for each source, on the disk of its scratch directory.
    pub targets: Vec<PathBuf>,
    /// The file in which the caller lists the freezer cgroups of each source, as JSON, before it lets the job
    /// catch up.
    pub cgroups_file: PathBuf,
}

/// The complete copies of a `Checkpoint` job.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Checkpointed {
    pub time: Timestamp,
    /// The disk space of each source.
    pub bytes: Vec<u64>,
}

/// How a backup is made.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct BackupOptions {
    pub is_manual: bool,
    /// The volumes' previous backups. If no volume has changed since, the job returns these and stores
    /// nothing.
    pub previous: Vec<Backup>,
    /// Read every file again, and accept the backup only if all of it can be read from the repository.
    #[serde(default)]
    pub read_back: bool,
    /// The volumes have no backup yet, so the job need not look for one to build on.
    #[serde(default)]
    pub is_first: bool,
}

/// The first frame that a worker reads.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Order {
    pub job: Job,
    pub reserve: Reserve,
}

/// The cluster that tidies a repository.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Owner {
    pub cluster: String,
    /// The clusters that it has taken over from.
    pub predecessors: Vec<String>,
}

/// One of the volumes of a backup.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Member {
    pub source: Source,
    pub origin: Origin,
}

/// A replica to update.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Destination {
    /// The copy is `data` in this directory, and the job keeps its own state beside it.
    pub directory: PathBuf,
    /// The lineage to store. It is committed together with the data.
    pub lineage: Option<Lineage>,
    pub comparison: Comparison,
}

/// Which files of a replica an update compares with their source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Comparison {
    /// The files whose size, time or other metadata has changed on either side.
    #[default]
    ChangedFiles,
    /// Every block, which also finds the damage that a disk has done.
    AllData,
}

/// What a complete replica holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaState {
    pub time: Timestamp,
    pub lineage: Option<Lineage>,
}

/// What a job must leave free on the node's storage disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Reserve {
    pub bytes: u64,
    pub inodes: u64,
}

/// A directory to read, which pods may be changing. A file is read as a directory with [`SINGLE_FILE`].
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Source {
    pub directory: PathBuf,
    /// An empty directory for this job, on the node's storage disk. The caller removes it.
    pub scratch: PathBuf,
    /// The freezer cgroups, of version 1 or 2, of the pods that had the directory when the job began.
    pub cgroups: Vec<PathBuf>,
}

/// A restic repository and its credentials.
#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Repository {
    pub location: Location,
    pub password: String,
}

impl fmt::Debug for Repository {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The credentials must not reach a log.
        out.debug_struct("Repository").finish_non_exhaustive()
    }
}

#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Location {
    Directory(PathBuf),
    S3(Bucket),
}

#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Bucket {
    /// `SCHEME://HOST/BUCKET/PREFIX`.
    pub url: String,
    pub region: String,
    pub key_id: String,
    pub secret_key: String,
    pub session_token: Option<String>,
    /// The CA certificates to trust instead of the system's.
    pub ca_pem: Option<String>,
}

/// The files of an empty repository. They are of no use without its password.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Seed {
    pub config: Vec<u8>,
    pub key: String,
}

/// The PVC that data came from, with all that is needed to create the PVC again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Origin {
    pub namespace: String,
    pub claim: String,
    /// The volume handle, which tells PVCs of the same name apart.
    pub handle: String,
    pub node: String,
    pub storage_class: String,
    pub access_mode: String,
    pub capacity_bytes: i64,
    pub enforce_size: bool,
    /// The directory or file of the host that the volume stands for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_path: Option<PathBuf>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// `None` if release 0.2.0 wrote the data, or may have replaced it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Box<Lineage>>,
}

impl Origin {
    /// Returns the sequence number in the lineage, if there is one.
    pub(crate) fn sequence(&self) -> Option<u64> {
        self.lineage.as_ref()?.sequence
    }

    /// Returns the origin without the fields that change with every copy.
    pub(crate) fn unnumbered(&self) -> Self {
        let lineage = self.lineage.as_ref().map(|lineage| Box::new(lineage.unnumbered()));
        Self { lineage, ..self.clone() }
    }
}

/// A complete backup: a restic snapshot of one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Backup {
    /// The snapshot's full ID.
    pub id: String,
    pub time: Timestamp,
    pub origin: Origin,
    pub is_manual: bool,
    /// The sum of the files' sizes.
    pub bytes: u64,
    /// The disk space that a restore needs, without holes. Release 0.2.0 did not record it.
    pub disk_bytes: Option<u64>,
    /// Identifies the state of the volume, if nothing was writing to it.
    pub fingerprint: Option<String>,
    /// Whether `restic repair` has cut lost data out of it.
    #[serde(default)]
    pub is_damaged: bool,
    /// The full ID of the snapshot from which restic has derived this one. That is normally a provisional
    /// one.
    pub original: Option<String>,
    /// Whether the job that made it has read it back. The repository does not store this. A leader of release
    /// 0.4.0 requires it of a backup that is to prove a damaged repository usable.
    #[serde(default)]
    pub was_read_back: bool,
}

/// A complete copy on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Copied {
    /// The point in time of the data, by the sender's clock.
    pub time: Timestamp,
    pub transferred_bytes: u64,
}

/// How far a job is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Progress {
    pub done_bytes: u64,
    /// 0 while it is unknown.
    pub total_bytes: u64,
    /// For how long the pods were frozen. It is set from the moment that the point in time is fixed.
    pub paused_millis: Option<u64>,
}
