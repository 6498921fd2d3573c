//! Looks for the data of a node-local volume on the host.
//!
//! A directory with files holds data, however they got there, so any tool can restore a volume. An empty
//! directory is ambiguous: pods may have left it empty, or it may stand where the data should be, as the
//! mount point of an absent disk does. An extended attribute tells the two apart. It marks the directory
//! while pods use it, and afterwards only if they left it empty. A marker file would not do, because
//! databases refuse to initialize a directory that is not empty.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::local_path::Volume;
use super::record::{MountRecord, VolumeBackend};
use super::system::{self, run_on_blocking_thread};
use super::{builtin, disk_failure};
use crate::model::local_path;
use crate::runtime::Kubelet;

/// The extended attribute of a directory that may be empty.
const MAY_BE_EMPTY: &str = "user.clusterd.may-be-empty";
/// The same for a user's own directory, which stays untouched. The attribute is on the link to it.
const LINK_MAY_BE_EMPTY: &str = "trusted.clusterd.may-be-empty";

/// What a node finds in a volume's place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contents {
    /// Data, or a directory that pods have left empty.
    Intact,
    /// An empty directory that pods have not left so, or a device without a file system.
    Empty,
    Absent,
}

/// Where a node-local volume keeps its data.
#[derive(Clone)]
pub(super) struct Location {
    /// A directory, a file or a device.
    pub path: PathBuf,
    /// Where the node mounts `path`, if that holds a file system.
    mount_point: PathBuf,
}

impl Location {
    /// Returns `None` for network and CSI volumes, whose mount fails without their storage, and for raw
    /// block devices, whose content has no meaning to the node.
    pub fn of(kubelet: &Kubelet, record: &MountRecord) -> Option<Self> {
        let mut mount_point = kubelet.config.data_dir.join(record.target());
        let path = match &record.source {
            VolumeBackend::HostPath(source) => PathBuf::from(&source.path),
            VolumeBackend::Local(source) if !record.block => PathBuf::from(&source.path),
            VolumeBackend::LocalPath { handle, enforce_size: false } => {
                Volume::new(kubelet, handle).directory
            }
            VolumeBackend::LocalPath { handle, enforce_size: true } => {
                let volume = Volume::new(kubelet, handle);
                mount_point = volume.mount_point;
                volume.image
            }
            VolumeBackend::Local(_)
            | VolumeBackend::Nfs(_)
            | VolumeBackend::San(_)
            | VolumeBackend::Flex(_)
            | VolumeBackend::Csi(_) => return None,
        };

        Some(Self { path, mount_point })
    }

    pub async fn inspect(&self, record: &MountRecord) -> Result<Contents> {
        let path = self.path.clone();
        let found = run_on_blocking_thread(move || Ok(inspect_path(&path)?)).await;
        let found = found.with_context(|| format!("cannot read {}", self.path.display()))?;

        let is_local = matches!(record.source, VolumeBackend::Local(_));
        // A `local` directory has its view at the mount point, but containers do not use that.
        let used_path = record.state.path.as_ref();
        let is_view = is_local && used_path.is_some_and(|path| !path.ends_with(record.target()));

        Ok(match found {
            Found::Directory(contents) => contents,
            // A mounted file system keeps its data, whatever became of the path that it was mounted from.
            _ if !is_view && system::is_mounted(&self.mount_point).await? => Contents::Intact,
            Found::Device if is_local && builtin::is_unformatted_device(&self.path).await? => {
                Contents::Empty
            }
            Found::Device | Found::File => Contents::Intact,
            Found::Nothing => Contents::Absent,
        })
    }

    /// Marks a directory that pods are about to use. Without the mark a volume only waits needlessly, and
    /// only if it is empty, so a failure is no reason to keep a pod from starting.
    pub async fn mark_in_use(&self) {
        let path = self.path.clone();
        if let Err(error) = run_on_blocking_thread(move || Ok(set_mark(&path)?)).await {
            tracing::debug!(path = %self.path.display(), %error, "failed to mark the volume");
        }
    }

    /// Removes the mark from a directory in which the last pod has left files.
    pub async fn mark_released(&self) {
        let path = self.path.clone();
        if let Err(error) = run_on_blocking_thread(move || Ok(clear_mark_if_filled(&path)?)).await {
            tracing::debug!(path = %self.path.display(), %error, "failed to unmark the volume");
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Found {
    Directory(Contents),
    Device,
    File,
    Nothing,
}

fn inspect_path(path: &Path) -> io::Result<Found> {
    disk_failure::probe(path)?;

    let kind = match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Found::Nothing),
        found => found?.file_type(),
    };
    if !kind.is_dir() {
        return Ok(if kind.is_block_device() { Found::Device } else { Found::File });
    }

    // A file system without extended attributes cannot mark the directories that may be empty.
    let is_intact = has_files(path)? || matches!(read_mark(path), Ok(_) | Err(Errno::OPNOTSUPP));
    Ok(Found::Directory(if is_intact { Contents::Intact } else { Contents::Empty }))
}

/// Whether a local-path volume's directory or image holds data.
pub(super) fn is_intact(path: &Path) -> Result<bool> {
    let found = inspect_path(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(matches!(found, Found::Directory(Contents::Intact) | Found::File))
}

/// Marks a complete copy as if pods had just left it so.
pub(super) fn mark_restored(path: &Path) -> Result<()> {
    let marked = set_mark(path).and_then(|()| clear_mark_if_filled(path));
    marked.with_context(|| format!("cannot mark {}", path.display()))
}

/// Whether a directory has more than a newly formatted disk.
fn has_files(dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        if entry?.file_name() != "lost+found" {
            return Ok(true);
        }
    }

    Ok(false)
}

/// Whether the path is the link of a volume that stands for a path of the host.
pub(super) fn is_link(path: &Path) -> bool {
    path.file_name().and_then(|name| name.to_str()).is_some_and(local_path::is_linked)
}

/// Returns the value of the mark on a link. It names the very directory that may be empty, so that it
/// does not hold for the mount point of an absent disk.
fn link_mark(link: &Path) -> String {
    let identify = |found: fs::Metadata| format!("{} {:?}", found.ino(), found.created().ok());
    fs::metadata(link).map(identify).unwrap_or_default()
}

fn read_mark(dir: &Path) -> rustix::io::Result<usize> {
    let mut value = [0_u8; 128];
    if !is_link(dir) {
        return rustix::fs::getxattr(dir, MAY_BE_EMPTY, &mut value[..]);
    }

    let length = rustix::fs::lgetxattr(dir, LINK_MAY_BE_EMPTY, &mut value[..])?;
    if value[..length] == *link_mark(dir).as_bytes() { Ok(length) } else { Err(Errno::NODATA) }
}

fn set_mark(path: &Path) -> io::Result<()> {
    if !path.is_dir() || read_mark(path) != Err(Errno::NODATA) {
        return Ok(());
    }

    if is_link(path) {
        let mark = link_mark(path);
        rustix::fs::lsetxattr(path, LINK_MAY_BE_EMPTY, mark.as_bytes(), XattrFlags::empty())?;
        return fs::File::open(path.parent().unwrap_or(path))?.sync_all();
    }
    rustix::fs::setxattr(path, MAY_BE_EMPTY, b"1", XattrFlags::empty())?;
    fs::File::open(path)?.sync_all()
}

fn clear_mark_if_filled(path: &Path) -> io::Result<()> {
    if read_mark(path).is_ok() && has_files(path)? {
        match is_link(path) {
            true => rustix::fs::lremovexattr(path, LINK_MAY_BE_EMPTY)?,
            false => rustix::fs::removexattr(path, MAY_BE_EMPTY)?,
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_may_be_empty_only_if_pods_left_it_so() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("volume");
        let rows = dir.join("rows");
        assert_eq!(inspect_path(&dir).unwrap(), Found::Nothing);

        fs::create_dir_all(dir.join("lost+found")).unwrap();
        assert_eq!(inspect_path(&dir).unwrap(), Found::Directory(Contents::Empty));

        set_mark(&dir).unwrap();
        clear_mark_if_filled(&dir).unwrap();
        assert_eq!(inspect_path(&dir).unwrap(), Found::Directory(Contents::Intact));

        fs::write(&rows, "1").unwrap();
        clear_mark_if_filled(&dir).unwrap();
        assert_eq!(inspect_path(&dir).unwrap(), Found::Directory(Contents::Intact));

        fs::remove_file(&rows).unwrap();
        assert_eq!(inspect_path(&dir).unwrap(), Found::Directory(Contents::Empty));
    }
}
