//! Lists a tree, and finds out whether it changed meanwhile.
//!
//! A walk notes the time, and waits until the clock of file times has passed it. Every later change then
//! gives its file or directory a later `ctime`. A walk that meets no such time has seen the tree as it was
//! at one moment.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use rustix::fs::{self, AtFlags, FileType, RawDir, Statx, StatxAttributes, StatxFlags};
use rustix::io::Errno;

use super::error::At;
use super::listing::{Entry, Listing, Stamp};
use super::metadata::{Extras, Metadata};
use super::root::{Root, open_handle, unless_gone};
use crate::volume_worker::job::SINGLE_FILE;

const NANOS_PER_SECOND: i64 = 1_000_000_000;
/// Ends the wait for the clock if someone sets it back.
const TICK_WAIT_MAX: Duration = Duration::from_secs(2);
/// Each directory is opened from the root, so the time grows with the square of the depth.
const DEPTH_MAX: usize = 4096;
/// The unit of `stx_blocks`.
const SECTOR_BYTES: u64 = 512;
const PAGE_BYTES: u64 = 4096;
/// restic reads this many zeros in about a quarter of an hour.
const HOLE_BYTES_ALLOWED: u64 = 256 << 30;
const HOLE_BYTES_PER_DISK_BYTE: u64 = 10;

/// Unlike a mount, a subvolume holds the volume's own data, so a copy without it would lose data. It cannot
/// be listed either: it repeats the tree's inode numbers, and the pool's snapshots lack it.
#[derive(Debug, thiserror::Error)]
#[error("it is a Btrfs subvolume, which cannot be copied; replace it with an ordinary directory")]
struct NestedSubvolume;

/// How large a tree is. The data of hard links counts once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    pub disk_bytes: u64,
    pub hole_bytes: u64,
    pub entries: u64,
}

impl Size {
    /// The most that a job reads of holes. They cost a pod nothing, and restic cannot skip them.
    pub(crate) fn hole_bytes_max(self) -> u64 {
        self.disk_bytes.saturating_mul(HOLE_BYTES_PER_DISK_BYTE).saturating_add(HOLE_BYTES_ALLOWED)
    }

    fn add(&mut self, entry: &Entry, status: &Statx) {
        self.entries += 1;
        if entry.first_link().is_some() {
            return;
        }

        // A copy does not get the blocks that are allocated beyond a file's end.
        let allocated = status.stx_blocks.saturating_mul(SECTOR_BYTES);
        let used = allocated.min(status.stx_size.next_multiple_of(PAGE_BYTES));
        self.disk_bytes = self.disk_bytes.saturating_add(used);
        self.hole_bytes = self.hole_bytes.saturating_add(entry.metadata.size.saturating_sub(used));
    }
}

#[derive(Debug)]
pub(crate) struct Walk {
    pub listing: Listing,
    pub size: Size,
    pub started: Timestamp,
    /// A path that changed during the walk. If there is none, the listing shows the tree as of `started`.
    pub disturbed_at: Option<PathBuf>,
}

/// Lists everything below `root` except mount points. An `earlier` walk saves reading the attributes and link
/// targets of unchanged entries.
pub(crate) fn walk(root: &Root, earlier: Option<&Walk>) -> io::Result<Walk> {
    walk_since(root, earlier, Timestamp::now())
}

/// Like [`walk`], for a moment that has passed. Undisturbed walks of several trees since the same moment show
/// them all as they were then.
pub(crate) fn walk_since(
    root: &Root,
    earlier: Option<&Walk>,
    started: Timestamp,
) -> io::Result<Walk> {
    let top = Path::new("");
    let directory = root.open_directory(top)?.ok_or(Errno::NOENT).at("open", top)?;
    let name = OsStr::new(".");

    // ext4 with 128-byte inodes has only whole seconds.
    let has_nanos = inspect(&directory, name).at("inspect", top)?.stx_ctime.tv_nsec != 0;
    wait_for_tick(nanos(started), if has_nanos { 1 } else { NANOS_PER_SECOND });

    let status = inspect(&directory, name).at("inspect", top)?;
    let mut walker = Walker {
        walk: Walk {
            listing: Listing::default(),
            size: Size::default(),
            started,
            disturbed_at: None,
        },
        started_nanos: nanos(started),
        device: device(&status),
        first_links: HashMap::new(),
        earlier,
        earlier_parent: None,
        earlier_index: 0,
    };
    let entry = walker.describe(&directory, 0, name, &status).at("inspect", top)?;
    walker.walk.listing.push(OsStr::new(""), entry)?;

    // The listing is its own queue, so no depth needs more stack or descriptors.
    let mut index = 0;
    while let Some(entry) = walker.walk.listing.entries().get(index) {
        if entry.metadata.is_directory() {
            walker.list_directory(root, index)?;
        }
        index += 1;
    }

    Ok(walker.walk)
}

impl Walk {
    /// How long before the walk a file last changed. It is `None` if that was during the walk, in which
    /// case a further change may leave the stamp as it is.
    pub(crate) fn age(&self, stamp: Stamp) -> Option<Duration> {
        let started = nanos(self.started);
        let age = Duration::from_nanos(started.abs_diff(stamp.changed_nanos));
        (!stamp.is_since(started)).then_some(age)
    }
}

impl Stamp {
    pub(crate) fn of(file: impl AsFd) -> io::Result<Self> {
        let status = fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)?;
        Ok(Self::from_status(&status))
    }

    fn from_status(status: &Statx) -> Self {
        let whole = status.stx_ctime.tv_sec.wrapping_mul(NANOS_PER_SECOND);
        let changed_nanos = whole.wrapping_add(status.stx_ctime.tv_nsec.into());
        Self { inode: status.stx_ino, changed_nanos }
    }

    /// A time in the future is from before the clock was set back.
    fn is_since(self, start_nanos: i64) -> bool {
        self.changed_nanos > start_nanos && self.changed_nanos <= nanos(Timestamp::now())
    }
}

struct Walker<'a> {
    walk: Walk,
    started_nanos: i64,
    device: u64,
    first_links: HashMap<Stamp, u32>,
    earlier: Option<&'a Walk>,
    /// The current directory and the last match in the earlier walk.
    earlier_parent: Option<usize>,
    earlier_index: usize,
}

impl<'a> Walker<'a> {
    fn list_directory(&mut self, root: &Root, index: usize) -> io::Result<()> {
        let path = self.walk.listing.path(index);
        if path.iter().count() > DEPTH_MAX {
            let text = format!("it has more than {DEPTH_MAX} levels of directories");
            return Err(io::Error::other(text))
                .at("copy", &path.iter().take(3).collect::<PathBuf>());
        }

        let Some(directory) = root.open_directory(&path)? else {
            self.walk.disturbed_at = Some(path);
            return Ok(());
        };
        self.earlier_parent = self.earlier.and_then(|earlier| earlier.listing.find(&path));

        // What else happens in the file's directory does not matter.
        if let Some(name) = &root.single_file {
            let visited = self.visit(&directory, index, name.as_os_str(), SINGLE_FILE.as_ref());
            if !visited.at("inspect", name)? {
                self.walk.disturbed_at = Some(name.clone());
            }
            return Ok(());
        }

        // Removing the directory changes its stamp, which is checked below.
        let names = unless_gone(sorted_names(&directory)).at("list", &path)?;
        for name in names.into_iter().flatten() {
            match self.visit(&directory, index, &name, &name) {
                Ok(true) => {}
                Ok(false) => self.walk.disturbed_at = Some(path.join(name)),
                Err(error) => return Err(error).at("inspect", &path.join(name)),
            }
        }

        let stamp = Stamp::of(&directory).at("inspect", &path)?;
        if stamp != self.walk.listing[index].stamp || stamp.is_since(self.started_nanos) {
            self.walk.disturbed_at = Some(path);
        }
        Ok(())
    }

    /// Adds an entry, and returns whether it is as it was at the start.
    fn visit(
        &mut self,
        directory: &OwnedFd,
        parent: usize,
        name: &OsStr,
        listed_name: &OsStr,
    ) -> io::Result<bool> {
        let Some(status) = unless_gone(inspect(directory, name))? else { return Ok(false) };
        let is_directory = FileType::from_raw_mode(status.stx_mode.into()).is_dir();

        if is_mount_point(directory, name, &status) {
            return Ok(true);
        }

        // On overlayfs, only directories have the device of their mount.
        if is_directory && device(&status) != self.device {
            let is_subvolume = fs::fstatfs(directory)?.f_type == libc::BTRFS_SUPER_MAGIC;
            return if is_subvolume { Err(io::Error::other(NestedSubvolume)) } else { Ok(true) };
        }

        let Some(mut entry) = unless_gone(self.describe(directory, parent, name, &status))? else {
            return Ok(false);
        };
        let is_unchanged = !entry.stamp.is_since(self.started_nanos);

        // The inode number of a changed entry may have been used again.
        if is_unchanged && !is_directory && status.stx_nlink > 1 {
            let index = self.walk.listing.entries().len() as u32;
            let first = *self.first_links.entry(entry.stamp).or_insert(index);
            entry.linked_to = if first == index { 0 } else { first };
        }

        self.walk.size.add(&entry, &status);
        self.walk.listing.push(listed_name, entry)?;
        Ok(is_unchanged)
    }

    fn describe(
        &mut self,
        directory: &OwnedFd,
        parent: usize,
        name: &OsStr,
        status: &Statx,
    ) -> Result<Entry, Errno> {
        let stamp = Stamp::from_status(status);
        let extras = match self.unchanged_entry(name, stamp) {
            Some(earlier) => earlier.metadata.extras.clone(),
            None => {
                let extras = Extras::read(directory, name, status)?;
                (extras != Extras::default()).then(|| Arc::new(extras))
            }
        };

        let mode = status.stx_mode.into();
        let metadata = Metadata {
            mode,
            uid: status.stx_uid,
            gid: status.stx_gid,
            size: if FileType::from_raw_mode(mode).is_file() { status.stx_size } else { 0 },
            modified_seconds: status.stx_mtime.tv_sec,
            modified_nanos: status.stx_mtime.tv_nsec,
            extras,
        };
        Ok(Entry { parent: parent as u32, linked_to: 0, stamp, metadata })
    }

    fn unchanged_entry(&mut self, name: &OsStr, stamp: Stamp) -> Option<&'a Entry> {
        let earlier = self.earlier?;
        let guess = self.earlier_index + 1;
        self.earlier_index = earlier.listing.child(self.earlier_parent?, name, guess)?;

        let entry = &earlier.listing[self.earlier_index];
        (entry.stamp == stamp && earlier.age(stamp).is_some()).then_some(entry)
    }
}

fn inspect(directory: &OwnedFd, name: &OsStr) -> Result<Statx, Errno> {
    const FLAGS: AtFlags = AtFlags::SYMLINK_NOFOLLOW.union(AtFlags::NO_AUTOMOUNT);
    fs::statx(directory, name, FLAGS, StatxFlags::BASIC_STATS)
}

fn is_mount_point(directory: &OwnedFd, name: &OsStr, status: &Statx) -> bool {
    // The attribute needs Linux 5.8.
    if status.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT) {
        return status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
    }
    matches!(open_handle(directory, Path::new(name)), Err(Errno::XDEV))
}

fn device(status: &Statx) -> u64 {
    fs::makedev(status.stx_dev_major, status.stx_dev_minor)
}

fn sorted_names(directory: &OwnedFd) -> Result<Vec<OsString>, Errno> {
    let mut buffer = Vec::with_capacity(32 << 10);
    let mut entries = RawDir::new(directory, buffer.spare_capacity_mut());

    let mut names = Vec::new();
    while let Some(entry) = entries.next() {
        match entry?.file_name().to_bytes() {
            b"." | b".." => {}
            name => names.push(OsStr::from_bytes(name).to_owned()),
        }
    }

    // A name that is removed and created again may be returned twice.
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

fn nanos(time: Timestamp) -> i64 {
    time.as_nanosecond() as i64
}

/// Waits until a changed file would get a time after `moment`, on a file system with nanoseconds.
pub(crate) fn wait_until_after(moment: Timestamp) {
    wait_for_tick(nanos(moment), 1);
}

/// Waits until a changed file would get a time after `start_nanos`.
fn wait_for_tick(start_nanos: i64, resolution_nanos: i64) {
    let deadline = Instant::now() + TICK_WAIT_MAX;
    let next_nanos = (start_nanos / resolution_nanos + 1) * resolution_nanos;

    while file_clock_nanos() < next_nanos && Instant::now() < deadline {
        #[allow(clippy::disallowed_methods)] // The worker process has no async tasks.
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// The clock from which the kernel takes file times. It advances with the scheduler's tick.
fn file_clock_nanos() -> i64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };

    // SAFETY: the call only writes to `time`, and cannot fail with this clock.
    #[allow(unsafe_code)]
    unsafe {
        libc::clock_gettime(libc::CLOCK_REALTIME_COARSE, &raw mut time);
    }
    time.tv_sec * NANOS_PER_SECOND + time.tv_nsec
}
