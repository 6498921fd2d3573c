//! Finds the pods whose volumes depend on a server or on another process.
//!
//! runc mounts the volumes while the shim is locked, and a file system that has lost its server may not even
//! let runc be killed. Such a pod therefore shares no shim.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::reconcile::Object;
use crate::runtime::pod::model::PodModel;
use crate::runtime::volumes::record::{MountRecords, VolumeBackend};
use crate::stdx::tasks::blocking::spawn_blocking;

/// A file system that takes longer to tell its type counts as remote.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// The magic numbers of the file systems that have a server, as `statfs` reports them.
const REMOTE_FILE_SYSTEMS: [u32; 11] = [
    0x0000_0187, // autofs
    0x0000_6969, // NFS
    0x00c3_6400, // CephFS
    0x0102_1997, // 9P
    0x0116_1970, // GFS2
    0x0bd0_0bd0, // Lustre
    0x6573_5546, // FUSE
    0x6b41_4653, // AFS
    0x7461_636f, // OCFS2
    0xfe53_4d42, // SMB 2 and 3
    0xff53_4d42, // CIFS
];

/// Whether a pod has a volume of NFS, a SAN or a driver, or a path of the host on a remote file system. The
/// pod's PVCs must have been mounted.
pub(in crate::runtime) async fn has_network_volume(
    model: &PodModel,
    records: &MountRecords,
) -> bool {
    let volumes = model.spec().volumes.iter().flatten();
    let host_paths = volumes.filter_map(|volume| volume.host_path.as_ref());
    let mut paths: Vec<PathBuf> = host_paths.map(|source| PathBuf::from(&source.path)).collect();

    for record in records.records_for_pod(model.pod.uid()) {
        match record.source {
            VolumeBackend::HostPath(_)
            | VolumeBackend::Local(_)
            | VolumeBackend::LocalPath { .. } => paths.extend(record.state.path),
            VolumeBackend::Nfs(_)
            | VolumeBackend::Csi(_)
            | VolumeBackend::San(_)
            | VolumeBackend::Flex(_) => return true,
        }
    }
    if paths.is_empty() {
        return false;
    }

    let search = spawn_blocking(move || paths.iter().any(|path| is_remote(path)));
    !matches!(tokio::time::timeout(ANSWER_TIME_MAX, search).await, Ok(Ok(false)))
}

/// A path that is missing will be created on the file system of its nearest ancestor.
fn is_remote(path: &Path) -> bool {
    let found = path.ancestors().find_map(|path| rustix::fs::statfs(path).ok());
    found.is_some_and(|found| REMOTE_FILE_SYSTEMS.contains(&(found.f_type as u32)))
}
