//! The sending half of an HTTP/1.1 or HTTP/2 connection, and the task that drives the connection.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

use crate::stdx::net::tls::HTTP1_SEND_BUFFER_BYTES;
use crate::stdx::tasks::Tasks;

/// The ALPN identifier of HTTP/2.
pub(super) const HTTP2: &[u8] = b"h2";
/// The most watches and pending requests on one HTTP/2 connection. A master allows 250 streams, and
/// would make a heartbeat wait for a free one.
pub(super) const STREAMS_MAX: usize = 200;
/// The flow control window of a stream, in bytes. The connection's window covers all streams, so that
/// unread watches block no other request.
pub(super) const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 256 * STREAM_WINDOW_BYTES;
/// The silence after which an HTTP/2 connection is pinged. Heartbeat responses normally come sooner. TCP
/// keepalive does not notice a process that hangs.
const PING_INTERVAL: Duration = Duration::from_secs(15);
const PING_TIMEOUT: Duration = Duration::from_secs(15);

type HttpRequest = Request<Full<Bytes>>;

/// Counts as one stream of an HTTP/2 connection. Each response has one as an extension, which the reader
/// of a long response must keep.
#[derive(Clone, Default)]
pub(in crate::client) struct StreamSlot(Arc<()>);

pub(super) enum Sender {
    /// Carries one request at a time.
    Http1(http1::SendRequest<Full<Bytes>>),
    /// Is shared by concurrent requests.
    Http2(http2::SendRequest<Full<Bytes>>, StreamSlot),
}

impl Sender {
    /// Starts the protocol that `tls` has negotiated. `socket` is a duplicate of its socket, which is shut
    /// down when `disconnect` is cancelled.
    pub(super) async fn start(
        mut tls: TlsStream<TcpStream>,
        socket: OwnedFd,
        stream_window_bytes: u32,
        disconnect: Arc<CancellationToken>,
        tasks: &Tasks,
    ) -> hyper::Result<Self> {
        let (sender, mut connection) = if tls.get_ref().1.alpn_protocol() == Some(HTTP2) {
            start_http2(tls, stream_window_bytes).await?
        } else {
            tls.get_mut().1.set_buffer_limit(Some(HTTP1_SEND_BUFFER_BYTES));
            let (sender, connection) = http1::handshake(TokioIo::new(tls)).await?;
            (Self::Http1(sender), connection.with_upgrades().boxed())
        };

        tasks.spawn_once("http connection", async move {
            let result = tokio::select! {
                result = &mut connection => result,
                () = disconnect.cancelled() => {
                    // Shut the socket down instead of dropping the connection, which would make a
                    // truncated response look complete.
                    let _ = rustix::net::shutdown(&socket, rustix::net::Shutdown::Both);
                    connection.await
                }
            };
            if let Err(error) = result {
                tracing::debug!(%error, "API server connection closed");
            }
        });

        Ok(sender)
    }

    /// Returns another sender on the same connection, if it is HTTP/2.
    pub(super) fn share(&self) -> Option<Self> {
        match self {
            Self::Http1(_) => None,
            Self::Http2(sender, slot) => Some(Self::Http2(sender.clone(), slot.clone())),
        }
    }

    pub(super) fn is_http2(&self) -> bool {
        matches!(self, Self::Http2(..))
    }

    pub(super) fn shares_connection_with(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Http2(_, a), Self::Http2(_, b)) if Arc::ptr_eq(&a.0, &b.0))
    }

    /// Returns the number of other senders and open watches on this connection.
    pub(super) fn streams(&self) -> usize {
        match self {
            Self::Http1(_) => 0,
            Self::Http2(_, slot) => Arc::strong_count(&slot.0) - 1,
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_closed(),
            Self::Http2(sender, _) => sender.is_closed(),
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_ready(),
            Self::Http2(..) => self.streams() < STREAMS_MAX,
        }
    }

    /// Sends a request with a `Host` header. The error holds the request if it was not sent.
    pub(super) async fn send(
        &mut self,
        mut request: HttpRequest,
    ) -> Result<Response<Incoming>, TrySendError<HttpRequest>> {
        match self {
            Self::Http1(sender) => sender.try_send_request(request).await,
            Self::Http2(sender, slot) => {
                if let Some(uri) = absolute_uri(&request) {
                    *request.uri_mut() = uri;
                    request.headers_mut().remove(header::HOST);
                }

                let mut response = sender.try_send_request(request).await?;
                response.extensions_mut().insert(slot.clone());
                Ok(response)
            }
        }
    }
}

/// Returns the sender, and a future that ends when the socket is closed.
async fn start_http2(
    tls: TlsStream<TcpStream>,
    stream_window_bytes: u32,
) -> hyper::Result<(Sender, BoxFuture<'static, hyper::Result<()>>)> {
    // hyper's future ends with the last sender, while its own task goes on to serve the open streams.
    let closed = CancellationToken::new();
    let guard = closed.clone().drop_guard();
    let stream = InspectReader::new(tls, move |_: &[u8]| {
        let _owned_by_stream = &guard;
    });

    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(stream_window_bytes)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true);

    let (sender, connection) = builder.handshake::<_, Full<Bytes>>(TokioIo::new(stream)).await?;
    let connection = connection.then(|result| closed.cancelled_owned().map(|()| result));
    Ok((Sender::Http2(sender, StreamSlot::default()), connection.boxed()))
}

/// HTTP/2 names the server in the URI instead of the `Host` header.
fn absolute_uri(request: &HttpRequest) -> Option<Uri> {
    let host = request.headers().get(header::HOST)?;
    let mut parts = request.uri().clone().into_parts();
    parts.scheme = Some(Scheme::HTTPS);
    parts.authority = Some(Authority::try_from(host.as_bytes()).ok()?);
    Uri::from_parts(parts).ok()
}
