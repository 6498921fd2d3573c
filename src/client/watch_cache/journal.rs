//! The on-disk format of a cached collection: a snapshot followed by appended changes.
//!
//! | line | meaning |
//! |---|---|
//! | `+KEY JSON` | the object was added or modified |
//! | `-KEY` | the object was deleted |
//! | `=REVISION` | commits all preceding lines |
//!
//! Lines after the last commit come from an interrupted write and are ignored. Appending means that a
//! change costs only its own bytes and no in-memory copy of the collection. The file is compacted once
//! the changes are larger than the snapshot. A file that cannot be updated is removed, so that a later
//! start does not trust stale data.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::Deserialize;

use crate::object::raw_json::member;

/// A cache file is not compacted until its appended changes exceed this size.
const COMPACTION_BYTES_MIN: u64 = 256 * 1024;

/// Serialized objects, keyed by "namespace/name".
pub type Objects = BTreeMap<String, Bytes>;

/// An open cache file, to which watch events are appended.
pub struct Journal {
    path: PathBuf,
    file: File,
    /// Size of the snapshot at the start of the cache file. `appended_bytes` is the size of the changes
    /// after it.
    snapshot_bytes: u64,
    appended_bytes: u64,
    revision: u64,
}

/// Watch events that have not been written yet.
#[derive(Default)]
pub struct Changes {
    /// The latest change for each key. `None` is a deletion.
    pub objects: BTreeMap<String, Option<Bytes>>,
    pub revision: u64,
}

impl Changes {
    pub fn at(revision: u64) -> Self {
        Self { objects: BTreeMap::new(), revision }
    }

    /// Records an added or modified object.
    pub fn put(&mut self, object: &Bytes) {
        self.record(object, Some(object.clone()));
    }

    /// Records a deleted object.
    pub fn remove(&mut self, object: &Bytes) {
        self.record(object, None);
    }

    fn record(&mut self, object: &[u8], change: Option<Bytes>) {
        let Some(identity) = Identity::of(object) else { return };
        self.objects.insert(identity.key(), change);
        self.advance(identity.resource_version.parse().unwrap_or(0));
    }

    /// Records that all changes up to `revision` have been received.
    pub fn advance(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }
}

/// The part of an object's metadata that the journal reads.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Identity {
    namespace: String,
    name: String,
    resource_version: String,
}

impl Identity {
    fn of(object: &[u8]) -> Option<Self> {
        serde_json::from_slice(member(object, "metadata")?).ok()
    }

    fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

fn corrupt_file_error(reason: &str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, reason.to_owned())
}

/// Removes a cache file that is out of date because an operation on it failed with `error`. Returns
/// `error`.
fn discard_file(path: &Path, error: std::io::Error) -> std::io::Error {
    if let Err(remove_error) = std::fs::remove_file(path)
        && remove_error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::error!(path = %path.display(), error = %remove_error, "failed to remove stale watch cache file; delete it manually");
    }
    error
}

/// Atomically replaces a file with `content` and mode 0600.
pub fn write_atomic(path: &Path, content: &[u8]) -> std::io::Result<()> {
    replace_file_atomically(path, |file| file.write_all(content)).map(drop)
}

/// Writes a temporary file, syncs it and renames it to `path`. Returns it open for appending.
fn replace_file_atomically(
    path: &Path,
    write: impl FnOnce(&mut BufWriter<&File>) -> std::io::Result<()>,
) -> std::io::Result<File> {
    let temp_path = path.with_extension("new");
    if temp_path.exists() {
        std::fs::remove_file(&temp_path)?;
    }

    let file = OpenOptions::new().append(true).create_new(true).mode(0o600).open(&temp_path)?;
    let mut buffer = BufWriter::new(&file);
    write(&mut buffer)?;
    buffer.flush()?;
    drop(buffer);

    file.sync_all()?;
    std::fs::rename(&temp_path, path)?;
    Ok(file)
}

fn write_object(out: &mut impl Write, key: &str, object: &[u8]) -> std::io::Result<()> {
    write!(out, "+{key} ")?;
    out.write_all(object)?;
    out.write_all(b"\n")
}

/// Reads a cache file and returns its last committed revision and objects.
pub fn load(path: &Path) -> std::io::Result<(u64, Objects)> {
    let mut reader = BufReader::new(File::open(path)?);
    let mut objects = Objects::new();
    let mut revision = None;
    let mut batch: Vec<(String, Option<Bytes>)> = Vec::new();
    let mut line = Vec::new();

    loop {
        line.clear();
        if reader.read_until(b'\n', &mut line)? == 0 || line.pop() != Some(b'\n') {
            break;
        }

        let (kind, rest) =
            line.split_first().ok_or_else(|| corrupt_file_error("empty journal line"))?;
        let space = rest.iter().position(|byte| *byte == b' ').unwrap_or(rest.len());
        let key = String::from_utf8_lossy(&rest[..space]).into_owned();

        match kind {
            b'+' => {
                let object = rest
                    .get(space + 1..)
                    .ok_or_else(|| corrupt_file_error("journal line has no object"))?;
                batch.push((key, Some(Bytes::copy_from_slice(object))));
            }
            b'-' => batch.push((key, None)),
            b'=' => {
                revision = Some(
                    key.parse().map_err(|_| corrupt_file_error("missing or invalid revision"))?,
                );
                for (key, object) in batch.drain(..) {
                    match object {
                        Some(object) => objects.insert(key, object),
                        None => objects.remove(&key),
                    };
                }
            }
            _ => return Err(corrupt_file_error("unknown journal line type")),
        }
    }

    let revision = revision.ok_or_else(|| corrupt_file_error("missing or invalid revision"))?;
    Ok((revision, objects))
}

/// A commit line of a cache file.
struct Commit {
    revision: u64,
    /// The offset after the line.
    end: u64,
}

/// Finds the commits of a cache file without keeping its objects.
fn read_commits(file: &File) -> std::io::Result<Vec<Commit>> {
    let mut reader = BufReader::new(file);
    let mut commits = Vec::new();
    let mut line = Vec::new();
    let mut end = 0;

    loop {
        line.clear();
        end += reader.read_until(b'\n', &mut line)? as u64;

        match line.as_slice() {
            [b'+' | b'-', .., b'\n'] => {}
            [b'=', digits @ .., b'\n'] => {
                let parsed = String::from_utf8_lossy(digits).parse();
                let revision = parsed.map_err(|_| corrupt_file_error("invalid revision"))?;
                commits.push(Commit { revision, end });
            }
            [.., b'\n'] => return Err(corrupt_file_error("unknown journal line type")),
            _ => return Ok(commits),
        }
    }
}

impl Journal {
    /// Replaces the cache file with a snapshot of the objects `items`.
    pub fn replace(path: &Path, revision: u64, items: &[Bytes]) -> std::io::Result<Self> {
        let keyed = items.iter().filter_map(|item| Some((Identity::of(item)?.key(), item.clone())));
        Self::write_snapshot(path, revision, &keyed.collect())
            .map_err(|error| discard_file(path, error))
    }

    fn write_snapshot(path: &Path, revision: u64, objects: &Objects) -> std::io::Result<Self> {
        let file = replace_file_atomically(path, |out| {
            for (key, object) in objects {
                write_object(out, key, object)?;
            }
            writeln!(out, "={revision}")
        })?;

        let snapshot_bytes = file.metadata()?.len();
        Ok(Self { path: path.to_owned(), file, snapshot_bytes, appended_bytes: 0, revision })
    }

    /// Reopens the cache file for a watch that resumes at revision `from`. Fails, and removes the file,
    /// if its last committed revision is older.
    pub fn resume(path: &Path, from: u64) -> std::io::Result<Self> {
        Self::reopen(path, from).map_err(|error| discard_file(path, error))
    }

    fn reopen(path: &Path, from: u64) -> std::io::Result<Self> {
        let file = OpenOptions::new().read(true).append(true).open(path)?;
        let commits = read_commits(&file)?;
        let Some((first, last)) = commits.first().zip(commits.last()) else {
            return Err(corrupt_file_error("missing or invalid revision"));
        };
        if last.revision < from {
            return Err(corrupt_file_error("journal ends before the resume revision"));
        }

        // Discard the lines of an interrupted write.
        file.set_len(last.end)?;
        Ok(Self {
            path: path.to_owned(),
            file,
            snapshot_bytes: first.end,
            appended_bytes: last.end - first.end,
            revision: last.revision,
        })
    }

    /// Appends changes to the cache file. On error the file is removed, because a later commit line would
    /// hide the missing changes.
    pub fn append(&mut self, changes: Changes) -> std::io::Result<()> {
        if changes.objects.is_empty() && changes.revision <= self.revision {
            return Ok(());
        }

        self.write_changes(changes).map_err(|error| discard_file(&self.path, error))
    }

    fn write_changes(&mut self, changes: Changes) -> std::io::Result<()> {
        self.revision = self.revision.max(changes.revision);

        let mut lines = Vec::new();
        for (key, object) in changes.objects {
            match object {
                Some(object) => write_object(&mut lines, &key, &object)?,
                None => writeln!(lines, "-{key}")?,
            }
        }
        writeln!(lines, "={}", self.revision)?;

        self.file.write_all(&lines)?;
        self.appended_bytes += lines.len() as u64;

        if self.appended_bytes > self.snapshot_bytes.max(COMPACTION_BYTES_MIN) {
            let (revision, objects) = load(&self.path)?;
            *self = Self::write_snapshot(&self.path, revision, &objects)?;
        }
        Ok(())
    }
}
