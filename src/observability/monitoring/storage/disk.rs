//! Keeps the directory in order: recovery at start, turning finished frames into blocks, and retention.
//!
//! No disk error reaches a writer. Its samples stay in memory, where queries find them, until they can be
//! written or too many are waiting.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::Duration;

use super::block::ReadError;
use super::frame::TimeRange;
use super::segments::Segment;
use super::shared_log::{self, Appends};
use super::wal::{self, Replay};
use super::{HeadFrame, Shared, block};

/// Writing stops while the disk has less free space. It is twice what the store requires.
pub(super) const FREE_BYTES_MIN: u64 = 512 * 1024 * 1024;
/// The most memory that finished frames take while they cannot be written.
const UNWRITTEN_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A segment takes at most this fraction of the size limit and of the retention period.
const SEGMENTS_MIN: u32 = 16;
const SEGMENT_AGE_MAX: Duration = Duration::from_secs(2 * 3600);
/// Blocks are appended together until they have this size.
const APPEND_BYTES_MAX: u64 = 2 * 1024 * 1024;
/// Smaller appends to logs share one check of the free space in each second.
const UNCHECKED_APPEND_BYTES_MAX: u64 = 64 * 1024;
/// The file that is written and removed to see whether the disk works again.
const PROBE_FILE: &str = "probe.tmp";
/// The least time between two warnings about the disk.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The segment that blocks are appended to.
#[derive(Clone, Copy)]
pub(super) struct OpenSegment {
    number: u64,
    created: Duration,
}

impl Shared {
    /// Loads the directory, unless that has been done. Blocks until it is loaded.
    pub(super) fn recover(&self) {
        self.recovered.get_or_init(|| {
            if let Err(error) = self.load_directory() {
                self.report_write_failure(&error);
            }
        });
    }

    fn create_directory(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.config.dir)
    }

    fn load_directory(&self) -> io::Result<()> {
        self.create_directory()?;
        let appends = self.load_shared_log();

        for entry in fs::read_dir(&self.config.dir)? {
            let entry = entry?;
            let path = entry.path();
            let name = entry.file_name();
            let length = entry.metadata().map(|metadata| metadata.len()).unwrap_or_else(|error| {
                let path = path.display();
                tracing::warn!(%path, %error, "failed to read the size of a metrics file");
                0
            });

            if let Some(segment) = Segment::from_file_name(&name.to_string_lossy(), length) {
                self.segments.insert(segment);
            } else if path.extension().is_some_and(|extension| extension == wal::EXTENSION) {
                self.load_log(path, &appends);
            }
        }
        Ok(())
    }

    fn load_shared_log(&self) -> Appends {
        let path = self.config.dir.join(shared_log::CURRENT_FILE);
        let appends = self.shared_log.lock().recover().unwrap_or_else(|error| {
            self.report_unread(&path, &ReadError::Io(error));
            Appends::default()
        });

        if appends.is_damaged {
            self.report_unread(&path, &ReadError::Damaged);
        }
        appends
    }

    fn load_log(&self, path: PathBuf, appends: &Appends) {
        let mut bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            // The file stays, so that the next start can try again.
            Err(error) => return self.report_unread(&path, &ReadError::Io(error)),
        };
        appends.apply(&path, &mut bytes);

        let frame = match wal::replay(&bytes) {
            Replay::Complete(frame) => frame,
            Replay::Damaged(frame) => {
                self.report_unread(&path, &ReadError::Damaged);
                frame
            }
            Replay::UnknownVersion => {
                return tracing::warn!(path = %path.display(), "skipped metrics that a newer release wrote");
            }
        };

        let length = bytes.len() as u64;
        let head = self.add_frame(frame, path);
        head.log_bytes.store(length, Relaxed);
        self.log_bytes.fetch_add(length, Relaxed);
        head.is_finished.store(true, Relaxed);
    }

    /// Appends to the log of a frame, and returns whether that succeeded.
    pub(super) fn append_to_log(&self, head: &HeadFrame, bytes: &[u8]) -> bool {
        self.try_append_to_log(head, bytes)
            .inspect_err(|error| self.report_write_failure(error))
            .is_ok()
    }

    fn try_append_to_log(&self, head: &HeadFrame, bytes: &[u8]) -> io::Result<()> {
        let length = bytes.len() as u64;
        let is_new = head.log_bytes.load(Relaxed) == 0;
        self.check_log_size(length)?;

        if is_new {
            self.create_directory()?;
        }

        let second = self.clock.monotonic().as_secs();
        if length > UNCHECKED_APPEND_BYTES_MAX || self.had_space_at.load(Relaxed) != second {
            self.check_free_space(length)?;
            self.had_space_at.store(second, Relaxed);
        }

        let offset = head.log_bytes.fetch_add(length, Relaxed);
        self.log_bytes.fetch_add(length, Relaxed);

        if is_new || bytes.len() > shared_log::APPEND_BYTES_MAX {
            return wal::write_at(&head.log_path, offset, bytes);
        }
        self.shared_log.lock().append(&head.log_path, offset, bytes)
    }

    /// Returns whether a new log of this length could be written now.
    pub(super) fn can_write_log(&self, length: u64) -> bool {
        // Free space says nothing about a file system that is read-only or out of inodes.
        let probe = self.config.dir.join(PROBE_FILE);

        self.check_log_size(length)
            .and_then(|()| self.create_directory())
            .and_then(|()| self.check_free_space(length))
            .and_then(|()| fs::write(&probe, [0]))
            .and_then(|()| fs::remove_file(&probe))
            .is_ok()
    }

    fn check_log_size(&self, added: u64) -> io::Result<()> {
        if self.log_bytes.load(Relaxed) + added > self.config.max_bytes / 2 {
            let message = "recent samples take half of --monitoring-max-size: raise it";
            return Err(io::Error::other(message));
        }
        Ok(())
    }

    /// Copies the entries of the shared log into the logs of their frames.
    pub(super) fn complete_logs(&self) {
        if let Err(error) = self.shared_log.lock().copy_to_logs() {
            self.report_write_failure(&error);
        }
    }

    fn check_free_space(&self, needed: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.config.dir)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(needed) < self.free_bytes_min
        {
            let message = format!("the disk has less than {} MiB free", self.free_bytes_min >> 20);
            return Err(io::Error::new(ErrorKind::StorageFull, message));
        }
        Ok(())
    }

    /// Writes the finished frames as blocks, and deletes the segments that exceed the limits.
    pub(super) fn maintain(&self) {
        self.recover();

        let mut open = self.open_segment.lock();
        let mut finished = self.frames.lock().clone();
        finished.retain(|head| head.is_finished.load(Acquire));

        let mut unwritten = finished.as_slice();
        while !unwritten.is_empty() {
            match self.write_blocks(unwritten, &mut open) {
                Ok(count) => {
                    unwritten[..count].iter().for_each(|head| self.remove_frame(head));
                    unwritten = &unwritten[count..];
                }
                Err(error) => {
                    self.report_write_failure(&error);
                    self.drop_oldest_frames(unwritten);
                    break;
                }
            }
        }

        if let Err(error) = self.shared_log.lock().checkpoint_if_due(self.clock.monotonic()) {
            self.report_write_failure(&error);
        }

        if let Err(error) = self.delete_old_segments() {
            self.report_write_failure(&error);
        }
    }

    /// Writes the first of these frames with one sync, and returns how many they are.
    fn write_blocks(
        &self,
        frames: &[Arc<HeadFrame>],
        open: &mut Option<OpenSegment>,
    ) -> io::Result<usize> {
        self.create_directory()?;
        self.check_free_space(0)?;

        let bytes_max = APPEND_BYTES_MAX.min(self.config.max_bytes / u64::from(SEGMENTS_MIN));
        let mut bytes = Vec::new();
        let mut range = TimeRange::EMPTY;
        let mut count = 0;
        while count < frames.len() && bytes.len() as u64 <= bytes_max {
            let frame = frames[count].frame.read();
            if !self.has_expired(frame.range) {
                bytes.append(&mut block::encode(&frame)?);
                range = range.union(frame.range);
            }
            count += 1;
        }

        if !bytes.is_empty() {
            self.append_blocks(&bytes, range, open)?;
        }
        Ok(count)
    }

    fn append_blocks(
        &self,
        bytes: &[u8],
        range: TimeRange,
        open: &mut Option<OpenSegment>,
    ) -> io::Result<()> {
        let (segment, is_new) = match open.take().filter(|open| self.has_room(open)) {
            Some(segment) => (segment, false),
            None => {
                let number = self.segments.create(range)?;
                (OpenSegment { number, created: self.clock.monotonic() }, true)
            }
        };

        match self.segments.append(segment.number, bytes, range) {
            Ok(()) => *open = Some(segment),
            Err(error) if is_new => return self.segments.delete(segment.number).and(Err(error)),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn has_room(&self, open: &OpenSegment) -> bool {
        let age_max = SEGMENT_AGE_MAX.min(self.config.retention / SEGMENTS_MIN);
        let length_max = self.config.max_bytes / u64::from(SEGMENTS_MIN);
        self.clock.monotonic().saturating_sub(open.created) < age_max
            && self
                .segments
                .list()
                .iter()
                .any(|it| it.number == open.number && it.length < length_max)
    }

    fn drop_oldest_frames(&self, unwritten: &[Arc<HeadFrame>]) {
        let mut bytes = 0;
        for head in unwritten.iter().rev() {
            bytes += head.frame.read().byte_len();
            if bytes > UNWRITTEN_BYTES_MAX {
                self.counters.dropped_blocks.fetch_add(1, Relaxed);
                self.remove_frame(head);
            }
        }
    }

    fn remove_frame(&self, head: &Arc<HeadFrame>) {
        self.frames.lock().retain(|other| !Arc::ptr_eq(other, head));
        self.log_bytes.fetch_sub(head.log_bytes.load(Relaxed), Relaxed);

        // A log that stays is replayed at the next start, and queries ignore the duplicate samples.
        if let Err(error) = fs::remove_file(&head.log_path)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::debug!(path = %head.log_path.display(), %error, "failed to remove a metrics log");
        }
    }

    fn delete_old_segments(&self) -> io::Result<()> {
        let segments = self.segments.list();
        let mut bytes = segments.iter().map(|segment| segment.length).sum::<u64>();
        let bytes_max = self.config.max_bytes.saturating_sub(self.log_bytes.load(Relaxed));

        for segment in segments {
            let counter = match self.has_expired(segment.range) {
                true => &self.counters.deleted_by_age,
                false if bytes > bytes_max => &self.counters.deleted_by_size,
                false => continue,
            };

            self.segments.delete(segment.number)?;
            counter.fetch_add(1, Relaxed);
            bytes -= segment.length;
        }
        Ok(())
    }

    fn has_expired(&self, range: TimeRange) -> bool {
        range.max < self.oldest_retained_time() && self.clock.is_settled()
    }

    pub(super) fn oldest_retained_time(&self) -> i64 {
        let retention = i64::try_from(self.config.retention.as_millis()).unwrap_or(i64::MAX);
        self.clock.now().as_millisecond().saturating_sub(retention)
    }

    fn report_write_failure(&self, error: &io::Error) {
        self.counters.write_failures.fetch_add(1, Relaxed);
        self.job.failed(format_args!("cannot write to {}: {error}", self.config.dir.display()));
        if self.is_warning_due() {
            let dir = self.config.dir.display();
            tracing::warn!(%dir, %error, "cannot write metrics to disk; recent samples are kept in memory");
        }
    }

    pub(super) fn report_unread(&self, path: &Path, error: &ReadError) {
        let counter = match error {
            ReadError::Damaged => &self.counters.damaged_reads,
            ReadError::Io(_) => &self.counters.read_failures,
        };
        counter.fetch_add(1, Relaxed);

        if self.is_warning_due() {
            tracing::warn!(path = %path.display(), "skipped a part of a metrics file that {error}");
        }
    }

    fn is_warning_due(&self) -> bool {
        let now = self.clock.monotonic();
        let mut last = self.last_warning.lock();
        let is_due = last.is_none_or(|last| now.saturating_sub(last) >= WARNING_INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}
