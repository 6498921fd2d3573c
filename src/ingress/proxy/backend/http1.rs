//! HTTP/1.1 towards a backend.
//!
//! The request's own future writes the request and reads the response, both at once. hyper's client would
//! add a task per connection and two channel messages per request.

use std::future::poll_fn;
use std::io::{self, Write};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::header::{CONTENT_LENGTH, HOST};
use http::{Method, Response, StatusCode};
use http_body::Body;
use rustix::net::RecvFlags;
use tokio::io::AsyncWrite;
use tokio::time::{Sleep, sleep};

use super::connect::connect;
use super::http1_response::{ResponseHead, parse_head};
use super::silence::{SILENCE_LIMIT, is_retransmitting};
use super::{Attempt, BackendBody, BackendRequest, Pool, Target, Timeouts};
use crate::ingress::proxy::failure::Failure;
use crate::ingress::proxy::framing::BodyFraming;
use crate::ingress::proxy::request_body::BodyReader;
use crate::ingress::proxy::transport::Transport;
use crate::ingress::table::Backend;

/// The longest pause in a streamed request body, unless the route's read timeout is longer.
const CLIENT_BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Enough for the head of most requests.
const HEAD_CAPACITY: usize = 1024;

pub(super) struct Http1Connection {
    transport: Transport,
    /// Kept between requests, because moving a timer forward is cheaper than creating one.
    timer: Pin<Box<Sleep>>,
    pub target: Target,
    /// The backend for which it was opened.
    pub backend: Option<Weak<Backend>>,
}

impl Http1Connection {
    /// Whether the runtime has seen neither a close nor unexpected data. This needs no system call.
    pub(super) fn seems_open(&self) -> bool {
        let result = self.transport.socket().try_read(&mut [0]);
        result.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// The same, as far as the kernel knows.
    pub(super) fn is_open(&self) -> bool {
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        let result = rustix::net::recv(self.transport.socket(), &mut [0_u8; 1], flags);
        result.is_err_and(|error| error == rustix::io::Errno::AGAIN)
    }
}

pub(super) async fn send(
    attempt: &mut Attempt<'_>,
    request: &mut BackendRequest<'_>,
    body: BodyReader,
) -> Result<Response<BackendBody>, Failure> {
    let timeouts = attempt.timeouts;
    let is_idempotent = request.head.method.is_idempotent();
    let pooled = attempt
        .may_reuse_connection
        .then(|| attempt.pool.take_http1(&attempt.target, is_idempotent));
    let connection = match pooled.flatten() {
        Some(connection) => {
            attempt.has_reused_connection = true;
            connection
        }
        None => {
            let transport = Box::pin(connect(attempt, timeouts.end_of(timeouts.connect))).await?;
            Box::new(Http1Connection {
                transport,
                timer: Box::pin(sleep(timeouts.read)),
                target: attempt.target.clone(),
                backend: attempt.backend.map(Arc::downgrade),
            })
        }
    };

    let mut stream = Http1Stream {
        connection,
        upload: Upload::new(request, body),
        input: Bytes::new(),
        framing: BodyFraming::UntilClose,
        timeouts,
        has_progressed: true,
        remaining_wait: Duration::ZERO,
        has_response_bytes: false,
        is_keep_alive: false,
    };
    let head = PendingResponse { attempt, stream: &mut stream }.read_head(request).await?;
    stream.framing = head.framing;
    stream.is_keep_alive = head.is_keep_alive;

    // A body that arrived with the head needs no stream, and frees the connection at once.
    let body = match stream.framing {
        BodyFraming::Length(length)
            if length <= stream.input.len() as u64
                && head.status != StatusCode::SWITCHING_PROTOCOLS =>
        {
            let body = stream.input.split_to(length as usize);
            stream.release_connection(attempt.pool);
            BackendBody::Complete(body)
        }
        _ => BackendBody::Http1(Box::new(stream)),
    };

    let mut response = Response::new(body);
    *response.status_mut() = head.status;
    *response.headers_mut() = std::mem::take(&mut request.head.headers);
    Ok(response)
}

/// Reports an endpoint that does not acknowledge a request, also if the client leaves first.
struct PendingResponse<'a> {
    attempt: &'a Attempt<'a>,
    stream: &'a mut Http1Stream,
}

impl PendingResponse<'_> {
    async fn read_head(
        &mut self,
        request: &mut BackendRequest<'_>,
    ) -> Result<ResponseHead, Failure> {
        loop {
            let result = poll_fn(|context| self.stream.poll_head(request, context)).await;
            if !matches!(result, Err(Failure::BackendSilent)) {
                return result;
            }

            if self.report_if_silent() && self.attempt.may_abandon(request) {
                return result;
            }
        }
    }

    fn report_if_silent(&self) -> bool {
        let is_silent = !self.stream.has_response_bytes
            && is_retransmitting(self.stream.connection.transport.socket());
        if is_silent {
            self.attempt.report_silence();
        }
        is_silent
    }
}

impl Drop for PendingResponse<'_> {
    fn drop(&mut self) {
        self.report_if_silent();
    }
}

/// One request and its response on a connection.
pub(in crate::ingress::proxy) struct Http1Stream {
    connection: Box<Http1Connection>,
    upload: Upload,
    /// Read from the backend, but not yet consumed.
    input: Bytes,
    framing: BodyFraming,
    timeouts: Timeouts,
    /// Whether anything was transferred since the timer was set.
    has_progressed: bool,
    /// How much of the timeout is left when the timer fires.
    remaining_wait: Duration,
    has_response_bytes: bool,
    is_keep_alive: bool,
}

impl Http1Stream {
    /// Continues to send the request, and returns the backend's next bytes, or none if it has closed.
    ///
    /// A wait for the response is interrupted once by [`Failure::BackendSilent`]. Poll again to continue it.
    fn poll_input(&mut self, context: &mut Context<'_>) -> Poll<Result<Bytes, Failure>> {
        let connection = &mut *self.connection;
        self.has_progressed |= self.upload.send(&mut connection.transport, context)?;
        if let Poll::Ready(result) = connection.transport.poll_read_bytes(context) {
            self.has_progressed = true;
            self.has_response_bytes |= result.as_ref().is_ok_and(|bytes| !bytes.is_empty());
            return Poll::Ready(result.map_err(|_| self.closed_failure()));
        }

        let timeouts = &self.timeouts;
        let (wait, failure) = match self.upload.state {
            UploadState::Writing => (timeouts.send, Failure::BackendTimeout),
            UploadState::WaitingForClient => {
                (timeouts.read.max(CLIENT_BODY_TIMEOUT), Failure::ClientTimeout)
            }
            UploadState::Sent | UploadState::Failed => (timeouts.read, Failure::BackendTimeout),
        };

        if std::mem::take(&mut self.has_progressed) {
            let first_wait = if self.has_response_bytes { wait } else { wait.min(SILENCE_LIMIT) };
            self.remaining_wait = wait - first_wait;
            connection.timer.as_mut().reset(timeouts.end_of(first_wait));
        }

        ready!(connection.timer.as_mut().poll(context));
        if self.remaining_wait.is_zero() {
            return Poll::Ready(Err(failure));
        }

        connection.timer.as_mut().reset(timeouts.end_of(std::mem::take(&mut self.remaining_wait)));
        Poll::Ready(Err(Failure::BackendSilent))
    }

    fn closed_failure(&self) -> Failure {
        match (self.has_response_bytes, self.upload.has_written) {
            (true, _) => Failure::InvalidResponse,
            (false, true) => Failure::BackendClosed,
            (false, false) => Failure::NotAccepted,
        }
    }

    /// Reads the final response's head. Its headers replace those of `request`.
    fn poll_head(
        &mut self,
        request: &mut BackendRequest<'_>,
        context: &mut Context<'_>,
    ) -> Poll<Result<ResponseHead, Failure>> {
        loop {
            let bytes = ready!(self.poll_input(context))?;
            if bytes.is_empty() {
                return Poll::Ready(Err(self.closed_failure()));
            }

            self.input = if self.input.is_empty() {
                bytes
            } else {
                [&self.input[..], &bytes[..]].concat().into()
            };
            if let Some(head) = parse_head(&mut self.input, request)? {
                return Poll::Ready(Ok(head));
            }
        }
    }

    /// Returns the next part of the response body, which is empty only if the body is complete.
    pub(super) fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<Bytes, Failure>> {
        let mut data = Bytes::new();
        while data.is_empty() && !self.framing.is_complete() {
            if self.input.is_empty() {
                // A stream that waits must not keep its last buffer.
                self.input = Bytes::new();
                self.input = ready!(self.poll_input(context))?;
            }
            if self.input.is_empty() {
                let BodyFraming::UntilClose = self.framing else {
                    return Poll::Ready(Err(Failure::InvalidResponse));
                };
                self.framing = BodyFraming::Length(0);
            }

            let (framing, length) =
                self.framing.advance(&self.input).map_err(|_| Failure::InvalidResponse)?;
            self.input.advance(framing);
            data = self.input.split_to(length);
        }
        Poll::Ready(Ok(data))
    }

    pub(super) fn is_complete(&self) -> bool {
        self.framing.is_complete()
    }

    /// Returns the connection to the pool after a complete response, if both sides are at a message's end.
    pub(super) fn release_connection(self, pool: &Arc<Pool>) {
        if self.is_keep_alive && self.upload.state == UploadState::Sent && self.input.is_empty() {
            pool.put_http1(self.connection);
        }
    }

    /// After a 101, returns the connection, the bytes already read from it, and its idle timeout.
    pub(in crate::ingress::proxy) fn into_tunnel(self) -> (Transport, Bytes, Duration) {
        (self.connection.transport, self.input, self.timeouts.read)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum UploadState {
    Writing,
    WaitingForClient,
    Sent,
    /// The backend stopped reading. It may still have sent a response, such as a 413.
    Failed,
}

/// The sending side of a request.
struct Upload {
    state: UploadState,
    output: Vec<u8>,
    /// How much of `output` has been written.
    position: usize,
    /// The part of the body that is not in `output` yet.
    body: Option<BodyReader>,
    has_written: bool,
}

impl Upload {
    fn new(request: &BackendRequest<'_>, mut body: BodyReader) -> Self {
        let complete = body.take_complete();
        let mut output =
            Vec::with_capacity(HEAD_CAPACITY + complete.as_ref().map_or(0, Bytes::len));
        encode_head(request, body.length, &mut output);
        output.extend_from_slice(complete.as_deref().unwrap_or_default());
        let body = complete.is_none().then_some(body);
        Self { state: UploadState::Writing, output, position: 0, body, has_written: false }
    }

    /// Sends as much as possible without waiting, and returns whether it made progress. Only the client's
    /// body can cause an error.
    fn send(
        &mut self,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) -> Result<bool, Failure> {
        let mut has_progressed = false;
        loop {
            match self.state {
                UploadState::Sent | UploadState::Failed => return Ok(has_progressed),
                UploadState::Writing => {
                    let position = self.position;
                    let Poll::Ready(result) = self.poll_write(transport, context) else {
                        return Ok(has_progressed || self.position > position);
                    };
                    self.state = match (result, &self.body) {
                        (Err(_), _) => UploadState::Failed,
                        (Ok(()), None) => UploadState::Sent,
                        (Ok(()), Some(_)) => UploadState::WaitingForClient,
                    };
                    self.output = Vec::new();
                    self.position = 0;
                }
                UploadState::WaitingForClient => {
                    if self.poll_body(context)?.is_pending() {
                        return Ok(has_progressed);
                    }
                    self.state = UploadState::Writing;
                }
            }
            has_progressed = true;
        }
    }

    fn poll_write(
        &mut self,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.position < self.output.len() {
            self.position +=
                ready!(transport.poll_write_some(context, &self.output[self.position..]))?;
            self.has_written = true;
        }
        Pin::new(transport).poll_flush(context)
    }

    /// Encodes the next frame of the body into `output`. Trailers are dropped, as in nginx.
    fn poll_body(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        let Some(body) = &mut self.body else { return Poll::Ready(Ok(())) };
        let is_chunked = body.length.is_none();
        match ready!(Pin::new(body).poll_frame(context)).transpose()?.map(|frame| frame.into_data())
        {
            Some(Ok(data)) if is_chunked && !data.is_empty() => {
                self.output =
                    [format!("{:x}\r\n", data.len()).as_bytes(), &data[..], b"\r\n"].concat();
            }
            Some(Ok(data)) => self.output = data.into(),
            Some(Err(_trailers)) => {}
            None => {
                self.body = None;
                if is_chunked {
                    self.output = b"0\r\n\r\n".to_vec();
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// The length always comes from the body, so no header can make the backend misjudge the request's end.
fn encode_head(request: &BackendRequest<'_>, length: Option<u64>, output: &mut Vec<u8>) {
    #[inline(always)]
    fn encode_header(output: &mut Vec<u8>, name: &str, value: &[u8]) {
        output.extend_from_slice(name.as_bytes());
        output.extend_from_slice(b": ");
        output.extend_from_slice(value);
        output.extend_from_slice(b"\r\n");
    }

    let head = &*request.head;
    output.extend_from_slice(head.method.as_str().as_bytes());
    output.push(b' ');
    if let Some(target) = request.target {
        output.extend_from_slice(target);
    } else {
        output.extend_from_slice(head.uri.path().as_bytes());
        if let Some(query) = head.uri.query() {
            output.push(b'?');
            output.extend_from_slice(query.as_bytes());
        }
    }
    output.extend_from_slice(b" HTTP/1.1\r\n");

    let mut expects_length = matches!(head.method, Method::POST | Method::PUT | Method::PATCH);
    let mut host = None;
    for (name, value) in &head.headers {
        host = host.or((name == HOST).then_some(value));
        if name == CONTENT_LENGTH {
            expects_length = true;
        } else {
            encode_header(output, name.as_str(), value.as_bytes());
        }
    }

    if let Some(forwarded) = request.forwarded {
        forwarded.for_each_header(host, |name, value| encode_header(output, name, value));
    }
    if let Some(protocol) = &request.upgrade {
        encode_header(output, "connection", b"upgrade");
        encode_header(output, "upgrade", protocol.as_bytes());
    }

    match length {
        Some(0) if !expects_length => {}
        Some(length) => drop(write!(output, "content-length: {length}\r\n")),
        None => encode_header(output, "transfer-encoding", b"chunked"),
    }
    output.extend_from_slice(b"\r\n");
}
