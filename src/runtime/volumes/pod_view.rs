//! Shows a node-local PVC in its pod's directory, where backup tools look for it.
//!
//! The view is a bind mount that only other programs use. Containers, copies and measurements use the data's
//! own path, so a view can come and go under a running pod. It exposes no data to deletion, because every
//! release removes a pod's directory with [`super::host::remove`], which unmounts first and enters no mount.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::record::{MountRecord, VolumeBackend};
use super::system::{self, run_on_blocking_thread};
use crate::runtime::Kubelet;
use crate::stdx::os::{files, mounts};

/// Returns the place of a mounted volume's view, if it needs one.
fn place(kubelet: &Kubelet, record: &MountRecord) -> Option<PathBuf> {
    let place = record.upstream_path();
    let is_node_local =
        matches!(record.source, VolumeBackend::Local(_) | VolumeBackend::LocalPath { .. });
    if !is_node_local || record.block || record.state.path.as_ref()?.ends_with(&place) {
        return None;
    }

    // Earlier releases started a pod whose inline CSI volume has this place.
    let of_pod = kubelet.volumes.records.records_for_pod(&record.pod);
    let is_taken = of_pod.iter().any(|other| other.collides_with(record));
    (!is_taken).then(|| kubelet.config.data_dir.join(place))
}

/// Makes the view show `data`, also if that directory was replaced since the last call.
pub(super) async fn show(kubelet: &Kubelet, record: &MountRecord, data: &Path) -> Result<()> {
    // The kubelet runs as root, but other users of this library may not.
    let may_mount = rustix::process::geteuid().is_root();
    let Some(view) = place(kubelet, record).filter(|_| may_mount) else { return Ok(()) };
    let data = data.to_owned();

    run_on_blocking_thread(move || {
        if files::is_same_file(&data, &view) {
            return Ok(());
        }

        // A volume may be open to all users, and rely on its parent to keep those of the host out.
        let parent = view.parent().context("the view has no parent directory")?;
        fs::create_dir_all(parent)?;
        fs::set_permissions(parent, fs::Permissions::from_mode(0o750))?;

        mounts::bind_isolated(&data, &view)
            .with_context(|| format!("cannot mount {} on {}", data.display(), view.display()))
    })
    .await
}

/// Removes the view, which would keep the data's disk or loop device busy.
pub(super) async fn hide(kubelet: &Kubelet, record: &MountRecord) -> Result<()> {
    let Some(view) = place(kubelet, record) else { return Ok(()) };
    system::unmount(&view).await
}
