//! Finds the anonymous volumes that hold data which was meant for a PVC.
//!
//! In a container that release 0.3.0 created, an image's `VOLUME` covers a part of the PVC that is mounted
//! above it. Such a volume may hold the only copy of a database, so it is not removed with its container.
//! The node moves that data into the PVC, unless the pod was deleted while clusterd was not running.

use std::path::Path;

use bollard::models::{ContainerInspectResponse, MountPoint};

use crate::runtime::engine::MOVED_NOTE;

/// The source of a PVC's mount has one of these directories in its path. A `subPath` may be of any volume.
const CLAIM_DIRECTORIES: [&str; 7] = [
    "kubernetes.io~csi",
    "kubernetes.io~fc",
    "kubernetes.io~iscsi",
    "kubernetes.io~local-volume",
    "kubernetes.io~nfs",
    "storage",
    "volume-subpaths",
];

/// Whether a container's volumes must outlast it. If so, the log says where they are.
pub(super) fn must_be_kept(container: &ContainerInspectResponse) -> bool {
    let mut kept = covering_claims(container.mounts.as_deref().unwrap_or_default());
    kept.retain(|volume| !path(&volume.source).join(MOVED_NOTE).exists());
    for volume in &kept {
        tracing::warn!(
            container = container.name,
            directory = volume.destination,
            volume = volume.name,
            "keeping a Docker volume that has hidden a part of a PVC; `clusterd ctl volume import` rescues its data"
        );
    }
    !kept.is_empty()
}

/// Returns the volumes that lie below a writable mount of a PVC. All our own mounts are binds, without a
/// name.
fn covering_claims(mounts: &[MountPoint]) -> Vec<&MountPoint> {
    let is_claim = |mount: &MountPoint| {
        let mut names = path(&mount.source).iter();
        mount.name.is_none()
            && mount.rw == Some(true)
            && names.any(|name| CLAIM_DIRECTORIES.iter().any(|known| name == *known))
    };
    let covers_claim = |volume: &MountPoint| {
        mounts.iter().any(|outer| {
            is_claim(outer) && path(&volume.destination).starts_with(path(&outer.destination))
        })
    };

    mounts.iter().filter(|mount| mount.name.is_some() && covers_claim(mount)).collect()
}

fn path(text: &Option<String>) -> &Path {
    Path::new(text.as_deref().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_volume_on_top_of_a_writable_pvc_is_kept() {
        let mounts = json!([
            {"Source": "/volumes/kubernetes.io~local-volume/a", "Destination": "/db", "RW": true},
            {"Source": "/volumes/kubernetes.io~nfs/b", "Destination": "/shared", "RW": false},
            {"Source": "/volumes/kubernetes.io~empty-dir/c", "Destination": "/tmp", "RW": true},
            {"Name": "kept", "Destination": "/db/data"},
            {"Name": "beside", "Destination": "/db2"},
            {"Name": "read-only", "Destination": "/shared/data"},
            {"Name": "temporary", "Destination": "/tmp/data"},
        ]);
        let mounts: Vec<MountPoint> = serde_json::from_value(mounts).unwrap();

        assert_eq!(covering_claims(&mounts), [&mounts[3]]);
    }
}
