//! A file system can run out of inodes while it has space. The store then behaves as on a full disk.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::StatVfs;

/// The space that one free inode stands for. The store's files are larger than this on average.
const BYTES_PER_INODE: u64 = 1024 * 1024;
const SPARE_DIR: &str = "spare-inodes";
/// Enough for a start, and for the log segments and tables that the reserve of bytes can fill.
const SPARE_FILES: u64 = 64;
/// The free inodes for a start, at which RocksDB writes a new manifest, log and options file.
pub(super) const NEEDED_TO_OPEN: u64 = 16;
/// The free inodes for one flush of all tables and one new log segment.
pub(super) const NEEDED_TO_RUN: u64 = 8;

/// Returns the free space that the store can use, which is less if it can create only few files.
pub(super) fn usable_bytes(disk: &StatVfs) -> u64 {
    let bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
    match free_inodes(disk) {
        Some(inodes) => bytes.min(inodes.saturating_mul(BYTES_PER_INODE)),
        None => bytes,
    }
}

/// Returns `None` for a file system without a fixed number of inodes, such as Btrfs.
fn free_inodes(disk: &StatVfs) -> Option<u64> {
    (disk.f_files > 0).then_some(disk.f_favail)
}

/// Empty files that are deleted when the store needs their inodes.
pub(super) struct SpareInodes {
    store_dir: PathBuf,
}

impl SpareInodes {
    pub(super) fn in_dir(store_dir: &Path) -> Self {
        Self { store_dir: store_dir.to_owned() }
    }

    /// Creates the files that are missing.
    pub(super) fn fill(&self) -> io::Result<()> {
        std::fs::create_dir_all(self.store_dir.join(SPARE_DIR))?;
        self.paths().try_for_each(|path| std::fs::write(path, []))
    }

    /// Deletes files until `wanted` inodes are free. The others stay, since whatever has used up the inodes
    /// may take the freed ones too.
    pub(super) fn release_until_free(&self, wanted: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.store_dir)?;
        let missing = free_inodes(&disk).map_or(0, |free| wanted.saturating_sub(free));

        self.release(missing)
    }

    fn release(&self, count: u64) -> io::Result<()> {
        let existing = self.paths().filter(|path| path.exists());
        existing.take(count as usize).try_for_each(std::fs::remove_file)
    }

    fn paths(&self) -> impl Iterator<Item = PathBuf> {
        let dir = self.store_dir.join(SPARE_DIR);
        (0..SPARE_FILES).map(move |number| dir.join(number.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_free_inodes_count_as_little_space() {
        let mut disk = rustix::fs::statvfs("/").unwrap();
        disk.f_frsize = 4096;
        disk.f_bavail = 1 << 20;
        disk.f_files = 100_000;

        disk.f_favail = 50_000;
        assert_eq!(usable_bytes(&disk), 4 << 30);

        disk.f_favail = 3;
        assert_eq!(usable_bytes(&disk), 3 << 20);

        disk.f_files = 0;
        disk.f_favail = 0;
        assert_eq!(usable_bytes(&disk), 4 << 30);
    }

    #[test]
    fn spare_files_are_released_a_few_at_a_time_and_restored() {
        let dir = tempfile::tempdir().unwrap();
        let spare = SpareInodes::in_dir(dir.path());
        let count = || dir.path().join(SPARE_DIR).read_dir().unwrap().count() as u64;

        spare.fill().unwrap();
        spare.release_until_free(1).unwrap();
        assert_eq!(count(), SPARE_FILES);

        spare.release(4).unwrap();
        spare.release(4).unwrap();
        assert_eq!(count(), SPARE_FILES - 8);

        spare.fill().unwrap();
        assert_eq!(count(), SPARE_FILES);
    }
}
