//! The audit log: `audit.k8s.io/v1` events as lines of JSON, selected by upstream's policy format.
//!
//! A request collects its details in an [`AuditRecord`] and queues one event per stage. Decoding,
//! redaction, serialization and writing happen on a blocking thread. Requests never wait for the log: an
//! event that does not fit into the queue is dropped and counted.

mod event;
mod log_file;
mod policy;
mod record;
mod redact;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

pub(crate) use self::event::AuditedRequest;
use self::event::Event;
pub(crate) use self::log_file::{LogFile, Rotation};
pub(crate) use self::policy::AuditPolicy;
pub(crate) use self::record::{
    AuditRecord, annotate, annotate_unless_secret, annotate_with_request_data, current_record,
    is_recording, mark_as_handling_secrets, record_request_object, record_request_options,
    with_record,
};
use crate::stdx::background_job::{BackgroundJob, JobKind};
use crate::stdx::clock::SharedClock;
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::tasks::Tasks;

const QUEUED_EVENTS_MAX: usize = 10_000;
/// Maximum total size of the request and response bodies in the audit event queue. Above it, events are
/// queued without bodies.
const QUEUED_BODY_BYTES_MAX: usize = 16 * 1024 * 1024;
const BATCH_EVENTS_MAX: usize = 400;

/// The audit policy and the queue of unwritten events.
pub(crate) struct AuditLog {
    policy: AuditPolicy,
    clock: SharedClock,
    queue: mpsc::Sender<Box<Event>>,
    counters: Arc<Counters>,
}

#[derive(Default)]
struct Counters {
    generated: AtomicU64,
    /// Events that were lost to a full queue or a failed write.
    dropped: AtomicU64,
    queued_body_bytes: AtomicUsize,
}

impl AuditLog {
    /// Starts writing to `file`. Queued events are written before `tasks` finish shutting down.
    pub(crate) fn start(
        policy: AuditPolicy,
        file: LogFile,
        clock: SharedClock,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let (queue, events) = mpsc::channel(QUEUED_EVENTS_MAX);
        let counters = Arc::new(Counters::default());
        let writer = Writer {
            file,
            clock: clock.clone(),
            counters: counters.clone(),
            dropped_before_batch: 0,
            is_dropping: false,
            cannot_reopen: false,
            job: BackgroundJob::new(JobKind::AUDIT_LOG),
        };

        let stop = tasks.stop_token();
        let supervisor = tasks.clone();
        tasks.spawn_once("audit log", async move {
            if let Err(error) = writer.run(events, stop).await {
                supervisor.fail(format!("the audit log writer failed: {error}"));
            }
        });

        Arc::new(Self { policy, clock, queue, counters })
    }

    fn enqueue(&self, mut event: Box<Event>) {
        let Counters { generated, dropped, queued_body_bytes } = &*self.counters;
        generated.fetch_add(1, Ordering::Relaxed);
        let Ok(slot) = self.queue.try_reserve() else {
            dropped.fetch_add(1, Ordering::Relaxed);
            return;
        };

        if queued_body_bytes.load(Ordering::Relaxed) > QUEUED_BODY_BYTES_MAX {
            event.details.discard_bodies();
        }
        queued_body_bytes.fetch_add(event.details.body_bytes(), Ordering::Relaxed);
        slot.send(event);
    }

    /// Appends upstream's audit metrics in the Prometheus text format.
    pub(crate) fn write_metrics(&self, out: &mut String) {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
        ScrapeTimeFamily::new("apiserver_audit_event_total", "Audit events generated")
            .with_sample(&[], count(&self.counters.generated))
            .write(out);
        ScrapeTimeFamily::new("apiserver_audit_error_total", "Audit events that were not written")
            .with_sample(&[("plugin", "log")], count(&self.counters.dropped))
            .write(out);
    }
}

/// Moves events from the queue to the log file.
struct Writer {
    file: LogFile,
    clock: SharedClock,
    counters: Arc<Counters>,
    dropped_before_batch: u64,
    /// Whether events were lost during the last batch. Only the first such batch is logged.
    is_dropping: bool,
    /// Whether the file could not be reopened for the last batch. Only the first such batch is logged.
    cannot_reopen: bool,
    job: BackgroundJob,
}

impl Writer {
    async fn run(
        mut self,
        mut events: mpsc::Receiver<Box<Event>>,
        stop: CancellationToken,
    ) -> Result<(), tokio::task::JoinError> {
        loop {
            let mut batch = Vec::new();
            let received = events.recv_many(&mut batch, BATCH_EVENTS_MAX);
            if stop.run_until_cancelled(received).await.is_none() {
                // On shutdown, accept no more events but write those that are queued.
                events.close();
                events.recv_many(&mut batch, BATCH_EVENTS_MAX).await;
            }
            if batch.is_empty() {
                return Ok(());
            }

            let write = move || {
                self.write_batch(batch.into_iter().map(|event| *event));
                self
            };
            self = tokio::task::spawn_blocking(write).await?;
        }
    }

    fn write_batch(&mut self, batch: impl Iterator<Item = Event>) {
        let mut failure = self.file.reopen_if_moved().err();
        if let Some(error) = failure.as_ref().filter(|_| !self.cannot_reopen) {
            let path = self.file.path().display();
            tracing::warn!(%path, %error, "failed to reopen the audit log; writing to the old file");
        }
        self.cannot_reopen = failure.is_some();

        for event in batch {
            let body_bytes = event.details.body_bytes();
            if let Err(error) = self.file.append(&event.into_json_line(), self.clock.now()) {
                self.counters.dropped.fetch_add(1, Ordering::Relaxed);
                failure = Some(error);
            }
            self.counters.queued_body_bytes.fetch_sub(body_bytes, Ordering::Relaxed);
        }

        let dropped = self.counters.dropped.load(Ordering::Relaxed);
        let is_dropping = dropped > std::mem::replace(&mut self.dropped_before_batch, dropped);
        if is_dropping && !self.is_dropping {
            let cause = failure.map_or_else(|| "the queue is full".to_owned(), |it| it.to_string());
            let path = self.file.path().display();
            tracing::warn!(%path, "dropping audit events: {cause}");
            self.job.failed(format_args!("events for {path} are dropped: {cause}"));
        } else if self.is_dropping && !is_dropping {
            tracing::info!(dropped, "audit log recovered; no longer dropping events");
        }

        if !is_dropping {
            self.job.succeeded();
        }
        self.is_dropping = is_dropping;
    }
}
