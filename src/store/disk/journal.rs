//! The log's rows in files of our own: appended, synced, and written over once nobody needs them.
//!
//! Why no database: rows of the log live for seconds, and a write waits for each of them. A database
//! writes them into a file that grows, so that every sync has to store the file's new length as well,
//! and then sorts what is about to be deleted. Here a sync writes one record to a place that exists.
//!
//! A file is a *segment*: records of one generation from its start on, and behind them what older
//! generations left there. A record carries the changes that one call wrote, whole or not at all. Its
//! head says how far the segment had been synced by then. So a start can tell a torn end, which was
//! never acknowledged, from a damaged record, which may have been: the one is forgotten, with the other
//! the log is refused. A last record that nothing follows gets an empty one behind it
//! ([`Journal::vouch`]). Each run begins a segment of its own; what a crash left behind
//! the last good record can never be taken for its continuation.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::io::Errno;

use super::{Change, TakeSome};
use crate::store::encoding::codec::{Reader, Writer};
use crate::store::error::Error;

/// Bytes after which a segment is followed by another; one record may be longer.
const SEGMENT_BYTES: u64 = 2 * 1024 * 1024;
/// A file grows by so many bytes: only then does a sync store its length.
const GROWTH_BYTES: u64 = 256 * 1024;
/// Rows of the oldest segments that are no more than this are written again into a new one, so that
/// a few that never change do not keep a file from being used again.
const CARRIED_BYTES_MAX: u64 = 64 * 1024;
/// Bytes of rows that are written again at once when all are.
const RENEWED_BYTES: usize = 1024 * 1024;
/// More files than this, beside those that are well filled, are not left to a start: each short run adds
/// one, and a process may open only so many.
const SCATTERED_FILES_MAX: u64 = 16;
/// Files without rows that are kept for later.
const SPARE_FILES_MAX: usize = 2;
/// Records begin at multiples of this, so that they can be found behind a damaged one.
const ALIGNMENT: usize = 64;
const ENDING: &str = "rows";

const PUT: u8 = 1;
const DELETE: u8 = 2;
const DELETE_RANGE: u8 = 3;

/// What stands before a record's changes, all numbers little-endian.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Head {
    /// Bytes of changes.
    length: u32,
    /// Of the segment; a later one has a higher number.
    generation: u64,
    /// No row of an older generation is needed any more.
    oldest: u64,
    /// The segment before this one, and where that ended.
    before: (u64, u32),
    /// Everything in this segment up to here was on the disk when this was written.
    synced: u32,
}

impl Head {
    /// Checksum, then the fields.
    const BYTES: usize = 40;

    /// Makes a record of a buffer that has room for the head before the changes.
    fn seal(&self, record: &mut [u8]) {
        record[4..8].copy_from_slice(&self.length.to_le_bytes());
        record[8..16].copy_from_slice(&self.generation.to_le_bytes());
        record[16..24].copy_from_slice(&self.oldest.to_le_bytes());
        record[24..32].copy_from_slice(&self.before.0.to_le_bytes());
        record[32..36].copy_from_slice(&self.before.1.to_le_bytes());
        record[36..40].copy_from_slice(&self.synced.to_le_bytes());
        let end = Self::BYTES + self.length as usize;
        let sum = crc32fast::hash(&record[4..end]);
        record[..4].copy_from_slice(&sum.to_le_bytes());
    }

    /// The head of the record at the start of `bytes`, if there is a sound one.
    fn read(bytes: &[u8]) -> Option<Self> {
        let short = |at: usize| Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        let long = |at: usize| Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
        let (length, generation) = (short(4)?, long(8)?);
        // Most of a file that is not full: no checksum is needed to know that.
        if generation == 0 {
            return None;
        }
        let record = bytes.get(4..Self::BYTES.checked_add(length as usize)?)?;
        let sound = crc32fast::hash(record) == short(0)?;
        let before = (long(24)?, short(32)?);
        let head = Self { length, generation, oldest: long(16)?, before, synced: short(36)? };
        sound.then_some(head)
    }

    /// Bytes from this record to the next.
    fn stride(&self) -> usize {
        (Self::BYTES + self.length as usize).next_multiple_of(ALIGNMENT)
    }
}

/// Changes that become one record.
#[derive(Default)]
pub(super) struct Changes(Writer);

impl Changes {
    pub(super) fn add(&mut self, change: &Change) {
        let writer = &mut self.0;
        if writer.0.is_empty() {
            writer.0.resize(Head::BYTES, 0);
        }
        let (tag, key, more) = match change {
            Change::Put(key, value) => (PUT, key, Some(value)),
            Change::Delete(key) => (DELETE, key, None),
            Change::DeleteRange(from, to) => (DELETE_RANGE, from, Some(to)),
        };
        writer.byte(tag);
        writer.bytes(key);
        more.into_iter().for_each(|more| writer.bytes(more));
    }
}

/// Where a row's value lies.
#[derive(Clone, Copy)]
struct Spot {
    generation: u64,
    at: u64,
    length: u32,
}

struct Segment {
    path: PathBuf,
    file: File,
    /// Bytes of the file.
    length: u64,
    /// Where its records end.
    end: u64,
    /// Bytes of its rows that are still there.
    live: u64,
}

impl Segment {
    fn open(path: PathBuf) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).mode(0o600).open(&path)?;
        let length = file.metadata()?.len();
        Ok(Self { path, file, length, end: 0, live: 0 })
    }
}

/// A record as it was found: its place and its head.
type Found = (usize, Head);

/// What the files hold, as a start finds them.
#[derive(Default)]
struct Files {
    /// The records of each generation, up to the first gap.
    records: BTreeMap<u64, Vec<Found>>,
    /// The newest generation that lacks what had been synced, and what to say of it.
    damaged: Option<(u64, String)>,
}

/// A directory of segments.
pub(super) struct Journal(Mutex<Inner>);

struct Inner {
    dir: PathBuf,
    /// By generation.
    segments: BTreeMap<u64, Segment>,
    /// Files that may be written over.
    spare: Vec<Segment>,
    rows: BTreeMap<Box<[u8]>, Spot>,
    /// The last segment, and whether it is this run's.
    newest: u64,
    own: bool,
    /// What is before it.
    before: (u64, u32),
    /// How far it is synced, and how far its last record says so.
    synced: u64,
    told: u64,
    /// The oldest generation that the last record calls for, and that the last synced one does.
    oldest: u64,
    needed: u64,
    /// Every row is being written anew: no file from before may be used again.
    renewing: bool,
    /// A write or a sync has failed: what the disk holds is not known any more.
    failed: bool,
}

/// All sound records of a file, also those that older generations left there.
fn records(bytes: &[u8]) -> Vec<Found> {
    let (mut found, mut at) = (Vec::new(), 0);
    while at < bytes.len() {
        let head = Head::read(&bytes[at..]);
        found.extend(head.map(|head| (at, head)));
        at += head.map_or(ALIGNMENT, |head| head.stride());
    }
    found
}

impl Journal {
    /// Opens or makes the directory and reads what is in it.
    pub(super) fn open(dir: &Path) -> Result<Self, Error> {
        let failed = |error: io::Error| Error::Disk(format!("{}: {error}", dir.display()));
        let files = fs::create_dir_all(dir).and_then(|()| fs::read_dir(dir)).map_err(failed)?;
        let mut inner = Inner {
            dir: dir.to_owned(),
            segments: BTreeMap::new(),
            spare: Vec::new(),
            rows: BTreeMap::new(),
            newest: 0,
            own: false,
            before: (0, 0),
            synced: 0,
            told: 0,
            oldest: 0,
            needed: 0,
            renewing: false,
            failed: false,
        };
        let mut found = Files::default();
        for file in files {
            let path = file.map_err(failed)?.path();
            if path.extension().is_some_and(|ending| ending == ENDING) {
                inner.examine(Segment::open(path).map_err(failed)?, &mut found)?;
            }
        }
        inner.replay(found)?;
        // An earlier run may have made a file, or the directory, and ended before it synced the name.
        for dir in dir.ancestors().take(2).filter(|dir| !dir.as_os_str().is_empty()) {
            File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
        }
        let live = inner.segments.values().map(|segment| segment.live).sum::<u64>();
        let well_filled = 2 * live / SEGMENT_BYTES;
        let is_scattered = inner.segments.len() as u64 > SCATTERED_FILES_MAX + well_filled;
        let journal = Self(Mutex::new(inner));
        if is_scattered {
            journal.renew()?;
        }
        Ok(journal)
    }

    /// Writes changes; with `sync` they are on the disk when this returns.
    pub(super) fn write(&self, changes: Changes, sync: bool) -> Result<(), Error> {
        self.0.lock().guarded(|inner| inner.write(changes, sync))
    }

    /// Says of the last record that it was synced, unless one behind it does already.
    pub(super) fn vouch(&self) -> Result<(), Error> {
        self.0.lock().guarded(|inner| match inner.told < inner.synced {
            true => inner.append(Changes::default(), false),
            false => Ok(()),
        })
    }

    /// A row's value.
    pub(super) fn row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let inner = self.0.lock();
        let value = inner.rows.get(key).map(|spot| inner.value(spot)).transpose();
        value.map_err(|error| inner.unread(&error))
    }

    /// Rows from a key on, in the order of keys, until `row` has enough.
    pub(super) fn scan(&self, from: &[u8], row: TakeSome) -> Result<(), Error> {
        let inner = self.0.lock();
        // Neighbours mostly lie in the same segment.
        let (mut of, mut bytes) = (0, Vec::new());
        for (key, spot) in inner.rows.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)) {
            if of != spot.generation {
                bytes = inner.read(spot.generation)?;
                of = spot.generation;
            }
            let at = spot.at as usize;
            if !row(key, &bytes[at..at + spot.length as usize])? {
                break;
            }
        }
        Ok(())
    }

    /// Writes every row anew and removes the files from before, with all that was replaced in them.
    pub(super) fn renew(&self) -> Result<(), Error> {
        let last = self.0.lock().guarded(|inner| {
            inner.renewing = true;
            let last = inner.newest;
            inner.turn().map(|()| last)
        })?;
        // In steps: a writer must not wait for all of it.
        let step = |inner: &mut Inner| match inner.rows_until(last)? {
            Some(rows) => inner.write(rows, false).map(|()| true),
            None => Ok(false),
        };
        while self.0.lock().guarded(step)? {}
        self.0.lock().guarded(|inner| {
            // Says that the old segments are not needed.
            inner.append(Changes::default(), true)?;
            inner.release()?;
            inner.renewing = false;
            File::open(&inner.dir)?.sync_all()
        })
    }

    /// Memory for the places of rows, roughly.
    pub(super) fn memory_bytes(&self) -> u64 {
        const ROW_BYTES: usize = 64;
        (self.0.lock().rows.len() * ROW_BYTES) as u64
    }
}

impl Inner {
    fn error(&self, error: &io::Error) -> Error {
        Error::Disk(format!("{}: {error}", self.dir.display()))
    }

    /// The same for what was read: a sector that cannot be is damaged.
    fn unread(&self, error: &io::Error) -> Error {
        match Errno::from_io_error(error) {
            Some(Errno::IO) => Error::Corrupt(format!("{}: {error}", self.dir.display())),
            _ => self.error(error),
        }
    }

    /// Lets nothing be written after a failure.
    fn guarded<T>(&mut self, work: impl FnOnce(&mut Self) -> io::Result<T>) -> Result<T, Error> {
        if self.failed {
            return Err(self.error(&io::Error::other("an earlier write has failed")));
        }
        let done = work(self);
        self.failed = done.is_err();
        done.map_err(|error| self.error(&error))
    }

    /// Reads the records of a file that belong together.
    fn examine(&mut self, mut segment: Segment, files: &mut Files) -> Result<(), Error> {
        let bytes = fs::read(&segment.path).map_err(|error| self.unread(&error))?;
        let mut found = records(&bytes);
        let generation = found.iter().map(|(_, head)| head.generation).max().unwrap_or(0);
        found.retain(|(_, head)| head.generation == generation);
        let mut end = 0;
        let whole = found.iter().take_while(|(at, head)| {
            let follows = *at == end;
            end += if follows { head.stride() } else { 0 };
            follows
        });
        let whole = whole.count();
        // Behind the first gap there may be what was never synced, and nothing else.
        if found[whole..].iter().any(|(_, head)| head.synced as usize > end) {
            let text = format!("{}: the record at byte {end} is damaged", segment.path.display());
            files.damaged = files.damaged.take().max(Some((generation, text)));
        }
        found.truncate(whole);
        segment.end = end as u64;
        self.newest = self.newest.max(generation);
        match whole {
            0 => self.spare.push(segment),
            _ => {
                files.records.insert(generation, found);
                self.segments.insert(generation, segment);
            }
        }
        Ok(())
    }

    /// Checks that every segment that the last record calls for is here, and whole; does again what
    /// they say.
    fn replay(&mut self, Files { records, damaged }: Files) -> Result<(), Error> {
        let newest =
            records.last_key_value().map(|(last, found)| (*last, found[found.len() - 1].1));
        self.oldest = newest.map_or(0, |(_, head)| head.oldest);
        // A file that was about to be used again has a gap where its new first record was torn.
        if let Some((_, text)) = damaged.filter(|(generation, _)| *generation >= self.oldest) {
            return Err(Error::Corrupt(text));
        }
        let Some((last, head)) = newest else { return Ok(()) };
        let (mut generation, mut chain) = (last, vec![last]);
        while generation > head.oldest {
            let (before, end) = records[&generation][0].1.before;
            if self.segments.get(&before).is_none_or(|segment| segment.end < u64::from(end)) {
                let text = format!("{}: segment {before} is damaged", self.dir.display());
                return Err(Error::Corrupt(text));
            }
            chain.push(before);
            generation = before;
        }
        for generation in chain.into_iter().rev() {
            let bytes = self.read(generation)?;
            for (at, head) in &records[&generation] {
                let from = at + Head::BYTES;
                self.apply(generation, from, &bytes[from..from + head.length as usize])?;
            }
        }
        Ok(())
    }

    /// The records of a segment.
    fn read(&self, generation: u64) -> Result<Vec<u8>, Error> {
        let segment = &self.segments[&generation];
        let mut bytes = vec![0; segment.end as usize];
        let read = segment.file.read_exact_at(&mut bytes, 0);
        read.map(|()| bytes).map_err(|error| self.unread(&error))
    }

    fn value(&self, spot: &Spot) -> io::Result<Vec<u8>> {
        let mut value = vec![0; spot.length as usize];
        self.segments[&spot.generation].file.read_exact_at(&mut value, spot.at)?;
        Ok(value)
    }

    /// Notes where the rows of a record lie; its changes begin at `from` in the segment.
    fn apply(&mut self, generation: u64, from: usize, changes: &[u8]) -> Result<(), Error> {
        let mut reader = Reader(changes);
        while !reader.0.is_empty() {
            let (tag, key) = (reader.byte()?, reader.slice()?);
            match tag {
                PUT => {
                    let length = reader.slice()?.len();
                    let at = (from + changes.len() - reader.0.len() - length) as u64;
                    self.place(key, Some(Spot { generation, at, length: length as u32 }));
                }
                DELETE => self.place(key, None),
                DELETE_RANGE => {
                    let to = reader.slice()?;
                    // The map's range panics on bounds that cross.
                    let range = (Bound::Included(key), Bound::Excluded(to.max(key)));
                    let gone = self.rows.range::<[u8], _>(range).map(|(key, _)| key.clone());
                    gone.collect::<Vec<_>>().iter().for_each(|key| self.place(key, None));
                }
                tag => return Err(Error::unknown_tag("a log record of type", tag)),
            }
        }
        Ok(())
    }

    /// Notes a row's new place, or that it is gone.
    fn place(&mut self, key: &[u8], spot: Option<Spot>) {
        let weight = |spot: &Spot| key.len() as u64 + u64::from(spot.length);
        let old = match spot {
            Some(spot) => self.rows.insert(key.into(), spot),
            None => self.rows.remove(key),
        };
        if let Some(segment) = spot.and_then(|spot| self.segments.get_mut(&spot.generation)) {
            segment.live += spot.as_ref().map_or(0, weight);
        }
        if let Some(old) = old
            && let Some(segment) = self.segments.get_mut(&old.generation)
        {
            segment.live -= weight(&old);
        }
    }

    fn write(&mut self, changes: Changes, sync: bool) -> io::Result<()> {
        let end = self.segments.last_key_value().map_or(0, |(_, segment)| segment.end);
        // Never behind a segment without a record: the next start would miss it.
        if !self.own || (end > 0 && end + changes.0.0.len() as u64 > SEGMENT_BYTES) {
            self.turn()?;
        }
        self.append(changes, sync)
    }

    /// Begins a segment.
    fn turn(&mut self) -> io::Result<()> {
        if let Some((generation, last)) = self.segments.last_key_value() {
            if !self.own {
                // What an earlier run failed to sync may be in the kernel's memory alone, and count as
                // clean there. Written again, it is synced for sure.
                let mut records = vec![0; last.end as usize];
                last.file.read_exact_at(&mut records, 0)?;
                last.file.write_all_at(&records, 0)?;
            }
            if !self.own || self.synced < last.end {
                last.file.sync_data()?;
            }
            self.before = (*generation, last.end as u32);
            self.needed = self.oldest;
        }
        self.release()?;
        self.newest += 1;
        let mut segment = match self.spare.pop() {
            Some(spare) => Segment { end: 0, live: 0, ..spare },
            None => {
                let new = Segment::open(self.dir.join(format!("{:08}.{ENDING}", self.newest)))?;
                File::open(&self.dir)?.sync_all()?;
                new
            }
        };
        if segment.length > SEGMENT_BYTES {
            segment.file.set_len(SEGMENT_BYTES)?;
            segment.length = SEGMENT_BYTES;
        }
        let mut light = 0;
        let mut carried = 0;
        for (generation, segment) in &self.segments {
            light += segment.live;
            if light > CARRIED_BYTES_MAX {
                break;
            }
            carried = *generation;
        }
        self.segments.insert(self.newest, segment);
        (self.own, self.synced, self.told) = (true, 0, 0);
        match self.rows_until(carried)? {
            Some(changes) => self.append(changes, false),
            None => Ok(()),
        }
    }

    /// Some of the rows that lie in a segment up to `last`, to be written again.
    fn rows_until(&self, last: u64) -> io::Result<Option<Changes>> {
        let mut changes = Changes::default();
        for (key, spot) in self.rows.iter().filter(|(_, spot)| spot.generation <= last) {
            changes.add(&Change::Put(key, &self.value(spot)?));
            if changes.0.0.len() > RENEWED_BYTES {
                break;
            }
        }
        Ok((!changes.0.0.is_empty()).then_some(changes))
    }

    /// Takes back the files of segments that nobody needs, and removes those that are too many.
    fn release(&mut self) -> io::Result<()> {
        let kept = if self.renewing { 0 } else { SPARE_FILES_MAX };
        let needed = self.segments.split_off(&self.needed);
        self.spare.extend(std::mem::replace(&mut self.segments, needed).into_values());
        let surplus = self.spare.split_off(kept.min(self.spare.len()));
        surplus.iter().try_for_each(|segment| fs::remove_file(&segment.path))
    }

    /// Writes one record behind the last.
    fn append(&mut self, changes: Changes, sync: bool) -> io::Result<()> {
        let in_use = self.segments.iter().find(|(_, segment)| segment.live > 0);
        self.oldest = in_use.map_or(self.newest, |(generation, _)| *generation);
        let Some(mut segment) = self.segments.last_entry() else {
            return Err(io::Error::other("there is no segment"));
        };
        let segment = segment.get_mut();
        let mut record = changes.0.0;
        record.resize(record.len().max(Head::BYTES), 0);
        let changes = Head::BYTES..record.len();
        let head = Head {
            length: changes.len() as u32,
            generation: self.newest,
            oldest: self.oldest,
            before: self.before,
            synced: self.synced as u32,
        };
        head.seal(&mut record);
        record.resize(head.stride(), 0);
        let (at, end) = (segment.end, segment.end + record.len() as u64);
        if end > segment.length {
            segment.length = end.next_multiple_of(GROWTH_BYTES);
            record.resize((segment.length - at) as usize, 0);
        }
        segment.file.write_all_at(&record, at)?;
        (segment.end, self.told) = (end, self.synced);
        if sync {
            segment.file.sync_data()?;
            (self.synced, self.needed) = (end, self.oldest);
        }
        let from = at as usize + changes.start;
        self.apply(self.newest, from, &record[changes]).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests;
