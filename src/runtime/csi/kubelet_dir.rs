//! Shows the node's directory at `/var/lib/kubelet`, where drivers' manifests expect it.
//!
//! It is a shared bind mount, made when the first pod asks for a host path there. What a driver
//! mounts below it propagates to the node's directory, and from there into containers.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rustix::mount::{MountPropagationFlags, UnmountFlags};

use crate::runtime::pod::model::Model;
use crate::runtime::volumes::host;

pub(crate) const PATH: &str = "/var/lib/kubelet";
/// Below the node's directory: drivers' sockets and staged volumes.
pub(super) const PLUGINS: &str = "plugins";
/// Below the node's directory: registration sockets.
pub(super) const REGISTRY: &str = "plugins_registry";

/// Whether [`PATH`] is this node's directory.
pub(crate) fn shows(node_dir: &Path) -> bool {
    let identity = |path: &Path| path.metadata().map(|found| (found.dev(), found.ino())).ok();
    identity(node_dir).is_some_and(|own| identity(Path::new(PATH)) == Some(own))
}

/// Makes the mount if the pod needs it.
pub(crate) fn provide(node_dir: &Path, model: &Model) -> Result<()> {
    static MOUNTING: Mutex<()> = Mutex::new(());
    let sources = model.spec().volumes.iter().flatten().filter_map(|one| one.host_path.as_ref());
    let paths = sources.filter_map(|source| Path::new(&source.path).strip_prefix(PATH).ok());
    let paths: Vec<&Path> = paths.collect();
    if paths.is_empty() {
        return Ok(());
    }
    let _lock = MOUNTING.lock();
    if shows(node_dir) {
        return Ok(());
    }
    fs::create_dir_all(PATH).with_context(|| format!("cannot create {PATH}"))?;
    if fs::read_dir(PATH)?.next().is_some() {
        // It may be another kubelet's. Only a driver cannot work with that.
        ensure!(
            !paths.iter().any(|path| path.starts_with(REGISTRY)),
            "{PATH} holds files that are not this node's: move them away, or set the CSI \
             driver's kubelet directory to {}",
            node_dir.display()
        );
        return Ok(());
    }
    bind(node_dir).with_context(|| format!("cannot mount {} on {PATH}", node_dir.display()))
}

fn bind(node_dir: &Path) -> Result<()> {
    let (node_dir, points) = (node_dir.canonicalize()?, host::mount_points()?);
    for name in [PLUGINS, REGISTRY] {
        fs::create_dir_all(node_dir.join(name))?;
    }
    // systemd has made it shared already; other init systems have not.
    let holder = node_dir.ancestors().find(|dir| points.iter().any(|point| point == dir));
    rustix::mount::mount_change(holder.unwrap_or(Path::new("/")), MountPropagationFlags::SHARED)?;
    Ok(rustix::mount::mount_bind_recursive(&node_dir, PATH)?)
}

/// Whether [`remove`] has something to do.
pub(crate) fn is_mounted(node_dir: &Path) -> bool {
    shows(node_dir) && host::mount_points().is_ok_and(|points| points.contains(&PATH.into()))
}

/// Removes the mount, if it is this node's.
pub(crate) fn remove(node_dir: &Path) -> std::io::Result<()> {
    if is_mounted(node_dir) {
        rustix::mount::unmount(PATH, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
        // It stays if it is a mount point of the user's, too.
        fs::remove_dir(PATH).ok();
    }
    Ok(())
}
