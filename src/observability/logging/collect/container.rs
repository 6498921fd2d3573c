//! Turns the log files of one container into entries of the store.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::assemble::Assembler;
use super::level;
use super::rate_limit::RateLimit;
use crate::model::container_logs::files::{GAP_NOTICE, LogFiles, Position};
use crate::model::container_logs::record;
use crate::observability::logging::counters::Counts;
use crate::observability::logging::entry::{Fields, Level};
use crate::observability::logging::index::Writer;

/// The prefix of a container's key among the store's positions.
pub(super) const POSITION_PREFIX: &str = "container/";

/// What is saved in the store together with the container's entries.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    position: Position,
    /// The time of the last record that was read.
    time: i64,
    #[serde(skip_serializing_if = "Assembler::is_empty")]
    stdout: Assembler,
    #[serde(skip_serializing_if = "Assembler::is_empty")]
    stderr: Assembler,
    rate_limit: RateLimit,
}

/// Where entries go, and what decides whether they are stored.
pub(super) struct Destination<'a> {
    pub writer: &'a mut Writer,
    pub counts: &'a mut Counts,
    /// Bytes per second for each container; 0 for no limit.
    pub rate_limit: u64,
    /// Older entries are past the retention.
    pub oldest: i64,
}

pub(super) struct ContainerReader {
    key: String,
    files: LogFiles,
    progress: Progress,
    /// The fields of stdout and stderr.
    fields: [Arc<Fields>; 2],
    /// Entries up to this time were stored before the read position was lost.
    stored_until: i64,
    /// Records up to this time were read before, in a file that no longer has the position.
    read_until: i64,
}

impl ContainerReader {
    pub(super) fn open(id: &str, path: &Path, file: Option<Arc<File>>, writer: &Writer) -> Self {
        let key = format!("{POSITION_PREFIX}{id}");
        let saved = writer.positions().get(&key).and_then(|text| serde_json::from_str(text).ok());
        let progress: Progress = saved.unwrap_or_default();

        let files = LogFiles::open(path, file, progress.position);
        let stored_until = writer.stored_until().unwrap_or(i64::MIN);
        // A power failure can cut Docker's file before the position. The files are then read from the start.
        let read_until = if files.gaps > 0 { progress.time } else { i64::MIN };
        Self { key, files, progress, fields: Default::default(), stored_until, read_until }
    }

    /// Sets the fields of later entries.
    pub(super) fn set_fields(&mut self, fields: &[(&str, &str)]) {
        let with_stream =
            |name| Arc::new(Fields::new(fields.iter().copied().chain([("stream", name)])));
        self.fields = ["stdout", "stderr"].map(with_stream);
    }

    /// Whether an entry waits for more lines.
    pub(super) fn has_unfinished_entry(&self) -> bool {
        !self.progress.stdout.is_empty() || !self.progress.stderr.is_empty()
    }

    /// Reads at most one buffer, and returns whether there was anything to read. `now` is a time before the
    /// call, or `i64::MAX` if the container will write no more.
    pub(super) fn read(
        &mut self,
        buffer: &mut [u8],
        now: i64,
        to: &mut Destination<'_>,
    ) -> io::Result<bool> {
        let lines = self.files.read(buffer)?;
        let mut start = 0;
        let mut newest = None;
        let mut text = Vec::new();
        for end in memchr::memchr_iter(b'\n', lines) {
            let line = &lines[std::mem::replace(&mut start, end + 1)..end];
            let Some(record) = record::parse(line, &mut text) else {
                to.counts.damaged += 1;
                continue;
            };
            if record.time <= self.read_until {
                continue;
            }

            newest = Some(record.time);
            self.progress.time = record.time;
            self.assemble(record.is_stderr.into(), to, |assembler, mut emit| {
                assembler.push(record.time, record.text, &mut emit);
            });
        }

        let mut has_changed = !lines.is_empty();
        if self.files.gaps > 0 {
            to.counts.gaps += std::mem::take(&mut self.files.gaps);
            to.writer.append(&self.fields[1], self.progress.time, Level::Warn, GAP_NOTICE);
        }

        // While the reader is behind, the log's own time tells how long an entry has waited.
        if let Some(now) = if lines.is_empty() { Some(now) } else { newest } {
            for stream in 0..2 {
                has_changed |= self.assemble(stream, to, |assembler, mut emit| {
                    assembler.finish_older(now, &mut emit);
                });
            }
            if let Some((time, notice)) = self.progress.rate_limit.take_notice(now) {
                to.writer.append(&self.fields[1], time, Level::Warn, &notice);
                has_changed = true;
            }
        }

        if has_changed {
            self.progress.position = self.files.position;
            to.writer.set_position(&self.key, serde_json::to_string(&self.progress)?);
        }
        Ok(!lines.is_empty())
    }

    /// Runs `step` on the assembler of stdout (0) or stderr (1), and stores what it emits. Returns whether
    /// it emitted anything.
    fn assemble(
        &mut self,
        stream: usize,
        to: &mut Destination<'_>,
        step: impl FnOnce(&mut Assembler, &mut dyn FnMut(i64, &str)),
    ) -> bool {
        let Progress { stdout, stderr, rate_limit, .. } = &mut self.progress;
        let mut has_emitted = false;
        step(if stream == 0 { stdout } else { stderr }, &mut |time, message| {
            has_emitted = true;
            if time < to.oldest || time <= self.stored_until {
                return;
            }
            if rate_limit.admits(to.rate_limit, time, message) {
                to.writer.append(&self.fields[stream], time, level::detect(message), message);
                to.counts.add_entry(message);
            } else {
                to.counts.over_rate_limit += 1;
            }
        });
        has_emitted
    }
}
