//! The archives that a host has received, in `upgrade/` in its data directory.
//!
//! There is at most one for each architecture. It gets its final name when its checksum is right.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::protocol::{CHUNK_BYTES, Chunk, ChunkHeader};
use super::release::{ARCHIVE_BYTES_MAX, Architecture, Archive, Checksum};

/// The subdirectory of the data directory.
pub(super) const DIRECTORY: &str = "upgrade";
/// What must stay free in the data directory, so that a master goes on accepting writes.
pub(super) const SPARE_BYTES: u64 = 320 * MIB;
const MIB: u64 = 1024 * 1024;
/// The limit of a tarball's content before the executable.
const UNPACKED_BYTES_MAX: u64 = 2 * ARCHIVE_BYTES_MAX;

#[derive(Debug, thiserror::Error)]
pub(super) enum ArchiveError {
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{} has {free} MiB free, and the upgrade needs {needed} MiB", dir.display())]
    NoSpace { dir: PathBuf, free: u64, needed: u64 },
    #[error("{0} is empty or larger than {limit} MiB", limit = ARCHIVE_BYTES_MAX / MIB)]
    Size(String),
    #[error("{0} has the wrong checksum: it is damaged or incomplete")]
    Damaged(String),
    #[error("{0} does not contain the executable `clusterd`")]
    NoExecutable(String),
}

/// Returns a function that adds the path to an I/O error.
pub(super) fn at(path: &Path) -> impl FnOnce(io::Error) -> ArchiveError {
    move |source| ArchiveError::Io { path: path.to_owned(), source }
}

/// Fails unless the file system of `dir` has `needed` bytes free.
pub(super) fn require_space(dir: &Path, needed: u64) -> Result<(), ArchiveError> {
    let usage = rustix::fs::statvfs(dir).map_err(io::Error::from).map_err(at(dir))?;
    let free = usage.f_bavail.saturating_mul(usage.f_frsize);
    if free >= needed {
        return Ok(());
    }

    Err(ArchiveError::NoSpace {
        dir: dir.to_owned(),
        free: free / MIB,
        needed: needed.div_ceil(MIB),
    })
}

/// All methods use blocking I/O.
#[derive(Clone)]
pub(super) struct Archives {
    dir: PathBuf,
}

impl Archives {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.join(DIRECTORY) }
    }

    pub(super) fn create_directory(&self) -> Result<(), ArchiveError> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir).map_err(at(&self.dir))
    }

    fn path(&self, archive: &Archive) -> PathBuf {
        self.dir.join(format!("{}-{}", archive.architecture, archive.sha256))
    }

    /// Returns whether the whole archive is here.
    pub(super) fn has(&self, archive: &Archive) -> bool {
        self.path(archive).exists()
    }

    /// Stores a chunk unless it would leave a gap, and returns how many bytes of the archive are here.
    pub(super) fn receive(&self, chunk: &Chunk) -> Result<u64, ArchiveError> {
        let ChunkHeader { archive, size, offset } = &chunk.header;
        let end = offset.saturating_add(chunk.data.len() as u64);
        if !(1..=ARCHIVE_BYTES_MAX).contains(size) || end > *size {
            return Err(ArchiveError::Size(archive.name.clone()));
        }
        if self.has(archive) {
            return Ok(*size);
        }

        let partial = self.path(archive).with_extension("partial");
        if !partial.exists() {
            self.create_directory()?;
            self.remove(archive.architecture)?;
            require_space(&self.dir, size + SPARE_BYTES)?;
        }

        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        let file = options.open(&partial).map_err(at(&partial))?;

        let mut length = file.metadata().map_err(at(&partial))?.len();
        if *offset <= length {
            file.write_all_at(&chunk.data, *offset).map_err(at(&partial))?;
            length = length.max(end);
        }
        if length < *size {
            return Ok(length);
        }

        self.verify(archive, &partial)?;
        file.sync_all().map_err(at(&partial))?;
        fs::rename(&partial, self.path(archive)).map_err(at(&partial))?;
        Ok(*size)
    }

    /// Removes the file at `path` if it is not `archive`, so that it can be sent again.
    fn verify(&self, archive: &Archive, path: &Path) -> Result<(), ArchiveError> {
        if File::open(path).and_then(Checksum::of).map_err(at(path))? == archive.sha256 {
            return Ok(());
        }

        self.remove(archive.architecture)?;
        Err(ArchiveError::Damaged(archive.name.clone()))
    }

    /// Reads the chunk at `offset`, or none of the data if there is no offset yet.
    pub(super) fn read(
        &self,
        archive: &Archive,
        offset: Option<u64>,
    ) -> Result<Chunk, ArchiveError> {
        let path = self.path(archive);
        let file = File::open(&path).map_err(at(&path))?;
        let size = file.metadata().map_err(at(&path))?.len();

        let remaining = offset.map_or(0, |offset| size.saturating_sub(offset));
        let offset = offset.unwrap_or(0);
        let mut data = vec![0; remaining.min(CHUNK_BYTES as u64) as usize];
        file.read_exact_at(&mut data, offset).map_err(at(&path))?;

        let header = ChunkHeader { archive: archive.clone(), size, offset };
        Ok(Chunk { header, data: Bytes::from(data) })
    }

    /// Verifies an archive, and calls `write` with the executable in it and that executable's size.
    pub(super) fn extract(
        &self,
        archive: &Archive,
        write: &dyn Fn(&mut dyn Read, u64) -> Result<(), ArchiveError>,
    ) -> Result<(), ArchiveError> {
        let path = self.path(archive);
        self.verify(archive, &path)?;

        let mut file = File::open(&path).map_err(at(&path))?;
        if !archive.is_tarball() {
            let size = file.metadata().map_err(at(&path))?.len();
            return write(&mut file, size);
        }

        let name = Path::new(&archive.name);
        let content = flate2::read::GzDecoder::new(file).take(UNPACKED_BYTES_MAX);
        let mut tarball = tar::Archive::new(content);
        for entry in tarball.entries().map_err(at(name))? {
            let mut entry = entry.map_err(at(name))?;

            // A tarball has one directory at its top.
            let inside = entry.path().map_err(at(name))?;
            let is_executable = inside.ends_with("clusterd") && inside.components().count() == 2;
            if !is_executable || !entry.header().entry_type().is_file() {
                continue;
            }

            let size = entry.size();
            if size > ARCHIVE_BYTES_MAX {
                return Err(ArchiveError::Size(format!("the executable in {}", archive.name)));
            }
            return write(&mut entry, size);
        }
        Err(ArchiveError::NoExecutable(archive.name.clone()))
    }

    /// Removes the archive for an architecture, whether it is whole or not.
    pub(super) fn remove(&self, architecture: Architecture) -> Result<(), ArchiveError> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(at(&self.dir))?,
        };

        let prefix = format!("{architecture}-");
        for entry in entries {
            let entry = entry.map_err(at(&self.dir))?;
            if entry.file_name().to_string_lossy().starts_with(&prefix) {
                fs::remove_file(entry.path()).map_err(at(&entry.path()))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(name: &str, content: &[u8]) -> Archive {
        let sha256 = Checksum::of(content).unwrap();
        Archive { name: name.to_owned(), architecture: Architecture::Amd64, sha256 }
    }

    fn chunk(archive: &Archive, size: usize, offset: u64, data: &[u8]) -> Chunk {
        let header = ChunkHeader { archive: archive.clone(), size: size as u64, offset };
        let sent = Chunk { header, data: Bytes::copy_from_slice(data) };
        Chunk::decode(&sent.encode().unwrap()).unwrap()
    }

    #[test]
    fn a_transfer_survives_repeated_and_missing_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let archives = Archives::new(dir.path());
        let archive = archive("a", b"ab\ndef");
        let send = |offset, data: &[u8]| archives.receive(&chunk(&archive, 6, offset, data));

        assert_eq!(send(0, b"").unwrap(), 0);
        assert_eq!(send(0, b"ab\n").unwrap(), 3);
        assert_eq!(send(0, b"ab").unwrap(), 3);
        assert_eq!(send(4, b"ef").unwrap(), 3);
        assert!(matches!(send(3, b"defg"), Err(ArchiveError::Size(_))));
        assert!(!archives.has(&archive));

        assert_eq!(send(2, b"\ndef").unwrap(), 6);
        assert_eq!(archives.read(&archive, Some(3)).unwrap().data, "def");
    }

    #[test]
    fn a_damaged_or_superseded_archive_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let archives = Archives::new(dir.path());
        archives.receive(&chunk(&archive("a", b"old"), 3, 0, b"old")).unwrap();

        let damaged = archives.receive(&chunk(&archive("b", b"new"), 3, 0, b"bad"));
        assert!(matches!(damaged, Err(ArchiveError::Damaged(_))));
        assert_eq!(fs::read_dir(&archives.dir).unwrap().count(), 0);
    }

    #[test]
    fn only_the_executable_is_taken_from_a_tarball() {
        let compressed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        let mut builder = tar::Builder::new(compressed);
        for (path, content) in [("top/docs/clusterd", "text"), ("top/clusterd", "code")] {
            let mut header = tar::Header::new_gnu();
            header.set_size(4);
            builder.append_data(&mut header, path, content.as_bytes()).unwrap();
        }
        let tarball = builder.into_inner().unwrap().finish().unwrap();

        let dir = tempfile::tempdir().unwrap();
        let archives = Archives::new(dir.path());
        let archive = archive("a.tar.gz", &tarball);
        archives.receive(&chunk(&archive, tarball.len(), 0, &tarball)).unwrap();

        let found = std::cell::RefCell::new(String::new());
        let extracted = archives.extract(&archive, &|content, _| {
            content.read_to_string(&mut found.borrow_mut()).map(drop).map_err(at(dir.path()))
        });
        extracted.unwrap();
        assert_eq!(found.into_inner(), "code");
    }
}
