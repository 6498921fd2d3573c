//! Reads the rest of a request body that no handler read.
//!
//! After an early error such as a 403, hyper would silently close an HTTP/1.1 connection that has unread
//! input, and the client's next request on it would fail.
//!
//! Over HTTP/2, hyper resets the stream instead and soon forgets it. A body that arrives after that counts
//! as an error, and too many errors close the connection with all its requests. The bodies of a flood do
//! arrive that late, because its connections are read slowly, so a rejection waits for its body.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode, Version, header};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt, Limited};
use tokio::sync::oneshot;

use crate::api::body::{Body, Reply};
use crate::api::flow_control::RejectionDelay;
use crate::stdx::limits::REQUEST_BODY_BYTES_MAX;

/// How long to wait for the rest of an unread request body before giving up and closing the connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a request that was rejected because of overload, whose connection may be throttled.
const REJECTION_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Takes over a request body that the handler dropped before reading all of it.
pub(super) struct RequestBodyDrainer {
    body: oneshot::Receiver<Body>,
    expects_continue: bool,
    is_http2: bool,
}

struct TrackedBody {
    body: Body,
    unread: Option<oneshot::Sender<Body>>,
}

impl RequestBodyDrainer {
    /// Wraps the body of a request so that it can be drained later. Returns `None` if the request has no
    /// body or uses HTTP/1.0.
    pub(super) fn track(request: &mut Request<Body>) -> Option<Self> {
        if request.version() < Version::HTTP_11 || request.body().is_end_stream() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        let body = std::mem::take(request.body_mut());
        *request.body_mut() = TrackedBody { body, unread: Some(sender) }.boxed_unsync();
        let expects_continue = request.headers().contains_key(header::EXPECT);
        Some(Self {
            body: receiver,
            expects_continue,
            is_http2: request.version() == Version::HTTP_2,
        })
    }

    /// Reads and discards the rest of the request body, over HTTP/2 only for a rejection. If it cannot, an
    /// HTTP/1.1 `reply` gets `Connection: close`.
    pub(super) async fn discard_unread_body(mut self, reply: &mut Reply) {
        let Ok(body) = self.body.try_recv() else { return };
        let is_rejection = reply.status() == StatusCode::TOO_MANY_REQUESTS
            || reply.extensions().get::<RejectionDelay>().is_some();
        if self.is_http2 && !is_rejection {
            return;
        }

        let timeout = if is_rejection { REJECTION_DRAIN_TIMEOUT } else { DRAIN_TIMEOUT };
        let mut body = Limited::new(body, REQUEST_BODY_BYTES_MAX);
        let drain = async move {
            while let Some(frame) = body.frame().await {
                if frame.is_err() {
                    return false;
                }
            }
            true
        };

        let is_drained =
            !self.expects_continue && tokio::time::timeout(timeout, drain).await == Ok(true);
        if !is_drained && !self.is_http2 {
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

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use hyper::body::Incoming;
    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::api::body;

    /// Answers a request with `code` without reading its body.
    async fn refuse(mut request: Request<Body>, code: StatusCode) -> Reply {
        let drainer = RequestBodyDrainer::track(&mut request).unwrap();
        drop(request);
        let mut reply = body::reply(code, "text/plain", "");
        drainer.discard_unread_body(&mut reply).await;
        reply
    }

    #[tokio::test(start_paused = true)]
    async fn rejections_with_late_bodies_are_answered_and_reset_no_stream() {
        let (client, server) = tokio::io::duplex(1 << 20);
        let service = service_fn(|request: Request<Incoming>| {
            let request = request.map(|body| body.map_err(std::io::Error::other).boxed_unsync());
            async { Ok::<_, Infallible>(refuse(request, StatusCode::TOO_MANY_REQUESTS).await) }
        });
        let server = http2::Builder::new(TokioExecutor::new())
            .serve_connection(TokioIo::new(server), service);
        let (requests, driver) = h2::client::handshake(client).await.unwrap();
        let calls = futures::future::join_all((0..150).map(|_| async {
            let mut requests = requests.clone().ready().await.unwrap();
            let request = Request::post("https://localhost/").body(()).unwrap();
            let (response, mut stream) = requests.send_request(request, false).unwrap();
            sleep(5 * DRAIN_TIMEOUT).await;
            stream.send_data(Bytes::from_static(b"{}"), true).unwrap();
            response.await.unwrap().status().as_u16()
        }));
        tokio::select! {
            codes = calls => assert_eq!(codes, [429; 150]),
            ended = server => panic!("the server ended: {ended:?}"),
            ended = driver => panic!("the client ended: {ended:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_body_that_never_ends_is_limited() {
        for (version, code, wait, closes) in [
            (Version::HTTP_11, StatusCode::FORBIDDEN, DRAIN_TIMEOUT, true),
            (Version::HTTP_11, StatusCode::TOO_MANY_REQUESTS, REJECTION_DRAIN_TIMEOUT, true),
            (Version::HTTP_2, StatusCode::FORBIDDEN, Duration::ZERO, false),
            (Version::HTTP_2, StatusCode::TOO_MANY_REQUESTS, REJECTION_DRAIN_TIMEOUT, false),
        ] {
            let mut request = Request::new(body::stream(futures::stream::pending()));
            *request.version_mut() = version;
            let began = Instant::now();
            let reply = refuse(request, code).await;
            assert_eq!(began.elapsed().as_secs(), wait.as_secs(), "{version:?} {code}");
            assert_eq!(reply.headers().contains_key(header::CONNECTION), closes);
        }
    }
}
