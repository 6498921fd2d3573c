//! Keeps copies from filling a disk that pods write to.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd;

/// Copies leave a twentieth of the disk free, but no more than this.
const RESERVE_BYTES_MAX: u64 = 2 << 30;
const RESERVE_INODES: u64 = 64;

#[derive(Debug, thiserror::Error)]
enum Shortage {
    #[error(
        "the disk is too full: {} MiB are free, of which {} MiB must stay free, and the \
         copy needs at least {} MiB more; free some space on the node",
        .free >> 20, .reserve >> 20, .needed.div_ceil(1 << 20)
    )]
    Bytes { free: u64, reserve: u64, needed: u64 },
    #[error("the disk is too full: only {free} inodes are free; remove some files on the node")]
    Inodes { free: u64 },
}

/// Fails unless the file system of `on` has room for so many more bytes and files, besides the reserve.
pub(crate) fn require(on: impl AsFd, bytes: u64, files: u64) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(on)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let reserve = (disk.f_blocks.saturating_mul(disk.f_frsize) / 20).min(RESERVE_BYTES_MAX);

    // Btrfs reports no inodes, because it has no limit.
    let shortage = if free < reserve.saturating_add(bytes) {
        Shortage::Bytes { free, reserve, needed: bytes }
    } else if files > 0 && disk.f_files > 0 && disk.f_favail < RESERVE_INODES + files {
        Shortage::Inodes { free: disk.f_favail }
    } else {
        return Ok(());
    };
    Err(io::Error::new(ErrorKind::StorageFull, shortage))
}
