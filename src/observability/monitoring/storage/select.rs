//! The queries of the storage. All of them block.

use std::collections::BTreeSet;
use std::collections::hash_map::Entry;

use foldhash::{HashMap, HashSet};

use super::cells::{STRIPE_SERIES, StripeState, set_bits};
use super::encoding::Reader;
use super::frame::TimeRange;
use super::labels::{Labels, NAMESPACE, find_value, pairs};
use super::scan::{Found, Member, Scan};
use super::selection::{SelectError, SelectLimits, Selected, Selection, Windows, WriterFilter};
use super::series::{Sample, Series, sort_samples};
use super::{BYTES_PER_COUNTED_SERIES, Storage};

/// Room for the samples of a series in an ordinary block.
const COLUMN_CAPACITY: usize = 128;

impl Storage {
    /// Returns the selected series that have samples in the time range.
    pub(crate) fn select(
        &self,
        selection: &Selection,
        limits: &SelectLimits,
    ) -> Result<Selected<Series>, SelectError> {
        let mut all = HashMap::<Labels, Vec<Sample>>::default();
        let mut count = 0;
        let mut label_bytes = 0;
        let mut by_writer = WriterCounts::new(&limits.restrictions.writers);
        let mut columns = vec![Vec::new(); STRIPE_SERIES];

        let mut visit = |found: &Found<'_>| {
            decode_columns(found, selection.windows, &mut columns);
            for &Member { index, own, .. } in found.series {
                if columns[index].is_empty() {
                    continue;
                }
                count += columns[index].len();

                let entry = all.entry(found.common.overlaid(own));
                if let Entry::Vacant(new) = &entry {
                    label_bytes += new.key().byte_len();
                    by_writer.count(found.common, own)?;
                }
                entry.or_default().append(&mut columns[index]);
            }

            if count > limits.samples {
                return Err(SelectError::TooManySamples(limits.samples));
            }
            check_result_size(all.len(), label_bytes, limits)
        };
        let warnings = Scan::new(selection, limits, true, &mut visit).run(&self.shared)?;

        let mut items: Vec<Series> =
            all.into_iter().map(|(labels, samples)| Series { labels, samples }).collect();
        items.iter_mut().for_each(|series| sort_samples(&mut series.samples));
        items.sort_unstable_by(|a, b| a.labels.cmp(&b.labels));
        Ok(Selected { items, warnings })
    }

    /// Returns the labels of the selected series. As in Prometheus, this and the following queries may
    /// include series whose samples are only near the time range.
    pub(crate) fn series(
        &self,
        selection: &Selection,
        limits: &SelectLimits,
    ) -> Result<Selected<Labels>, SelectError> {
        let mut all = HashSet::<Labels>::default();
        let mut label_bytes = 0;
        let mut visit = |found: &Found<'_>| {
            for labels in found.series.iter().map(|member| found.common.overlaid(member.own)) {
                let size = labels.byte_len();
                label_bytes += if all.insert(labels) { size } else { 0 };
            }
            check_result_size(all.len(), label_bytes, limits)
        };

        let warnings = Scan::new(selection, limits, false, &mut visit).run(&self.shared)?;
        let mut items: Vec<Labels> = all.into_iter().collect();
        items.sort_unstable();
        Ok(Selected { items, warnings })
    }

    pub(crate) fn label_names(
        &self,
        selection: &Selection,
        limits: &SelectLimits,
    ) -> Result<Selected<String>, SelectError> {
        self.collect_strings(selection, limits, &|common, own, names| {
            let inherited = common.iter().filter(|(name, _)| find_value(own, name).is_none());
            for (name, _) in pairs(own).chain(inherited).filter(|(_, value)| !value.is_empty()) {
                names.insert(name);
            }
        })
    }

    pub(crate) fn label_values(
        &self,
        name: &str,
        selection: &Selection,
        limits: &SelectLimits,
    ) -> Result<Selected<String>, SelectError> {
        self.collect_strings(selection, limits, &|common, own, values| {
            values.insert(find_value(own, name).unwrap_or_else(|| common.value(name)));
        })
    }

    fn collect_strings(
        &self,
        selection: &Selection,
        limits: &SelectLimits,
        add_series: &dyn Fn(&Labels, &str, &mut Strings),
    ) -> Result<Selected<String>, SelectError> {
        let mut all = Strings::default();
        let mut visit = |found: &Found<'_>| {
            found.series.iter().for_each(|member| add_series(found.common, member.own, &mut all));
            check_result_size(all.set.len(), all.bytes, limits)
        };
        let warnings = Scan::new(selection, limits, false, &mut visit).run(&self.shared)?;
        Ok(Selected { items: all.set.into_iter().collect(), warnings })
    }
}

/// The series that the pods and rules of each namespace have contributed to a selection.
struct WriterCounts<'a> {
    filter: &'a WriterFilter,
    by_namespace: HashMap<String, usize>,
}

impl<'a> WriterCounts<'a> {
    fn new(filter: &'a WriterFilter) -> Self {
        Self { filter, by_namespace: HashMap::default() }
    }

    fn count(&mut self, common: &Labels, own: &str) -> Result<(), SelectError> {
        let Some(limit) = self.filter.series_max else { return Ok(()) };

        // A series that differs from its target only by its name, such as `up`, is limited with the targets.
        let writer = common.value(NAMESPACE);
        if self.filter.trusts(writer) || pairs(own).count() == 1 {
            return Ok(());
        }

        let count = self.by_namespace.entry(writer.to_owned()).or_default();
        *count += 1 + (common.byte_len() + own.len()) / BYTES_PER_COUNTED_SERIES;
        if *count > limit { Err(SelectError::TooManyOfOneWriter(limit)) } else { Ok(()) }
    }
}

/// Distinct strings, and their size.
#[derive(Default)]
struct Strings {
    set: BTreeSet<String>,
    bytes: usize,
}

impl Strings {
    fn insert(&mut self, text: &str) {
        if !text.is_empty() && !self.set.contains(text) {
            self.set.insert(text.to_owned());
            self.bytes += text.len();
        }
    }
}

fn check_result_size(count: usize, bytes: usize, limits: &SelectLimits) -> Result<(), SelectError> {
    let size = count.max(bytes / BYTES_PER_COUNTED_SERIES);
    if size > limits.series { Err(SelectError::TooManySeries(limits.series)) } else { Ok(()) }
}

/// Appends the wanted samples of each selected series to the column at its position.
fn decode_columns(found: &Found<'_>, windows: Option<Windows>, columns: &mut [Vec<Sample>]) {
    let mut selected = 0_u64;
    let mut first_times = [found.range.min; STRIPE_SERIES];
    for member in found.series {
        selected |= 1 << member.index;
        first_times[member.index] = member.first_time.max(found.range.min);
    }

    // An instant query takes few samples, and a range query most.
    if windows.is_none_or(|windows| windows.step > 0) {
        set_bits(selected).for_each(|index| columns[index].reserve(COLUMN_CAPACITY));
    }

    let mut state = StripeState::default();
    let mut reader = Reader(found.rows);
    let mut last_window_ends = [None; STRIPE_SERIES];
    for row_time in found.row_times {
        let Some(present) = state.decode_row(&mut reader) else { return };
        for index in set_bits(present & selected) {
            let sample = state.sample(index, *row_time);
            let column = &mut columns[index];
            if !(first_times[index]..=found.range.max).contains(&sample.time) {
                continue;
            }

            if let Some(windows) = windows {
                let instant = TimeRange { min: sample.time, max: sample.time };
                let Some(end) = windows.first_overlap(instant) else { continue };
                let is_same_window = last_window_ends[index].replace(end) == Some(end);
                if windows.last_only && is_same_window {
                    column.pop_if(|last| last.time < sample.time);
                }
            }
            column.push(sample);
        }
    }
}
