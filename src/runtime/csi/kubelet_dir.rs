//! Bind-mounts the kubelet's root directory at `/var/lib/kubelet`, where CSI driver manifests expect it.
//!
//! The mount has shared propagation, and is created when the first pod uses a hostPath under it. A
//! driver's mounts below it propagate to the kubelet's root directory, and from there into containers.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rustix::mount::{MountPropagationFlags, UnmountFlags};

use crate::runtime::pod::model::PodModel;
use crate::runtime::volumes::host;

pub(crate) const PATH: &str = "/var/lib/kubelet";
/// The subdirectory of the kubelet's root that holds CSI driver sockets and staged volumes.
pub(super) const PLUGINS: &str = "plugins";
/// The subdirectory of the kubelet's root that holds plugin registration sockets.
pub(super) const REGISTRY: &str = "plugins_registry";

/// Whether `/var/lib/kubelet` and `node_dir` are the same directory (same device and inode).
pub(crate) fn is_node_dir(node_dir: &Path) -> bool {
    let identity = |path: &Path| path.metadata().map(|found| (found.dev(), found.ino())).ok();
    identity(node_dir).is_some_and(|own| identity(Path::new(PATH)) == Some(own))
}

/// Bind-mounts the kubelet's root directory at `/var/lib/kubelet` if the pod has a hostPath volume under
/// that path.
pub(crate) fn ensure_mounted(node_dir: &Path, model: &PodModel) -> Result<()> {
    static MOUNTING: Mutex<()> = Mutex::new(());

    let sources = model.spec().volumes.iter().flatten().filter_map(|one| one.host_path.as_ref());
    let paths = sources.filter_map(|source| Path::new(&source.path).strip_prefix(PATH).ok());
    let paths: Vec<&Path> = paths.collect();
    if paths.is_empty() {
        return Ok(());
    }

    let _lock = MOUNTING.lock();
    if is_node_dir(node_dir) {
        return Ok(());
    }

    fs::create_dir_all(PATH).with_context(|| format!("cannot create {PATH}"))?;
    if fs::read_dir(PATH)?.next().is_some() {
        // `/var/lib/kubelet` may belong to another kubelet. That is an error only for CSI drivers and device
        // plugins.
        ensure!(
            !paths
                .iter()
                .any(|path| path.starts_with(REGISTRY) || path.starts_with("device-plugins")),
            "{PATH} holds files that are not this node's: move them away, or set the CSI \
             driver's or device plugin's kubelet directory to {}",
            node_dir.display()
        );
        return Ok(());
    }

    create_bind_mount(node_dir)
        .with_context(|| format!("cannot mount {} on {PATH}", node_dir.display()))
}

fn create_bind_mount(node_dir: &Path) -> Result<()> {
    let node_dir = node_dir.canonicalize()?;
    let points = host::mount_points()?;
    for name in [PLUGINS, REGISTRY] {
        fs::create_dir_all(node_dir.join(name))?;
    }

    // Give the parent mount shared propagation. systemd does so already; other init systems do not.
    let parent_mount = node_dir.ancestors().find(|dir| points.iter().any(|point| point == dir));
    rustix::mount::mount_change(
        parent_mount.unwrap_or(Path::new("/")),
        MountPropagationFlags::SHARED,
    )?;

    Ok(rustix::mount::mount_bind_recursive(&node_dir, PATH)?)
}

/// Whether `node_dir` is bind-mounted at `/var/lib/kubelet`.
pub(crate) fn is_mounted(node_dir: &Path) -> bool {
    is_node_dir(node_dir) && host::mount_points().is_ok_and(|points| points.contains(&PATH.into()))
}

/// Unmounts `/var/lib/kubelet` if it is a bind mount of `node_dir`.
pub(crate) fn remove(node_dir: &Path) -> std::io::Result<()> {
    if is_mounted(node_dir) {
        rustix::mount::unmount(PATH, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
        // Removing the mount point fails harmlessly if the user has also mounted something there.
        fs::remove_dir(PATH).ok();
    }
    Ok(())
}
