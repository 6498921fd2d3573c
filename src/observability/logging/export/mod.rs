//! Exports a node's log entries with Elasticsearch's bulk API or OTLP.
//!
//! The log store is the buffer: the exporter reads it in order of arrival, and saves its position after
//! each accepted request. A crash between the two sends that request's entries again.

mod elasticsearch;
mod options;
mod otlp;
mod position;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::StatusCode;
use tokio_util::sync::CancellationToken;

use super::entry::Entry;
use super::index::Store;
use crate::delivery::telemetry::{
    Attempt, DeliveryCounters, Destination, HttpSender, Outcome, Response, WarningLimiter,
};
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};
pub(crate) use options::ExportOptions;
use options::Protocol;

/// How long new entries are collected before they are sent.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// The size of the messages that are read from the store at a time.
const READ_BYTES: usize = 512 << 10;
const REQUEST_ENTRIES_MAX: usize = 2000;

/// Why a request must be sent again. `response` is its [description](Response::describe).
#[derive(Debug, PartialEq, thiserror::Error)]
enum RetryReason {
    #[error("{response}")]
    Refused { response: String },
    #[error("not a response of the bulk API: {response}")]
    NotBulkApi { response: String },
    #[error("not an OTLP response: {response}")]
    NotOtlp { response: String },
    /// One document was not stored, through no fault of its own.
    #[error("{status} {reason}")]
    DocumentFailed { status: u64, reason: String },
}

/// The format of requests and responses.
trait ExportProtocol: Send + Sync {
    fn content_type(&self) -> &'static str;
    /// Builds an uncompressed request body.
    fn encode(&self, entries: &[Entry]) -> Vec<u8>;
    fn interpret(&self, response: &Response) -> Result<Outcome, RetryReason>;
}

/// How far the sending of some entries got.
enum Progress {
    Complete,
    /// The sequence number of the first entry that is still to be sent.
    FailedAt(u64),
}

/// A node's log exporter.
pub(crate) struct Exporter {
    store: Store,
    protocol: Box<dyn ExportProtocol>,
    destination: Destination,
    position_file: PathBuf,
    counters: Arc<DeliveryCounters>,
    job: BackgroundJob,
}

impl Exporter {
    /// Starts the export, if it is configured. `dir` is the directory of the node's logs.
    pub(crate) fn start(
        store: Store,
        dir: &Path,
        node_name: &str,
        options: &ExportOptions,
        tasks: &Tasks,
    ) -> Option<Arc<Self>> {
        let mut destination = options.destination()?;
        let node = node_name.to_owned();
        let labels = options.log_export_labels.clone();
        let protocol: Box<dyn ExportProtocol> = match options.log_export_protocol? {
            Protocol::Elasticsearch => {
                elasticsearch::complete_url(&mut destination.url);
                let index =
                    options.log_export_index.as_deref().unwrap_or(elasticsearch::DEFAULT_INDEX);
                Box::new(elasticsearch::Bulk { node, labels, index: index.to_owned() })
            }
            Protocol::Otlp => {
                otlp::complete_url(&mut destination.url);
                if options.log_export_index.is_some() {
                    tracing::warn!(
                        "--log-export-index has no effect with --log-export-protocol otlp"
                    );
                }
                Box::new(otlp::Otlp { node, labels })
            }
        };

        let position_file = dir.join("export.position");
        let counters = Arc::default();
        let job = BackgroundJob::with_target(JobKind::LOG_EXPORT, destination.display_url());
        let exporter =
            Arc::new(Self { store, protocol, destination, position_file, counters, job });

        let running = exporter.clone();
        tasks.spawn("log export", RESTART, move |stop| running.clone().run(stop));
        Some(exporter)
    }

    async fn run(self: Arc<Self>, stop: CancellationToken) -> anyhow::Result<()> {
        let destination = self.destination.clone();
        let counters = self.counters.clone();
        let job = self.job.clone();
        let mut sender = HttpSender::new("log export", destination, counters, job, stop.clone());

        let mut arrivals = self.store.subscribe();
        let mut loss_warnings = WarningLimiter::default();
        let mut position_warnings = WarningLimiter::default();
        let exporter = self.clone();
        let mut next = spawn_blocking(move || position::load(&exporter.position_file)).await?;

        while !stop.is_cancelled() {
            let store = self.store.clone();
            let newest = *arrivals.borrow_and_update();
            let batch = spawn_blocking(move || store.read_from(next, READ_BYTES)).await?;
            if batch.skipped > 0 {
                self.counters.dropped.fetch_add(batch.skipped, Ordering::Relaxed);
                if loss_warnings.allows() {
                    let entries = batch.skipped;
                    tracing::warn!(
                        entries,
                        "log entries were removed before they could be exported"
                    );
                }
            }

            let entries = batch.entries.into();
            let sending = self.send_all(&mut sender, entries, batch.next, &mut position_warnings);
            if let Progress::FailedAt(sequence) = sending.await? {
                // Read again, so that the retry includes the entries that have arrived since.
                next = sequence;
                continue;
            }

            let has_more = next < batch.next && batch.next < newest;
            next = batch.next;
            if !has_more {
                stop.run_until_cancelled(arrivals.changed()).await.transpose()?;
                stop.run_until_cancelled(tokio::time::sleep(BATCH_DELAY)).await;
            }
        }
        Ok(())
    }

    /// Sends entries until a request fails, and saves the position after each request. `end` is the
    /// position after the last entry.
    async fn send_all(
        self: &Arc<Self>,
        sender: &mut HttpSender,
        entries: Arc<[Entry]>,
        end: u64,
        position_warnings: &mut WarningLimiter,
    ) -> anyhow::Result<Progress> {
        let mut sent = 0;
        while sent < entries.len() {
            let Some(count) = self.send_some(sender, &entries, sent).await? else {
                return Ok(Progress::FailedAt(entries[sent].sequence));
            };
            sent += count;

            let position = entries.get(sent).map_or(end, |entry| entry.sequence);
            let exporter = self.clone();
            let saving = spawn_blocking(move || position::save(&exporter.position_file, position));
            if let Err(error) = saving.await?
                && position_warnings.allows()
            {
                tracing::warn!(%error, "cannot save the log export's position; a restart repeats entries");
            }
        }
        Ok(Progress::Complete)
    }

    /// Sends entries from index `first` on, in one request that is small enough for the receiver. Returns
    /// their number, or `None` if the request has failed or the node is shutting down.
    async fn send_some(
        self: &Arc<Self>,
        sender: &mut HttpSender,
        entries: &Arc<[Entry]>,
        first: usize,
    ) -> anyhow::Result<Option<usize>> {
        let headers =
            [("content-type", self.protocol.content_type()), ("content-encoding", "gzip")];
        let mut count = (entries.len() - first).min(REQUEST_ENTRIES_MAX);
        loop {
            let exporter = self.clone();
            let entries = entries.clone();
            let encode = move || gzip(&exporter.protocol.encode(&entries[first..first + count]));
            let body = spawn_blocking(encode).await??;

            let interpret = move |response: &Response| match response.status {
                StatusCode::PAYLOAD_TOO_LARGE if count > 1 => Ok(None),
                StatusCode::PAYLOAD_TOO_LARGE => {
                    Ok(Some(Outcome::Rejected { count: 1, reason: response.describe() }))
                }
                _ => {
                    self.protocol.interpret(response).map(Some).map_err(|reason| reason.to_string())
                }
            };

            match sender.attempt(&headers, body, interpret).await {
                Attempt::Answered(Some(outcome)) => {
                    sender.record(count as u64, &outcome);
                    return Ok(Some(count));
                }
                Attempt::Answered(None) => count /= 2,
                Attempt::Failed | Attempt::ShuttingDown => return Ok(None),
            }
        }
    }

    /// Appends the metrics of the export.
    pub(crate) fn write_metrics(&self, out: &mut String) {
        let [accepted, rejected, dropped, is_failing] = self.counters.values();
        for (name, help, value) in [
            ("clusterd_log_export_entries_total", "Log entries sent", accepted + rejected),
            (
                "clusterd_log_export_entries_failed_total",
                "Log entries that were rejected",
                rejected,
            ),
            (
                "clusterd_log_export_entries_dropped_total",
                "Log entries removed before export",
                dropped,
            ),
            ("clusterd_log_export_failing", "Whether the last request failed", is_failing),
        ] {
            let labels = [("url", self.destination.display_url())];
            ScrapeTimeFamily::new(name, help).with_sample(&labels, value).write(out);
        }
    }
}

/// Returns an entry's ID at the receiver. It has the time, because a power failure can repeat a sequence
/// number, and two clusters can have nodes of the same name.
fn entry_id(node: &str, entry: &Entry) -> String {
    format!("{node}:{}:{}", entry.sequence, entry.time)
}

fn gzip(body: &[u8]) -> std::io::Result<Bytes> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(body)?;
    Ok(encoder.finish()?.into())
}
