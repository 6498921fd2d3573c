//! Atomic replacement of files, with mode 0600.
//!
//! A file is written under a temporary name, synced and renamed, so a crash leaves either the old or the
//! new content.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::stdx::tasks::blocking::run_in_place;

/// This process's executable, even after its file has been replaced.
pub(crate) const RUNNING_EXECUTABLE: &str = "/proc/self/exe";

/// The suffix of a file that is still being written.
const TEMP_SUFFIX: &str = ".new";

/// A temporary file with mode 0600 that replaces its destination on commit.
pub struct AtomicFile {
    path: PathBuf,
    temp_path: PathBuf,
    file: File,
    committed: bool,
}

impl AtomicFile {
    /// Creates the temporary file for `path`. It is removed if dropped before [`Self::commit`].
    pub fn create(path: &Path) -> io::Result<Self> {
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(TEMP_SUFFIX);
        let temp_path = path.with_file_name(name);
        // Remove any temporary file left by an earlier attempt, because it could have a different mode.
        if let Err(error) = fs::remove_file(&temp_path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error);
        }
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path)?;
        Ok(Self { path: path.to_owned(), temp_path, file, committed: false })
    }

    /// Renames the file to its destination. The result is durable when this returns.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.temp_path, &self.path)?;
        self.committed = true;
        match self.path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all(),
            _ => Ok(()),
        }
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if !self.committed {
            // If removing the temporary file fails, the next write to the same path removes it.
            let _ = fs::remove_file(&self.temp_path);
        }
    }
}

/// Atomically replaces a file with `bytes` and mode 0600. A disk that hangs stops no other task of the
/// runtime.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    run_in_place(|| {
        let mut file = AtomicFile::create(path)?;
        file.write_all(bytes)?;
        file.commit()
    })
}

/// Returns whether both paths lead to one existing file.
pub(crate) fn is_same_file(one: &Path, other: &Path) -> bool {
    match (fs::metadata(one), fs::metadata(other)) {
        (Ok(one), Ok(other)) => one.dev() == other.dev() && one.ino() == other.ino(),
        _ => false,
    }
}

/// Runs `rewrite`, which replaces the file at `path`, and gives the new file the old one's group and mode.
pub(crate) fn keep_permissions(
    path: &Path,
    rewrite: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let before = fs::metadata(path);
    rewrite()?;
    if let Ok(before) = before {
        std::os::unix::fs::chown(path, None, Some(before.gid()))?;
        fs::set_permissions(path, before.permissions())?;
    }
    Ok(())
}

/// Returns the path of a file that holds `bytes` in memory until the process ends. It passes a secret to
/// code that reads files, without writing it to a disk. Child processes do not inherit the file.
pub(crate) fn memory_file(name: &str, bytes: &[u8]) -> io::Result<String> {
    let mut file = File::from(rustix::fs::memfd_create(name, rustix::fs::MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    Ok(format!("/proc/self/fd/{}", file.into_raw_fd()))
}

/// Removes the temporary files in `dir` that crashed processes left behind, if they have not been
/// modified for `age`. The predicate `is_ours` selects files by their destination name.
pub fn remove_stale_temp_files(
    dir: &Path,
    age: Duration,
    is_ours: impl Fn(&str) -> bool,
) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let destination = name.to_str().and_then(|name| name.strip_suffix(TEMP_SUFFIX));
        if !destination.is_some_and(&is_ours) {
            continue;
        }
        let written = entry.metadata()?.modified()?;
        if written.elapsed().is_ok_and(|passed| passed > age) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn replacement_is_atomic() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        replace(&path, b"old").unwrap();
        let mut file = AtomicFile::create(&path).unwrap();
        file.write_all(b"half").unwrap();
        drop(file);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        replace(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn only_old_matching_temp_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let age = Duration::from_secs(3600);
        let long_ago = std::time::SystemTime::now() - age * 2;
        for (name, is_old) in [("a.new", true), ("b.new", false), ("c", true), ("theirs.new", true)]
        {
            let file = File::create(dir.path().join(name)).unwrap();
            if is_old {
                file.set_modified(long_ago).unwrap();
            }
        }
        remove_stale_temp_files(dir.path(), age, |name| name.len() == 1).unwrap();
        let left = ["a.new", "b.new", "c", "theirs.new"].map(|name| dir.path().join(name).exists());
        assert_eq!(left, [false, true, true, true]);
    }
}
