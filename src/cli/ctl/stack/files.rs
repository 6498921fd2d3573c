//! Reads a project's files from this machine: its Compose files, and those that its services mount.

use std::collections::HashMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::compose::assembly::{Entry, ProjectFiles};
use crate::compose::project::stored::Disk;

/// The limit for a Compose file or an environment file.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// This machine's files. It keeps what it has read, because a project may be loaded more than once, and a
/// file may be a pipe.
#[derive(Default)]
pub(super) struct LocalDisk(Mutex<HashMap<PathBuf, Vec<u8>>>);

impl Disk for LocalDisk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        if let Some(bytes) = self.0.lock().get(path) {
            return Ok(bytes.clone());
        }

        let bytes = match path == Path::new("-") {
            true => read_bounded(&mut io::stdin(), FILE_BYTES_MAX)?,
            false => self.read_up_to(path, FILE_BYTES_MAX)?,
        };
        self.0.lock().insert(path.to_owned(), bytes.clone());
        Ok(bytes)
    }

    fn is_file(&self, path: &Path) -> bool {
        path.metadata().is_ok_and(|metadata| !metadata.is_dir())
    }
}

impl ProjectFiles for LocalDisk {
    fn entry(&self, path: &Path, follows_link: bool) -> io::Result<Entry> {
        let metadata = if follows_link { path.metadata() } else { path.symlink_metadata() };
        metadata.map(Entry::from)
    }

    fn list(&self, directory: &Path, count_max: usize) -> io::Result<Vec<PathBuf>> {
        std::fs::read_dir(directory)?.take(count_max).map(|entry| Ok(entry?.path())).collect()
    }

    fn read_up_to(&self, path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
        read_bounded(&mut std::fs::File::open(path)?, bytes_max)
    }
}

fn read_bounded(input: &mut dyn Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        let message = format!("the file is larger than {} KiB", limit >> 10);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::assembly::{has_files, read_tree};

    #[test]
    fn a_compose_file_is_read_only_up_to_the_limit() {
        let error = LocalDisk::default().read(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.to_string(), "the file is larger than 4096 KiB");
    }

    #[test]
    fn a_directory_with_only_placeholders_has_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let disk = &LocalDisk::default();
        std::fs::write(dir.path().join(".gitkeep"), "").unwrap();
        assert!(!has_files(disk, dir.path()) && !has_files(disk, &dir.path().join("absent")));

        std::fs::write(dir.path().join("index.html"), "").unwrap();
        assert!(has_files(disk, dir.path()));
    }

    #[test]
    fn a_directory_is_read_in_order_up_to_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        for name in ["z", "sub/b", "a"] {
            std::fs::write(dir.path().join(name), name).unwrap();
        }
        let paths = |source: &Path| {
            read_tree(&LocalDisk::default(), source)
                .map(|files| files.into_iter().map(|file| file.path).collect())
        };
        let found: Vec<String> = paths(dir.path()).unwrap();
        assert_eq!(found, ["", "a", "sub", "sub/b", "z"]);
        assert_eq!(paths(&dir.path().join("a")).unwrap(), [""]);
        std::fs::write(dir.path().join("large"), vec![0; 1 << 20]).unwrap();
        assert_eq!(paths(dir.path()).unwrap_err().to_string(), "it is larger than 1 MiB");
    }
}
