//! Accepts TLS connections and serves HTTP/1.1 and HTTP/2, with one task per connection.
//!
//! This uses hyper directly, because warp cannot stream our body type, expose the full request or hand
//! over an upgraded connection. Client certificates are optional. The handshake proves possession of the
//! key and the authenticators verify the issuer, so a bad certificate gets a 401 Status.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use jiff::fmt::rfc2822::DateTimePrinter;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_util::io::InspectReader;

use super::Api;
use super::drain::RequestBodyDrainer;
use super::handshake::{Acceptor, connections_max};
use crate::api::audit::AuditRecord;
use crate::api::authn::Credentials;
use crate::api::authz::node::node_of;
use crate::api::body::Reply;
use crate::api::chain::revocation::{OpenRequest, Switch, SwitchedStream};
use crate::api::chain::{self, Peer};
use crate::api::flow_control::{RejectionDelay, Throttle};
use crate::client::{REVISION, User};
use crate::interfaces::node::Connection;
use crate::stdx::net::accept::{HANDSHAKE_TIMEOUT, accept_late, serve_until_shutdown};
use crate::stdx::net::handover::{HANDOVER, LateConnection};
use crate::stdx::net::http2::{InlineExecutor, omit_body};
use crate::stdx::net::tls::HTTP1_SEND_BUFFER_BYTES;

/// How long a client may take to send the head of an HTTP/1 request.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of header fields in a request. A request with more gets a 431.
const HEADERS_MAX: usize = 256;
/// Maximum size of an HTTP/1 request line and headers, as upstream; a larger request gets a 431. The
/// `http` crate limits the URL to 64 KiB. A longer URL must still be read, or the client gets a
/// connection reset instead of the 414.
const HTTP1_HEAD_BYTES_MAX: usize = 1024 * 1024;
/// Maximum size of an HTTP/2 request's headers after HPACK decoding. A larger request gets a 431.
const HEADER_BYTES_MAX: u32 = 64 * 1024;
/// Maximum concurrent streams per HTTP/2 connection (upstream's `--http2-max-streams-per-connection`).
const STREAMS_MAX: u32 = 250;
/// The limit of pending HTTP/2 stream resets, above which the connection is closed (Rapid Reset,
/// CVE-2023-44487).
const RESETS_MAX: usize = 100;
/// The HTTP/2 flow control window of a stream, in bytes. A connection gets four times as much.
const WINDOW_BYTES: u32 = 256 * 1024;
/// The most response bytes that an HTTP/2 stream buffers for a slow client.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// The length of the kernel's queue of new connections. With the default of 128, most nodes that reconnect
/// at once would wait for TCP to retransmit.
const BACKLOG: i32 = 4096;
/// The interval and timeout of HTTP/2 keep-alive pings.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// Sets the HTTP/2 limits. The builders of hyper and hyper-util have the same methods, but share no trait.
macro_rules! with_http2_limits {
    ($builder:expr) => {
        $builder
            .timer(TokioTimer::new())
            .max_header_list_size(HEADER_BYTES_MAX)
            .max_concurrent_streams(STREAMS_MAX)
            .max_pending_accept_reset_streams(RESETS_MAX)
            .max_local_error_reset_streams(RESETS_MAX)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(4 * WINDOW_BYTES)
            .keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
    };
}

/// A socket to serve on, with its TLS configuration.
pub struct Listener {
    /// The listening socket. The caller binds it, so that port 0 works and a port in use fails early.
    pub socket: TcpListener,
    /// The TLS configuration from [`crate::certificates::server_config`]. It requests client certificates and
    /// leaves verifying them to the authenticators.
    pub tls: Arc<rustls::ServerConfig>,
    /// The protocols other than HTTP that are served on this socket.
    pub protocols: Vec<Arc<dyn Protocol>>,
}

/// A protocol that shares the API port with HTTP and is selected by ALPN.
#[async_trait]
pub trait Protocol: Send + Sync {
    /// Returns the protocol's ALPN identifier, which the TLS configuration must offer.
    fn name(&self) -> &'static [u8];
    /// Returns the user of a connection, if the protocol has its own rules for client certificates. With
    /// `None`, the connection needs a certificate that the API accepts.
    fn identify(&self, _chain: &[CertificateDer<'_>]) -> Option<User> {
        None
    }
    /// Serves one connection until it closes. `user` was authenticated by client certificate.
    async fn serve(&self, user: User, stream: Connection, from: SocketAddr);
}

/// Serves the API on `listener` until shutdown.
pub fn serve(api: &Arc<Api>, listener: Listener) {
    if let Err(error) = rustix::net::listen(&listener.socket, BACKLOG) {
        tracing::warn!(%error, "failed to enlarge the listen backlog");
    }

    let names: Vec<_> = listener.protocols.iter().map(|protocol| protocol.name()).collect();
    let pacer = &api.flow_control.pacer;
    let acceptor = Arc::new(Acceptor::new(listener.tls, &names, connections_max(), pacer));
    let protocols: Arc<[Arc<dyn Protocol>]> = listener.protocols.into();

    let served = api.clone();
    accept_late("api listener", listener.socket, &api.tasks, move |stream, from| {
        let api = served.clone();
        let acceptor = acceptor.clone();
        let protocols = protocols.clone();
        let late = HANDOVER.track_if_late();
        async move { serve_tls_connection(api, &acceptor, &protocols, stream, from, late).await }
    });
}

async fn serve_tls_connection(
    api: Arc<Api>,
    acceptor: &Acceptor,
    protocols: &[Arc<dyn Protocol>],
    stream: tokio::net::TcpStream,
    from: SocketAddr,
    late: Option<LateConnection>,
) {
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, Box::pin(acceptor.accept(stream)));
    let (mut stream, permit) = match handshake.await.unwrap_or_else(|late| Err(late.into())) {
        Ok(accepted) => accepted,
        Err(error) => {
            tracing::debug!(%from, %error, "TLS handshake failed");
            return;
        }
    };

    let presented = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certificates: Vec<_> = presented.iter().map(|one| one.clone().into_owned()).collect();
    let alpn = stream.get_ref().1.alpn_protocol();
    if let Some(protocol) = protocols.iter().find(|one| Some(one.name()) == alpn) {
        // Masters and nodes connect again by themselves, so a handover need not wait for them.
        drop(late);
        if let Some(user) = protocol.identify(&certificates) {
            return protocol.serve(user, stream, from).await;
        }

        match certificate_user(&api, certificates).await {
            Some(user) => {
                let _peer = api.flow_control.register_peer();
                protocol.serve(user, stream, from).await;
            }
            None => {
                tracing::debug!(%from, "rejected connection without a valid client certificate")
            }
        }
        return;
    }

    let address = Some(from.ip());
    let is_node = |user: User| node_of(&user).is_some();
    // Boxed, so that the connections of other protocols do not reserve their memory.
    if alpn == Some(b"h2")
        && certificate_user(&api, certificates.clone()).await.is_some_and(is_node)
    {
        drop(late);
        node_connection(api, stream, Arc::new(Peer { address, certificates })).await;
    } else {
        if alpn != Some(b"h2") {
            stream.get_mut().1.set_buffer_limit(Some(HTTP1_SEND_BUFFER_BYTES));
        }

        // The stream owns the permit, because after an upgrade it outlives this task.
        let stream = InspectReader::new(stream, move |_: &[u8]| {
            let _permit = &permit;
        });
        Box::pin(client_connection(api, stream, Peer { address, certificates }, late)).await;
    }
}

async fn certificate_user(api: &Api, certificates: Vec<CertificateDer<'static>>) -> Option<User> {
    let credentials = Credentials { certificates, bearer: None };
    api.authenticator.authenticate(&credentials).await.ok().flatten()
}

/// Serves HTTP/2 to a node, with less memory than [`connection`]. Requests are authenticated as usual.
fn node_connection(api: Arc<Api>, stream: Connection, peer: Arc<Peer>) -> BoxFuture<'static, ()> {
    // The token is polled whenever the connection wakes, and a child token has a lock of its own.
    let mut stopped = Box::pin(api.tasks.stop_token().child_token().cancelled_owned()).fuse();
    let address = peer.address;

    let service = service_fn(move |request| {
        respond(api.clone(), peer.clone(), None, None, None, None, request)
    });
    // A node's requests are small and most of its watches are idle, so they need no tasks of their own.
    let streams = InlineExecutor::default();
    let mut running = with_http2_limits!(http2::Builder::new(streams.clone()))
        // Each entry of the table would keep alive the 4 KiB buffer that it was decoded into.
        .header_table_size(0)
        .serve_connection(TokioIo::new(stream), service);

    // Boxed, because `run` would reserve its size twice.
    let connection: BoxFuture<'static, ()> = Box::pin(poll_fn(move |context| {
        if stopped.poll_unpin(context).is_ready() {
            Pin::new(&mut running).graceful_shutdown();
        }
        if let Err(error) = ready!(running.poll_unpin(context)) {
            tracing::debug!(?address, %error, "node connection failed");
        }
        Poll::Ready(())
    }));
    Box::pin(streams.run(connection))
}

/// Serves HTTP on a connection that has completed its TLS handshake.
#[cfg(test)]
pub(crate) async fn connection(
    api: Arc<Api>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    address: Option<std::net::IpAddr>,
    certificates: Vec<CertificateDer<'static>>,
) {
    client_connection(api, stream, Peer { address, certificates }, None).await;
}

async fn client_connection(
    api: Arc<Api>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: Peer,
    late: Option<LateConnection>,
) {
    let address = peer.address;
    let peer = Arc::new(peer);
    let stop = api.tasks.stop_token();

    // An upgraded request, such as exec, is audited as complete when its stream is dropped.
    let upgraded = Arc::new(OnceLock::<Arc<AuditRecord>>::new());
    let owned_by_stream = upgraded.clone();
    let stream = InspectReader::new(stream, move |_: &[u8]| {
        let _record = &owned_by_stream;
    });

    let (stream, throttle) = api.flow_control.throttle(stream);
    let stream = SwitchedStream { stream, switch: Arc::default() };
    let switch = Arc::downgrade(&stream.switch);
    let service = service_fn(move |request| {
        throttle.count_request();
        let upgraded = Some(upgraded.clone());
        let throttle = Some(throttle.clone());
        let switch = Some(switch.clone());
        respond(api.clone(), peer.clone(), upgraded, throttle, switch, late.clone(), request)
    });

    let builder = http_server_builder();
    let running = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    if let Err(error) = serve_until_shutdown(running, &stop).await {
        tracing::debug!(?address, %error, "client connection failed");
    }
}

/// Serves one request. The future is boxed, because a stream's task keeps its memory for as long as a watch
/// lasts. `upgraded` receives the audit record of a request that upgrades the connection.
fn respond(
    api: Arc<Api>,
    peer: Arc<Peer>,
    upgraded: Option<Arc<OnceLock<Arc<AuditRecord>>>>,
    throttle: Option<Arc<Throttle>>,
    switch: Option<Weak<Switch>>,
    late: Option<LateConnection>,
    request: http::Request<Incoming>,
) -> Pin<Box<impl Future<Output = Result<Reply, Infallible>> + Send>> {
    Box::pin(async move {
        let mut request = request.map(|body| body.map_err(std::io::Error::other).boxed_unsync());
        let drain = RequestBodyDrainer::track(&mut request);
        let is_http2 = request.version() == http::Version::HTTP_2;
        let is_head = request.method() == http::Method::HEAD;

        let open = switch.map(|switch| Arc::new(OpenRequest(switch)));
        if let Some(open) = &open {
            request.extensions_mut().insert(open.clone());
        }

        let mut reply = chain::handle(api, peer, request).await;
        if let Some(open) = open {
            reply = open.last_for(reply);
        }
        if is_head && is_http2 {
            omit_body(&mut reply);
        }

        if let Some(throttle) = throttle {
            throttle.record_reply(&mut reply);
        }
        let delay = reply.extensions().get::<RejectionDelay>();
        let due = delay.map(|delay| tokio::time::Instant::now() + delay.0);

        if is_http2 {
            exclude_from_header_table(reply.headers_mut());
        } else if !reply.status().is_informational() {
            HANDOVER.announce(reply.headers_mut(), late.as_ref());
        }
        if let Some(late) = late {
            late.set_answered();
        }

        let record = reply.extensions_mut().remove::<Arc<AuditRecord>>();
        if let Some((upgraded, record)) = upgraded.zip(record) {
            upgraded.get_or_init(|| record);
        }

        if let Some(drain) = drain {
            drain.discard_unread_body(&mut reply).await;
        }
        if let Some(due) = due {
            tokio::time::sleep_until(due).await;
        }
        Ok(reply)
    })
}

/// Keeps the headers that differ between responses out of HPACK's table, which they would fill on both ends
/// of every connection.
fn exclude_from_header_table(headers: &mut HeaderMap) {
    let now = DateTimePrinter::new().timestamp_to_rfc9110_string(&jiff::Timestamp::now());
    if let Some(now) = now.ok().and_then(|now| HeaderValue::try_from(now).ok()) {
        headers.entry(header::DATE).or_insert(now);
    }
    for name in ["date", "audit-id", REVISION] {
        if let Some(value) = headers.get_mut(name) {
            value.set_sensitive(true);
        }
    }
}

fn http_server_builder() -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HTTP1_HEAD_BYTES_MAX)
        .keep_alive(true);
    with_http2_limits!(builder.http2());
    builder
}
