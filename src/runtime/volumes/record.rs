//! The persisted state of each mounted volume, in `pods/UID/mounts.json`.
//!
//! A record is written before the mount and removed after the unmount. It holds everything that either
//! needs, so both work after a restart, without a master, and when the pod object is gone. It never holds
//! the content of a Secret.

use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::system::run_on_blocking_thread;
use crate::model::attachment::VolumeId;
use crate::model::local_path::DRIVER;
use crate::runtime::NodeConfig;
use crate::stdx::os::optional_io::or_log;

const FILE: &str = "mounts.json";

/// How the names of the volumes begin that a stack's pod has besides those in its spec, which have no tilde.
pub(super) const IMPLIED_PREFIX: &str = "~";

pub(super) fn is_implied(volume: &str) -> bool {
    volume.starts_with(IMPLIED_PREFIX)
}

/// The storage behind a volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum VolumeBackend {
    HostPath(core::HostPathVolumeSource),
    Local(core::LocalVolumeSource),
    Nfs(core::NFSVolumeSource),
    LocalPath { handle: String, enforce_size: bool },
    Csi(core::CSIPersistentVolumeSource),
    San(SanSource),
    Flex(core::FlexPersistentVolumeSource),
}

impl VolumeBackend {
    /// Whether the kubelet applies a pod's `fsGroup` and SELinux label to the files.
    pub(crate) fn has_managed_files(&self) -> bool {
        matches!(self, Self::Local(_) | Self::LocalPath { .. } | Self::San(_))
    }
}

/// A disk of a storage area network.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SanSource {
    Iscsi(core::ISCSIPersistentVolumeSource),
    FibreChannel(core::FCVolumeSource),
}

impl SanSource {
    pub(crate) fn id(&self) -> VolumeId {
        match self {
            Self::Iscsi(source) => VolumeId::of_iscsi(source),
            Self::FibreChannel(source) => VolumeId::of_fibre_channel(source),
        }
    }

    pub(crate) fn fs_type(&self) -> Option<&str> {
        match self {
            Self::Iscsi(source) => source.fs_type.as_deref(),
            Self::FibreChannel(source) => source.fs_type.as_deref(),
        }
    }

    pub(crate) fn is_read_only(&self) -> bool {
        match self {
            Self::Iscsi(source) => source.read_only == Some(true),
            Self::FibreChannel(source) => source.read_only == Some(true),
        }
    }
}

/// The mount state of one volume of one pod.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MountRecord {
    /// The pod's uid.
    pub pod: String,
    /// The name in the pod's `spec.volumes`.
    pub volume: String,
    /// The PersistentVolume's name; for an inline volume the same as `volume`.
    pub name: String,
    /// The PVC's name; `None` for an inline volume.
    pub claim: Option<String>,
    pub source: VolumeBackend,
    /// The path of the host that a local-path volume stands for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_path: Option<PathBuf>,
    /// Whether `source` is the translation of an in-tree cloud volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub migrated: bool,
    pub block: bool,
    pub read_only: bool,
    pub options: Vec<String>,
    pub access_modes: Vec<String>,
    /// The volume's size in bytes when this node last mounted or expanded it.
    pub capacity: i64,
    pub state: MountProgress,
}

/// The progress of mounting a volume. It counts as staged or published unless the NodeStageVolume or
/// NodePublishVolume call has definitely failed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MountProgress {
    /// Whether the volume must be listed in the Node's `status.volumesInUse`.
    pub in_use: bool,
    pub staged: bool,
    pub published: bool,
    /// The host path that containers mount; set after the first successful mount.
    pub path: Option<PathBuf>,
    /// Whether the volume's directory was marked as in use (see [`super::presence`]), which earlier releases
    /// did not do.
    pub marked: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flex: Option<FlexProgress>,
}

/// What a FlexVolume driver has reported for a mount.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct FlexProgress {
    pub device: String,
    pub is_relabelled: bool,
    pub has_metrics: bool,
}

/// The name of a CSI volume in the Node's status.
pub(crate) fn csi_unique_volume_name(driver: &str, handle: &str) -> String {
    VolumeId::new(driver, handle).unique_name()
}

impl MountRecord {
    /// Identifies the underlying volume. All pods that share the volume get the same id.
    pub fn id(&self) -> String {
        match (&self.source, &self.claim) {
            (VolumeBackend::Csi(source), _) => {
                csi_unique_volume_name(&source.driver, &source.volume_handle)
            }
            (VolumeBackend::LocalPath { handle, .. }, _) => csi_unique_volume_name(DRIVER, handle),
            (VolumeBackend::San(source), _) => source.id().unique_name(),
            (VolumeBackend::Flex(_), Some(_)) => VolumeId::of_flex(&self.name).unique_name(),
            // The name alone, which upstream uses, would let unrelated pods share a device.
            (VolumeBackend::Flex(source), None) => {
                format!("flex/{}/{}/{}", source.driver, self.name, json!(source.options))
            }
            (_, Some(_)) => format!("pv/{}", self.name),
            (_, None) => format!("inline/{}/{}", self.pod, self.name),
        }
    }

    /// The volume's mount point for this pod, in upstream's directory layout and relative to the node's
    /// directory.
    pub fn target(&self) -> PathBuf {
        let Self { pod, name, .. } = self;
        PathBuf::from(match &self.source {
            VolumeBackend::Csi(_) if self.block => {
                format!("plugins/kubernetes.io/csi/volumeDevices/publish/{name}/{pod}")
            }
            VolumeBackend::Csi(_) => format!("pods/{pod}/volumes/kubernetes.io~csi/{name}/mount"),
            VolumeBackend::Nfs(_) => format!("pods/{pod}/volumes/kubernetes.io~nfs/{name}"),
            VolumeBackend::San(SanSource::Iscsi(_)) => {
                format!("pods/{pod}/volumes/kubernetes.io~iscsi/{name}")
            }
            VolumeBackend::San(SanSource::FibreChannel(_)) => {
                format!("pods/{pod}/volumes/kubernetes.io~fc/{name}")
            }
            VolumeBackend::Flex(source) => {
                format!("pods/{pod}/volumes/{}/{name}", source.driver.replace('/', "~"))
            }
            _ => format!("pods/{pod}/volumes/kubernetes.io~local-volume/{name}"),
        })
    }

    /// Where a kubelet would mount the volume. To other programs, a local-path volume is a CSI volume.
    pub fn upstream_path(&self) -> PathBuf {
        let Self { pod, name, .. } = self;
        match self.source {
            VolumeBackend::LocalPath { .. } => {
                format!("pods/{pod}/volumes/kubernetes.io~csi/{name}/mount").into()
            }
            _ => self.target(),
        }
    }

    /// Whether two different volumes need the same place in a pod's directory.
    pub fn collides_with(&self, other: &Self) -> bool {
        self.upstream_path() == other.upstream_path() && self.id() != other.id()
    }

    pub fn has_mode(&self, mode: &str) -> bool {
        self.access_modes.iter().any(|own| own == mode)
    }
}

/// All mount records, by pod uid. Only one task at a time modifies a given pod's records.
#[derive(Default)]
pub(crate) struct MountRecords(Mutex<BTreeMap<String, Vec<MountRecord>>>);

impl MountRecords {
    /// Loads the mount records that the previous kubelet process persisted.
    pub fn load(&self, config: &NodeConfig) {
        let pods = config.data_dir.join("pods");
        for entry in or_log(fs::read_dir(&pods), &pods).into_iter().flatten().flatten() {
            let file = entry.path().join(FILE);
            let uid = entry.file_name().to_string_lossy().into_owned();
            match fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
                Ok(records) => drop(self.0.lock().insert(uid, records)),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(file = %file.display(), %error, "failed to load volume state")
                }
            }
        }
    }

    pub fn records_for_pod(&self, uid: &str) -> Vec<MountRecord> {
        self.0.lock().get(uid).cloned().unwrap_or_default()
    }

    pub fn get(&self, uid: &str, volume: &str) -> Option<MountRecord> {
        self.0.lock().get(uid)?.iter().find(|one| one.volume == volume).cloned()
    }

    pub fn filter(&self, wanted: impl Fn(&MountRecord) -> bool) -> Vec<MountRecord> {
        self.0.lock().values().flatten().filter(|one| wanted(one)).cloned().collect()
    }

    /// Returns the other mount records that refer to the same underlying volume.
    pub fn others_sharing_volume(&self, record: &MountRecord) -> Vec<MountRecord> {
        let id = record.id();
        self.filter(|one| (one.pod != record.pod || one.volume != record.volume) && one.id() == id)
    }

    /// Persists a mount record, if it has changed.
    pub async fn put(&self, config: &NodeConfig, record: &MountRecord) -> Result<()> {
        let mut records = self.records_for_pod(&record.pod);
        if records.contains(record) {
            return Ok(());
        }

        records.retain(|one| one.volume != record.volume);
        records.push(record.clone());

        let dir = config.pod_dir(&record.pod);
        let copy = records.clone();
        run_on_blocking_thread(move || write_mount_records(&dir, &copy))
            .await
            .context("cannot save the mount's state")?;
        self.0.lock().insert(record.pod.clone(), records);
        Ok(())
    }

    /// Removes a mount record. A failure to persist that, as on a full disk, is tolerated: a stale record
    /// only causes a repeated unmount.
    pub async fn remove(&self, config: &NodeConfig, record: &MountRecord) {
        let mut records = self.records_for_pod(&record.pod);
        records.retain(|one| one.volume != record.volume);

        let dir = config.pod_dir(&record.pod);
        let copy = records.clone();
        if let Err(error) = run_on_blocking_thread(move || write_mount_records(&dir, &copy)).await {
            tracing::warn!(volume = %record.name, "failed to persist volume state: {error:#}");
        }

        match records.is_empty() {
            true => self.0.lock().remove(&record.pod),
            false => self.0.lock().insert(record.pod.clone(), records),
        };
    }
}

fn write_mount_records(dir: &Path, records: &[MountRecord]) -> Result<()> {
    let path = dir.join(FILE);
    if records.is_empty() {
        return super::system::remove_file(&path);
    }

    fs::create_dir_all(dir)?;
    let new = path.with_extension("new");
    let mut options = fs::File::options();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(&serde_json::to_vec(records)?)?;
    file.sync_all()?;

    fs::rename(&new, &path)?;
    Ok(fs::File::open(dir)?.sync_all()?)
}
