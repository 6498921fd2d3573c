//! Reads the rest of a request body that no handler read.
//!
//! After an early error such as a 403, hyper would silently close an HTTP/1.1 connection that has unread
//! input, and the client's next request on it would fail.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Version, header};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt, Limited};
use tokio::sync::oneshot;

use crate::api::body::{Body, Reply};
use crate::stdx::limits::REQUEST_BODY_BYTES_MAX;

/// How long to wait for the rest of an unread request body before giving up and closing the connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Takes over a request body that the handler dropped before reading all of it.
pub(super) struct RequestBodyDrainer {
    body: oneshot::Receiver<Body>,
    expects_continue: bool,
}

struct TrackedBody {
    body: Body,
    unread: Option<oneshot::Sender<Body>>,
}

impl RequestBodyDrainer {
    /// Wraps the body of an HTTP/1.1 request so that it can be drained later. Returns `None` if the
    /// request has no body or uses another HTTP version.
    pub(super) fn track(request: &mut Request<Body>) -> Option<Self> {
        if request.version() != Version::HTTP_11 || request.body().is_end_stream() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        let body = std::mem::take(request.body_mut());
        *request.body_mut() = TrackedBody { body, unread: Some(sender) }.boxed_unsync();
        let expects_continue = request.headers().contains_key(header::EXPECT);
        Some(Self { body: receiver, expects_continue })
    }

    /// Reads and discards the rest of the request body. If it cannot, sets `Connection: close` on
    /// `reply`.
    pub(super) async fn discard_unread_body(mut self, reply: &mut Reply) {
        let Ok(body) = self.body.try_recv() else { return };
        let mut body = Limited::new(body, REQUEST_BODY_BYTES_MAX);
        let drain = async move {
            while let Some(frame) = body.frame().await {
                if frame.is_err() {
                    return false;
                }
            }
            true
        };
        if self.expects_continue || tokio::time::timeout(DRAIN_TIMEOUT, drain).await != Ok(true) {
            reply.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if matches!(polled, Poll::Ready(None)) || self.body.is_end_stream() {
            self.unread = None;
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

impl Drop for TrackedBody {
    fn drop(&mut self) {
        if let Some(unread) = self.unread.take() {
            // The channel is closed if the response was sent while a proxy handler was still reading the
            // body.
            let _ = unread.send(std::mem::take(&mut self.body));
        }
    }
}
