//! Finds the selected series in blocks and frames.
//!
//! There is no inverted index to keep in memory. The times and common labels of a block, and the name
//! filter of a stripe, exclude most data unread; the labels in the remaining stripes are compared.

use std::fs::File;

use foldhash::HashSet;
use zstd::bulk::Decompressor;

use super::Shared;
use super::block::{self, BlockHeader, BlockIndex, ReadError};
use super::cells::{STRIPE_SERIES, StripeState, set_bits};
use super::encoding::Reader;
use super::frame::{Frame, FrameHeader, LabelReader, NameFilter, TimeRange};
use super::labels::{Labels, METRIC_NAME, NAMESPACE, find_value, strings};
use super::matcher::{MatchOp, Matcher};
use super::selection::{Restrictions, SelectError, SelectLimits, Selection};
use crate::observability::monitoring::deadline::{Deadline, TooSlow};

/// A selected series.
#[derive(Clone, Copy)]
pub(super) struct Member<'a> {
    /// Its position in the stripe.
    pub(super) index: usize,
    /// Its difference from the common labels.
    pub(super) own: &'a str,
    /// The time of the first sample that the caller may see.
    pub(super) first_time: i64,
}

/// The selected series of one stripe.
pub(super) struct Found<'a> {
    pub(super) common: &'a Labels,
    pub(super) series: &'a [Member<'a>],
    /// The stripe's rows and their times. The rows of a block are read only if samples are wanted.
    pub(super) rows: &'a [u8],
    pub(super) row_times: &'a [i64],
    /// The part of the selection's time range that is within the retention period.
    pub(super) range: TimeRange,
}

pub(super) type Visitor<'a> = &'a mut dyn FnMut(&Found<'_>) -> Result<(), SelectError>;

pub(super) struct Scan<'a> {
    selection: &'a Selection,
    restrictions: &'a Restrictions,
    deadline: Deadline,
    needs_samples: bool,
    visit: Visitor<'a>,
    range: TimeRange,
    name: NameFilter,
    /// The common labels, checksum and length of the label pages that a scan for labels has visited.
    seen_pages: HashSet<(Labels, u32, usize)>,
    /// Why a part of the current file was skipped.
    skipped: Option<ReadError>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(
        selection: &'a Selection,
        limits: &'a SelectLimits,
        needs_samples: bool,
        visit: Visitor<'a>,
    ) -> Self {
        let is_name = |it: &&Matcher| it.name() == METRIC_NAME && it.op() == MatchOp::Equal;
        let name = selection.matchers.iter().find(is_name);
        let name = name.map(|name| NameFilter::for_name(name.value())).unwrap_or_default();
        let range = TimeRange { min: selection.start, max: selection.end };

        Self {
            selection,
            restrictions: &limits.restrictions,
            deadline: Deadline::at(limits.deadline),
            needs_samples,
            visit,
            range,
            name,
            seen_pages: HashSet::default(),
            skipped: None,
        }
    }

    /// Visits every stripe with selected series, and returns a warning for each file not read in full.
    pub(super) fn run(mut self, shared: &Shared) -> Result<Vec<String>, SelectError> {
        shared.recover();
        self.range.min = self.range.min.max(shared.oldest_retained_time());

        // The frames are listed first, so that one that becomes a block meanwhile is not missed.
        let frames = shared.frames.lock().clone();
        let mut warnings = Vec::new();
        for segment in shared.segments.list() {
            if !self.overlaps(segment.range) {
                continue;
            }

            let start = shared.segments.skip_older(segment.number, self.range.min);
            match shared.segments.open(segment.number) {
                Some(Ok(file)) => self.scan_segment(&file, start, segment.length)?,
                Some(Err(error)) => self.skip(ReadError::Io(error)),
                None => {}
            }

            if let Some(error) = self.skipped.take() {
                let name = segment.file_name();
                shared.report_unread(&shared.config.dir.join(&name), &error);
                warnings.push(format!("samples may be missing: the file {name} {error}"));
            }
        }

        for head in frames {
            self.scan_frame(&head.frame.read())?;
        }
        Ok(warnings)
    }

    fn overlaps(&self, range: TimeRange) -> bool {
        let part =
            TimeRange { min: range.min.max(self.range.min), max: range.max.min(self.range.max) };
        part.min <= part.max
            && self.selection.windows.is_none_or(|windows| windows.first_overlap(part).is_some())
    }

    /// Notes that a part of the current file is skipped. An I/O error says more than damage does.
    fn skip(&mut self, error: ReadError) {
        if !matches!(self.skipped, Some(ReadError::Io(_))) {
            self.skipped = Some(error);
        }
    }

    fn or_skip<T>(&mut self, read: Result<T, impl Into<ReadError>>) -> Option<T> {
        read.map_err(|error| self.skip(error.into())).ok()
    }

    fn scan_segment(&mut self, file: &File, start: u64, length: u64) -> Result<(), SelectError> {
        let Some(mut decompressor) = self.or_skip(Decompressor::new()) else { return Ok(()) };

        let mut position = start;
        while position < length {
            self.deadline.check()?;
            let Some(header) = self.or_skip(BlockHeader::read(file, position)) else {
                position =
                    self.or_skip(block::find_next(file, position)).flatten().unwrap_or(length);
                continue;
            };

            position = header.end;
            if !self.overlaps(header.range) {
                continue;
            }

            let index = header.read_index_unless(file, |common| self.excludes(common));
            if let Some(index) = self.or_skip(index).flatten() {
                self.scan_block(file, &index, header.range, &mut decompressor)?;
            }
        }
        Ok(())
    }

    /// Whether the selection asks for another value of one of these encoded labels. Regular expressions are
    /// left to [`Self::filter`], which checks visibility and the deadline first.
    fn excludes(&self, common: &str) -> bool {
        let mut equalities = self.selection.matchers.iter().filter(|it| it.op() == MatchOp::Equal);
        equalities.any(|it| find_value(common, it.name()).is_some_and(|value| value != it.value()))
    }

    fn scan_block(
        &mut self,
        file: &File,
        index: &BlockIndex,
        range: TimeRange,
        decompressor: &mut Decompressor<'_>,
    ) -> Result<(), SelectError> {
        let header = &index.header;
        let Some(filter) = self.filter(header, range)? else { return Ok(()) };

        // What the caller may see of equal pages differs before and after a namespace's creation.
        let is_after_creations = self.restrictions.created.values().all(|time| *time <= range.min);
        let skips_seen_pages = !self.needs_samples && is_after_creations;

        let name = self.name;
        for stripe in index.stripes.iter().filter(|stripe| stripe.names.may_contain(name)) {
            let page = (header.common.clone(), stripe.labels.checksum, stripe.labels.plain_length);
            if skips_seen_pages && !self.seen_pages.insert(page) {
                continue;
            }

            self.deadline.check()?;

            let labels = stripe.labels.read(file, decompressor);
            let labels =
                labels.and_then(|page| String::from_utf8(page).or(Err(ReadError::Damaged)));
            let Some(labels) = self.or_skip(labels) else { continue };

            let series = filter.select(&labels, &mut self.deadline)?;
            let needs_rows = self.needs_samples || begins_before_creation(range, &series);
            let rows = match needs_rows && !series.is_empty() {
                true => stripe.rows.read(file, decompressor),
                false => Ok(Vec::new()),
            };
            if let Some(rows) = self.or_skip(rows) {
                self.visit_stripe(&filter, stripe.first_row, series, &rows)?;
            }
        }

        Ok(())
    }

    fn scan_frame(&mut self, frame: &Frame) -> Result<(), SelectError> {
        // Most frames belong to other targets, and the name excludes them faster than their labels.
        let name = self.name;
        let may_have_name = frame.stripes.iter().any(|stripe| stripe.names.may_contain(name));
        if !may_have_name || !self.overlaps(frame.range) {
            return Ok(());
        }
        let Some(filter) = self.filter(&frame.header, frame.range)? else { return Ok(()) };

        let mut reader = LabelReader::default();
        for stripe in frame.stripes.iter().filter(|stripe| stripe.names.may_contain(name)) {
            self.deadline.check()?;
            let labels = reader.read(stripe);
            let series = filter.select(&labels, &mut self.deadline)?;
            self.visit_stripe(&filter, stripe.first_row, series, &stripe.rows)?;
        }

        Ok(())
    }

    fn visit_stripe(
        &mut self,
        filter: &SeriesFilter<'_>,
        first_row: usize,
        mut series: Vec<Member<'_>>,
        rows: &[u8],
    ) -> Result<(), SelectError> {
        let row_times = filter.header.row_times.get(first_row..).unwrap_or_default();

        // The labels of a deleted namespace's series, such as the names of its pods, are hidden too.
        if begins_before_creation(filter.range, &series) {
            let last_times = last_value_times(rows, row_times);
            series.retain(|member| last_times[member.index] >= member.first_time);
        }
        if series.is_empty() {
            return Ok(());
        }

        let common = &filter.header.common;
        (self.visit)(&Found { common, series: &series, rows, row_times, range: self.range })
    }

    /// Returns `None` if the common labels of a block or frame exclude all of its series.
    fn filter<'h>(
        &mut self,
        header: &'h FrameHeader,
        range: TimeRange,
    ) -> Result<Option<SeriesFilter<'h>>, TooSlow>
    where
        'a: 'h,
    {
        let selection = self.selection;
        let writer = header.common.value(NAMESPACE);
        let is_all_of_writer = !writer.is_empty() && !header.has_overrides;
        let is_hidden = is_all_of_writer && !selection.visibility.contains(writer);
        if is_hidden || !self.restrictions.writers.admits(writer) {
            return Ok(None);
        }

        let mut matchers = Vec::new();
        for matcher in &selection.matchers {
            match header.common.get(matcher.name()).filter(|_| !header.has_overrides) {
                Some(value) if matcher.matches_in_time(value, &mut self.deadline)? => {}
                Some(_) => return Ok(None),
                None => matchers.push((matcher, header.common.value(matcher.name()))),
            }
        }
        matchers.sort_by_key(|(matcher, _)| matcher.op() != MatchOp::Equal);

        let restrictions = self.restrictions;
        Ok(Some(SeriesFilter { selection, restrictions, header, range, matchers, writer }))
    }
}

fn begins_before_creation(range: TimeRange, series: &[Member<'_>]) -> bool {
    series.iter().any(|member| range.min < member.first_time)
}

/// Returns the time of each series' newest sample that is not a stale marker.
fn last_value_times(rows: &[u8], row_times: &[i64]) -> [i64; STRIPE_SERIES] {
    let mut times = [i64::MIN; STRIPE_SERIES];
    let mut state = StripeState::default();
    let mut reader = Reader(rows);

    for row_time in row_times {
        let Some(present) = state.decode_row(&mut reader) else { break };
        for index in set_bits(present) {
            let sample = state.sample(index, *row_time);
            if !sample.is_stale() {
                times[index] = times[index].max(sample.time);
            }
        }
    }

    times
}

/// The conditions that the common labels of a block or frame do not decide.
struct SeriesFilter<'a> {
    selection: &'a Selection,
    restrictions: &'a Restrictions,
    header: &'a FrameHeader,
    /// The times of the block or frame.
    range: TimeRange,
    /// Each matcher, with the value of a series that does not have its own.
    matchers: Vec<(&'a Matcher, &'a str)>,
    /// The namespace of a series that does not have its own.
    writer: &'a str,
}

impl SeriesFilter<'_> {
    fn select<'b>(
        &self,
        stripe_labels: &'b str,
        deadline: &mut Deadline,
    ) -> Result<Vec<Member<'b>>, TooSlow> {
        let mut selected = Vec::new();
        for (index, own) in strings(stripe_labels).take(STRIPE_SERIES).enumerate() {
            // Visibility comes first, so that no expression runs on the labels of other namespaces.
            if let Some(first_time) = self.first_visible_time(own)
                && self.matches(own, deadline)?
            {
                selected.push(Member { index, own, first_time });
            }
        }
        Ok(selected)
    }

    /// Returns `None` if the caller may see no sample of the series in this block or frame.
    fn first_visible_time(&self, own: &str) -> Option<i64> {
        let visibility = &self.selection.visibility;
        if visibility.is_all() {
            return Some(i64::MIN);
        }

        let namespace = find_value(own, NAMESPACE).unwrap_or(self.writer);
        let created = self.restrictions.created.get(namespace).copied().unwrap_or(i64::MIN);
        (visibility.contains(namespace) && created <= self.range.max).then_some(created)
    }

    fn matches(&self, own: &str, deadline: &mut Deadline) -> Result<bool, TooSlow> {
        for (matcher, common) in &self.matchers {
            deadline.spend(own.len())?;
            let value = find_value(own, matcher.name()).unwrap_or(common);
            if !matcher.matches_in_time(value, deadline)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
