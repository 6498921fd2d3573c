//! Computes a digest of the files that a task mounts, by which a deployment tells whether they have changed.
//!
//! A checkout gives files new times without changing them, so small files count by their content.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use jiff::Timestamp;
use sha2::{Digest, Sha256};

use crate::stdx::ids;

/// Beyond this number of entries, the files always count as changed.
const ENTRIES_MAX: usize = 200_000;
/// A larger file counts by its size and time, as do all files once [`CONTENT_BYTES_MAX`] have been read.
const FILE_BYTES_MAX: u64 = 1 << 20;
const CONTENT_BYTES_MAX: u64 = 64 << 20;

/// Returns the digest, or "" if there are too many entries, or if one has changed after `since`.
pub(super) fn digest(paths: &BTreeSet<String>, since: Option<Timestamp>) -> io::Result<String> {
    let mut hash = Sha256::new();
    let mut bytes_left = CONTENT_BYTES_MAX;

    let walks = paths.iter().map(|path| walkdir::WalkDir::new(path).sort_by_file_name());
    for (count, entry) in walks.flatten().enumerate() {
        let found = entry.and_then(|entry| Ok((entry.metadata()?, entry.into_path())));
        let (metadata, path) = match found.map_err(io::Error::from) {
            // A service that shares the directory may remove files meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            found => found?,
        };
        if count >= ENTRIES_MAX || since.is_some_and(|since| metadata.mtime() > since.as_second()) {
            return Ok(String::new());
        }

        hash.update(path.as_os_str().as_bytes());
        hash.update(format!("\0{:o} {} {}\0", metadata.mode(), metadata.uid(), metadata.gid()));
        match add_content(&mut hash, &path, &metadata, &mut bytes_left) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            added => added?,
        }
    }
    Ok(ids::hex(&hash.finalize()))
}

fn add_content(
    hash: &mut Sha256,
    path: &Path,
    metadata: &Metadata,
    bytes_left: &mut u64,
) -> io::Result<()> {
    if metadata.is_symlink() {
        hash.update(path.read_link()?.as_os_str().as_bytes());
    } else if metadata.is_file() && metadata.len() <= FILE_BYTES_MAX.min(*bytes_left) {
        // A container may have replaced the file with a pipe by now, which must not block this thread.
        let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        *bytes_left -= io::copy(&mut file.take(metadata.len()), hash)?;
    } else if metadata.is_file() {
        hash.update(format!("{} {} {}", metadata.len(), metadata.mtime(), metadata.mtime_nsec()));
    }
    Ok(())
}

/// Returns a path that exists, and whether it is more than an empty directory.
pub(super) fn look_at(path: String) -> Option<(String, bool)> {
    let has_content = match std::fs::read_dir(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return None,
        Err(_) => true,
        Ok(entries) => entries.flatten().any(|entry| entry.file_name() != "lost+found"),
    };
    Some((path, has_content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_and_names_count_but_not_the_times_of_small_files() {
        let directory = tempfile::tempdir().unwrap();
        let paths = BTreeSet::from([directory.path().display().to_string()]);
        let write =
            |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
        let current = || digest(&paths, None).unwrap();

        write("1.sql", "create");
        let first = current();
        let file = File::options().write(true).open(directory.path().join("1.sql")).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(current(), first);

        write("1.sql", "update");
        let edited = current();
        write("2.sql", "");
        assert_eq!(BTreeSet::from([first, edited, current()]).len(), 3);

        assert_eq!(digest(&paths, Some(Timestamp::UNIX_EPOCH)).unwrap(), "");
    }
}
