//! The audit log: `audit.k8s.io/v1` events for a file and a webhook, selected by upstream's policy format.
//!
//! A request collects its details in an [`AuditRecord`] and queues one event per stage. Decoding,
//! redaction, serialization and writing happen on a blocking thread. Requests never wait for the log: an
//! event that does not fit into the queue is dropped and counted. They wait for the webhook only in its
//! blocking modes.

mod blocking;
mod event;
mod log_file;
mod log_writer;
mod policy;
mod record;
mod redact;
#[cfg(test)]
mod tests;
mod webhook;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) use self::event::AuditedRequest;
use self::event::Event;
pub(crate) use self::log_file::{LogFile, Rotation};
use self::log_writer::LogQueue;
pub(crate) use self::policy::AuditPolicy;
pub(crate) use self::record::{
    AuditRecord, annotate, annotate_unless_secret, annotate_with_request_data, current_record,
    is_recording, mark_as_handling_secrets, record_request_object, record_request_options,
    with_record,
};
pub(crate) use self::webhook::{AuditWebhookOptions, WebhookConfig};
use self::webhook::{Receipt, Webhook};
use crate::stdx::clock::SharedClock;
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::tasks::Tasks;

/// Maximum total size of the request and response bodies in an audit event queue. Above it, events are
/// queued without bodies.
const QUEUED_BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Which requests are audited, and where their events go.
pub(crate) struct AuditConfig {
    pub(crate) policy: AuditPolicy,
    pub(crate) file: Option<LogFile>,
    pub(crate) webhook: Option<WebhookConfig>,
}

/// The audit policy and the queues of events.
pub(crate) struct AuditLog {
    policy: AuditPolicy,
    clock: SharedClock,
    file: Option<LogQueue>,
    webhook: Option<Arc<Webhook>>,
    generated: AtomicU64,
}

impl AuditLog {
    /// Starts the backends. They flush their queues before `tasks` finish shutting down.
    pub(crate) fn start(config: AuditConfig, clock: SharedClock, tasks: &Tasks) -> Arc<Self> {
        Arc::new(Self {
            policy: config.policy,
            file: config.file.map(|file| LogQueue::start(file, clock.clone(), tasks)),
            webhook: config.webhook.map(|webhook| Webhook::start(webhook, tasks)),
            clock,
            generated: AtomicU64::default(),
        })
    }

    /// Queues an event for each backend, and returns the webhook's receipt.
    fn enqueue(&self, event: Box<Event>) -> Option<Receipt> {
        self.generated.fetch_add(1, Ordering::Relaxed);
        let Some(file) = &self.file else {
            return self.webhook.as_ref().map(|webhook| webhook.enqueue(event));
        };

        let receipt = self.webhook.as_ref().map(|webhook| webhook.enqueue(event.clone()));
        file.enqueue(event);
        receipt
    }

    /// Appends the audit metrics in the Prometheus text format.
    pub(crate) fn write_metrics(&self, out: &mut String) {
        ScrapeTimeFamily::new("apiserver_audit_event_total", "Audit events generated")
            .with_sample(&[], self.generated.load(Ordering::Relaxed) as f64)
            .write(out);

        let mut errors = ScrapeTimeFamily::new(
            "apiserver_audit_error_total",
            "Audit events that were not written",
        );
        if let Some(file) = &self.file {
            errors.add_sample(&[("plugin", "log")], file.dropped() as f64);
        }
        if let Some(webhook) = &self.webhook {
            errors.add_sample(&[("plugin", "webhook")], webhook.dropped() as f64);
            webhook.write_metrics(out);
        }
        errors.write(out);
    }
}
