//! Gives a sandbox's network namespace a name in `/var/run/netns`, as containerd does.
//!
//! Plug-ins' agents mount that directory, and look a pod up by the last part of `CNI_NETNS`. A pin exists
//! only while its attachment has a record. It keeps the namespace for DEL after the sandbox has exited.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::mount::MountPropagationFlags;

use crate::stdx::os::mounts;

const DIRECTORY: &str = "/var/run/netns";

pub(super) fn path(attachment_id: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("clusterd-{attachment_id}"))
}

/// Creates the pin of an attachment's network namespace. Blocks.
pub(super) fn create(attachment_id: &str, namespace: &Path) -> anyhow::Result<()> {
    let pin = path(attachment_id);

    share_directory()
        .and_then(|()| fs::write(&pin, ""))
        .and_then(|()| rustix::mount::mount_bind(namespace, &pin).map_err(io::Error::from))
        .with_context(|| format!("cannot mount the pod's network namespace on {}", pin.display()))
}

/// Makes the directory a shared mount point. Otherwise the first `ip netns add` does, and without systemd's
/// shared `/run`, the pins that it covers could not be removed.
fn share_directory() -> io::Result<()> {
    static MOUNTING: Mutex<()> = Mutex::new(());
    let _lock = MOUNTING.lock();

    fs::create_dir_all(DIRECTORY)?;
    match rustix::mount::mount_change(DIRECTORY, MountPropagationFlags::SHARED) {
        Err(Errno::INVAL) => rustix::mount::mount_bind_recursive(DIRECTORY, DIRECTORY)?,
        changed => return Ok(changed?),
    }

    Ok(rustix::mount::mount_change(DIRECTORY, MountPropagationFlags::SHARED)?)
}

/// Removes an attachment's pin. A failure is only logged, so that the pod can still be deleted. Blocks.
pub(super) fn remove(attachment_id: &str) {
    let pin = path(attachment_id);

    if let Err(error) = mounts::detach_all(&pin).and_then(|()| fs::remove_file(&pin))
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(path = %pin.display(), %error, "failed to remove a pod's network namespace");
    }
}
