//! Segments: the files that blocks are appended to, and the unit in which old samples are deleted.
//!
//! A file is named `NUMBER_MIN_MAX.blocks` after the times in it, so that no file is read at start. A
//! process appends only to files that it created, so a torn write can only be at the end of one.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::frame::TimeRange;

#[derive(Clone, Copy)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) range: TimeRange,
    /// The bytes that hold complete blocks.
    pub(super) length: u64,
}

impl Segment {
    pub(super) fn file_name(&self) -> String {
        format!("{:08}_{}_{}.blocks", self.number, self.range.min, self.range.max)
    }

    pub(super) fn from_file_name(name: &str, length: u64) -> Option<Self> {
        let (number, range) = name.strip_suffix(".blocks")?.split_once('_')?;
        let (min, max) = range.split_once('_')?;
        let range = TimeRange { min: min.parse().ok()?, max: max.parse().ok()? };
        Some(Self { number: number.parse().ok()?, range, length })
    }
}

/// The segments of a directory. Any thread may read them, and one at a time may change them.
pub(super) struct Segments {
    dir: PathBuf,
    by_number: Mutex<BTreeMap<u64, Segment>>,
    last_appends: Mutex<Appends>,
}

/// The appends to the newest segment, with which a query of recent samples skips its older blocks.
#[derive(Default)]
struct Appends {
    number: u64,
    /// The segment's length and its latest time after each append. Both ascend.
    ends: Vec<(u64, i64)>,
}

impl Segments {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), by_number: Mutex::default(), last_appends: Mutex::default() }
    }

    fn path(&self, segment: &Segment) -> PathBuf {
        self.dir.join(segment.file_name())
    }

    pub(super) fn insert(&self, segment: Segment) {
        self.by_number.lock().insert(segment.number, segment);
    }

    /// Lists the segments, oldest first.
    pub(super) fn list(&self) -> Vec<Segment> {
        self.by_number.lock().values().copied().collect()
    }

    /// Opens a segment, unless it has been deleted.
    pub(super) fn open(&self, number: u64) -> Option<io::Result<File>> {
        let segments = self.by_number.lock();
        Some(File::open(self.path(segments.get(&number)?)))
    }

    /// Returns a position in a segment before which all samples are older than `time`.
    pub(super) fn skip_older(&self, number: u64, time: i64) -> u64 {
        let appends = self.last_appends.lock();
        let older = &appends.ends[..appends.ends.partition_point(|(_, latest)| *latest < time)];
        older.last().filter(|_| appends.number == number).map_or(0, |(length, _)| *length)
    }

    /// Creates an empty segment and returns its number.
    pub(super) fn create(&self, range: TimeRange) -> io::Result<u64> {
        let number = self.list().last().map_or(1, |last| last.number + 1);
        let segment = Segment { number, range, length: 0 };
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(self.path(&segment))?;

        *self.last_appends.lock() = Appends { number, ends: Vec::new() };
        self.insert(segment);
        Ok(number)
    }

    /// Durably appends blocks whose samples are in `range` to the segment that was created last. If that
    /// fails, the segment keeps its blocks.
    pub(super) fn append(&self, number: u64, blocks: &[u8], range: TimeRange) -> io::Result<()> {
        let mut segment = {
            let mut segments = self.by_number.lock();
            let segment = segments.get_mut(&number).ok_or(ErrorKind::NotFound)?;
            let extended = Segment { range: segment.range.union(range), ..*segment };
            fs::rename(self.path(segment), self.path(&extended))?;
            *segment = extended;
            extended
        };

        let file = OpenOptions::new().write(true).open(self.path(&segment))?;
        let written = file.write_all_at(blocks, segment.length).and_then(|()| file.sync_data());
        if let Err(error) = written.and_then(|()| File::open(&self.dir)?.sync_all()) {
            file.set_len(segment.length)?;
            return Err(error);
        }

        segment.length += blocks.len() as u64;
        self.insert(segment);
        self.last_appends.lock().ends.push((segment.length, segment.range.max));
        Ok(())
    }

    pub(super) fn delete(&self, number: u64) -> io::Result<()> {
        let Some(segment) = self.by_number.lock().remove(&number) else { return Ok(()) };
        match fs::remove_file(self.path(&segment)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                self.insert(segment);
                Err(error)
            }
            _ => Ok(()),
        }
    }
}
