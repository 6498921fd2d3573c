//! The reserve: a preallocated file whose space only the Raft log may use.
//!
//! Space that is merely free, like that of the deleted ballast, goes to whatever has filled the disk. The
//! reserve shrinks only at the moment when the log needs more, and the log allocates the space at once.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::FallocateFlags;
use rustix::io::Errno;

const FILE: &str = "reserve";
/// How much of the reserve is released for one attempt to allocate.
const RELEASE_BYTES: u64 = 512 * 1024;
/// The free space that a start needs. RocksDB preallocates 4 MiB for its new manifest before it writes its
/// other files.
const OPEN_BYTES: u64 = 8 * 1024 * 1024;

/// The reserve of one store directory.
pub(super) struct Reserve {
    path: PathBuf,
}

impl Reserve {
    pub fn in_dir(store_dir: &Path) -> Self {
        Self { path: store_dir.join(FILE) }
    }

    /// Returns the reserve of the store that has this log directory.
    pub fn beside(journal_dir: &Path) -> Self {
        Self { path: journal_dir.with_file_name(FILE) }
    }

    pub fn bytes(&self) -> u64 {
        self.path.metadata().map_or(0, |found| found.len())
    }

    /// Creates the reserve, or restores its size.
    pub fn fill(&self, bytes: u64) -> std::io::Result<()> {
        let mut options = File::options();
        let file = options.write(true).create(true).truncate(false).mode(0o600).open(&self.path)?;

        match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes) {
            // Such a file system cannot reserve space, so the file stays empty.
            Err(Errno::OPNOTSUPP) => Ok(()),
            other => Ok(other?),
        }
    }

    /// Allocates a range of `file`, from the reserve if the disk is full. Unlike a failed write, a failed
    /// allocation leaves no doubt about the file's content, so it can be repeated. If it fails for good, the
    /// write that follows reports the error.
    pub fn allocate(&self, file: &File, offset: u64, bytes: u64) {
        self.release_until(|| {
            rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, offset, bytes)
        });
    }

    /// Tops up the disk's `free` bytes, so that a master can start and take the deletions that free more.
    pub fn make_room_to_open(&self, free: u64) {
        // If there is no reserve, opening the store reports the lack of space.
        if free < OPEN_BYTES
            && let Err(error) = self.release(OPEN_BYTES - free)
        {
            tracing::debug!(%error, "failed to release the reserve");
        }
    }

    fn release_until(&self, mut allocate: impl FnMut() -> rustix::io::Result<()>) {
        while allocate() == Err(Errno::NOSPC) && self.release(RELEASE_BYTES).unwrap_or(false) {}
    }

    /// Frees a part of the reserve. Returns false if none is left.
    fn release(&self, wanted: u64) -> std::io::Result<bool> {
        let file = File::options().write(true).open(&self.path)?;
        let bytes = file.metadata()?.len();

        file.set_len(bytes.saturating_sub(wanted))?;
        Ok(bytes > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_takes_from_the_reserve_only_what_the_disk_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::in_dir(dir.path());
        reserve.fill(OPEN_BYTES).unwrap();

        reserve.make_room_to_open(OPEN_BYTES);
        assert_eq!(reserve.bytes(), OPEN_BYTES);

        reserve.make_room_to_open(4096);
        assert_eq!(reserve.bytes(), 4096);
    }

    #[test]
    fn the_reserve_is_released_only_as_far_as_a_full_disk_requires() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::in_dir(dir.path());
        reserve.fill(4 * RELEASE_BYTES).unwrap();

        reserve.release_until(|| Err(Errno::IO));
        assert_eq!(reserve.bytes(), 4 * RELEASE_BYTES);

        let mut results = [Err(Errno::NOSPC), Err(Errno::NOSPC), Ok(())].into_iter();
        reserve.release_until(|| results.next().unwrap());
        assert_eq!(reserve.bytes(), 2 * RELEASE_BYTES);

        reserve.release_until(|| Err(Errno::NOSPC));
        assert_eq!(reserve.bytes(), 0);

        reserve.fill(4 * RELEASE_BYTES).unwrap();
        assert_eq!(Reserve::beside(&dir.path().join("journal")).bytes(), 4 * RELEASE_BYTES);
    }
}
