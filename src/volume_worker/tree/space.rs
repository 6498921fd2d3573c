//! Keeps copies from filling a disk that pods write to.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd;

use parking_lot::Mutex;

use crate::volume_worker::job::{DISK_FULL, Reserve};

/// A worker process runs one job.
static RESERVE: Mutex<Reserve> = Mutex::new(Reserve { bytes: 0, inodes: 0 });

#[derive(Debug, thiserror::Error)]
enum Shortage {
    #[error(
        "{DISK_FULL}: {} MiB are free, of which {} MiB must stay free, and the \
         copy needs at least {} MiB more; free some space on the node",
        .free >> 20, .reserve >> 20, .needed.div_ceil(1 << 20)
    )]
    Bytes { free: u64, reserve: u64, needed: u64 },
    #[error("{DISK_FULL}: only {free} inodes are free; remove some files on the node")]
    Inodes { free: u64 },
}

pub(in crate::volume_worker) fn set_reserve(reserve: Reserve) {
    *RESERVE.lock() = reserve;
}

/// Whether a cache may grow by `bytes`. Its disk may be far smaller than the one that the reserve is for.
pub(crate) fn has_room_for_cache(on: impl AsFd, bytes: u64) -> io::Result<bool> {
    let disk = rustix::fs::fstatvfs(on)?;
    let total = disk.f_blocks.saturating_mul(disk.f_frsize);
    let needed = RESERVE.lock().bytes.min(total / 5) + bytes.min(total / 20);
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize) >= needed)
}

/// Fails unless the file system of `on` has room for so many more bytes and files, besides the reserve.
///
/// Work that needs no bytes passes even within the reserve, so that a full disk can still be backed up.
pub(crate) fn require(on: impl AsFd, bytes: u64, files: u64) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(on)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let reserve = *RESERVE.lock();

    // Btrfs reports no inodes, because it has no limit.
    let shortage = if bytes > free.saturating_sub(reserve.bytes) {
        Shortage::Bytes { free, reserve: reserve.bytes, needed: bytes }
    } else if disk.f_files > 0 && files > disk.f_favail.saturating_sub(reserve.inodes) {
        Shortage::Inodes { free: disk.f_favail }
    } else {
        return Ok(());
    };
    Err(io::Error::new(ErrorKind::StorageFull, shortage))
}
