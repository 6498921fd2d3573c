//! Snapshots of a storage directory that is a Btrfs subvolume, as a volume pool is.
//!
//! The time of a reflink grows with the file's extents, of which a database has more after every backup. A
//! snapshot only has to write the dirty pages. So the pause takes a snapshot, and the listing and the
//! reflinks come later.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use jiff::Timestamp;

use crate::volume_worker::job::{SNAPSHOT, Source};
use crate::volume_worker::tree::{At, Listing, Root, wait_until_after};

/// The inode number of every subvolume's top directory.
const SUBVOLUME_INODE: u64 = 256;
/// The inode number of the empty directory that stands for a nested subvolume in a snapshot.
const OMITTED_INODE: u64 = 2;
const FLUSHES_MAX: u32 = 5;
const QUICK_FLUSH: Duration = Duration::from_millis(50);

/// The subvolume of which a volume's directory is an entry.
pub(super) struct Subvolume {
    path: PathBuf,
    /// The subvolume's directory. It stays open, because `syncfs` reports only the write errors since it was
    /// opened.
    root: Root,
    snapshot: PathBuf,
    volume_in_snapshot: PathBuf,
    has_snapshot: bool,
}

impl Subvolume {
    pub(super) fn of(source: &Source) -> Option<Self> {
        let path = source.directory.parent()?;
        let root = Root::open(path).ok()?;
        let top = path.metadata().ok()?;

        // A snapshot leaves out nested subvolumes and mounts, which have other device numbers.
        let is_usable = rustix::fs::fstatfs(&root).ok()?.f_type == libc::BTRFS_SUPER_MAGIC
            && top.ino() == SUBVOLUME_INODE
            && top.dev() == source.directory.metadata().ok()?.dev()
            && !source.directory.is_symlink()
            && !has_images(path).ok()?;

        let snapshot = source.scratch.join(SNAPSHOT);
        let volume_in_snapshot = snapshot.join(source.directory.file_name()?);
        let path = path.to_owned();
        is_usable.then_some(Self { path, root, snapshot, volume_in_snapshot, has_snapshot: false })
    }

    /// Writes dirty pages while the pods run. Each round leaves only what was written during it.
    pub(super) fn flush(&self) -> io::Result<()> {
        for _ in 0..FLUSHES_MAX {
            let start = Instant::now();
            rustix::fs::syncfs(&self.root).at("sync", &self.path)?;
            if start.elapsed() < QUICK_FLUSH {
                break;
            }
        }

        Ok(())
    }

    /// Takes a Btrfs snapshot. It is writable, so that after a kill the node can erase it like any scratch
    /// directory.
    pub(super) fn take_snapshot(&mut self, moment: Timestamp) -> io::Result<()> {
        // Every write during the snapshot must get a time after `moment`, by which the listing finds it.
        wait_until_after(moment);

        run("snapshot", &[&self.path, &self.snapshot])?;
        self.has_snapshot = true;
        Ok(())
    }

    /// Returns the volume as it is in the snapshot, if there is one.
    pub(super) fn open_snapshot(&self) -> io::Result<Option<Root>> {
        if !self.has_snapshot {
            return Ok(None);
        }

        // A page that could not be written is missing from the snapshot.
        rustix::fs::syncfs(&self.root).at("sync", &self.path)?;
        Root::open(&self.volume_in_snapshot).map(Some)
    }

    pub(super) fn remove_snapshot(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.has_snapshot) {
            run("delete", &[&self.snapshot]).at("remove", &self.snapshot)?;
        }
        Ok(())
    }
}

/// Returns a nested subvolume in the listing of a snapshot, which lacks that subvolume's files.
pub(super) fn find_omitted(listing: &Listing) -> Option<PathBuf> {
    let index = listing.entries().iter().position(|entry| entry.stamp.inode == OMITTED_INODE)?;
    Some(listing.path(index))
}

/// Whether the storage directory has the image of a volume with `enforceSize`. After a snapshot, even a
/// deleted one, Btrfs needs new space to overwrite any block. The image would lose its reserved space, and
/// get write errors on a full disk.
fn has_images(storage: &Path) -> io::Result<bool> {
    for entry in storage.read_dir()? {
        if entry?.path().extension().is_some_and(|extension| extension == "img") {
            return Ok(true);
        }
    }

    Ok(false)
}

fn run(action: &str, paths: &[&Path]) -> io::Result<()> {
    let mut search = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    search.push(":/usr/sbin:/sbin");

    let mut command = Command::new("btrfs");
    command.env("PATH", search).args(["subvolume", action]).args(paths);
    let output = command.stdin(Stdio::null()).output()?;

    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(())
}
