//! Collects the audit details of one request, and queues an event at each of its stages.
//!
//! Handlers and admission plugins reach the record through a task-local variable, so their functions here
//! do nothing for a request that is not audited.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use jiff::Timestamp;
use parking_lot::Mutex;

use super::AuditLog;
use super::blocking::Delivery;
use super::event::{AuditedRequest, Details, Event, RequestBody};
use super::policy::{Level, RecordingOptions, Stage};
use super::redact::{self, REDACTED};
use crate::api::body::{self, Body, Reply};
use crate::api::negotiate::{self, Format};
use crate::client::{List, User};
use crate::object::{Status, Value, meta};

/// Maximum size of a response body in an audit event. A larger body is omitted.
const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum total size of the annotations that admission adds to one audit event.
const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;

tokio::task_local! {
    static CURRENT: Arc<AuditRecord>;
}

/// The audit state of one request. The final event is queued when the record is dropped, so a cancelled
/// request is logged too, and a stream is logged when it ends.
pub(crate) struct AuditRecord {
    log: Arc<AuditLog>,
    request: Arc<AuditedRequest>,
    received_at: Timestamp,
    /// The policy's decision, which depends on the authenticated user.
    options: OnceLock<RecordingOptions>,
    /// The stage of the last event, unless it is `ResponseComplete`.
    final_stage: OnceLock<Stage>,
    details: Mutex<Details>,
    /// Set in the webhook's blocking modes.
    delivery: Option<Arc<Delivery>>,
}

impl AuditRecord {
    pub(crate) fn new(log: &Arc<AuditLog>, request: AuditedRequest) -> Arc<Self> {
        let handles_secrets = redact::handles_secrets(&request.route);
        let is_blocking = log.webhook.as_ref().is_some_and(|webhook| webhook.is_blocking());

        Arc::new(Self {
            log: log.clone(),
            request: Arc::new(request),
            received_at: log.clock.now(),
            options: OnceLock::new(),
            final_stage: OnceLock::new(),
            details: Mutex::new(Details { handles_secrets, ..Details::default() }),
            delivery: is_blocking.then(Arc::default),
        })
    }

    /// Applies the policy to the authenticated user, or to a failed authentication if `user` is `None`.
    pub(crate) fn record_authentication(&self, user: Option<&User>) {
        self.options.get_or_init(|| self.log.policy.evaluate(&self.request, user));
        match user {
            // As upstream, a failed authentication is logged only at `ResponseStarted`.
            None => drop(self.final_stage.set(Stage::ResponseStarted)),
            Some(user) if self.records(Level::Metadata) => {
                self.details.lock().user = Some(user.clone());
                self.emit(Stage::RequestReceived, || self.details.lock().clone());
            }
            Some(_) => {}
        }
    }

    /// Waits for the `RequestReceived` event, if the webhook's mode asks for that. In-process clients do not
    /// call it: the master has to start, and to report the failure, while the receiver is down.
    pub(crate) async fn wait_for_first_event(&self) -> Result<(), Status> {
        if let (Some(delivery), Some(webhook)) = (&self.delivery, &self.log.webhook)
            && !delivery.wait().await
            && webhook.rejects_unaudited_request()
        {
            return Err(Status::internal("failed to store audit event"));
        }
        Ok(())
    }

    /// Records the impersonated user, if the request uses impersonation.
    pub(crate) fn record_effective_user(&self, user: &User) {
        let mut details = self.details.lock();
        if details.user.as_ref().is_some_and(|authenticated| authenticated != user) {
            details.impersonated_user = Some(user.clone());
        }
    }

    /// Records the verb of the constrained mode that allowed the impersonation.
    pub(crate) fn record_impersonation_constraint(&self, verb: String) {
        self.details.lock().impersonation_constraint = Some(verb);
    }

    pub(crate) fn record_authorization(&self, allowed: bool, reason: &str) {
        if self.records(Level::Metadata) {
            self.details.lock().record_authorization(allowed, reason);
        }
    }

    pub(crate) fn record_panic(&self) {
        self.final_stage.get_or_init(|| Stage::Panic);
    }

    /// Records the status of the response.
    pub(crate) fn record_status(&self, status: Status) {
        self.details.lock().status = Some(status);
        if self.request.long_running && self.final_stage.get().is_none() {
            self.emit(Stage::ResponseStarted, || self.details.lock().clone());
        }
    }

    /// Records an HTTP response, and waits for its event if the webhook's mode asks for that.
    pub(crate) async fn finish(self: Arc<Self>, reply: &mut Reply, is_api_object: bool) {
        let Some(delivery) = self.delivery.clone() else {
            return self.record_reply(reply, is_api_object);
        };

        let is_stream = self.request.long_running || reply.status().is_informational();
        let record = Arc::downgrade(&self);
        self.record_reply(reply, is_api_object);

        if is_stream || record.strong_count() == 0 {
            delivery.wait().await;
        } else {
            delivery.wait_at_end_of(reply);
        }
    }

    /// Records an HTTP response. Its body is recorded while it is sent, if it is an API object.
    fn record_reply(self: Arc<Self>, reply: &mut Reply, is_api_object: bool) {
        if !self.records(Level::Metadata) {
            return;
        }

        let failure = body::failure_status(reply).cloned();
        let records_body =
            is_api_object && failure.is_none() && self.records(Level::RequestResponse);
        let code = reply.status().as_u16();
        self.record_status(failure.unwrap_or_else(|| Status { code, ..Status::default() }));

        if records_body && let Ok(format) = negotiate::content(reply.headers()) {
            self.details.lock().response_body = Some((format, Vec::new()));
        }

        if reply.status() == http::StatusCode::SWITCHING_PROTOCOLS {
            // The listener keeps the record until the upgraded connection closes.
            reply.extensions_mut().insert(self);
        } else if records_body || self.request.long_running {
            let body = std::mem::take(reply.body_mut());
            *reply.body_mut() = AuditedBody { body, record: self }.boxed_unsync();
        }
    }

    /// Records the object that an in-process request returns.
    pub(crate) fn record_response_object(&self, object: &Value) {
        if self.records(Level::RequestResponse) {
            self.details.lock().response_body = Some((Format::Json, body::to_bytes(object)));
        }
    }

    /// Records the items that an in-process list returns.
    pub(crate) fn record_response_list(&self, list: &List) {
        if self.records(Level::RequestResponse) {
            let head = br#"{"kind":"List","apiVersion":"v1","items":["#.to_vec();
            self.details.lock().response_body = Some((Format::Json, head));
            for (index, item) in list.items.iter().enumerate() {
                self.append_to_response_body(if index == 0 { b"" } else { b"," });
                self.append_to_response_body(item);
            }
            self.append_to_response_body(b"]}");
        }
    }

    fn append_to_response_body(&self, chunk: &[u8]) {
        let mut details = self.details.lock();
        match &mut details.response_body {
            Some((_, bytes)) if bytes.len() + chunk.len() <= RESPONSE_BYTES_MAX => {
                bytes.extend_from_slice(chunk);
            }
            _ => details.discard_response_body(),
        }
    }

    fn records(&self, level: Level) -> bool {
        self.options.get().is_some_and(|options| options.level >= level)
    }

    fn emit(&self, stage: Stage, details: impl FnOnce() -> Details) {
        let Some(options) = self.options.get() else { return };
        if options.level == Level::None || options.omit_stages.contains(&stage) {
            return;
        }

        let receipt = self.log.enqueue(Box::new(Event {
            request: self.request.clone(),
            level: options.level,
            stage,
            omit_managed_fields: options.omit_managed_fields,
            received_at: self.received_at,
            stage_at: self.log.clock.now(),
            details: details(),
        }));
        if let (Some(delivery), Some(receipt)) = (&self.delivery, receipt) {
            delivery.expect(receipt);
        }
    }

    fn add_annotation(&self, key: &str, value: String) {
        let mut details = self.details.lock();
        let size: usize = details.annotations.iter().map(|(key, it)| key.len() + it.len()).sum();
        if size + key.len() + value.len() > ANNOTATIONS_BYTES_MAX {
            return details.mark_as_truncated();
        }
        // As upstream, the first value of a key is kept.
        details.annotations.entry(key.to_owned()).or_insert(value);
    }
}

impl Drop for AuditRecord {
    fn drop(&mut self) {
        if self.details.get_mut().status.is_none() && self.records(Level::Metadata) {
            self.record_status(Status {
                status: "Success".to_owned(),
                message: "Connection closed early".to_owned(),
                code: 200,
                ..Status::default()
            });
        }

        let details = std::mem::take(self.details.get_mut());
        self.emit(self.final_stage.get().copied().unwrap_or(Stage::ResponseComplete), || details);
    }
}

/// A response body that keeps the request's record alive, and copies the data to it.
struct AuditedBody {
    body: Body,
    record: Arc<AuditRecord>,
}

impl http_body::Body for AuditedBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.record.append_to_response_body(data);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Runs a request's handler with `record` as the task-local audit record.
pub(crate) async fn with_record<T>(
    record: Option<&Arc<AuditRecord>>,
    handler: Pin<&mut (dyn Future<Output = T> + Send + '_)>,
) -> T {
    match record {
        Some(record) => CURRENT.scope(record.clone(), handler).await,
        None => handler.await,
    }
}

/// Returns the current request's audit record, if the server has an audit log.
pub(crate) fn current_record() -> Option<Arc<AuditRecord>> {
    CURRENT.try_with(Arc::clone).ok()
}

fn record_at_level(level: Level) -> Option<Arc<AuditRecord>> {
    current_record().filter(|record| record.records(level))
}

/// Returns whether the current request is written to the audit log.
pub(crate) fn is_recording() -> bool {
    record_at_level(Level::Metadata).is_some()
}

/// Records the object or patch in the current request's body.
pub(crate) fn record_request_object(object: &Value) {
    let Some(record) = record_at_level(Level::Metadata) else { return };
    let body = record.records(Level::Request).then(|| body::to_bytes(object));

    let mut details = record.details.lock();
    details.request_body = body.map(RequestBody::Object);
    if record.request.route.verb == "patch" {
        return;
    }

    for field in ["namespace", "name", "uid", "resourceVersion"] {
        // The object is not validated yet. No valid value is longer than a DNS subdomain.
        let value: String = meta::text(object, &["metadata", field]).chars().take(253).collect();
        if !value.is_empty() {
            details.object_ref.insert(field.to_owned(), value.into());
        }
    }
}

/// Records the DeleteOptions of the current request.
pub(crate) fn record_request_options(options: impl FnOnce() -> Value) {
    if let Some(record) = record_at_level(Level::Request) {
        let body = RequestBody::Options(body::to_bytes(&options()));
        record.details.lock().request_body = Some(body);
    }
}

/// Adds an audit annotation to the current request. The value is not redacted, so it must not contain
/// Secret data.
pub(crate) fn annotate(key: &str, value: impl FnOnce() -> String) {
    if let Some(record) = record_at_level(Level::Metadata) {
        record.add_annotation(key, value());
    }
}

/// Adds an annotation whose value comes from a webhook or policy. The value is redacted if the request
/// handles secrets.
pub(crate) fn annotate_unless_secret(key: &str, value: &str) {
    if let Some(record) = record_at_level(Level::Metadata) {
        let handles_secrets = record.details.lock().handles_secrets;
        record.add_annotation(key, if handles_secrets { REDACTED } else { value }.to_owned());
    }
}

/// Like [`annotate_unless_secret`], for an audit annotation that contains parts of the request object. It
/// is recorded only at audit level `Request` or higher.
pub(crate) fn annotate_with_request_data(key: &str, value: impl FnOnce() -> String) {
    if record_at_level(Level::Request).is_some() {
        annotate_unless_secret(key, &value());
    }
}

/// Notes that the current request's error message may quote a Secret.
pub(crate) fn mark_as_handling_secrets() {
    if let Some(record) = current_record() {
        record.details.lock().handles_secrets = true;
    }
}
