//! The write-ahead log that stores the Raft log's rows in reusable segment files.
//!
//! Log rows live for seconds, and every write waits for their fsync. A database would append them to a
//! growing file, so that each fsync also had to persist the file length, and would then sort rows that
//! are about to be deleted. Here an fsync writes one record into preallocated space.
//!
//! A *segment* file holds records of one generation, followed by stale data of older generations. A
//! record holds the changes of one write and is atomic. Its header stores how far the segment had been
//! synced, so recovery can distinguish a torn tail, which was never acknowledged and is discarded, from a
//! corrupt record, which may have been acknowledged and prevents startup. An empty record is appended to
//! mark the last one as synced ([`Journal::mark_synced`]). Each run starts a new segment, so data that a
//! crash left after the last valid record is never mistaken for its continuation.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::io::Errno;

use super::{Change, ScanVisitor, reserve::Reserve};
use crate::store::encoding::codec::{Reader, Writer};
use crate::store::error::{Error, IoContext};

/// The size at which a new segment is started. A single record may be larger.
const SEGMENT_BYTES: u64 = 2 * 1024 * 1024;
/// Files are preallocated in steps of this size, so that few fsyncs have to persist a new length.
const GROWTH_BYTES: u64 = 256 * 1024;
const PAGE_BYTES: u64 = 4096;
/// If the oldest segments hold at most this many live bytes, their rows are copied to the new segment, so
/// that a few long-lived rows do not prevent the reuse of a file.
const COPY_FORWARD_BYTES_MAX: u64 = 64 * 1024;
/// The target size of each record written during a full rewrite of the WAL.
const REWRITE_RECORD_BYTES: usize = 1024 * 1024;
/// The log is rewritten on open if it has more than this many segments beyond those that its data would
/// fill. Each process start adds a segment, and each segment needs a file descriptor.
const SPARSE_SEGMENTS_MAX: u64 = 16;
/// The number of obsolete segment files that are retained for reuse: about what one truncation of a busy
/// log frees. It is small in tests, which write little.
const SPARE_FILES_MAX: usize = if cfg!(test) { 2 } else { 40 };
/// The alignment of WAL records in bytes, which lets recovery find the records after a corrupt one.
const ALIGNMENT: usize = 64;
const EXTENSION: &str = "rows";

const PUT: u8 = 1;
const DELETE: u8 = 2;
const DELETE_RANGE: u8 = 3;

/// Identifies a segment and where its last record ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct SegmentEnd {
    generation: u64,
    offset: u32,
}

/// The header of a record. All numbers are little-endian.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct RecordHeader {
    /// The payload length in bytes.
    length: u32,
    /// The segment's generation. Later segments have higher generations.
    generation: u64,
    /// The generation (sequence number) of the oldest segment that still holds live rows.
    oldest: u64,
    /// The end of the previous segment.
    previous: SegmentEnd,
    /// The offset up to which this segment had been synced when the record was written.
    synced: u32,
}

impl RecordHeader {
    /// The encoded size: a CRC-32, then the fields.
    const BYTES: usize = 40;

    /// Writes the header and checksum into the space reserved at the start of `record`.
    fn write_to(&self, record: &mut [u8]) {
        record[4..8].copy_from_slice(&self.length.to_le_bytes());
        record[8..16].copy_from_slice(&self.generation.to_le_bytes());
        record[16..24].copy_from_slice(&self.oldest.to_le_bytes());
        record[24..32].copy_from_slice(&self.previous.generation.to_le_bytes());
        record[32..36].copy_from_slice(&self.previous.offset.to_le_bytes());
        record[36..40].copy_from_slice(&self.synced.to_le_bytes());

        let end = Self::BYTES + self.length as usize;
        let checksum = crc32fast::hash(&record[4..end]);
        record[..4].copy_from_slice(&checksum.to_le_bytes());
    }

    /// Parses the header at the start of `bytes`. Returns `None` unless the record is valid.
    fn read(bytes: &[u8]) -> Option<Self> {
        let length = u32_at(bytes, 4)?;
        let generation = u64_at(bytes, 8)?;

        // Fast path for preallocated space, which is all zeros.
        if generation == 0 {
            return None;
        }

        let record = bytes.get(4..Self::BYTES.checked_add(length as usize)?)?;
        let intact = crc32fast::hash(record) == u32_at(bytes, 0)?;

        let header = Self {
            length,
            generation,
            oldest: u64_at(bytes, 16)?,
            previous: SegmentEnd { generation: u64_at(bytes, 24)?, offset: u32_at(bytes, 32)? },
            synced: u32_at(bytes, 36)?,
        };
        intact.then_some(header)
    }

    /// Returns the distance in bytes from this record to the next.
    fn offset_to_next_record(&self) -> usize {
        (Self::BYTES + self.length as usize).next_multiple_of(ALIGNMENT)
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Row changes that are written atomically as one WAL record.
#[derive(Default)]
pub(super) struct ChangeBatch(Writer);

impl ChangeBatch {
    pub(super) fn add(&mut self, change: &Change) {
        let writer = &mut self.0;
        if writer.0.is_empty() {
            writer.0.resize(RecordHeader::BYTES, 0);
        }

        let (tag, key, more) = match change {
            Change::Put(key, value) => (PUT, key, Some(value)),
            Change::Delete(key) => (DELETE, key, None),
            Change::DeleteRange(from, to) => (DELETE_RANGE, from, Some(to)),
        };

        // With room for the hard state and the padding that follow, a large entry is copied only once.
        writer.0.reserve(key.len() + more.map_or(0, |more| more.len()) + 4 * ALIGNMENT);

        writer.write_byte(tag);
        writer.write_byte_string(key);
        more.into_iter().for_each(|more| writer.write_byte_string(more));
    }
}

/// The location of a row's value in the segment files.
#[derive(Clone, Copy)]
struct RowPosition {
    generation: u64,
    at: u64,
    length: u32,
}

struct Segment {
    path: PathBuf,
    file: File,
    /// The file size in bytes.
    length: u64,
    /// The end offset of the last record.
    end: u64,
    /// The total size of the rows in this segment that have not been overwritten or deleted.
    live: u64,
}

impl Segment {
    fn open(path: PathBuf) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).mode(0o600).open(&path)?;
        let length = file.metadata()?.len();
        Ok(Self { path, file, length, end: 0, live: 0 })
    }

    /// Fills the rest of the file, in writes of about the size of a record. The kernel caches a file in
    /// units as large as the writes that created them, and a later record makes its whole unit dirty.
    fn write_zeros_from(&self, mut at: u64, record_bytes: usize) -> io::Result<()> {
        let unit = (record_bytes as u64).next_power_of_two().clamp(PAGE_BYTES, GROWTH_BYTES);
        let zeros = vec![0; unit as usize];

        while at < self.length {
            let length = unit - at % unit;
            self.file.write_all_at(&zeros[..length as usize], at)?;
            at += length;
        }
        Ok(())
    }
}

/// A record's offset and header.
type Record = (usize, RecordHeader);

/// The result of scanning the segment files on open.
#[derive(Default)]
struct ScanResult {
    /// The records of each segment, by generation, up to the first torn or corrupt record.
    records: BTreeMap<u64, Vec<Record>>,
    /// The generation of the newest segment that has lost synced data, with an error message.
    corrupt: Option<(u64, String)>,
}

/// The write-ahead log (WAL): a directory of segment files.
pub(super) struct Journal(Mutex<JournalState>);

struct JournalState {
    dir: PathBuf,
    /// The segments in use, by generation.
    segments: BTreeMap<u64, Segment>,
    /// Obsolete segment files that can be reused.
    spare: Vec<Segment>,
    rows: BTreeMap<Box<[u8]>, RowPosition>,
    /// The generation of the newest segment. `created_here` says whether this process created it.
    newest: u64,
    created_here: bool,
    /// The end of the segment before the last.
    previous: SegmentEnd,
    /// The offset up to which the newest segment is synced. `marked_synced` is the synced offset stored
    /// in that segment's last record header.
    synced: u64,
    marked_synced: u64,
    /// The oldest segment generation that the last record requires. `needed` is the same for the last
    /// synced record.
    oldest: u64,
    needed: u64,
    /// All rows are being rewritten, so old files must be deleted instead of reused.
    rewriting: bool,
    /// A write or fsync has failed, so the contents of the disk are unknown.
    failed: bool,
}

/// Returns all valid records in a file, including stale ones of older generations.
fn parse_valid_records(bytes: &[u8]) -> Vec<Record> {
    let mut found = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let header = RecordHeader::read(&bytes[at..]);
        found.extend(header.map(|header| (at, header)));
        at += header.map_or(ALIGNMENT, |header| header.offset_to_next_record());
    }
    found
}

impl Journal {
    /// Opens or creates the directory and replays its segments.
    pub(super) fn open(dir: &Path) -> Result<Self, Error> {
        fs::create_dir_all(dir).io_context("create", dir)?;
        let files = fs::read_dir(dir).io_context("list", dir)?;

        let mut inner = JournalState {
            dir: dir.to_owned(),
            segments: BTreeMap::new(),
            spare: Vec::new(),
            rows: BTreeMap::new(),
            newest: 0,
            created_here: false,
            previous: SegmentEnd::default(),
            synced: 0,
            marked_synced: 0,
            oldest: 0,
            needed: 0,
            rewriting: false,
            failed: false,
        };

        let mut found = ScanResult::default();
        for file in files {
            let path = file.io_context("list", dir)?.path();
            if path.extension().is_some_and(|extension| extension == EXTENSION) {
                let segment = Segment::open(path.clone()).io_context("open", &path)?;
                inner.scan_segment(segment, &mut found)?;
            }
        }
        inner.replay(found)?;

        // An earlier run may have created a file or the directory and crashed before syncing its name.
        for dir in dir.ancestors().take(2).filter(|dir| !dir.as_os_str().is_empty()) {
            File::open(dir).and_then(|dir| dir.sync_all()).io_context("sync", dir)?;
        }

        let live = inner.segments.values().map(|segment| segment.live).sum::<u64>();
        let well_filled = 2 * live / SEGMENT_BYTES;
        let is_fragmented = inner.segments.len() as u64 > SPARSE_SEGMENTS_MAX + well_filled;
        let journal = Self(Mutex::new(inner));

        if is_fragmented {
            journal.rewrite_live_rows()?;
        }
        Ok(journal)
    }

    /// Appends one record. With `sync`, it is durable when this returns.
    pub(super) fn write(&self, changes: ChangeBatch, sync: bool) -> Result<(), Error> {
        self.0.lock().write_unless_failed(|inner| inner.write(changes, sync))
    }

    /// Persists the synced offset by appending an empty record, so that recovery treats damage before
    /// that offset as corruption. Does nothing if a record header already holds the current offset.
    pub(super) fn mark_synced(&self) -> Result<(), Error> {
        self.0.lock().write_unless_failed(|inner| match inner.marked_synced < inner.synced {
            true => inner.append(ChangeBatch::default(), false),
            false => Ok(()),
        })
    }

    /// Returns the value of a row.
    pub(super) fn get_row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let inner = self.0.lock();
        let value = inner.rows.get(key).map(|position| inner.read_row_value(position)).transpose();
        value.map_err(|error| inner.read_error(&error))
    }

    /// Visits the rows in key order, starting at key `from`, until the visitor returns false.
    pub(super) fn scan(&self, from: &[u8], row: ScanVisitor) -> Result<(), Error> {
        let inner = self.0.lock();

        // Adjacent rows are usually in the same segment.
        let mut loaded_generation = 0;
        let mut bytes = Vec::new();
        for (key, position) in
            inner.rows.range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
        {
            if loaded_generation != position.generation {
                bytes = inner.read_segment(position.generation)?;
                loaded_generation = position.generation;
            }

            let at = position.at as usize;
            if !row(key, &bytes[at..at + position.length as usize])? {
                break;
            }
        }
        Ok(())
    }

    /// Rewrites all live rows and deletes the old files, along with the stale data in them.
    pub(super) fn rewrite_live_rows(&self) -> Result<(), Error> {
        let last = self.0.lock().write_unless_failed(|inner| {
            inner.rewriting = true;
            let last = inner.newest;
            inner.rotate().map(|()| last)
        })?;

        // Release the lock between steps, so that writers do not wait for the whole rewrite.
        while self.0.lock().write_unless_failed(|inner| inner.rewrite_next_batch(last))? {}

        self.0.lock().write_unless_failed(|inner| {
            // This record marks the old segments as obsolete.
            inner.append(ChangeBatch::default(), true)?;
            inner.recycle_obsolete_segments()?;
            inner.rewriting = false;
            File::open(&inner.dir)?.sync_all()
        })
    }

    /// Estimates the memory used by the row index.
    pub(super) fn memory_bytes(&self) -> u64 {
        const ROW_BYTES: usize = 64;
        (self.0.lock().rows.len() * ROW_BYTES) as u64
    }
}

impl JournalState {
    fn write_error(&self, error: &io::Error) -> Error {
        Error::disk("write the log in", &self.dir, error)
    }

    /// Converts a read error. EIO means an unreadable sector and counts as corruption.
    fn read_error(&self, error: &io::Error) -> Error {
        match Errno::from_io_error(error) {
            Some(Errno::IO) => Error::corrupt("read the log in", &self.dir, error),
            _ => Error::disk("read the log in", &self.dir, error),
        }
    }

    /// Runs a write operation. After the first failure, all further writes fail.
    fn write_unless_failed<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> io::Result<T>,
    ) -> Result<T, Error> {
        if self.failed {
            return Err(self.write_error(&io::Error::other("an earlier write failed")));
        }

        let done = work(self);
        self.failed = done.is_err();
        done.map_err(|error| self.write_error(&error))
    }

    /// Finds a segment file's current records, ignoring stale ones from the file's earlier use.
    fn scan_segment(&mut self, mut segment: Segment, files: &mut ScanResult) -> Result<(), Error> {
        let bytes = fs::read(&segment.path).map_err(|error| self.read_error(&error))?;
        let mut found = parse_valid_records(&bytes);
        let generation = found.iter().map(|(_, header)| header.generation).max().unwrap_or(0);
        found.retain(|(_, header)| header.generation == generation);

        // The segment ends at the first gap between its records.
        let mut end = 0;
        let contiguous = found.iter().take_while(|(at, header)| {
            let follows = *at == end;
            end += if follows { header.offset_to_next_record() } else { 0 };
            follows
        });
        let contiguous = contiguous.count();

        // Only unsynced records may follow a torn record; otherwise the segment is corrupt.
        if found[contiguous..].iter().any(|(_, header)| header.synced as usize > end) {
            let text = format!("{}: the record at byte {end} is damaged", segment.path.display());
            files.corrupt = files.corrupt.take().max(Some((generation, text)));
        }

        found.truncate(contiguous);
        segment.end = end as u64;
        self.newest = self.newest.max(generation);

        match contiguous {
            0 => self.spare.push(segment),
            _ => {
                files.records.insert(generation, found);
                self.segments.insert(generation, segment);
            }
        }
        Ok(())
    }

    /// Verifies that all segments required by the last record exist and are complete, then replays them.
    fn replay(&mut self, ScanResult { records, corrupt }: ScanResult) -> Result<(), Error> {
        let newest =
            records.last_key_value().map(|(last, found)| (*last, found[found.len() - 1].1));
        self.oldest = newest.map_or(0, |(_, header)| header.oldest);

        // Ignore corruption in obsolete segments: a reused file looks corrupt if its first write was
        // torn.
        if let Some((_, text)) = corrupt.filter(|(generation, _)| *generation >= self.oldest) {
            return Err(Error::Corrupt(text));
        }

        let Some((last, header)) = newest else { return Ok(()) };

        // Each segment names the one before it, so a missing or shortened one breaks the chain.
        let mut generation = last;
        let mut chain = vec![last];
        while generation > header.oldest {
            let SegmentEnd { generation: previous, offset: end } =
                records[&generation][0].1.previous;
            if self.segments.get(&previous).is_none_or(|segment| segment.end < u64::from(end)) {
                let text = format!("{}: segment {previous} is damaged", self.dir.display());
                return Err(Error::Corrupt(text));
            }
            chain.push(previous);
            generation = previous;
        }

        for generation in chain.into_iter().rev() {
            let bytes = self.read_segment(generation)?;
            for (at, header) in &records[&generation] {
                let from = at + RecordHeader::BYTES;
                self.index_record_changes(
                    generation,
                    from,
                    &bytes[from..from + header.length as usize],
                )?;
            }
        }
        Ok(())
    }

    /// Reads all records of a segment.
    fn read_segment(&self, generation: u64) -> Result<Vec<u8>, Error> {
        let segment = &self.segments[&generation];
        let mut bytes = vec![0; segment.end as usize];
        let read = segment.file.read_exact_at(&mut bytes, 0);
        read.map(|()| bytes).map_err(|error| self.read_error(&error))
    }

    fn read_row_value(&self, position: &RowPosition) -> io::Result<Vec<u8>> {
        let mut value = vec![0; position.length as usize];
        self.segments[&position.generation].file.read_exact_at(&mut value, position.at)?;
        Ok(value)
    }

    /// Updates the row index for a record whose payload starts at offset `from` in the segment.
    fn index_record_changes(
        &mut self,
        generation: u64,
        from: usize,
        changes: &[u8],
    ) -> Result<(), Error> {
        let mut reader = Reader(changes);
        while !reader.0.is_empty() {
            let tag = reader.read_byte()?;
            let key = reader.read_byte_slice()?;
            match tag {
                PUT => {
                    let length = reader.read_byte_slice()?.len();
                    let at = (from + changes.len() - reader.0.len() - length) as u64;
                    self.update_index(
                        key,
                        Some(RowPosition { generation, at, length: length as u32 }),
                    );
                }
                DELETE => self.update_index(key, None),
                DELETE_RANGE => {
                    let to = reader.read_byte_slice()?;
                    // `BTreeMap::range` panics if start > end.
                    let range = (Bound::Included(key), Bound::Excluded(to.max(key)));
                    let deleted = self.rows.range::<[u8], _>(range).map(|(key, _)| key.clone());
                    deleted.collect::<Vec<_>>().iter().for_each(|key| self.update_index(key, None));
                }
                tag => return Err(Error::unknown_tag("a log record of type", tag)),
            }
        }
        Ok(())
    }

    /// Records a row's new position, or its deletion.
    fn update_index(&mut self, key: &[u8], position: Option<RowPosition>) {
        let row_size = |position: &RowPosition| key.len() as u64 + u64::from(position.length);
        let old = match position {
            Some(position) => self.rows.insert(key.into(), position),
            None => self.rows.remove(key),
        };

        if let Some(segment) =
            position.and_then(|position| self.segments.get_mut(&position.generation))
        {
            segment.live += position.as_ref().map_or(0, row_size);
        }

        if let Some(old) = old
            && let Some(segment) = self.segments.get_mut(&old.generation)
        {
            segment.live -= row_size(&old);
        }
    }

    fn write(&mut self, changes: ChangeBatch, sync: bool) -> io::Result<()> {
        let end = self.segments.last_key_value().map_or(0, |(_, segment)| segment.end);
        // Never rotate away from an empty segment: recovery would report it as missing.
        if !self.created_here || (end > 0 && end + changes.0.0.len() as u64 > SEGMENT_BYTES) {
            self.rotate()?;
        }

        self.append(changes, sync)
    }

    /// Starts a new segment.
    fn rotate(&mut self) -> io::Result<()> {
        if let Some((generation, last)) = self.segments.last_key_value() {
            // The new segment's records name the end of this one, so it must be durable up to there.
            if !self.created_here {
                // After a failed fsync in an earlier run, pages may exist only in the page cache and be
                // marked clean. Writing them again makes sure that they are synced.
                let mut records = vec![0; last.end as usize];
                last.file.read_exact_at(&mut records, 0)?;
                last.file.write_all_at(&records, 0)?;
            }

            if !self.created_here || self.synced < last.end {
                last.file.sync_data()?;
            }

            self.previous = SegmentEnd { generation: *generation, offset: last.end as u32 };
            self.needed = self.oldest;
        }

        self.recycle_obsolete_segments()?;
        self.newest += 1;
        let mut segment = match self.spare.pop() {
            Some(spare) => Segment { end: 0, live: 0, ..spare },
            None => {
                let new = Segment::open(self.dir.join(format!("{:08}.{EXTENSION}", self.newest)))?;
                File::open(&self.dir)?.sync_all()?;
                new
            }
        };

        if segment.length > SEGMENT_BYTES {
            segment.file.set_len(SEGMENT_BYTES)?;
            segment.length = SEGMENT_BYTES;
        }

        // Find the oldest segments that hold little enough to be copied forward.
        let mut live_bytes = 0;
        let mut copy_until = 0;
        for (generation, segment) in &self.segments {
            live_bytes += segment.live;
            if live_bytes > COPY_FORWARD_BYTES_MAX {
                break;
            }
            copy_until = *generation;
        }

        self.segments.insert(self.newest, segment);
        self.created_here = true;
        self.synced = 0;
        self.marked_synced = 0;

        match self.next_rewrite_batch(copy_until)? {
            Some(changes) => self.append(changes, false),
            None => Ok(()),
        }
    }

    /// Copies the next live rows of generations up to `last` to the newest segment. Returns false if none
    /// were left.
    fn rewrite_next_batch(&mut self, last: u64) -> io::Result<bool> {
        match self.next_rewrite_batch(last)? {
            Some(rows) => self.write(rows, false).map(|()| true),
            None => Ok(false),
        }
    }

    /// Returns the next batch of live rows in generations up to `last`, for rewriting.
    fn next_rewrite_batch(&self, last: u64) -> io::Result<Option<ChangeBatch>> {
        let mut changes = ChangeBatch::default();
        for (key, position) in self.rows.iter().filter(|(_, position)| position.generation <= last)
        {
            changes.add(&Change::Put(key, &self.read_row_value(position)?));
            if changes.0.0.len() > REWRITE_RECORD_BYTES {
                break;
            }
        }
        Ok((!changes.0.0.is_empty()).then_some(changes))
    }

    /// Moves obsolete segments to the spare list and deletes the files that exceed its limit.
    fn recycle_obsolete_segments(&mut self) -> io::Result<()> {
        let spare_max = if self.rewriting { 0 } else { SPARE_FILES_MAX };
        let needed = self.segments.split_off(&self.needed);
        self.spare.extend(std::mem::replace(&mut self.segments, needed).into_values());
        let surplus = self.spare.split_off(spare_max.min(self.spare.len()));
        surplus.iter().try_for_each(|segment| fs::remove_file(&segment.path))
    }

    /// Appends one record to the last segment.
    fn append(&mut self, changes: ChangeBatch, sync: bool) -> io::Result<()> {
        let in_use = self.segments.iter().find(|(_, segment)| segment.live > 0);
        self.oldest = in_use.map_or(self.newest, |(generation, _)| *generation);
        let Some(mut segment) = self.segments.last_entry() else {
            return Err(io::Error::other("there is no segment"));
        };
        let segment = segment.get_mut();

        let mut record = changes.0.0;
        record.resize(record.len().max(RecordHeader::BYTES), 0);
        let changes = RecordHeader::BYTES..record.len();
        let header = RecordHeader {
            length: changes.len() as u32,
            generation: self.newest,
            oldest: self.oldest,
            previous: self.previous,
            synced: self.synced as u32,
        };
        header.write_to(&mut record);
        record.resize(header.offset_to_next_record(), 0);

        // A file that is too short grows by a whole step, with zeros after the record.
        let at = segment.end;
        let end = segment.end + record.len() as u64;
        if end > segment.length {
            segment.length = end.next_multiple_of(GROWTH_BYTES);
            Reserve::beside(&self.dir).allocate(&segment.file, at, segment.length - at);
            segment.write_zeros_from(end, record.len())?;
        }

        segment.file.write_all_at(&record, at)?;
        segment.end = end;
        self.marked_synced = self.synced;

        if sync {
            segment.file.sync_data()?;
            self.synced = end;
            self.needed = self.oldest;
        }

        let from = at as usize + changes.start;
        self.index_record_changes(self.newest, from, &record[changes]).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests;
