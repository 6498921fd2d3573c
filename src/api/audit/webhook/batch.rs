//! Collects queued events into batches at a limited rate, and encodes them as EventLists.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::options::{AuditWebhookOptions, Mode};
use crate::api::audit::event::Event;

/// A batch with bodies of this size is full. Waiting longer would use up the queue's room for bodies.
const BATCH_BODY_BYTES: usize = 2 * 1024 * 1024;

pub(super) struct Queued {
    pub(super) event: Box<Event>,
    /// Dropping it tells a waiting request that the event is lost.
    pub(super) delivered: oneshot::Sender<()>,
}

/// The receiving end of the queue.
pub(super) struct Batcher {
    queue: mpsc::Receiver<Queued>,
    /// The batches that count against the burst, as of `counted_at`.
    recent_batches: f64,
    counted_at: Instant,
}

impl Batcher {
    pub(super) fn new(queue: mpsc::Receiver<Queued>) -> Self {
        Self { queue, recent_batches: 0.0, counted_at: Instant::now() }
    }

    /// Returns the next batch. After `stop` it does not wait, and returns `None` once the queue is empty.
    pub(super) async fn next(
        &mut self,
        options: &AuditWebhookOptions,
        stop: &CancellationToken,
    ) -> Option<Vec<Queued>> {
        let first = self.receive(stop).await?;
        let may_wait = options.audit_webhook_mode == Mode::Batch;
        let deadline = Instant::now() + options.audit_webhook_batch_max_wait;

        let mut body_bytes = first.event.details.body_bytes();
        let mut batch = vec![first];
        while batch.len() < options.audit_webhook_batch_max_size && body_bytes < BATCH_BODY_BYTES {
            let mut next = self.queue.try_recv().ok();
            if next.is_none() && may_wait {
                next = timeout_at(deadline, self.receive(stop)).await.ok().flatten();
            }

            let Some(next) = next else { break };
            body_bytes += next.event.details.body_bytes();
            batch.push(next);
        }

        if may_wait && options.audit_webhook_batch_throttle_enable {
            stop.run_until_cancelled(sleep(self.throttle_delay(options))).await;
        }
        Some(batch)
    }

    async fn receive(&mut self, stop: &CancellationToken) -> Option<Queued> {
        if let Some(received) = stop.run_until_cancelled(self.queue.recv()).await {
            return received;
        }

        self.queue.close();
        self.queue.recv().await
    }

    /// Counts a batch, and returns how long it has to wait.
    fn throttle_delay(&mut self, options: &AuditWebhookOptions) -> Duration {
        let rate = options.audit_webhook_batch_throttle_qps;
        let expired = self.counted_at.elapsed().as_secs_f64() * rate;
        self.recent_batches = (self.recent_batches - expired).max(0.0) + 1.0;
        self.counted_at = Instant::now();

        let excess = self.recent_batches - options.audit_webhook_batch_throttle_burst as f64;
        Duration::from_secs_f64(excess.max(0.0) / rate)
    }
}

/// The body of one request to the receiver.
pub(super) struct EventList {
    pub(super) json: Bytes,
    /// One for each event.
    pub(super) waiters: Vec<oneshot::Sender<()>>,
}

#[derive(Default)]
struct ListBuilder {
    items: Vec<u8>,
    waiters: Vec<oneshot::Sender<()>>,
}

impl ListBuilder {
    fn finish(self, version: &str) -> EventList {
        let head =
            format!(r#"{{"kind":"EventList","apiVersion":"{version}","metadata":{{}},"items":["#);
        let items = self.items.strip_suffix(b",").unwrap_or_default();
        EventList { json: [head.as_bytes(), items, b"]}\n"].concat().into(), waiters: self.waiters }
    }
}

/// Redacts and serializes a batch. Events that are too large even without their bodies are left out.
pub(super) fn encode(batch: Vec<Queued>, options: &AuditWebhookOptions) -> Vec<EventList> {
    let truncates = options.audit_webhook_truncate_enabled;
    let event_bytes_max = options.audit_webhook_truncate_max_event_size;
    let list_bytes_max = options.audit_webhook_truncate_max_batch_size;

    let mut lists = Vec::new();
    let mut list = ListBuilder::default();
    for Queued { mut event, delivered } in batch {
        let mut json = event.redacted_json();
        if truncates && json.len() > event_bytes_max {
            event.details.discard_bodies();
            json = event.redacted_json();
            if json.len() > event_bytes_max {
                continue;
            }
        }

        if truncates && list.items.len() + json.len() > list_bytes_max {
            lists.push(std::mem::take(&mut list));
        }
        list.items.extend(json);
        list.items.push(b',');
        list.waiters.push(delivered);
    }

    lists.push(list);
    lists.retain(|list| !list.waiters.is_empty());
    lists.into_iter().map(|list| list.finish(&options.audit_webhook_version)).collect()
}
