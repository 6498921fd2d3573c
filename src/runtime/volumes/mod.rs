//! Sets up and tears down pod volumes.
//!
//! [`content`] computes the files of configMap, secret, projected and downwardAPI volumes, and [`atomic`]
//! writes them. [`host`] handles hostPath, emptyDir and subPath. PVCs, NFS and CSI volumes may wait for
//! other systems, so the async `manager` handles them. `data_guard` keeps containers off a node-local
//! volume whose data is missing, and `lineage_guard` off one whose data is outdated. `copies` backs up,
//! restores and moves local-path volumes, and `pool` gives them a file system with snapshots.

pub mod atomic;
pub(super) mod attachment;
mod builtin;
pub(crate) mod content;
pub(crate) mod copies;
pub(crate) mod credentials;
mod data_checks;
mod data_guard;
mod deletion;
mod disk_failure;
mod expand;
mod flex;
pub mod host;
mod huge_pages;
mod lineage_guard;
mod local_path;
pub(crate) mod manager;
mod memory;
mod mounter;
mod plain;
mod pod_view;
pub(crate) mod pool;
mod presence;
pub(crate) mod record;
pub(crate) mod resolve;
mod san;
pub(crate) mod selinux;
pub(super) mod stack;
pub(super) mod state;
pub(crate) mod system;
pub(crate) mod tree;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1 as core;

use self::content::ContentError;
use self::host::HostError;
use super::cgroups::CgroupLimits;
use super::pod::env::Snapshot;
use super::pod::model::PodModel;
use crate::object::annotations::{MOUNT_FLAGS, NO_CREATE};
use crate::object::container_settings::ContainerSettings;
use crate::object::csi_migration::Plugin;
use crate::reconcile::Object;
use crate::stdx::budget::{Charge, Exceeded, MIB, Resource};

/// The limit of the files that are written for one pod. Those of Secrets stay in the host's memory.
const POD_BYTES_MAX: usize = 64 * MIB;
/// A file takes at least one page.
const FILE_BYTES_MIN: usize = 4096;
/// More than a whole ConfigMap or Secret.
const ORDINARY_VOLUME_BYTES_MAX: usize = 2 * MIB;
/// A volume that fails is not charged, so this limits the work on such volumes.
const FAILED_VOLUMES_MAX: usize = 4;
/// Held while a larger volume is in memory, because the replicas of a workload are set up at the same time.
static LARGE_VOLUME_TURN: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// The directory of `local-path` volumes, in the data directory.
pub(crate) const STORAGE: &str = "storage";

/// The directory of a pod's image volumes, in the pod's directory.
pub(crate) const IMAGE_VOLUMES: &str = "volumes/kubernetes.io~image";

/// The host paths of a pod's prepared volumes, by volume name.
pub type Volumes = BTreeMap<String, PathBuf>;

/// A volume could not be set up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("MountVolume.SetUp failed for volume \"{volume}\" : {reason}")]
pub struct VolumeError {
    /// The volume's name.
    pub volume: String,
    /// The cause, in upstream's wording where there is one.
    pub reason: String,
}

/// The cause of a [`VolumeError`].
#[derive(Debug, thiserror::Error)]
enum SetUpError {
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Content(#[from] ContentError),
    #[error(transparent)]
    HugePages(#[from] huge_pages::HugePagesError),
    #[error("the pod is too large: {0}")]
    PodTooLarge(Exceeded),
    #[error("{0} does not exist, and create_host_path is false")]
    NoHostPath(String),
    #[error("cannot mount a tmpfs: {0}")]
    Tmpfs(HostError),
    #[error(transparent)]
    FileTable(#[from] plain::InvalidTable),
    #[error(transparent)]
    Write(#[from] std::io::Error),
}

/// Service account tokens, pod certificates and trust bundles, by projected volume name and path.
pub type Tokens = BTreeMap<(String, String), String>;

/// Returns a volume's directory within the pod's directory, using upstream's plugin names.
pub(super) fn volume_dir(pod_dir: &Path, volume: &core::Volume) -> PathBuf {
    let plugin = if volume.config_map.is_some() {
        "kubernetes.io~configmap"
    } else if volume.secret.is_some() {
        "kubernetes.io~secret"
    } else if volume.projected.is_some() {
        "kubernetes.io~projected"
    } else if volume.downward_api.is_some() {
        "kubernetes.io~downward-api"
    } else {
        "kubernetes.io~empty-dir"
    };
    pod_dir.join("volumes").join(plugin).join(&volume.name)
}

/// Sets up or refreshes a pod's volumes, except PVCs, NFS, CSI and image volumes. It does blocking I/O
/// and is idempotent.
pub fn prepare(
    pod_dir: &Path,
    model: &PodModel,
    snapshot: &Snapshot,
    tokens: &Tokens,
) -> Result<Volumes, VolumeError> {
    let mut volumes = Volumes::new();
    prepare_into(&mut volumes, pod_dir, model, snapshot, tokens)?;
    Ok(volumes)
}

/// Like [`prepare`]. After a failure, `volumes` has those that are up to date nevertheless.
pub(super) fn prepare_into(
    volumes: &mut Volumes,
    pod_dir: &Path,
    model: &PodModel,
    snapshot: &Snapshot,
    tokens: &Tokens,
) -> Result<(), VolumeError> {
    let mut charge = Charge::standalone(Resource::Bytes("files in all volumes"), POD_BYTES_MAX);
    // A missing object must not keep renewed tokens and certificates out of the other volumes.
    let mut failures = Vec::new();

    let is_prepared_here = |volume: &&core::Volume| !is_managed(volume) && volume.image.is_none();
    for volume in model.spec().volumes.iter().flatten().filter(is_prepared_here) {
        let name = volume.name.clone();
        match prepare_volume(pod_dir, model, volume, snapshot, tokens, &mut charge) {
            Ok(path) => {
                volumes.insert(name, path);
            }
            Err(error) => failures.push(VolumeError { volume: name, reason: error.to_string() }),
        }

        if failures.len() >= FAILED_VOLUMES_MAX {
            break;
        }
    }
    failures.into_iter().next().map_or(Ok(()), Err)
}

/// Replaces the files of a directory that must not reach the disk.
pub(super) fn write_in_memory(dir: &Path, files: &content::Files) -> Result<(), HostError> {
    host::keep_in_memory(dir, None)?;
    Ok(atomic::write(dir, files, &atomic::Owner::default())?)
}

fn prepare_volume(
    pod_dir: &Path,
    model: &PodModel,
    volume: &core::Volume,
    snapshot: &Snapshot,
    tokens: &Tokens,
    charge: &mut Charge,
) -> Result<PathBuf, SetUpError> {
    if let Some(source) = &volume.host_path {
        // A directory must not take the place of a device that is unplugged.
        if model.is_device_volume(&volume.name) {
            return Ok(PathBuf::from(&source.path));
        }
        let mut flags = model.pod.annotation(MOUNT_FLAGS).unwrap_or("").split(',');
        if flags.any(|flag| flag.split_once('=') == Some((&volume.name, NO_CREATE)))
            && !Path::new(&source.path).try_exists()?
        {
            return Err(SetUpError::NoHostPath(source.path.clone()));
        }
        return Ok(host::set_up_host_path(source)?);
    }

    let path = volume_dir(pod_dir, volume);
    let group = model.spec().security_context.as_ref().and_then(|context| context.fs_group);
    if let Some(source) = &volume.empty_dir {
        match source.medium.as_deref() {
            Some(medium) if medium.starts_with(huge_pages::MEDIUM) => {
                huge_pages::set_up(&path, model, medium, group)?;
            }
            Some("Memory") => {
                let is_new = !host::is_mount_point(&path)?;
                host::set_up_empty_dir(&path, source, group, pod_memory(model, snapshot))?;
                apply_tmpfs_options(&path, model, &volume.name, is_new)?;
            }
            _ => host::set_up_empty_dir(&path, source, group, None)?,
        }
        return Ok(path);
    }

    let ordinary =
        content::files_within(ORDINARY_VOLUME_BYTES_MAX, model, volume, snapshot, tokens);
    let _turn = ordinary.is_err().then(|| LARGE_VOLUME_TURN.lock());
    let files = ordinary.or_else(|_| {
        content::files_within(content::VOLUME_BYTES_MAX, model, volume, snapshot, tokens)
    })?;

    let bytes = files.values().map(|file| file.bytes.len().max(FILE_BYTES_MIN)).sum();
    charge.add(bytes).map_err(SetUpError::PodTooLarge)?;
    if volume.secret.is_some() || volume.projected.is_some() {
        host::keep_in_memory(&path, group).map_err(SetUpError::Tmpfs)?;
    }

    if let Some(table) = plain::table(model, volume, &path)? {
        plain::write(&path, &files, &table)?;
        return Ok(path);
    }
    let owner = atomic::Owner { user: content::token_user(model), group };
    atomic::write(&path, &files, &owner)?;
    Ok(path)
}

/// Only a new tmpfs gets its owner and mode, because a container may have changed them since.
fn apply_tmpfs_options(
    path: &Path,
    model: &PodModel,
    volume: &str,
    is_new: bool,
) -> Result<(), HostError> {
    if let Some(access) = ContainerSettings::of(&model.pod).tmpfs.get(volume)
        && is_new
    {
        memory::set_access(path, *access)?;
    }

    let flags = model.pod.annotation(MOUNT_FLAGS).unwrap_or("");
    memory::restrict(path, volume, flags).map_err(|errno| HostError::Io(errno.into()))
}

/// Returns the most memory that the pod can use: its own limit, or that of all pods on the node.
fn pod_memory(model: &PodModel, snapshot: &Snapshot) -> Option<i64> {
    let allocatable = snapshot.node.allocatable.get("memory").map(|memory| memory.units());
    CgroupLimits::for_pod(model, None).memory.into_iter().chain(allocatable).min()
}

/// Unmounts everything below a pod's directory, then removes the directory.
pub fn clean(pod_dir: &Path) -> std::io::Result<()> {
    // The kubelet never creates a pod directory as a symlink, so a symlink's target must not be removed.
    match pod_dir.is_symlink() {
        true => std::fs::remove_file(pod_dir),
        false => host::remove(pod_dir),
    }
}

/// Whether the volume manager handles this volume: a PVC, or storage outside the node.
pub(crate) fn is_managed(volume: &core::Volume) -> bool {
    volume.persistent_volume_claim.is_some()
        || volume.ephemeral.is_some()
        || volume.nfs.is_some()
        || volume.iscsi.is_some()
        || volume.fc.is_some()
        || volume.csi.is_some()
        || volume.flex_volume.is_some()
        || Plugin::of_inline(volume).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clean_does_not_follow_a_symlinked_pod_directory() {
        let dir = tempfile::tempdir().unwrap();
        let (user_data, link) = (dir.path().join("theirs"), dir.path().join("pod"));
        std::fs::create_dir(&user_data).unwrap();
        std::os::unix::fs::symlink(&user_data, &link).unwrap();
        clean(&link).unwrap();
        assert!(user_data.exists() && !link.is_symlink());
        clean(&link).unwrap();
    }
}
