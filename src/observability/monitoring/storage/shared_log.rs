//! Collects the small appends of all write-ahead logs in one file.
//!
//! The kernel writes a whole page for each file that has changed, about twice a minute. Most rows are
//! smaller than 100 bytes, so a file for each target and rule would multiply the wear of the disk. An entry
//! here names a log, an offset and the bytes that belong there. A checkpoint copies the entries into their
//! logs. Applying an entry twice is harmless.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use foldhash::HashMap;

use super::encoding::Reader;
use super::wal;
use crate::stdx::encoding::varint;

/// A larger append goes directly to its own log.
pub(super) const APPEND_BYTES_MAX: usize = 2048;

/// The names hold the format version, so that a release ignores the files of another format.
pub(super) const CURRENT_FILE: &str = "current.appends-v1";
/// The entries of the last checkpoint. Their copies are not synced, so a power failure may lose those.
const PREVIOUS_FILE: &str = "previous.appends-v1";

/// A checkpoint is due at this size.
const CHECKPOINT_BYTES: u64 = 256 * 1024;
/// The kernel needs this long to write back the copies of the checkpoint before.
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// Bytes that belong at an offset of a log.
struct Append {
    offset: u64,
    bytes: Vec<u8>,
}

/// Appends in the order of their offsets, by the file name of their log.
#[derive(Default)]
pub(super) struct Appends {
    by_log: HashMap<String, Vec<Append>>,
    /// Whether a file had a damaged entry. Later entries of that file are lost.
    pub(super) is_damaged: bool,
}

impl Appends {
    /// Adds the entries of a file, and returns the offset at which the intact ones end.
    fn read(&mut self, path: &Path) -> io::Result<u64> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
            read => read?,
        };

        let mut reader = Reader(&bytes);
        let mut end = 0;
        while wal::take_record(&mut reader).and_then(|entry| self.add(entry)).is_some() {
            end = bytes.len() - reader.0.len();
        }

        self.is_damaged |= bytes[end..].iter().any(|&byte| byte != 0);
        Ok(end as u64)
    }

    fn add(&mut self, entry: &[u8]) -> Option<()> {
        let mut reader = Reader(entry);
        let log = reader.text()?;
        let offset = reader.unsigned()?;

        let appends = self.by_log.entry(log.to_owned()).or_default();
        match appends.last_mut() {
            Some(last) if last.offset + last.bytes.len() as u64 == offset => {
                last.bytes.extend_from_slice(reader.0);
            }
            _ => appends.push(Append { offset, bytes: reader.0.to_vec() }),
        }
        Some(())
    }

    /// Completes the contents of a log's own file.
    pub(super) fn apply(&self, log: &Path, contents: &mut Vec<u8>) {
        for append in self.by_log.get(file_name(log)).into_iter().flatten() {
            // Records after a gap cannot be decoded.
            if append.offset > contents.len() as u64 {
                return;
            }

            let start = append.offset as usize;
            let end = start + append.bytes.len();
            contents.resize(contents.len().max(end), 0);
            contents[start..end].copy_from_slice(&append.bytes);
        }
    }
}

fn file_name(log: &Path) -> &str {
    log.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

pub(super) struct SharedLog {
    dir: PathBuf,
    /// The end of the last entry in the current file.
    end: u64,
    /// The monotonic time of the last checkpoint.
    last_checkpoint: Duration,
}

impl SharedLog {
    pub(super) fn new(dir: &Path, now: Duration) -> Self {
        Self { dir: dir.to_owned(), end: 0, last_checkpoint: now }
    }

    /// Reads the entries of an earlier process. New entries are written after them.
    pub(super) fn recover(&mut self) -> io::Result<Appends> {
        let mut appends = Appends::default();
        appends.read(&self.dir.join(PREVIOUS_FILE))?;
        self.end = appends.read(&self.dir.join(CURRENT_FILE))?;
        Ok(appends)
    }

    pub(super) fn append(&mut self, log: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut entry = Vec::new();
        varint::write_bytes(&mut entry, file_name(log).as_bytes());
        varint::write(&mut entry, offset);
        entry.extend_from_slice(bytes);

        let mut record = Vec::new();
        wal::put_record(&mut record, &entry);

        let is_first = self.end == 0;
        let path = self.dir.join(CURRENT_FILE);
        let opened = OpenOptions::new().write(true).create(is_first).mode(0o600).open(path);
        if opened.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            // Someone has deleted the file, so the next append starts a new one.
            self.end = 0;
        }

        let file = opened?;
        if is_first {
            // Each change of the length would be one more write, to the file system's journal.
            file.set_len(CHECKPOINT_BYTES)?;
        }

        file.write_all_at(&record, self.end)?;
        self.end += record.len() as u64;
        Ok(())
    }

    pub(super) fn checkpoint_if_due(&mut self, now: Duration) -> io::Result<()> {
        let elapsed = now.saturating_sub(self.last_checkpoint);
        if self.end < CHECKPOINT_BYTES || elapsed < CHECKPOINT_INTERVAL_MIN {
            return Ok(());
        }

        self.copy_to_logs()?;
        fs::rename(self.dir.join(CURRENT_FILE), self.dir.join(PREVIOUS_FILE))?;

        self.end = 0;
        self.last_checkpoint = now;
        Ok(())
    }

    /// Makes every log complete by itself.
    pub(super) fn copy_to_logs(&self) -> io::Result<()> {
        let mut current = Appends::default();
        current.read(&self.dir.join(CURRENT_FILE))?;

        for (log, appends) in current.by_log {
            let file = match OpenOptions::new().write(true).open(self.dir.join(log)) {
                // Its frame has become a block.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                opened => opened?,
            };

            for append in appends {
                file.write_all_at(&append.bytes, append.offset)?;
            }
        }
        Ok(())
    }
}
