//! The node's time series storage.
//!
//! Samples are grouped by their source, a target or a rule, because its series share their labels and
//! timestamps. A [`Writer`] appends each scrape as a row to a frame in memory and to that frame's
//! write-ahead log. After about 120 rows the frame is compressed into a block and appended to a segment
//! file. Blocks are never rewritten, and memory does not grow with the retention period.

mod block;
mod cells;
mod disk;
mod encoding;
mod frame;
mod labels;
mod matcher;
mod scan;
mod segments;
mod select;
mod selection;
mod series;
mod series_limit;
mod shared_log;
#[cfg(test)]
mod tests;
mod wal;
mod writer;

use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::frame::Frame;
pub(crate) use self::labels::{Labels, METRIC_NAME, NAMESPACE};
pub(crate) use self::matcher::{MatchOp, Matcher};
use self::segments::Segments;
pub(crate) use self::selection::{
    Restrictions, SelectError, SelectLimits, Selected, Selection, Windows, WriterFilter,
};
pub(crate) use self::series::{
    DecodeError, STALE_NAN, Sample, Series, decode_series, encode_series, merge_series,
};
use self::series_limit::ActiveSeries;
use self::shared_log::SharedLog;
pub(crate) use self::writer::{Batch, Slot, WriteError, Writer};
/// Which series a caller may see, by their `namespace` label.
pub(crate) use crate::interfaces::service::Namespaces as Visibility;
use crate::stdx::clock::SharedClock;
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::thread_safety::prove_send_and_sync;
use crate::stdx::tasks::{RESTART, Tasks};

/// How often retention is applied and failed writes are retried.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);
/// Frames that finish within this time share one sync, as when many pods are deleted.
const BLOCK_DELAY: Duration = Duration::from_secs(10);
/// Series count towards limits by their size if their labels are longer than this on average.
const BYTES_PER_COUNTED_SERIES: usize = 512;

#[derive(Clone, Debug)]
pub(crate) struct StorageConfig {
    pub(crate) dir: PathBuf,
    pub(crate) retention: Duration,
    /// The most bytes in all files together.
    pub(crate) max_bytes: u64,
    /// The most series that receive samples at one time.
    pub(crate) max_series: usize,
    /// The namespaces that may use most of `max_series`.
    pub(crate) trusted_namespaces: Vec<String>,
}

/// Receives every committed row, including its stale markers, on the thread that writes it.
pub(crate) trait SampleObserver: Send + Sync + 'static {
    fn observe(&self, samples: &[(Labels, Sample)]);
}

/// A handle to the storage. Clones share it.
#[derive(Clone)]
pub(crate) struct Storage {
    shared: Arc<Shared>,
}

prove_send_and_sync!(Storage: shared);

struct Shared {
    config: StorageConfig,
    free_bytes_min: u64,
    /// The last second on the monotonic clock in which the disk had enough free space.
    had_space_at: AtomicU64,
    clock: SharedClock,
    recovered: OnceLock<()>,
    /// The frames that are not yet blocks, oldest first.
    frames: Mutex<Vec<Arc<HeadFrame>>>,
    has_finished_frames: Notify,
    shared_log: Mutex<SharedLog>,
    segments: Segments,
    open_segment: Mutex<Option<disk::OpenSegment>>,
    observer: OnceLock<Arc<dyn SampleObserver>>,
    active_series: Mutex<ActiveSeries>,
    log_bytes: AtomicU64,
    counters: Counters,
    last_warning: Mutex<Option<Duration>>,
    job: BackgroundJob,
}

/// A frame and its write-ahead log.
struct HeadFrame {
    frame: RwLock<Frame>,
    log_path: PathBuf,
    log_bytes: AtomicU64,
    is_finished: AtomicBool,
}

#[derive(Default)]
struct Counters {
    samples: AtomicU64,
    write_failures: AtomicU64,
    dropped_blocks: AtomicU64,
    damaged_reads: AtomicU64,
    read_failures: AtomicU64,
    deleted_by_age: AtomicU64,
    deleted_by_size: AtomicU64,
}

impl Shared {
    fn add_frame(&self, frame: Frame, log_path: PathBuf) -> Arc<HeadFrame> {
        let head = Arc::new(HeadFrame {
            frame: RwLock::new(frame),
            log_path,
            log_bytes: AtomicU64::new(0),
            is_finished: AtomicBool::new(false),
        });
        self.frames.lock().push(head.clone());
        head
    }
}

impl Storage {
    /// Returns at once. The directory is loaded in the background; writes and queries wait for that.
    pub(crate) fn start(config: StorageConfig, clock: SharedClock, tasks: &Tasks) -> Self {
        let storage = Self::new(config, clock, disk::FREE_BYTES_MIN);
        let shared = storage.shared.clone();
        tasks.spawn("metrics storage", RESTART, move |stop| run(shared.clone(), stop));
        storage
    }

    fn new(config: StorageConfig, clock: SharedClock, free_bytes_min: u64) -> Self {
        let shared = Shared {
            shared_log: Mutex::new(SharedLog::new(&config.dir, clock.monotonic())),
            segments: Segments::new(&config.dir),
            config,
            free_bytes_min,
            had_space_at: AtomicU64::new(u64::MAX),
            clock,
            recovered: OnceLock::new(),
            frames: Mutex::default(),
            has_finished_frames: Notify::new(),
            open_segment: Mutex::default(),
            observer: OnceLock::new(),
            active_series: Mutex::default(),
            log_bytes: AtomicU64::new(0),
            counters: Counters::default(),
            last_warning: Mutex::default(),
            job: BackgroundJob::new(JobKind::METRICS_STORAGE),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns a writer for one target or rule. `common` are the labels that most of its series have.
    /// Its series count towards the share of the namespace in `common`.
    pub(crate) fn writer(&self, common: Labels) -> Writer {
        Writer::new(self.shared.clone(), common)
    }

    /// Sets the observer. Only the first call has an effect.
    pub(crate) fn set_observer(&self, observer: Arc<dyn SampleObserver>) {
        self.shared.observer.get_or_init(|| observer);
    }

    /// Appends the storage's own metrics in the text format.
    pub(crate) fn write_metrics(&self, out: &mut String) {
        let Shared { config, counters, segments, active_series, log_bytes, .. } = &*self.shared;
        let mut write = |name: &str, help: &str, value: u64| {
            ScrapeTimeFamily::new(name, help).with_sample(&[], value as f64).write(out);
        };

        let block_bytes = segments.list().iter().map(|segment| segment.length).sum();
        let series = active_series.lock().total as u64;
        write("prometheus_tsdb_head_series", "Active series.", series);
        write("prometheus_tsdb_storage_blocks_bytes", "Size of the blocks.", block_bytes);
        write("prometheus_tsdb_retention_limit_bytes", "Size limit.", config.max_bytes);
        write("prometheus_tsdb_retention_limit_seconds", "Age limit.", config.retention.as_secs());

        for (name, help, number) in [
            ("prometheus_tsdb_wal_storage_size_bytes", "Size of the write-ahead logs.", log_bytes),
            ("prometheus_tsdb_head_samples_appended_total", "Samples written.", &counters.samples),
            (
                "prometheus_tsdb_time_retentions_total",
                "Files deleted for their age.",
                &counters.deleted_by_age,
            ),
            (
                "prometheus_tsdb_size_retentions_total",
                "Files deleted to meet the size limit.",
                &counters.deleted_by_size,
            ),
            (
                "clusterd_tsdb_write_failures_total",
                "Disk writes that failed or were skipped.",
                &counters.write_failures,
            ),
            (
                "clusterd_tsdb_dropped_blocks_total",
                "Blocks lost because they could not be written.",
                &counters.dropped_blocks,
            ),
            (
                "clusterd_tsdb_damaged_reads_total",
                "Reads that skipped a damaged part of a file.",
                &counters.damaged_reads,
            ),
            (
                "clusterd_tsdb_read_failures_total",
                "Reads that skipped a part of a file because of an I/O error.",
                &counters.read_failures,
            ),
        ] {
            write(name, help, number.load(Relaxed));
        }
    }
}

async fn run(shared: Arc<Shared>, stop: CancellationToken) -> anyhow::Result<()> {
    if let Some(ended) = stop.run_until_cancelled(run_maintenance(shared.clone())).await {
        return ended;
    }

    // After a rollback, the next process may not know the shared log.
    spawn_blocking(move || shared.complete_logs()).await?;
    Ok(())
}

async fn run_maintenance(shared: Arc<Shared>) -> anyhow::Result<()> {
    let mut failures_before = 0;
    loop {
        let storage = shared.clone();
        spawn_blocking(move || storage.maintain()).await?;

        // Writers fail between the rounds too, so only a whole period without a failure is a success.
        let failures = shared.counters.write_failures.load(Relaxed);
        if std::mem::replace(&mut failures_before, failures) == failures {
            shared.job.succeeded();
        }

        tokio::select! {
            () = shared.has_finished_frames.notified() => tokio::time::sleep(BLOCK_DELAY).await,
            () = tokio::time::sleep(MAINTENANCE_INTERVAL) => {}
        }
    }
}
