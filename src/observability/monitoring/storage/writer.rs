//! Appends the samples of one target or rule, a row at a time, and marks the series that end as stale.

use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};

use foldhash::HashMap;
use foldhash::quality::RandomState;

use super::cells::{RowInput, STRIPE_SERIES, StripeState, set_bits};
use super::frame::{Frame, RECORD_ROW, RECORD_SERIES};
use super::labels::{Labels, NAMESPACE, push_string};
use super::series::Sample;
use super::{BYTES_PER_COUNTED_SERIES, HeadFrame, Shared, wal};
use crate::stdx::build_info::IS_DEVELOPMENT;
use crate::stdx::encoding::varint;

/// A frame is finished after this many rows. The first is shorter by chance, so that the frames of all
/// targets are not full at the same time.
const ROWS_PER_FRAME: usize = 120;
/// A frame with few series goes on until it has this many samples, to spread the cost of a block.
const FRAME_SAMPLES_MIN: usize = 30_000;
const FRAME_MILLISECONDS_MAX: u64 = 2 * 3600 * 1000;
const FRAME_ROW_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A frame is finished early when its ended series outnumber the active ones by this many.
const ENDED_SERIES_MAX: usize = 1024;
/// The same, by the size of their labels.
const ENDED_LABEL_BYTES_MAX: usize = 128 * 1024;
/// New series are written in records of about this size, because each record is copied.
const SERIES_RECORD_BYTES: usize = 200 * 1024;
const SERIES_BYTES_MAX: usize = 16 * 1024;
const NEW_SERIES_BYTES_MAX: usize = 128 * 1024 * 1024;
/// How far a sample's own timestamp may be from the time of its row, in milliseconds.
const OFFSETS: Range<i64> = -3_600_000..600_000;

#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum WriteError {
    #[error("the node has reached its limit of {0} active series (--monitoring-max-series)")]
    SeriesLimit(usize),
    #[error(
        "namespace {namespace} would have at least {needed} active series on this node, and its \
         share is {share}: drop series, or raise --monitoring-max-series"
    )]
    NamespaceShare { namespace: String, needed: usize, share: usize },
    #[error("the labels of a series exceed {SERIES_BYTES_MAX} bytes")]
    SeriesTooLong,
    #[error("the labels of the new series exceed {NEW_SERIES_BYTES_MAX} bytes")]
    TooManyLabels,
}

/// The number of a series within its writer. It is valid until the writer's generation changes.
pub(crate) type Slot = u32;

/// Writes the samples of one target or rule. Its methods block. Dropping it writes no stale markers,
/// because another process or node may continue its series.
pub(crate) struct Writer {
    shared: Arc<Shared>,
    common: Labels,
    /// The open frame, if there is a series.
    head: Option<Arc<HeadFrame>>,
    /// False once an append to the frame's log has failed: later records would not fit the earlier ones.
    is_logged: bool,
    states: Vec<StripeState>,
    /// For each stripe, the series that had a sample in the last row.
    active: Vec<u64>,
    slots: usize,
    generation: u64,
    progress: FrameProgress,
    last_time: i64,
    /// This writer's share of the storage's active series.
    counted_series: usize,
    /// The full labels of each slot, kept only for the storage's observer.
    observed_labels: Vec<Labels>,
}

#[derive(Default)]
struct FrameProgress {
    rows: usize,
    rows_max: usize,
    first_time: i64,
    label_bytes: usize,
    row_bytes: usize,
}

/// The labels of series that are to be added to a frame, as the records that add them.
///
/// One text for all of them would be copied whenever it grows, and the allocator keeps each copy for a while.
#[derive(Default)]
struct SeriesRecords {
    records: Vec<String>,
    label_bytes: usize,
}

impl SeriesRecords {
    /// Adds a series, given by its difference from the common labels.
    fn push(&mut self, own: &str) {
        let mut record = self
            .records
            .pop_if(|record| record.len() < SERIES_RECORD_BYTES)
            .unwrap_or_else(|| char::from(RECORD_SERIES).to_string());

        let length_before = record.len();
        push_string(&mut record, own);
        self.label_bytes += record.len() - length_before;
        self.records.push(record);
    }
}

fn count_bits(masks: impl Iterator<Item = u64>) -> usize {
    masks.map(|mask| mask.count_ones() as usize).sum()
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, common: Labels) -> Self {
        let rows_max = rand::random_range(ROWS_PER_FRAME / 2..=ROWS_PER_FRAME);
        Self {
            shared,
            common,
            head: None,
            is_logged: false,
            states: Vec::new(),
            active: Vec::new(),
            slots: 0,
            generation: 0,
            progress: FrameProgress { rows_max, ..FrameProgress::default() },
            last_time: i64::MIN,
            counted_series: 0,
            observed_labels: Vec::new(),
        }
    }

    /// Writes one row. Of several samples of a series the first is kept. It may exceed the limit on series
    /// by a tenth, so that targets cannot prevent rules from storing their results.
    pub(crate) fn write(
        &mut self,
        time: i64,
        samples: impl IntoIterator<Item = (Labels, f64)>,
    ) -> Result<(), WriteError> {
        let mut batch = self.begin(time);
        for (labels, value) in samples {
            let slot = batch.slot(&labels)?;
            batch.set(slot, value, time);
        }

        batch.check_series_count(
            batch.counted_series(),
            batch.writer.shared.config.max_series / 10,
        )?;
        batch.commit();
        Ok(())
    }

    /// Marks all series as stale, because their source has been removed.
    pub(crate) fn finish(mut self, time: i64) {
        let time = time.max(self.last_time.saturating_add(1));
        self.begin(time).commit();
    }

    /// Starts a row. Nothing of it is written unless it is committed.
    pub(crate) fn begin(&mut self, time: i64) -> Batch<'_> {
        self.shared.recover();
        if self.is_frame_full(time) || self.can_resume_logging() {
            self.start_next_frame();
        }

        Batch {
            time,
            rows: vec![RowInput::EMPTY; self.states.len()],
            slots: self.slots,
            new_series: SeriesRecords::default(),
            slot_by_hash: None,
            hasher: RandomState::default(),
            writer: self,
        }
    }

    fn is_frame_full(&self, time: i64) -> bool {
        let FrameProgress { rows, rows_max, first_time, row_bytes, label_bytes } = self.progress;
        let active = count_bits(self.active.iter().copied());
        let surplus = (self.slots - active).saturating_sub(active);
        let surplus_bytes = surplus * (label_bytes / self.slots.max(1));

        rows > 0
            && ((rows >= rows_max && rows * self.slots >= FRAME_SAMPLES_MIN)
                || time.abs_diff(first_time) >= FRAME_MILLISECONDS_MAX
                || row_bytes >= FRAME_ROW_BYTES_MAX
                || surplus > ENDED_SERIES_MAX
                || surplus_bytes > ENDED_LABEL_BYTES_MAX)
    }

    /// A log cannot continue after a failed append, and its frame may stay open for two hours. Finishing
    /// the frame saves its samples as a block, and gives later ones a new log. That waits for the disk to
    /// work again, because each frame in memory repeats the labels.
    fn can_resume_logging(&self) -> bool {
        if self.is_logged || self.progress.rows == 0 {
            return false;
        }

        let length = self.progress.label_bytes + self.progress.row_bytes;
        self.shared.can_write_log(length as u64)
    }

    /// Finishes the frame and carries its active series over. Their slots change if a series has ended.
    fn start_next_frame(&mut self) {
        let Some(head) = self.head.take() else { return };

        let mut carried = SeriesRecords::default();
        let mut slots = 0;
        head.frame.read().visit_series(0, &mut |slot, own| {
            if self.active[slot / STRIPE_SERIES] & (1 << (slot % STRIPE_SERIES)) != 0 {
                carried.push(own);
                slots += 1;
            }
        });
        self.finish_frame(&head);

        if slots != self.slots {
            self.generation += 1;
            self.observed_labels = Vec::new();
        }

        self.slots = slots;
        self.states = vec![StripeState::default(); slots.div_ceil(STRIPE_SERIES)];
        let sizes = (0..slots).step_by(STRIPE_SERIES).map(|first| STRIPE_SERIES.min(slots - first));
        self.active = sizes.map(|size| u64::MAX >> (STRIPE_SERIES - size)).collect();
        self.progress = FrameProgress { rows_max: ROWS_PER_FRAME, ..FrameProgress::default() };
        self.add_series(carried);
    }

    fn finish_frame(&self, head: &HeadFrame) {
        head.is_finished.store(true, Release);
        self.shared.has_finished_frames.notify_one();
    }

    fn add_series(&mut self, series: SeriesRecords) {
        self.progress.label_bytes += series.label_bytes;
        for record in series.records {
            self.apply(record.as_bytes());
        }
    }

    /// Applies a record to the open frame, which is created if there is none, and appends it to the log.
    fn apply(&mut self, record: &[u8]) {
        let mut bytes = Vec::with_capacity(record.len() + 16);
        let head = self.head.get_or_insert_with(|| {
            let name = format!("{:016x}.{}", rand::random::<u64>(), wal::EXTENSION);
            wal::put_file_header(&mut bytes, &self.common);
            self.is_logged = true;
            self.shared
                .add_frame(Frame::new(self.common.clone()), self.shared.config.dir.join(name))
        });

        let applied = head.frame.write().apply(record);
        if IS_DEVELOPMENT {
            assert!(applied.is_some());
        }

        if self.is_logged {
            wal::put_record(&mut bytes, record);
            self.is_logged = self.shared.append_to_log(head, &bytes);
        }
    }

    fn add_row(&mut self, time: i64, rows: &mut [RowInput]) {
        let offsets = rows.iter().flat_map(|row| row.offsets);
        let (min, max) = offsets.fold((0_i32, 0_i32), |(min, max), it| (it.min(min), it.max(max)));

        let mut record = vec![RECORD_ROW];
        let mut part = Vec::new();
        for offset in [0, min, max] {
            varint::write_signed(&mut record, time.saturating_add(i64::from(offset)));
        }

        for ((state, active), row) in self.states.iter_mut().zip(&mut self.active).zip(rows) {
            let ended = std::mem::replace(active, row.present) & !row.present;
            state.add_stale_markers(ended, row);
            part.clear();
            state.encode_row(row, &mut part);
            varint::write_bytes(&mut record, &part);
        }
        self.apply(&record);

        if self.progress.rows == 0 {
            self.progress.first_time = time;
        }
        self.progress.rows += 1;
        self.progress.row_bytes += record.len();
        self.last_time = time;
    }

    fn notify_observer(&mut self, time: i64, rows: &[RowInput]) {
        let Some(observer) = self.shared.observer.get() else { return };
        let Some(head) = &self.head else { return };

        if self.observed_labels.len() < self.slots {
            head.frame.read().visit_series(self.observed_labels.len(), &mut |_, own| {
                self.observed_labels.push(self.common.overlaid(own));
            });
        }

        let mut samples: Vec<(Labels, Sample)> = Vec::with_capacity(self.slots);
        let stripes = self.states.iter().zip(self.observed_labels.chunks(STRIPE_SERIES));
        for (row, (state, labels)) in rows.iter().zip(stripes) {
            let present = set_bits(row.present);
            samples.extend(present.map(|index| (labels[index].clone(), state.sample(index, time))));
        }

        observer.observe(&samples);
    }

    fn set_counted_series(&mut self, count: usize) {
        let old = std::mem::replace(&mut self.counted_series, count);
        if old != count {
            self.shared.active_series.lock().update(self.common.value(NAMESPACE), old, count);
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.set_counted_series(0);
        if let Some(head) = &self.head {
            self.finish_frame(head);
        }
    }
}

/// A row that is being collected.
pub(crate) struct Batch<'a> {
    writer: &'a mut Writer,
    time: i64,
    rows: Vec<RowInput>,
    slots: usize,
    new_series: SeriesRecords,
    /// Built on first use, because a scraper remembers the slots of the series that it has seen.
    slot_by_hash: Option<HashMap<u64, Slot>>,
    hasher: RandomState,
}

impl Batch<'_> {
    /// Changes when slots from earlier batches become invalid. A slot that a batch creates is also invalid
    /// if that batch is not committed.
    pub(crate) fn generation(&self) -> u64 {
        self.writer.generation
    }

    /// Returns the slot of a series, and creates it if the series is new.
    pub(crate) fn slot(&mut self, labels: &Labels) -> Result<Slot, WriteError> {
        if labels.byte_len() > SERIES_BYTES_MAX {
            return Err(WriteError::SeriesTooLong);
        }
        if self.new_series.label_bytes > NEW_SERIES_BYTES_MAX {
            return Err(WriteError::TooManyLabels);
        }

        let slots = self.slot_by_hash.get_or_insert_with(|| {
            let Some(head) = &self.writer.head else { return HashMap::default() };
            let mut slots = HashMap::with_capacity_and_hasher(self.slots, Default::default());
            head.frame.read().visit_series(0, &mut |slot, own| {
                slots.insert(self.hasher.hash_one(own), slot as Slot);
            });
            slots
        });

        let mut own = String::with_capacity(labels.byte_len());
        labels.push_difference(&self.writer.common, &mut own);
        Ok(*slots.entry(self.hasher.hash_one(own.as_str())).or_insert_with(|| {
            self.new_series.push(&own);
            self.slots += 1;
            self.rows.resize(self.slots.div_ceil(STRIPE_SERIES), RowInput::EMPTY);
            (self.slots - 1) as Slot
        }))
    }

    /// Adds a sample. Returns false if the series already has one, or if `time` is too far from the row's.
    pub(crate) fn set(&mut self, slot: Slot, value: f64, time: i64) -> bool {
        let index = slot as usize % STRIPE_SERIES;
        let offset = time.saturating_sub(self.time);
        let row = &mut self.rows[slot as usize / STRIPE_SERIES];
        let is_accepted = row.present & (1 << index) == 0 && OFFSETS.contains(&offset);
        if is_accepted {
            row.present |= 1 << index;
            row.values[index] = value;
            row.offsets[index] = offset as i32;
        }
        is_accepted
    }

    pub(crate) fn new_series(&self) -> usize {
        self.slots - self.writer.slots
    }

    /// Returns the number of series that have a sample in this row.
    pub(crate) fn samples(&self) -> usize {
        count_bits(self.rows.iter().map(|row| row.present))
    }

    fn counted_series(&self) -> usize {
        let label_bytes = self.writer.progress.label_bytes + self.new_series.label_bytes;
        self.samples().max(label_bytes / BYTES_PER_COUNTED_SERIES)
    }

    /// Fails if this row adds series beyond the storage's limit or its namespace's share of it.
    pub(crate) fn check_series_limit(&self) -> Result<(), WriteError> {
        self.check_series_count(self.counted_series(), 0)
    }

    /// Like [`Self::check_series_limit`], for a row that is going to have `samples` in the end.
    pub(crate) fn check_series_limit_for(&self, samples: usize) -> Result<(), WriteError> {
        self.check_series_count(self.counted_series().max(samples), 0)
    }

    fn check_series_count(&self, count: usize, allowance: usize) -> Result<(), WriteError> {
        let Writer { shared, common, counted_series, .. } = &*self.writer;
        let namespace = common.value(NAMESPACE);
        match count.saturating_sub(*counted_series) {
            0 => Ok(()),
            added => shared.active_series.lock().check(namespace, added, &shared.config, allowance),
        }
    }

    /// Writes the row. Series of the previous row that it lacks get a stale marker.
    pub(crate) fn commit(mut self) {
        let samples = self.samples();
        let counted_series = self.counted_series();
        drop(self.slot_by_hash);

        let writer = self.writer;
        writer.slots = self.slots;
        writer.states.reserve_exact(self.rows.len() - writer.states.len());
        writer.states.resize(self.rows.len(), StripeState::default());
        writer.active.resize(self.rows.len(), 0);

        writer.add_series(self.new_series);
        writer.set_counted_series(counted_series);

        if samples > 0 || writer.active.iter().any(|mask| *mask != 0) {
            writer.add_row(self.time, &mut self.rows);
            writer.shared.counters.samples.fetch_add(samples as u64, Relaxed);
            writer.notify_observer(self.time, &self.rows);
        }
    }
}
