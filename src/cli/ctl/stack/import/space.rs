//! Keeps an import from filling a disk so far that the node evicts pods or erases retained data.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use indicatif::HumanBytes;

use crate::cli::ctl::session::Session;
use crate::model::new_volume::{STORAGE_DISK_FIELD, StorageDisk};
use crate::volume_worker::job::Reserve;

/// The default eviction threshold and the margin above it, for a node that does not report its own.
const DEFAULT_RESERVE_PERCENT: u64 = 7;
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    pub bytes: u64,
    pub inodes: u64,
}

/// Returns the disk space of some trees, without their holes. Follows no link, and does blocking I/O.
pub(super) fn measure(mut directories: Vec<PathBuf>) -> std::io::Result<Size> {
    let mut size = Size::default();
    let mut linked = HashSet::new();

    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            let file = entry.metadata()?;
            if file.is_dir() {
                directories.push(entry.path());
            } else if file.nlink() > 1 && !linked.insert((file.dev(), file.ino())) {
                continue;
            }

            size.bytes += file.blocks() * BLOCK_BYTES;
            size.inodes += 1;
        }
    }
    Ok(size)
}

/// How much disk space must stay free on this host. It is `None` if the node cannot measure its disk.
pub(super) struct Limits(Option<StorageDisk>);

impl Limits {
    pub async fn of_node(session: &Session, node: &str) -> Result<Self> {
        let path = format!("/api/v1/nodes/{node}/proxy/stats/summary");
        let summary = session.json(&path, "application/json").await;
        let summary =
            summary.with_context(|| format!("cannot ask node {node} for its free space"))?;
        Ok(Self(serde_json::from_value(summary["node"][STORAGE_DISK_FIELD].clone())?))
    }

    /// Returns the node's storage directory, or its nearest ancestor that exists. The directory is created
    /// only with the node's first volume.
    pub fn storage(&self) -> Option<&Path> {
        self.0.as_ref()?.directory.ancestors().find(|directory| directory.exists())
    }

    /// Fails unless `size` fits into the file system of `directory`.
    pub fn check(&self, directory: &Path, size: Size) -> Result<()> {
        let disk = rustix::fs::statvfs(directory)?;
        let reserve = match self.0.as_ref().zip(self.storage()) {
            Some((node, storage)) if storage.metadata()?.dev() == directory.metadata()?.dev() => {
                node.reserve
            }
            Some(_) => Reserve::default(),
            None => Reserve {
                bytes: disk.f_blocks * disk.f_frsize / 100 * DEFAULT_RESERVE_PERCENT,
                inodes: disk.f_files / 100 * DEFAULT_RESERVE_PERCENT,
            },
        };

        // A file system without a limit reports a total of zero.
        let free = disk.f_bavail * disk.f_frsize;
        ensure!(
            disk.f_blocks == 0 || size.bytes.saturating_add(reserve.bytes) <= free,
            "the import needs {}, but {} has {} free, of which the node needs {}; free some space, or \
             choose another --size or --storage-class",
            HumanBytes(size.bytes),
            directory.display(),
            HumanBytes(free),
            HumanBytes(reserve.bytes)
        );
        ensure!(
            disk.f_files == 0 || size.inodes + reserve.inodes <= disk.f_ffree,
            "the import needs {} inodes, but {} has {} free, of which the node needs {}; remove some \
             files, or choose another --size or --storage-class",
            size.inodes,
            directory.display(),
            disk.f_ffree,
            reserve.inodes
        );
        Ok(())
    }

    /// Waits until the free space falls below the reserve. That can happen despite the earlier check, because
    /// pods write too, and the source may be compressed.
    pub async fn exceeded(&self, directory: &Path) {
        while self.check(directory, Size::default()).is_ok() {
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_and_holes_need_no_space_but_the_reserve_does() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        std::fs::File::create(root.join("sparse")).unwrap().set_len(1 << 30).unwrap();
        std::fs::hard_link(root.join("sparse"), root.join("same")).unwrap();
        std::os::unix::fs::symlink(".", root.join("loop")).unwrap();

        let size = measure(vec![root.to_owned()]).unwrap();
        assert!(size.inodes == 2 && size.bytes < 1 << 20, "{size:?}");

        for (bytes, fits) in [(0, true), (u64::MAX, false)] {
            let reserve = Reserve { bytes, inodes: 0 };
            let limits = Limits(Some(StorageDisk { directory: root.join("absent"), reserve }));
            assert_eq!(limits.check(root, size).is_ok(), fits);
        }
    }
}
