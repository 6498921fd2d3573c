//! A frame: the recent samples of one target or rule, in memory.
//!
//! Its series share their common labels and the time of each row. It changes only by applying records,
//! so replaying its write-ahead log restores it.

use super::cells::STRIPE_SERIES;
use super::labels::{Labels, METRIC_NAME, pairs, push_string, strings};
use super::varint::Reader;

/// The record with the labels of new series, as strings of their differences from the common labels.
pub(super) const RECORD_SERIES: u8 = 1;
/// The record with a row's time, the earliest and latest time of its samples, and its bytes in each stripe.
pub(super) const RECORD_ROW: u8 = 2;

/// A closed interval of Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TimeRange {
    pub(super) min: i64,
    pub(super) max: i64,
}

impl TimeRange {
    pub(super) const EMPTY: Self = Self { min: i64::MAX, max: i64::MIN };

    pub(super) fn union(self, other: Self) -> Self {
        Self { min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}

/// A Bloom filter of the metric names in a stripe.
#[derive(Clone, Copy, Default)]
pub(super) struct NameFilter(pub(super) u128);

impl NameFilter {
    pub(super) fn for_name(name: &str) -> Self {
        let hash = crc32fast::hash(name.as_bytes());
        Self((1 << (hash % 128)) | (1 << ((hash >> 16) % 128)))
    }

    pub(super) fn may_contain(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

/// What all series of a frame or block share.
pub(super) struct FrameHeader {
    pub(super) common: Labels,
    /// Whether a series changes or removes a common label.
    pub(super) has_overrides: bool,
    pub(super) row_times: Vec<i64>,
}

#[derive(Default)]
pub(super) struct Stripe {
    /// The first row that the stripe has bytes for.
    pub(super) first_row: usize,
    pub(super) names: NameFilter,
    /// One string for each series.
    pub(super) labels: String,
    pub(super) rows: Vec<u8>,
}

pub(super) struct Frame {
    pub(super) header: FrameHeader,
    pub(super) range: TimeRange,
    pub(super) stripes: Vec<Stripe>,
    series: usize,
}

impl Frame {
    pub(super) fn new(common: Labels) -> Self {
        let header = FrameHeader { common, has_overrides: false, row_times: Vec::new() };
        Self { header, range: TimeRange::EMPTY, stripes: Vec::new(), series: 0 }
    }

    /// Iterates over the series, each as its difference from the common labels.
    pub(super) fn series(&self) -> impl Iterator<Item = &str> {
        self.stripes.iter().flat_map(|stripe| strings(&stripe.labels))
    }

    pub(super) fn byte_len(&self) -> usize {
        self.stripes.iter().map(|stripe| stripe.labels.len() + stripe.rows.len()).sum()
    }

    /// Applies a record. A malformed one changes nothing and gives `None`.
    pub(super) fn apply(&mut self, record: &[u8]) -> Option<()> {
        match record.split_first()? {
            (&RECORD_SERIES, series) => {
                strings(std::str::from_utf8(series).ok()?).for_each(|own| self.add_series(own));
                Some(())
            }
            (&RECORD_ROW, row) => self.add_row(Reader(row)),
            _ => None,
        }
    }

    fn add_series(&mut self, own: &str) {
        if self.series.is_multiple_of(STRIPE_SERIES) {
            self.stripes
                .push(Stripe { first_row: self.header.row_times.len(), ..Stripe::default() });
        }
        let stripe = &mut self.stripes[self.series / STRIPE_SERIES];
        let mut metric = self.header.common.metric_name();
        for (name, value) in pairs(own) {
            self.header.has_overrides |= self.header.common.get(name).is_some();
            if name == METRIC_NAME {
                metric = value;
            }
        }
        stripe.names.0 |= NameFilter::for_name(metric).0;
        push_string(&mut stripe.labels, own);
        self.series += 1;
        if self.series.is_multiple_of(STRIPE_SERIES) {
            stripe.labels.shrink_to_fit();
        }
    }

    fn add_row(&mut self, mut reader: Reader<'_>) -> Option<()> {
        let time = reader.signed()?;
        let range = TimeRange { min: reader.signed()?, max: reader.signed()? };
        let parts: Vec<&[u8]> =
            self.stripes.iter().map(|_| reader.bytes()).collect::<Option<_>>()?;
        for (Stripe { rows, .. }, part) in self.stripes.iter_mut().zip(parts) {
            // Doubling would leave a quarter of the storage's memory unused.
            if rows.capacity() - rows.len() < part.len() {
                rows.reserve_exact(part.len() + rows.len() / 4);
            }
            rows.extend_from_slice(part);
        }
        self.header.row_times.push(time);
        self.range = self.range.union(range);
        Some(())
    }
}
