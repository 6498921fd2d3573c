//! Walks the files of a volume: to apply `fsGroup` or a label, and to measure usage.
//!
//! Containers may change the tree meanwhile, so each entry is opened relative to its directory and
//! then used by descriptor. Symbolic links are not followed and other mounts are not entered.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags, Stat};
use rustix::io::Errno;

use super::system::run_on_blocking_thread;
use crate::runtime::pod::model::PodModel;
use crate::stdx::os::confined::{self, Links, Mounts};

/// Maximum directory depth; each level needs a file descriptor.
const DEPTH_MAX: usize = 256;
/// Maximum number of hard-linked inodes that are tracked to avoid counting them twice.
const LINKS_MAX: usize = 100_000;

/// Visits every entry in post-order, so `root` comes last.
pub(super) fn walk_post_order(
    root: &Path,
    visit: &mut dyn FnMut(BorrowedFd<'_>, &Stat) -> Result<()>,
) -> Result<()> {
    let listing = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;

    let mut open = vec![Dir::new(rustix::fs::open(root, listing, Mode::empty())?)?];
    while let Some(dir) = open.last_mut() {
        let Some(entry) = dir.read().transpose()? else {
            visit(dir.fd()?, &dir.stat()?)?;
            open.pop();
            continue;
        };

        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }

        let name = Path::new(OsStr::from_bytes(name.to_bytes()));
        let file = match confined::open(dir.fd()?, name, flags, Links::Refuse, Mounts::Refuse) {
            Err(Errno::NOENT | Errno::XDEV) => continue,
            file => file?,
        };

        let stat = rustix::fs::fstat(&file)?;
        if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
            ensure!(open.len() < DEPTH_MAX, "directories nest deeper than {DEPTH_MAX} levels");
            open.push(Dir::new(rustix::fs::openat(&file, ".", listing, Mode::empty())?)?);
        } else {
            visit(file.as_fd(), &stat)?;
        }
    }
    Ok(())
}

/// What a directory tree uses.
pub(crate) struct DiskUsage {
    pub bytes: u64,
    pub inodes: u64,
}

pub(crate) fn disk_usage(root: &Path) -> Result<DiskUsage> {
    if root.is_file() {
        return Ok(DiskUsage { bytes: root.metadata()?.len(), inodes: 1 });
    }

    let mut bytes = 0;
    let mut inodes = 0;
    let mut linked = HashSet::new();
    walk_post_order(root, &mut |_, stat| {
        if linked.contains(&stat.st_ino) {
            return Ok(());
        }

        let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        if is_file && stat.st_nlink > 1 && linked.len() < LINKS_MAX {
            linked.insert(stat.st_ino);
        }

        bytes += stat.st_blocks as u64 * 512;
        inodes += 1;
        Ok(())
    })?;
    Ok(DiskUsage { bytes, inodes })
}

/// Gives the pod's `fsGroup`, if it has one, access to all files below `root`.
pub(crate) async fn apply_fs_group(model: &PodModel, root: &Path) -> Result<()> {
    let Some(context) = &model.spec().security_context else { return Ok(()) };
    let Some(group) = context.fs_group else { return Ok(()) };
    let trust_root = context.fs_group_change_policy.as_deref() == Some("OnRootMismatch");

    let root = root.to_owned();
    let change =
        move || set_group_ownership(&root, u32::try_from(i32::try_from(group)?)?, trust_root);
    run_on_blocking_thread(change).await.context("applyFSGroup failed")
}

fn set_group_ownership(root: &Path, group: u32, trust_root: bool) -> Result<()> {
    let mask = |stat: &Stat| match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => 0o2770,
        FileType::Symlink => 0,
        _ => 0o660,
    };
    let is_set = |stat: &Stat| stat.st_gid == group && stat.st_mode & mask(stat) == mask(stat);
    if trust_root && is_set(&rustix::fs::stat(root)?) {
        return Ok(());
    }

    let change = |file: BorrowedFd<'_>, stat: &Stat| {
        rustix::fs::chownat(file, "", None, Some(Gid::from_raw(group)), AtFlags::EMPTY_PATH)?;
        if mask(stat) == 0 {
            return Ok(());
        }
        let mode = Mode::from_raw_mode(stat.st_mode & 0o7777 | mask(stat));
        rustix::fs::chmod(format!("/proc/self/fd/{}", file.as_raw_fd()), mode)
    };

    let mut last_error = None;
    walk_post_order(root, &mut |file, stat| {
        if !is_set(stat) {
            last_error = change(file, stat).err().or(last_error);
        }
        Ok(())
    })?;

    // As upstream, the pod starts even if `fsGroup` could not be applied. For example, NFS with
    // root_squash rejects every ownership change.
    if let Some(error) = last_error {
        tracing::warn!(path = %root.display(), %error, "failed to apply fsGroup to some files");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use super::*;

    #[test]
    fn fs_group_follows_its_policy_and_no_symbolic_link() {
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("volume"), dir.path().join("outside"));
        let file = root.join("a/file");
        fs::create_dir_all(root.join("a")).unwrap();
        let private = |path: &Path| {
            fs::write(path, "").unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o400)).unwrap();
        };
        private(&file);
        private(&outside);
        symlink(&outside, root.join("link")).unwrap();
        let own = rustix::process::getegid().as_raw();
        let group = if rustix::process::geteuid().is_root() { 2000 } else { own };
        let state = |path: &Path| path.metadata().map(|m| (m.gid(), m.mode() & 0o7770)).unwrap();
        set_group_ownership(&root, group, true).unwrap();
        assert_eq!([state(&root), state(&root.join("a"))], [(group, 0o2770); 2]);
        assert_eq!((state(&file), state(&outside)), ((group, 0o660), (own, 0o400)));
        private(&file);
        set_group_ownership(&root, group, true).unwrap();
        assert_eq!(state(&file).1, 0o400, "OnRootMismatch looks at the root only");
        set_group_ownership(&root, group, false).unwrap();
        assert_eq!(state(&file).1, 0o660);
    }

    #[test]
    fn usage_counts_hard_links_once_and_no_holes() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        fs::write(path("a"), (0..1 << 16).map(|_| rand::random()).collect::<Vec<u8>>()).unwrap();
        fs::hard_link(path("a"), path("b")).unwrap();
        fs::File::create(path("sparse")).unwrap().set_len(1 << 30).unwrap();
        let DiskUsage { bytes, inodes } = disk_usage(dir.path()).unwrap();
        assert_eq!((bytes >> 16, inodes), (1, 3));
    }
}
