//! Converts the log of one container from Docker's JSON format to the CRI format.
//!
//! A checkpoint is written after each append. If the process dies between the two, the same lines are
//! converted again, and the bytes that the copy already has are skipped. The copy is never truncated,
//! because a collector would then read it again from its start.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::model::container_logs::ContainerLog;
use crate::model::container_logs::files::{LogFiles, Position};
use crate::model::container_logs::record::{self, Record};

/// The size at which a copy is rotated, and the number of files that are kept (as upstream).
pub(super) const FILE_BYTES_MAX: u64 = 10 << 20;
const FILES_MAX: usize = 5;
/// Minimum time between rotations. A collector must get to see every file, and names have whole seconds.
const ROTATION_INTERVAL: Duration = Duration::from_secs(1);
/// The size of the pieces into which Docker splits a long line.
const PIECE_BYTES: usize = 16 << 10;
/// Checkpoints are padded to this size, so that one write replaces the previous one.
const CHECKPOINT_BYTES: usize = 160;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Checkpoint {
    /// The end of the last converted line in Docker's files.
    position: Position,
    /// The time of that line, in Unix nanoseconds.
    time: i64,
    /// The length of the copy's current file after that line.
    length: u64,
}

/// The files of one copy.
#[derive(Clone, Debug)]
pub(super) struct CopyPaths {
    pub log: PathBuf,
    pub checkpoint: PathBuf,
}

pub(super) struct LogCopy {
    paths: CopyPaths,
    source: LogFiles,
    checkpoint: Checkpoint,
    /// The bytes that the copy has beyond the checkpoint.
    written_ahead: u64,
    /// Lines up to this time are in the copy. It is set only if the checkpoint's position was not found.
    copied_until: Option<i64>,
    /// On the monotonic clock.
    next_rotation: Duration,
}

impl LogCopy {
    /// Continues a copy at its checkpoint, or starts one.
    pub(super) fn open(log: &ContainerLog, paths: CopyPaths) -> io::Result<Self> {
        let stored: Option<Checkpoint> = match fs::read(&paths.checkpoint) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => serde_json::from_slice(&read?).ok(),
        };
        if stored.is_none() {
            // A static pod that comes back has the paths of its predecessor.
            fs::remove_file(&paths.log).ok();
        }

        for parent in [&paths.log, &paths.checkpoint].into_iter().filter_map(|path| path.parent()) {
            fs::create_dir_all(parent)?;
        }
        let mut file = open_for_append(&paths.log)?;
        let mut checkpoint = stored.unwrap_or_default();
        let source = LogFiles::open(&log.path, log.file.clone(), checkpoint.position);

        // Docker has removed the position, or a power failure has cut off one of the files.
        let is_position_lost = stored.is_some() && source.gaps > 0;
        if is_position_lost || file.metadata()?.len() < checkpoint.length {
            checkpoint.length = end_last_line(&mut file)?;
        }

        let copy = Self {
            written_ahead: file.metadata()?.len().saturating_sub(checkpoint.length),
            copied_until: is_position_lost.then_some(checkpoint.time),
            next_rotation: Duration::ZERO,
            paths,
            source,
            checkpoint,
        };
        copy.save_checkpoint()?;
        Ok(copy)
    }

    /// Copies the next lines that fit into `buffer`. Returns how many bytes of Docker's log that were.
    /// After an error, the copy must be opened again.
    pub(super) fn copy_lines(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let lines = self.source.read(buffer)?;
        if lines.is_empty() {
            return Ok(0);
        }

        let mut converted = Vec::with_capacity(lines.len());
        let mut text = Vec::new();
        for line in lines.split(|byte| *byte == b'\n') {
            let Some(record) = record::parse(line, &mut text) else { continue };
            self.copied_until.take_if(|until| record.time > *until);
            if self.copied_until.is_none() {
                write_cri_line(&record, &mut converted)?;
                self.checkpoint.time = record.time;
            }
        }

        let skipped = self.written_ahead.min(converted.len() as u64);
        open_for_append(&self.paths.log)?.write_all(&converted[skipped as usize..])?;
        self.written_ahead -= skipped;

        self.checkpoint.length += converted.len() as u64;
        self.checkpoint.position = self.source.position;
        self.save_checkpoint()?;
        Ok(lines.len())
    }

    /// Rotates a full file if that is due. Returns whether the current file can take more lines.
    pub(super) fn make_room(&mut self, now: Timestamp, monotonic: Duration) -> io::Result<bool> {
        if self.checkpoint.length < FILE_BYTES_MAX || self.written_ahead > 0 {
            return Ok(true);
        }
        if monotonic < self.next_rotation {
            return Ok(false);
        }
        self.next_rotation = monotonic + ROTATION_INTERVAL;

        let mut rotated = self.paths.log.clone().into_os_string();
        rotated.push(now.strftime(".%Y%m%d-%H%M%S").to_string());
        if fs::exists(&rotated)? {
            return Ok(false);
        }
        fs::rename(&self.paths.log, rotated)?;
        open_for_append(&self.paths.log)?;
        self.checkpoint.length = 0;
        self.save_checkpoint()?;

        remove_oldest_files(&self.paths.log)?;
        Ok(true)
    }

    fn save_checkpoint(&self) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(&self.checkpoint)?;
        bytes.resize(bytes.len().max(CHECKPOINT_BYTES), b' ');

        let path = &self.paths.checkpoint;
        File::options().write(true).create(true).truncate(false).open(path)?.write_all_at(&bytes, 0)
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    File::options().read(true).append(true).create(true).mode(0o640).open(path)
}

/// Adds a line break to a file that ends inside a line. Returns the file's length.
fn end_last_line(file: &mut File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let mut last = [b'\n'];
    if length > 0 {
        file.read_exact_at(&mut last, length - 1)?;
    }

    if last != [b'\n'] {
        file.write_all(b"\n")?;
    }
    Ok(file.metadata()?.len())
}

/// Writes `TIME STREAM TAG TEXT`. The tag is P for a piece that the next line continues, and otherwise F.
fn write_cri_line(record: &Record<'_>, out: &mut Vec<u8>) -> io::Result<()> {
    let time = Timestamp::from_nanosecond(record.time.into()).map_err(io::Error::other)?;
    let stream = if record.is_stderr { "stderr" } else { "stdout" };

    match record.text.strip_suffix('\n') {
        Some(line) => {
            writeln!(out, "{time:.9} {stream} F {}", line.strip_suffix('\r').unwrap_or(line))
        }
        None if record.text.len() >= PIECE_BYTES => {
            writeln!(out, "{time:.9} {stream} P {}", record.text)
        }
        // The container's output has ended without a line break.
        None => writeln!(out, "{time:.9} {stream} F {}", record.text),
    }
}

/// Returns the path of the current file, given the path of that file or of a rotated one.
pub(super) fn current_file(path: &Path) -> PathBuf {
    match path.extension().is_some_and(|extension| extension == "log") {
        true => path.to_owned(),
        false => path.with_extension(""),
    }
}

fn remove_oldest_files(log: &Path) -> io::Result<()> {
    let Some(directory) = log.parent() else { return Ok(()) };
    let all = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    let mut rotated: Vec<PathBuf> =
        all.filter(|path| path != log && current_file(path) == log).collect();

    rotated.sort_unstable();
    rotated.iter().rev().skip(FILES_MAX - 1).try_for_each(fs::remove_file)
}
