//! Mounts the file systems of volumes in memory, and keeps their files out of the host's swap.
//!
//! A tmpfs has the option `noswap` from Linux 6.4. Before that, secrets get a ramfs, which never swaps. An
//! emptyDir cannot: containers write to it, and a ramfs has no size limit.

use std::ffi::CString;
use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use rustix::io::{Errno, Result};
use rustix::mount::MountFlags;

use crate::object::container_settings::TmpfsAccess;
use crate::stdx::os::selinux;

/// What a volume in memory holds.
#[derive(Clone, Copy)]
pub(super) enum Contents {
    /// Files that the node writes, and containers only read.
    Secrets,
    /// Whatever containers write. Without a limit, the kernel allows half of the host's memory.
    Scratch { bytes_max: Option<i64> },
}

pub(super) fn mount(path: &Path, contents: Contents) -> Result<()> {
    mount_with(contents, &mut |kind, options| {
        let options = CString::new(options).map_err(|_| Errno::INVAL)?;
        rustix::mount::mount(kind, path, kind, MountFlags::empty(), Some(options.as_c_str()))
    })
}

/// Gives a mounted volume the flags that the annotation `list` has for it. Containers' mounts inherit them.
pub(super) fn restrict(path: &Path, volume: &str, list: &str) -> Result<()> {
    match flags_of(volume, list) {
        flags if flags.is_empty() => Ok(()),
        flags => rustix::mount::mount_remount(path, flags | MountFlags::BIND, ""),
    }
}

pub(super) fn set_access(path: &Path, access: TmpfsAccess) -> std::io::Result<()> {
    chown(path, access.uid, access.gid)?;
    match access.mode {
        Some(mode) => std::fs::set_permissions(path, Permissions::from_mode(mode)),
        None => Ok(()),
    }
}

fn flags_of(volume: &str, list: &str) -> MountFlags {
    let own = list.split(',').filter_map(|entry| entry.strip_prefix(volume)?.strip_prefix('='));
    MountFlags::from_iter(own.filter_map(|flag| match flag {
        "noexec" => Some(MountFlags::NOEXEC),
        "nosuid" => Some(MountFlags::NOSUID),
        "nodev" => Some(MountFlags::NODEV),
        _ => None,
    }))
}

/// Mounts a tmpfs or a ramfs that suits `contents`. `mount` takes a file system's type and its options.
fn mount_with(contents: Contents, mount: &mut dyn FnMut(&str, &str) -> Result<()>) -> Result<()> {
    let options = match contents {
        Contents::Scratch { bytes_max: Some(bytes) } => format!("mode=1777,size={bytes}"),
        _ => "mode=1777".to_owned(),
    };

    // Distributions backport the option, so the kernel's version does not tell.
    match mount("tmpfs", &format!("{options},noswap")) {
        Err(Errno::INVAL) => {}
        result => return result,
    }

    match contents {
        Contents::Scratch { .. } => mount("tmpfs", &options),
        // The files of a ramfs cannot be labelled one by one.
        Contents::Secrets if selinux::is_enabled() => {
            mount("ramfs", &format!("{options},context={}", selinux::SHARED_LABEL))
        }
        Contents::Secrets => mount("ramfs", &options),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounted(contents: Contents, has_noswap: bool) -> String {
        let mut last = String::new();
        let result = mount_with(contents, &mut |kind, options| {
            last = format!("{kind} {options}");
            if options.contains("noswap") && !has_noswap { Err(Errno::INVAL) } else { Ok(()) }
        });

        assert_eq!(result, Ok(()));
        last
    }

    #[test]
    fn a_volume_gets_only_its_own_flags() {
        let list = "tmp=noexec,tmp2=nodev,tmp=nosuid";
        assert_eq!(flags_of("tmp", list), MountFlags::NOEXEC | MountFlags::NOSUID);
        assert!(flags_of("run", list).is_empty());
    }

    #[test]
    fn on_any_kernel_secrets_do_not_swap_and_scratch_space_is_limited() {
        assert_eq!(mounted(Contents::Secrets, true), "tmpfs mode=1777,noswap");
        assert!(mounted(Contents::Secrets, false).starts_with("ramfs "));

        let scratch = Contents::Scratch { bytes_max: Some(8192) };
        assert_eq!(mounted(scratch, true), "tmpfs mode=1777,size=8192,noswap");
        assert_eq!(mounted(scratch, false), "tmpfs mode=1777,size=8192");
    }
}
