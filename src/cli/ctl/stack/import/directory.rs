//! Finds out whether a container of any runtime uses a directory of this host.

use std::path::Path;

use anyhow::{Context as _, Result, bail};

use crate::stdx::os::mounts;

/// Fails if a process has the directory, or a part of it, mounted. Stopping k3s leaves its containers
/// running, so this is easy to miss. `directory` is a canonical path.
pub(super) fn ensure_unused(directory: &Path) -> Result<()> {
    let own = mounts::own()?;
    let containing = own.iter().filter(|mount| directory.starts_with(&mount.point));
    let containing = containing.max_by_key(|mount| mount.point.as_os_str().len());
    let containing = containing.context("cannot find the directory's file system")?;
    let in_file_system = containing.root.join(directory.strip_prefix(&containing.point)?);

    for process in std::fs::read_dir("/proc")? {
        // Not every entry is a process, and a process can end meanwhile.
        let process = process?;
        let Ok(mounts) = mounts::of_process(&process.path()) else { continue };

        let is_used = mounts.iter().any(|mount| {
            mount.device == containing.device
                && mount.root.starts_with(&in_file_system)
                && !own.contains(mount)
        });
        if is_used {
            bail!(
                "{} is in use by the container of process {}; first stop its pod, or run \
                 k3s-killall.sh",
                directory.display(),
                process.file_name().display()
            );
        }
    }
    Ok(())
}
