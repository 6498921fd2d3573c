//! The proxy's own responses, the body type of all responses, and the record of a finished request.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode, Version};
use http_body::{Body, Frame, SizeHint};

use super::BackendFailure;
use super::access_log::LoggedRequest;
use super::backend::BackendBody;
use super::connection::Client;
use super::counters::CLIENT_CLOSED_REQUEST;
use super::error_streak::{PathHash, ServerError};
use super::failure::Failure;
use super::forwarded::Forwarded;
use super::gzip::Gzip;
use super::site::SiteRequest;
use crate::ingress::filters::Exchange;
use crate::ingress::table::Route;

pub(super) fn plain_text(status: StatusCode, body: Bytes) -> Response<Bytes> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

pub(super) fn failure_text(failure: Failure) -> String {
    format!("{}: {failure}\n", failure.status())
}

pub(super) fn for_failure(failure: Failure, version: Version) -> Response<Bytes> {
    let mut response = plain_text(failure.status(), failure_text(failure).into());
    if failure.closes_connection() && version < Version::HTTP_2 {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Adapts one of the proxy's own responses to a gRPC or HEAD request.
pub(super) fn adapt_local(
    response: Response<Bytes>,
    is_grpc: bool,
    is_head: bool,
) -> Response<Bytes> {
    let (mut head, mut body) = response.into_parts();
    if is_grpc && !head.status.is_success() {
        let text = String::from_utf8_lossy(&body);
        let message =
            text.lines().next().filter(|line| line.is_ascii() && !line.contains(['%', '<']));
        let message = message.and_then(|line| HeaderValue::from_str(line).ok());

        head.headers.insert("grpc-status", grpc_status(head.status).into());
        head.headers.insert("grpc-message", message.unwrap_or_else(|| head.status.as_u16().into()));
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        head.headers.remove(CONTENT_LENGTH);
        head.status = StatusCode::OK;
        body = Bytes::new();
    } else if is_head && !body.is_empty() {
        head.headers.insert(CONTENT_LENGTH, std::mem::take(&mut body).len().into());
    }
    Response::from_parts(head, body)
}

/// gRPC's mapping of HTTP statuses. Gateway API also wants UNAVAILABLE for an invalid backend.
fn grpc_status(status: StatusCode) -> u16 {
    const UNKNOWN: u16 = 2;
    const RESOURCE_EXHAUSTED: u16 = 8;
    const PERMISSION_DENIED: u16 = 7;
    const UNIMPLEMENTED: u16 = 12;
    const INTERNAL: u16 = 13;
    const UNAVAILABLE: u16 = 14;
    const UNAUTHENTICATED: u16 = 16;

    match status.as_u16() {
        400 => INTERNAL,
        401 => UNAUTHENTICATED,
        403 => PERMISSION_DENIED,
        404 => UNIMPLEMENTED,
        413 => RESOURCE_EXHAUSTED,
        429 | 500 | 502..=504 => UNAVAILABLE,
        _ => UNKNOWN,
    }
}

/// What is known of a request. Dropping it, however the request ended, counts and logs the request.
pub(super) struct RequestRecord {
    client: Arc<Client>,
    started: Instant,
    path: PathHash,
    is_waiting: bool,
    logged: Option<Box<LoggedRequest>>,
    pub route: Option<Arc<Route>>,
    /// Set if the route belongs to a stack.
    pub site: Option<SiteRequest>,
    /// The filters' state, which must live as long as the request.
    pub route_exchange: Option<Exchange>,
    pub backend_exchange: Option<Exchange>,
    /// The endpoint of the last attempt.
    pub endpoint: Option<SocketAddr>,
    pub status: Option<StatusCode>,
    pub failure: Option<Failure>,
    pub response_bytes: u64,
    /// Whether the backend has redirected the client to the same URL.
    pub is_redirect_loop: bool,
}

impl RequestRecord {
    pub(super) fn new(client: Arc<Client>, request: &Parts) -> Self {
        let is_logged = client.state.access_log.is_some();
        let mut record = Self {
            logged: is_logged.then(|| Box::new(LoggedRequest::new(request, client.peer.address))),
            client,
            started: Instant::now(),
            path: PathHash::of(request.uri.path()),
            is_waiting: false,
            route: None,
            site: None,
            route_exchange: None,
            backend_exchange: None,
            endpoint: None,
            status: None,
            failure: None,
            response_bytes: 0,
            is_redirect_loop: false,
        };
        record.set_waiting(true);
        record
    }

    pub(super) fn set_origin(&mut self, forwarded: &Forwarded<'_>) {
        if let Some(logged) = &mut self.logged {
            logged.set_origin(forwarded);
        }
    }

    /// Sets whether the request counts in [`Client::waiting_requests`].
    pub(super) fn set_waiting(&mut self, is_waiting: bool) {
        match (std::mem::replace(&mut self.is_waiting, is_waiting), is_waiting) {
            (false, true) => self.client.waiting_requests.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.client.waiting_requests.fetch_sub(1, Ordering::Relaxed),
            _ => return,
        };
    }

    pub(super) fn status_code(&self) -> u16 {
        self.status.map_or(CLIENT_CLOSED_REQUEST, |status| status.as_u16())
    }

    #[cold]
    fn record_error(&self) {
        let Some(route) = self.route.as_deref() else { return };
        let state = &self.client.state;
        let counters = &state.metrics.of_route(Some(route)).0;

        let error = ServerError {
            at: Instant::now(),
            ordinal: counters.answered_count(),
            status: self.status_code(),
            path: self.path,
            endpoint: self.endpoint,
            failure: self.failure,
        };
        if self.is_redirect_loop {
            counters.add_redirect_loop(error);
        } else if counters.add_error(error)
            && let Some((endpoint, failure)) = self.endpoint.zip(self.failure)
        {
            let message = format!("requests to {endpoint} fail with {}: {failure}", error.status);
            // A proxy that is not part of a node has no receiver.
            let _ = state
                .backend_failures
                .send(BackendFailure { source: route.source.clone(), message });
        }
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        self.set_waiting(false);
        let state = &self.client.state;
        let duration = self.started.elapsed();
        let route = self.route.as_deref();
        state.metrics.of_route(route).observe(self.status_code(), duration, self.response_bytes);
        if self.is_redirect_loop || self.status.is_some_and(|status| status.is_server_error()) {
            self.record_error();
        }

        if let Some(log) = &state.access_log
            && let Some(request) = &self.logged
            && !route.is_some_and(|route| route.filters.settings.skip_access_log)
            && !self.route_exchange.as_ref().is_some_and(Exchange::skips_access_log)
        {
            log.append(request, self, duration);
        }
    }
}

pub(super) struct ResponseBody {
    body: BackendBody,
    /// `None` if a tunnel continues the request.
    record: Option<RequestRecord>,
    gzip: Option<Box<Gzip>>,
}

impl ResponseBody {
    pub(super) fn new(body: BackendBody, record: Option<RequestRecord>) -> Self {
        Self { body, record, gzip: None }
    }

    pub(super) fn compressed_by(self, gzip: Option<Box<Gzip>>) -> Self {
        Self { gzip, ..self }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        let this = self.get_mut();
        let Some(record) = &mut this.record else { return Poll::Ready(None) };

        let mut next = || this.body.poll_frame(&record.client.state.pool, context);
        let polled = match &mut this.gzip {
            Some(gzip) => gzip.poll_frame(next),
            None => next(),
        };
        record.set_waiting(polled.is_pending());
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                record.response_bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
            }
            Poll::Ready(Some(Err(failure))) => record.failure = Some(*failure),
            Poll::Ready(None) | Poll::Pending => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.gzip {
            Some(gzip) => gzip.is_finished(),
            None => matches!(&self.body, BackendBody::Complete(bytes) if bytes.is_empty()),
        }
    }

    /// The length of a streamed body is in the backend's Content-Length header.
    fn size_hint(&self) -> SizeHint {
        match &self.body {
            BackendBody::Complete(bytes) if self.gzip.is_none() => {
                SizeHint::with_exact(bytes.len() as u64)
            }
            _ => SizeHint::default(),
        }
    }
}
