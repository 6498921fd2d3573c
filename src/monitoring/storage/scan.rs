//! Finds the selected series in blocks and frames.
//!
//! There is no inverted index to keep in memory. The times and common labels of a block, and the name
//! filter of a stripe, exclude most data unread; the labels in the remaining stripes are compared.

use std::fs::File;
use std::time::Instant;

use foldhash::HashSet;
use zstd::bulk::Decompressor;

use super::Shared;
use super::block::{self, BlockHeader, BlockIndex, ReadError};
use super::cells::STRIPE_SERIES;
use super::frame::{Frame, FrameHeader, LabelReader, NameFilter, TimeRange};
use super::labels::{Labels, METRIC_NAME, NAMESPACE, find_value, strings};
use super::matcher::{MatchOp, Matcher};
use super::selection::{SelectError, Selection};

/// The selected series of one stripe.
pub(super) struct Found<'a> {
    pub(super) common: &'a Labels,
    /// Each series' position in the stripe, and its difference from the common labels.
    pub(super) series: &'a [(usize, &'a str)],
    /// The stripe's rows and their times. The rows of a block are read only if samples are wanted.
    pub(super) rows: &'a [u8],
    pub(super) row_times: &'a [i64],
    /// The part of the selection's time range that is within the retention period.
    pub(super) range: TimeRange,
}

pub(super) type Visitor<'a> = &'a mut dyn FnMut(&Found<'_>) -> Result<(), SelectError>;

pub(super) struct Scan<'a> {
    selection: &'a Selection,
    deadline: Instant,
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
        deadline: Instant,
        needs_samples: bool,
        visit: Visitor<'a>,
    ) -> Self {
        let is_name = |it: &&Matcher| it.name() == METRIC_NAME && it.op() == MatchOp::Equal;
        let name = selection.matchers.iter().find(is_name);
        let name = name.map(|name| NameFilter::for_name(name.value())).unwrap_or_default();
        let range = TimeRange { min: selection.start, max: selection.end };
        let seen_pages = HashSet::default();
        Self { selection, deadline, needs_samples, visit, range, name, seen_pages, skipped: None }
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

    fn check_deadline(&self) -> Result<(), SelectError> {
        if Instant::now() < self.deadline { Ok(()) } else { Err(SelectError::Timeout) }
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
            self.check_deadline()?;
            let Some(header) = self.or_skip(BlockHeader::read(file, position)) else {
                position =
                    self.or_skip(block::find_next(file, position)).flatten().unwrap_or(length);
                continue;
            };
            if self.overlaps(header.range)
                && let Some(index) = self.or_skip(header.read_index(file))
            {
                self.scan_block(file, &index, &mut decompressor)?;
            }
            position = header.end;
        }
        Ok(())
    }

    fn scan_block(
        &mut self,
        file: &File,
        index: &BlockIndex,
        decompressor: &mut Decompressor<'_>,
    ) -> Result<(), SelectError> {
        let header = &index.header;
        let Some(filter) = SeriesFilter::new(self.selection, header) else { return Ok(()) };

        let name = self.name;
        for stripe in index.stripes.iter().filter(|stripe| stripe.names.may_contain(name)) {
            let page = (header.common.clone(), stripe.labels.checksum, stripe.labels.plain_length);
            if !self.needs_samples && !self.seen_pages.insert(page) {
                continue;
            }
            self.check_deadline()?;

            let labels = stripe.labels.read(file, decompressor);
            let labels =
                labels.and_then(|page| String::from_utf8(page).or(Err(ReadError::Damaged)));
            let Some(labels) = self.or_skip(labels) else { continue };

            let series = filter.select(&labels);
            let rows = match self.needs_samples && !series.is_empty() {
                true => stripe.rows.read(file, decompressor),
                false => Ok(Vec::new()),
            };
            if let Some(rows) = self.or_skip(rows) {
                self.visit_stripe(header, stripe.first_row, &series, &rows)?;
            }
        }
        Ok(())
    }

    fn scan_frame(&mut self, frame: &Frame) -> Result<(), SelectError> {
        let filter = SeriesFilter::new(self.selection, &frame.header);
        let Some(filter) = filter.filter(|_| self.overlaps(frame.range)) else { return Ok(()) };
        let (name, mut reader) = (self.name, LabelReader::default());
        for stripe in frame.stripes.iter().filter(|stripe| stripe.names.may_contain(name)) {
            self.check_deadline()?;
            let labels = reader.read(stripe);
            let series = filter.select(&labels);
            self.visit_stripe(&frame.header, stripe.first_row, &series, &stripe.rows)?;
        }
        Ok(())
    }

    fn visit_stripe(
        &mut self,
        header: &FrameHeader,
        first_row: usize,
        series: &[(usize, &str)],
        rows: &[u8],
    ) -> Result<(), SelectError> {
        if series.is_empty() {
            return Ok(());
        }
        let row_times = header.row_times.get(first_row..).unwrap_or_default();
        (self.visit)(&Found { common: &header.common, series, rows, row_times, range: self.range })
    }
}

/// The conditions that the common labels of a block or frame do not decide.
struct SeriesFilter<'a> {
    selection: &'a Selection,
    /// Each matcher, with the value of a series that does not have its own.
    matchers: Vec<(&'a Matcher, &'a str)>,
    common_namespace: &'a str,
}

impl<'a> SeriesFilter<'a> {
    /// Returns `None` if the common labels exclude all series.
    fn new(selection: &'a Selection, header: &'a FrameHeader) -> Option<Self> {
        let shared_value = |name: &str| header.common.get(name).filter(|_| !header.has_overrides);
        if shared_value(NAMESPACE)
            .is_some_and(|namespace| !selection.visibility.contains(namespace))
        {
            return None;
        }
        let mut matchers = Vec::new();
        for matcher in &selection.matchers {
            match shared_value(matcher.name()) {
                Some(value) if matcher.matches(value) => {}
                Some(_) => return None,
                None => matchers.push((matcher, header.common.value(matcher.name()))),
            }
        }
        matchers.sort_by_key(|(matcher, _)| matcher.op() != MatchOp::Equal);
        Some(Self { selection, matchers, common_namespace: header.common.value(NAMESPACE) })
    }

    fn matches(&self, own: &str) -> bool {
        let visibility = &self.selection.visibility;
        let mut matchers = self.matchers.iter();
        matchers.all(|(matcher, common)| {
            matcher.matches(find_value(own, matcher.name()).unwrap_or(common))
        }) && (visibility.is_all()
            || visibility.contains(find_value(own, NAMESPACE).unwrap_or(self.common_namespace)))
    }

    fn select<'b>(&self, stripe_labels: &'b str) -> Vec<(usize, &'b str)> {
        let series = strings(stripe_labels).take(STRIPE_SERIES).enumerate();
        series.filter(|(_, own)| self.matches(own)).collect()
    }
}
