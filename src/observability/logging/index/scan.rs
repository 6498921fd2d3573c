//! Reads the entries that match a query. The index selects the blocks, and each of them is then scanned.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::Snapshot;
use super::block::{Block, Row};
use super::segment::{BlockHeader, BlockReader};
use crate::observability::logging::entry::{Entry, Fields, Level};
use crate::observability::logging::query::{Line, Query, StreamQuery};

/// Maximum number of blocks that one call of [`Scan::read_from`] reads.
const BATCH_BLOCKS_MAX: usize = 64;

/// Which entries a search returns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Page {
    /// Whether the oldest entries come first. The order is by time, and then by sequence number.
    pub is_forward: bool,
    /// The time and sequence number after which the page starts, in its direction.
    pub after: Option<(i64, u64)>,
    pub entries_max: usize,
    /// A page has at least one entry, even if that is larger.
    pub bytes_max: usize,
}

impl Page {
    /// Returns a key that ascends in the page's direction.
    fn key(&self, time: i64, sequence: u64) -> (i64, u64) {
        if self.is_forward { (time, sequence) } else { (!time, !sequence) }
    }
}

/// Entries in the order of arrival.
pub(crate) struct Batch {
    pub entries: Vec<Entry>,
    /// The sequence number at which to continue.
    pub next: u64,
    /// The number of entries that were removed or damaged before they could be read.
    pub skipped: u64,
}

/// The number of entries in each interval of time.
pub(crate) struct Histogram {
    pub counts: Vec<u64>,
    /// The part of `counts` that has the level `error`.
    pub errors: Vec<u64>,
}

/// A block that may have a match.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    /// `None` for the head, which is in memory.
    path: Option<&'a Path>,
    header: BlockHeader,
}

/// A block with the query for each of its streams.
struct LoadedBlock<'a> {
    block: Cow<'a, Block>,
    queries: Vec<StreamQuery<'a>>,
    /// The range of time for each stream.
    times: Vec<Range<i64>>,
}

impl LoadedBlock<'_> {
    fn is_in_range(&self, row: &Row) -> bool {
        self.times[row.stream as usize].contains(&row.time)
    }

    fn matches(&self, row: &Row, buffer: &mut String) -> bool {
        let mut line = Line::new(self.block.message(row), buffer);
        self.is_in_range(row) && self.queries[row.stream as usize].matches(row.level, &mut line)
    }
}

/// One query on one snapshot. All methods block.
pub(crate) struct Scan<'a> {
    snapshot: &'a Snapshot,
    query: &'a Query,
    times: Range<i64>,
    first_time: Option<&'a dyn Fn(&Fields) -> i64>,
    /// Checked before each block.
    should_stop: &'a dyn Fn() -> bool,
    reader: Option<BlockReader>,
    /// Whether `should_stop` ended the scan, so that its result is incomplete.
    pub is_stopped: bool,
    pub damaged_blocks: u64,
    pub blocks_read: u64,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(
        snapshot: &'a Snapshot,
        query: &'a Query,
        times: Range<i64>,
        should_stop: &'a dyn Fn() -> bool,
    ) -> Self {
        Self {
            snapshot,
            query,
            times,
            first_time: None,
            should_stop,
            reader: None,
            is_stopped: false,
            damaged_blocks: 0,
            blocks_read: 0,
        }
    }

    /// Leaves out the entries of each stream that are older than `first_time` of its fields. It does not
    /// apply to the histogram of a query that matches everything.
    pub(crate) fn starting_streams_at(self, first_time: &'a dyn Fn(&Fields) -> i64) -> Self {
        Self { first_time: Some(first_time), ..self }
    }

    fn stops(&mut self) -> bool {
        self.is_stopped = self.is_stopped || (self.should_stop)();
        self.is_stopped
    }

    /// Returns the blocks that may have a match from `sequence` on, in the order of arrival.
    fn candidates(&mut self, sequence: u64) -> Vec<Candidate<'a>> {
        let snapshot = self.snapshot;
        let times = self.times.clone();
        let terms = self.query.terms();
        let is_in_range = |header: &BlockHeader| {
            header.newest >= times.start
                && header.oldest < times.end
                && header.end_sequence() > sequence
        };

        let mut candidates = Vec::new();
        for segment in &snapshot.segments {
            if segment.blocks.iter().any(is_in_range) && !self.stops() {
                let blocks = segment.blocks.iter().zip(segment.select_blocks(&terms));
                let selected =
                    blocks.filter(|(header, has_terms)| *has_terms && is_in_range(header));
                let path = Some(segment.path.as_path());
                candidates.extend(selected.map(|(header, _)| Candidate { path, header: *header }));
            }
        }

        let header = BlockHeader::summarize(&snapshot.head);
        candidates.extend(is_in_range(&header).then_some(Candidate { path: None, header }));
        candidates
    }

    /// Reads a block, unless the query excludes all its streams. The messages are read only if the query
    /// or the caller needs them.
    fn load(&mut self, candidate: Candidate<'_>, needs_messages: bool) -> Option<LoadedBlock<'a>> {
        self.try_load(candidate, needs_messages).unwrap_or_else(|error| {
            // The writer may have removed the segment since the snapshot was taken.
            self.damaged_blocks += u64::from(error.kind() != io::ErrorKind::NotFound);
            None
        })
    }

    fn try_load(
        &mut self,
        Candidate { path, header }: Candidate<'_>,
        needs_messages: bool,
    ) -> io::Result<Option<LoadedBlock<'a>>> {
        let query = self.query;
        let Range { start, end } = self.times.clone();
        let first_time = self.first_time;
        let range_for =
            |fields: &Arc<Fields>| first_time.map_or(start, |of| of(fields).max(start))..end;
        let times_for = |block: &Block| Vec::from_iter(block.streams.iter().map(range_for));
        let queries_for =
            |block: &Block| Vec::from_iter(block.streams.iter().map(|it| query.for_stream(it)));

        let Some(path) = path else {
            let head = &self.snapshot.head;
            return Ok(Some(LoadedBlock {
                queries: queries_for(head),
                block: Cow::Borrowed(head),
                times: times_for(head),
            }));
        };

        let reader = match &mut self.reader {
            Some(reader) => reader,
            empty => empty.insert(BlockReader::new()?),
        };

        self.blocks_read += 1;
        let mut block = reader.rows(path, &header)?;
        let queries = queries_for(&block);
        if queries.iter().all(StreamQuery::matches_nothing) {
            return Ok(None);
        }

        if needs_messages || queries.iter().any(StreamQuery::needs_messages) {
            reader.add_messages(path, &header, &mut block)?;
        }
        Ok(Some(LoadedBlock { times: times_for(&block), block: Cow::Owned(block), queries }))
    }

    /// Returns a page of matches, and whether more follow.
    pub(crate) fn search(&mut self, page: Page) -> (Vec<Entry>, bool) {
        let start = page.after.map(|(time, sequence)| page.key(time, sequence));
        let key_range = |header: &BlockHeader| {
            let oldest = page.key(header.oldest, header.first_sequence);
            let newest = page.key(header.newest, header.end_sequence() - 1);
            (oldest.min(newest), oldest.max(newest))
        };

        let mut candidates = self.candidates(0);
        candidates.retain(|candidate| Some(key_range(&candidate.header).1) > start);
        candidates.sort_by_key(|candidate| key_range(&candidate.header).0);

        let mut found = BTreeMap::new();
        let mut bytes = 0;
        let mut buffer = String::new();
        // The key of the first match that does not fit on the page.
        let mut end = None;
        for candidate in candidates {
            if end.is_some_and(|end| key_range(&candidate.header).0 >= end) || self.stops() {
                break;
            }

            let Some(loaded) = self.load(candidate, true) else { continue };
            let rows = &loaded.block.rows;
            for step in 0..rows.len() {
                let index = if page.is_forward { step } else { rows.len() - 1 - step };
                let key = page.key(rows[index].time, loaded.block.first_sequence + index as u64);
                let is_on_page = Some(key) > start && end.is_none_or(|end| key < end);
                if !is_on_page || !loaded.matches(&rows[index], &mut buffer) {
                    continue;
                }

                let entry = loaded.block.entry(index);
                bytes += entry.size();
                found.insert(key, entry);
                while found.len() > page.entries_max || (bytes > page.bytes_max && found.len() > 1)
                {
                    let Some((key, last)) = found.pop_last() else { break };
                    bytes -= last.size();
                    end = Some(key);
                }
            }
        }
        (found.into_values().collect(), end.is_some())
    }

    /// Counts the matches in `buckets` intervals of `step` nanoseconds, the first of which starts at
    /// `origin`.
    pub(crate) fn histogram(&mut self, origin: i64, step: i64, buckets: usize) -> Histogram {
        let mut histogram = Histogram { counts: vec![0; buckets], errors: vec![0; buckets] };
        let bucket_of = |time: i64| time.saturating_sub(origin).div_euclid(step.max(1)) as usize;
        let mut add = |time: i64, count: u32, errors: u32| {
            let bucket = bucket_of(time);
            if bucket < buckets {
                histogram.counts[bucket] += u64::from(count);
                histogram.errors[bucket] += u64::from(errors);
            }
        };

        let mut buffer = String::new();
        for candidate in self.candidates(0).into_iter().rev() {
            let BlockHeader { oldest, newest, entries, errors, .. } = candidate.header;
            let is_in_one_bucket = bucket_of(oldest) == bucket_of(newest)
                && self.times.contains(&oldest)
                && self.times.contains(&newest);
            if is_in_one_bucket && self.query.matches_everything() {
                add(oldest, entries, errors);
            } else if self.stops() {
                break;
            } else if let Some(loaded) = self.load(candidate, false) {
                for row in loaded.block.rows.iter().filter(|row| loaded.matches(row, &mut buffer)) {
                    add(row.time, 1, u32::from(row.level == Level::Error));
                }
            }
        }
        histogram
    }

    /// Returns up to `count_max` values of a field, from the newest streams that the query does not exclude.
    pub(crate) fn field_values(&mut self, name: &str, count_max: usize) -> BTreeSet<String> {
        let mut values = BTreeSet::new();
        for candidate in self.candidates(0).into_iter().rev() {
            if values.len() >= count_max || self.stops() {
                break;
            }

            let Some(loaded) = self.load(candidate, false) else { continue };
            let mut is_in_range = vec![false; loaded.queries.len()];
            for row in loaded.block.rows.iter().filter(|row| loaded.is_in_range(row)) {
                is_in_range[row.stream as usize] = true;
            }

            for (number, fields) in loaded.block.streams.iter().enumerate() {
                let is_selected = is_in_range[number] && !loaded.queries[number].matches_nothing();
                if is_selected && values.len() < count_max {
                    values.extend(fields.get(name).map(str::to_owned));
                }
            }
        }
        values
    }

    /// Returns the entry with this sequence number, if it matches.
    pub(crate) fn entry(&mut self, sequence: u64) -> Option<Entry> {
        let candidate = self.candidates(sequence).into_iter().next()?;
        let index = usize::try_from(sequence.checked_sub(candidate.header.first_sequence)?).ok()?;
        let loaded = self.load(candidate, true)?;
        let is_match = loaded.matches(loaded.block.rows.get(index)?, &mut String::new());
        is_match.then(|| loaded.block.entry(index))
    }

    /// Returns about `bytes_max` of the matches from `sequence` on, in the order of arrival.
    /// [`Batch::skipped`] is meaningful only if the query matches everything.
    pub(crate) fn read_from(&mut self, sequence: u64, bytes_max: usize) -> Batch {
        let mut batch =
            Batch { entries: Vec::new(), next: self.snapshot.next_sequence(), skipped: 0 };
        let mut bytes = 0;
        let mut buffer = String::new();
        'blocks: for (number, candidate) in self.candidates(sequence).into_iter().enumerate() {
            let first = candidate.header.first_sequence;
            if number == BATCH_BLOCKS_MAX {
                batch.next = first;
                break;
            }

            let Some(loaded) = self.load(candidate, true) else { continue };
            let rows =
                loaded.block.rows.iter().enumerate().skip(sequence.saturating_sub(first) as usize);
            for (index, _) in rows.filter(|(_, row)| loaded.matches(row, &mut buffer)) {
                let entry = loaded.block.entry(index);
                bytes += entry.size();
                if bytes > bytes_max && !batch.entries.is_empty() {
                    batch.next = entry.sequence;
                    break 'blocks;
                }
                batch.entries.push(entry);
            }
        }

        if sequence > 0 {
            batch.skipped = batch.next.saturating_sub(sequence + batch.entries.len() as u64);
        }
        batch
    }
}
