//! A frame: the recent samples of one target or rule, in memory.
//!
//! Its series share their common labels and the time of each row. It changes only by applying records,
//! so replaying its write-ahead log restores it.

use std::borrow::Cow;

use zstd::bulk::{Compressor, Decompressor};

use super::cells::STRIPE_SERIES;
use super::encoding::Reader;
use super::labels::{Labels, METRIC_NAME, pairs, push_string, strings};

/// The record with the labels of new series, as strings of their differences from the common labels.
pub(super) const RECORD_SERIES: u8 = 1;
/// The record with a row's time, the earliest and latest time of its samples, and its bytes in each stripe.
pub(super) const RECORD_ROW: u8 = 2;

/// A frame with more series compresses the labels of its full stripes, which are most of its memory.
pub(super) const PLAIN_SERIES_MAX: usize = 4096;
const LABELS_COMPRESSION_LEVEL: i32 = 1;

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
    /// One string for each series. It is empty once they are compressed.
    labels: String,
    /// The length of the labels, and their zstd frame.
    compressed_labels: Option<(usize, Box<[u8]>)>,
    pub(super) rows: Vec<u8>,
}

/// Reads the labels of stripes.
#[derive(Default)]
pub(super) struct LabelReader(Option<Decompressor<'static>>);

impl LabelReader {
    /// Returns one string for each series.
    pub(super) fn read<'a>(&mut self, stripe: &'a Stripe) -> Cow<'a, str> {
        let Some((length, page)) = &stripe.compressed_labels else {
            return Cow::Borrowed(&stripe.labels);
        };
        // This process wrote the page, so decompression cannot fail.
        let plain = self.0.get_or_insert_default().decompress(page, *length).unwrap_or_default();
        Cow::Owned(String::from_utf8(plain).unwrap_or_default())
    }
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

    /// Visits the series from the slot `first` on, each with its difference from the common labels.
    pub(super) fn visit_series(&self, first: usize, visit: &mut dyn FnMut(usize, &str)) {
        let mut reader = LabelReader::default();
        for (number, stripe) in self.stripes.iter().enumerate().skip(first / STRIPE_SERIES) {
            let labels = reader.read(stripe);
            let series = (number * STRIPE_SERIES..).zip(strings(&labels));
            series.filter(|(slot, _)| *slot >= first).for_each(|(slot, own)| visit(slot, own));
        }
    }

    pub(super) fn byte_len(&self) -> usize {
        let labels = |it: &Stripe| it.compressed_labels.as_ref().map_or(it.labels.len(), |it| it.0);
        self.stripes.iter().map(|stripe| labels(stripe) + stripe.rows.len()).sum()
    }

    /// Applies a record. A malformed one changes nothing and gives `None`.
    pub(super) fn apply(&mut self, record: &[u8]) -> Option<()> {
        match record.split_first()? {
            (&RECORD_SERIES, series) => {
                strings(std::str::from_utf8(series).ok()?).for_each(|own| self.add_series(own));
                if self.series > PLAIN_SERIES_MAX {
                    self.compress_labels();
                }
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

    fn compress_labels(&mut self) {
        let Ok(mut compressor) = Compressor::new(LABELS_COMPRESSION_LEVEL) else { return };
        for stripe in &mut self.stripes[..self.series / STRIPE_SERIES] {
            if stripe.compressed_labels.is_none()
                && let Ok(page) = compressor.compress(stripe.labels.as_bytes())
            {
                let length = std::mem::take(&mut stripe.labels).len();
                stripe.compressed_labels = Some((length, page.as_slice().into()));
            }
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
