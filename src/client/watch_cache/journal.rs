//! A collection on the disk: its state once, then each change behind it.
//!
//! Lines: `+KEY JSON` (it came to be or changed), `-KEY` (it is gone), `=REVISION` (everything up
//! to here is true). What has no such line behind it was cut short and does not count. Why a
//! journal: a change costs its own bytes and no copy in memory; when the changes outweigh the
//! state, the file is written anew. A file that cannot be kept up to date is removed: who starts from
//! it weeks later would take it for true.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::key_of;
use crate::object::{Value, meta};

/// Bytes of changes below which a file is never written anew.
const CHANGES_BYTES_MIN: u64 = 256 * 1024;

/// Objects by their keys.
pub type Objects = BTreeMap<String, Bytes>;

/// A file that follows a watch.
pub struct Journal {
    path: PathBuf,
    file: File,
    /// Bytes of the state, and of the changes behind it.
    state: u64,
    changes: u64,
    /// What is not written yet; the last of each key counts.
    waiting: BTreeMap<String, Option<Bytes>>,
    revision: u64,
    written: u64,
}

fn broken(why: &str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, why.to_owned())
}

/// The error, once the file that it has left out of date is gone.
fn forgotten(path: &Path, error: std::io::Error) -> std::io::Error {
    if let Err(left) = std::fs::remove_file(path)
        && left.kind() != std::io::ErrorKind::NotFound
    {
        tracing::error!("{} is out of date and must be removed: {left}", path.display());
    }
    error
}

/// Replaces a file by `content`, readable by its owner alone.
pub fn write_whole(path: &Path, content: &[u8]) -> std::io::Result<()> {
    replace_by(path, |file| file.write_all(content)).map(drop)
}

/// Writes a file beside `path` and puts it in its place; the answer appends to it.
fn replace_by(
    path: &Path,
    write: impl FnOnce(&mut BufWriter<&File>) -> std::io::Result<()>,
) -> std::io::Result<File> {
    let fresh = path.with_extension("new");
    if fresh.exists() {
        std::fs::remove_file(&fresh)?;
    }
    let file = OpenOptions::new().append(true).create_new(true).mode(0o600).open(&fresh)?;
    let mut buffer = BufWriter::new(&file);
    write(&mut buffer)?;
    buffer.flush()?;
    drop(buffer);
    file.sync_all()?;
    std::fs::rename(&fresh, path)?;
    Ok(file)
}

fn put_line(out: &mut impl Write, key: &str, object: &[u8]) -> std::io::Result<()> {
    write!(out, "+{key} ")?;
    out.write_all(object)?;
    out.write_all(b"\n")
}

/// The state that a file says, and its revision.
pub fn load(path: &Path) -> std::io::Result<(u64, Objects)> {
    let mut reader = BufReader::new(File::open(path)?);
    let (mut objects, mut revision) = (Objects::new(), None);
    let mut batch: Vec<(String, Option<Bytes>)> = Vec::new();
    let mut line = Vec::new();
    loop {
        line.clear();
        if reader.read_until(b'\n', &mut line)? == 0 || line.pop() != Some(b'\n') {
            break;
        }
        let (kind, rest) = line.split_first().ok_or_else(|| broken("an empty line"))?;
        let space = rest.iter().position(|byte| *byte == b' ').unwrap_or(rest.len());
        let key = String::from_utf8_lossy(&rest[..space]).into_owned();
        match kind {
            b'+' => {
                let object = rest.get(space + 1..).ok_or_else(|| broken("no object"))?;
                batch.push((key, Some(Bytes::copy_from_slice(object))));
            }
            b'-' => batch.push((key, None)),
            b'=' => {
                revision = Some(key.parse().map_err(|_| broken("no revision"))?);
                for (key, object) in batch.drain(..) {
                    match object {
                        Some(object) => objects.insert(key, object),
                        None => objects.remove(&key),
                    };
                }
            }
            _ => return Err(broken("an unknown line")),
        }
    }
    let revision = revision.ok_or_else(|| broken("no revision"))?;
    Ok((revision, objects))
}

impl Journal {
    /// A new file with this state.
    pub fn replace(path: &Path, revision: u64, items: &[Bytes]) -> std::io::Result<Self> {
        let keyed = items.iter().filter_map(|item| Some((key_of(item)?, item.clone())));
        Self::write_state(path, revision, &keyed.collect()).map_err(|error| forgotten(path, error))
    }

    fn write_state(path: &Path, revision: u64, objects: &Objects) -> std::io::Result<Self> {
        let file = replace_by(path, |out| {
            for (key, object) in objects {
                put_line(out, key, object)?;
            }
            writeln!(out, "={revision}")
        })?;
        let state = file.metadata()?.len();
        Ok(Self {
            path: path.to_owned(),
            file,
            state,
            changes: 0,
            waiting: BTreeMap::new(),
            revision,
            written: revision,
        })
    }

    /// The file of a watch that goes on from the revision `from`, where an earlier one ended.
    pub fn resume(path: &Path, from: u64) -> std::io::Result<Self> {
        let resumed = load(path).and_then(|(revision, objects)| {
            if revision < from {
                return Err(broken("changes are missing"));
            }
            // Anew, so that no half line of before is in the way.
            Self::write_state(path, revision, &objects)
        });
        resumed.map_err(|error| forgotten(path, error))
    }

    /// Whether something is not written yet.
    pub fn has_news(&self) -> bool {
        !self.waiting.is_empty() || self.revision != self.written
    }

    /// An object came to be or changed.
    pub fn put(&mut self, object: &Bytes) {
        self.note(object, Some(object.clone()));
    }

    /// An object is gone.
    pub fn remove(&mut self, object: &Bytes) {
        self.note(object, None);
    }

    fn note(&mut self, object: &[u8], state: Option<Bytes>) {
        let Ok(parsed) = serde_json::from_slice::<Value>(object) else { return };
        let key = format!("{}/{}", meta::namespace(&parsed), meta::name(&parsed));
        self.waiting.insert(key, state);
        self.reach(meta::resource_version(&parsed).parse().unwrap_or(0));
    }

    /// Nothing up to `revision` is missing.
    pub fn reach(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }

    /// Writes what waits. After an error there is no file any more.
    pub fn write(&mut self) -> std::io::Result<()> {
        if !self.has_news() {
            return Ok(());
        }
        self.append().map_err(|error| {
            // Nothing is tried again: a later line would vouch for those that are missing.
            self.waiting.clear();
            self.written = self.revision;
            forgotten(&self.path, error)
        })
    }

    fn append(&mut self) -> std::io::Result<()> {
        let mut lines = Vec::new();
        for (key, object) in std::mem::take(&mut self.waiting) {
            match object {
                Some(object) => put_line(&mut lines, &key, &object)?,
                None => writeln!(lines, "-{key}")?,
            }
        }
        writeln!(lines, "={}", self.revision)?;
        self.file.write_all(&lines)?;
        self.changes += lines.len() as u64;
        self.written = self.revision;
        if self.changes > self.state.max(CHANGES_BYTES_MIN) {
            let (revision, objects) = load(&self.path)?;
            *self = Self::write_state(&self.path, revision, &objects)?;
        }
        Ok(())
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        if let Err(error) = self.write() {
            tracing::warn!("what a watch showed is kept no longer: {error}");
        }
    }
}
