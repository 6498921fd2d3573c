//! Prometheus remote write 1.0: sends this node's samples to a receiver.
//!
//! Samples are encoded as they are stored, and pass through a [`BatchQueue`] on disk. One request is in
//! flight at a time, which keeps each series in time order.

mod encode;
mod options;
mod queue;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::storage::{Labels, Matcher, Sample, SampleObserver};
use crate::delivery::telemetry::{DeliveryCounters, Destination, HttpSender, Outcome, Response};
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};
pub(crate) use options::RemoteWriteOptions;
use queue::{Batch, BatchQueue};

/// The longest time that a sample waits for its batch to fill.
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);
/// The uncompressed size at which a batch is complete: about 4,000 samples.
const BATCH_BYTES: usize = 1 << 20;
const HEADERS: &[(&str, &str)] = &[
    ("content-type", "application/x-protobuf"),
    ("content-encoding", "snappy"),
    ("x-prometheus-remote-write-version", "0.1.0"),
];

/// Collects a node's samples and sends them.
pub(crate) struct RemoteWriter {
    destination: Destination,
    external_labels: Labels,
    /// A series is sent if it matches any of these selectors, or if there are none.
    selectors: Vec<Vec<Matcher>>,
    /// Locked while it is moved to the queue, so that batches stay in order.
    open_batch: Mutex<OpenBatch>,
    queue: BatchQueue,
    queued: Notify,
    counters: Arc<DeliveryCounters>,
    job: BackgroundJob,
}

/// An uncompressed WriteRequest that is being filled.
#[derive(Default)]
struct OpenBatch {
    request: Vec<u8>,
    samples: u32,
}

/// Decides whether to retry. Unlike Prometheus, this retries 401, 403 and 404: they mean that the
/// configuration is wrong, and the samples are still wanted once it is corrected.
fn interpret(response: &Response) -> Result<Outcome, String> {
    match response.status.as_u16() {
        200..=299 => Ok(Outcome::Accepted),
        400 | 409 | 413 | 422 => {
            Ok(Outcome::Rejected { count: u64::MAX, reason: response.describe() })
        }
        _ => Err(response.describe()),
    }
}

impl RemoteWriter {
    /// Starts remote write, if it is configured. `dir` is the directory of the node's metrics.
    pub(crate) fn start(
        options: &RemoteWriteOptions,
        dir: &Path,
        tasks: &Tasks,
    ) -> Option<Arc<Self>> {
        let destination = options.destination()?;
        let counters = Arc::<DeliveryCounters>::default();
        let dir = dir.join("remote-write");
        let bytes_max = options.remote_write_buffer_size;
        let writer = Arc::new(Self {
            job: BackgroundJob::with_target(JobKind::REMOTE_WRITE, destination.display_url()),
            destination,
            external_labels: options.remote_write_labels.iter().cloned().collect(),
            selectors: options.remote_write_match.iter().map(|it| it.0.clone()).collect(),
            open_batch: Mutex::default(),
            queue: BatchQueue::new(dir, bytes_max, counters.clone()),
            queued: Notify::new(),
            counters,
        });

        let flushed = writer.clone();
        let sent = writer.clone();
        tasks.spawn("remote write batches", RESTART, move |stop| {
            flushed.clone().flush_batches(stop)
        });
        tasks.spawn("remote write", RESTART, move |stop| sent.clone().send_batches(stop));
        Some(writer)
    }

    fn close_batch(&self, open: &mut OpenBatch) {
        let OpenBatch { request, samples } = std::mem::take(open);
        if samples == 0 {
            return;
        }

        // Compression fails only above 4 GiB.
        if let Ok(body) = snap::raw::Encoder::new().compress_vec(&request) {
            self.queue.push(Batch { body: body.into(), samples });
            self.queued.notify_one();
        }
    }

    /// Closes the open batch periodically, and at shutdown.
    async fn flush_batches(self: Arc<Self>, stop: CancellationToken) -> anyhow::Result<()> {
        loop {
            let is_last =
                stop.run_until_cancelled(tokio::time::sleep(FLUSH_INTERVAL)).await.is_none();
            let writer = self.clone();
            spawn_blocking(move || writer.close_batch(&mut writer.open_batch.lock())).await?;
            if is_last {
                return Ok(());
            }
        }
    }

    async fn send_batches(self: Arc<Self>, stop: CancellationToken) -> anyhow::Result<()> {
        let destination = self.destination.clone();
        let counters = self.counters.clone();
        let job = self.job.clone();
        let mut sender = HttpSender::new("remote write", destination, counters, job, stop.clone());

        while !stop.is_cancelled() {
            let writer = self.clone();
            let Some(batch) = spawn_blocking(move || writer.queue.start_sending()).await? else {
                stop.run_until_cancelled(self.queued.notified()).await;
                continue;
            };

            let Some(outcome) = sender.deliver(HEADERS, batch.body, interpret).await else { break };
            sender.record(batch.samples.into(), &outcome);

            let writer = self.clone();
            spawn_blocking(move || writer.queue.finish_sending()).await?;
        }
        Ok(())
    }

    /// Appends the metrics of remote write, under Prometheus' names where it has them.
    pub(crate) fn write_metrics(&self, out: &mut String) {
        let [accepted, rejected, dropped, is_failing] = self.counters.values();
        let pending = self.queue.pending_samples.load(Ordering::Relaxed) as f64;
        for (name, help, value) in [
            ("prometheus_remote_storage_samples_total", "Samples sent", accepted + rejected),
            (
                "prometheus_remote_storage_samples_failed_total",
                "Samples in rejected requests",
                rejected,
            ),
            (
                "prometheus_remote_storage_samples_dropped_total",
                "Samples lost from the buffer",
                dropped,
            ),
            ("prometheus_remote_storage_samples_pending", "Samples in the buffer", pending),
            ("clusterd_remote_write_failing", "Whether the last request failed", is_failing),
        ] {
            let labels = [("url", self.destination.display_url())];
            ScrapeTimeFamily::new(name, help).with_sample(&labels, value).write(out);
        }
    }

    fn is_selected(&self, labels: &Labels) -> bool {
        let matches = |matcher: &Matcher| matcher.matches(labels.value(matcher.name()));
        self.selectors.is_empty()
            || self.selectors.iter().any(|selector| selector.iter().all(matches))
    }
}

impl SampleObserver for RemoteWriter {
    fn observe(&self, samples: &[(Labels, Sample)]) {
        let mut open = self.open_batch.lock();
        for (labels, sample) in samples.iter().filter(|(labels, _)| self.is_selected(labels)) {
            encode::append_series(&mut open.request, labels, &self.external_labels, *sample);
            open.samples += 1;
            if open.request.len() >= BATCH_BYTES {
                self.close_batch(&mut open);
            }
        }
    }
}
