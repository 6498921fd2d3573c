//! Serves one client connection: the PROXY protocol, TLS, and then HTTP/1.1, HTTP/2 or a stream of bytes.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use http::header::CONNECTION;
use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::client_body::ClientBody;
use super::client_stream::{ClientStream, HEAD_TIMEOUT};
use super::failure::Failure;
use super::peer::{Peer, is_in_ranges};
use super::proxy_protocol::{self, ProxyHeader};
use super::response::{ResponseBody, failure_text};
use super::stream::Stream;
use super::target::MaskedTargets;
use super::transport::{ALPN_HTTP2, Transport};
use super::tunnel::Tunnel;
use super::wake_filter::WakeFilter;
use super::{ProxyState, client_hello, http2, request};
use crate::ingress::table::{Listener, Scheme, TlsRoute};

/// The maximum size of a request's head, as in ingress-nginx. A larger one gets a 431.
pub(super) const HEAD_BYTES_MAX: usize = 32 * 1024;
/// How much is buffered for one request or response before its sender has to wait.
pub(super) const BUFFER_BYTES_MAX: usize = 128 * 1024;
/// How long running requests may continue once their connection is being closed.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an idle connection stays open after a reload, so that its next response can announce the end.
/// Closing it unannounced would fail a request that is on its way.
pub(super) const KEEP_ALIVE_AFTER_RELOAD: Duration = Duration::from_secs(3);
/// How long the rest of a refused request is read. Closing a socket with unread data resets the
/// connection, and the client may lose the response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

/// What the requests of one connection share.
pub(super) struct Client {
    pub state: Arc<ProxyState>,
    pub listener: Listener,
    pub local_ip: IpAddr,
    pub peer: Peer,
    /// The requests that wait for something other than the client to read. They have their own timeouts.
    pub waiting_requests: AtomicUsize,
    pub has_ambiguous_length: AtomicBool,
    /// Set whenever something is sent to the client.
    pub has_been_sent_to: AtomicBool,
    pub masked_targets: MaskedTargets,
    /// Set by a request that switches protocols.
    pub tunnel: Mutex<Option<Box<Tunnel>>>,
}

impl Client {
    fn is_served_by_old_process(&self) -> bool {
        self.state.is_replaced.load(Ordering::Relaxed)
    }

    /// Waits until an HTTP/1 connection should close. After a reload, that is not right after a response that
    /// has promised to keep it open.
    async fn should_close(&self, stop: &CancellationToken) {
        cancelled(stop).await;
        while self.is_served_by_old_process() && self.is_active() {
            tokio::time::sleep(KEEP_ALIVE_AFTER_RELOAD).await;
        }
    }

    /// Whether a request is running, or one has run since the last call.
    fn is_active(&self) -> bool {
        self.has_been_sent_to.swap(false, Ordering::Relaxed)
            || self.waiting_requests.load(Ordering::Relaxed) > 0
    }
}

struct RequestService(Arc<Client>);

impl hyper::service::Service<Request<Incoming>> for RequestService {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let client = self.0.clone();
        let (head, body) = request.into_parts();
        let body = ClientBody::Http1(body);

        if client.is_served_by_old_process() {
            return Box::pin(request::handle(client, head, body).map_ok(announce_close));
        }
        Box::pin(request::handle(client, head, body))
    }
}

/// Makes the client send its next request on a new connection.
fn announce_close(mut response: Response<ResponseBody>) -> Response<ResponseBody> {
    if !response.status().is_informational() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

impl Drop for RequestService {
    /// A tunnel refers to its client, so one that never started must be removed.
    fn drop(&mut self) {
        let tunnel = self.0.tunnel.lock().take();
        drop(tunnel);
    }
}

/// Serves a connection until it ends. Once `stop` is cancelled, it finishes its requests and closes.
pub(super) async fn serve(
    state: Arc<ProxyState>,
    listener: Listener,
    socket: TcpStream,
    peer: SocketAddr,
    stop: CancellationToken,
) {
    // Each phase is boxed, so that a connection holds only the memory of its current one.
    let opening = Box::pin(timeout(HEAD_TIMEOUT, open(state, listener, socket, peer.ip())));
    let Some(opened) = stop.run_until_cancelled(opening).await else { return };

    match opened.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(Opened::Http { client, transport, is_http2 }) => {
            let stream = ClientStream::new(transport, client.clone(), is_http2, stop.clone());
            if is_http2 {
                Box::pin(http2::serve(stream, client, &stop)).await;
            } else {
                Box::pin(serve_http1(stream, RequestService(client), &stop)).await;
            }
        }
        Ok(Opened::Stream(stream)) => {
            let state = stream.state.clone();
            tokio::select! {
                () = Box::pin(stream.forward()) => {}
                () = state.outlast(&stop, DRAIN_TIMEOUT) => {}
            }
        }
        Err(error) => tracing::debug!(%peer, %error, "failed to open an ingress connection"),
    }
}

enum Opened {
    /// A connection whose first request can be read.
    Http {
        client: Arc<Client>,
        transport: Transport,
        is_http2: bool,
    },
    Stream(Stream),
}

/// Reads what precedes the first request.
async fn open(
    state: Arc<ProxyState>,
    listener: Listener,
    mut socket: TcpStream,
    peer: IpAddr,
) -> io::Result<Opened> {
    socket.set_nodelay(true)?;
    let local = socket.local_addr()?;
    let local_ip = local.ip().to_canonical();
    let peer = identify(&state, &mut socket, peer.to_canonical(), local.port()).await?;

    if listener.scheme == Scheme::Tcp {
        let table = state.router.table();
        let route = table.port_route(table.listener(local_ip, listener)).cloned();
        let route = route.ok_or_else(|| io::Error::other("the port has no route"))?;
        let client = Transport::Plain(socket);
        return Ok(Opened::Stream(Stream { state, route, scheme: Scheme::Tcp, client }));
    }

    let mut start = [0; 4];
    if socket.peek(&mut start).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    let (transport, is_http2) = if listener.scheme == Scheme::Http {
        // HTTP/2 without TLS is recognized by its connection preface.
        (Transport::Plain(socket), &start == b"PRI ")
    } else if start[0] == TLS_HANDSHAKE_RECORD {
        if let Some(found) = find_tls_route(&state, listener, local_ip, &socket).await? {
            return open_tls_stream(state, listener, local_ip, socket, found).await;
        }

        let config = state.tls.for_connection(&state.router, listener, local_ip)?;
        let stream = TlsAcceptor::from(Arc::new(config)).accept(socket).await?;
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(ALPN_HTTP2);
        (Transport::Tls(Box::new(stream.into())), is_http2)
    } else {
        let failure = Failure::BadRequest("a plain HTTP request was sent to an HTTPS port");
        close(Transport::Plain(socket), Some(failure)).await;
        return Err(io::Error::other(failure));
    };

    let client = Client {
        listener,
        local_ip,
        peer,
        waiting_requests: AtomicUsize::new(0),
        has_ambiguous_length: AtomicBool::new(false),
        has_been_sent_to: AtomicBool::new(false),
        masked_targets: MaskedTargets::default(),
        tunnel: Mutex::new(None),
        state,
    };
    Ok(Opened::Http { client: Arc::new(client), transport, is_http2 })
}

/// Finds out for whom `sender` has connected to `port`.
async fn identify(
    state: &ProxyState,
    socket: &mut TcpStream,
    sender: IpAddr,
    port: u16,
) -> io::Result<Peer> {
    let address = match &state.guard {
        Some(guard) => guard.client_address(socket, sender)?,
        None => sender,
    };

    // A tenant's connection gets no trust that either its node or a pod lacks.
    let is_among = |ranges: &[IpNet]| is_in_ranges(ranges, sender) && is_in_ranges(ranges, address);
    let proxies = &state.options.ingress_trusted_proxies;
    if is_among(&state.options.ingress_proxy_protocol_from)
        && let ProxyHeader::Forwarded { source, destination_port } =
            proxy_protocol::read_header(socket).await?
    {
        return Ok(Peer::new(source.to_canonical(), destination_port, proxies));
    }

    Ok(Peer { is_trusted_proxy: is_among(proxies), ..Peer::new(address, port, proxies) })
}

/// Returns the route of a TLS connection that is not for HTTPS. It consumes none of the client's bytes, and
/// looks at them only if the listener has such routes.
async fn find_tls_route(
    state: &ProxyState,
    bound: Listener,
    local_ip: IpAddr,
    socket: &TcpStream,
) -> io::Result<Option<TlsRoute>> {
    let listener = {
        let table = state.router.table();
        let listener = table.listener(local_ip, bound);
        if !table.has_tls_routes(listener) {
            return Ok(None);
        }
        listener
    };

    let name = Box::pin(client_hello::peek_server_name(socket)).await?;
    let table = state.router.table();
    let route = name.and_then(|name| table.tls_route(listener, &name));
    if route.is_none() && !table.has_listener(listener) {
        return Err(io::Error::other("the server name has no route, and the port has no HTTPS"));
    }
    Ok(route)
}

async fn open_tls_stream(
    state: Arc<ProxyState>,
    listener: Listener,
    local_ip: IpAddr,
    socket: TcpStream,
    TlsRoute { route, is_passthrough }: TlsRoute,
) -> io::Result<Opened> {
    if is_passthrough {
        let client = Transport::Plain(socket);
        return Ok(Opened::Stream(Stream { state, route, scheme: Scheme::Passthrough, client }));
    }

    // The backend's protocol is unknown, so none is promised to the client.
    let mut config = state.tls.for_connection(&state.router, listener, local_ip)?;
    config.alpn_protocols.clear();

    let secured = TlsAcceptor::from(Arc::new(config)).accept(socket).await?;
    let client = Transport::Tls(Box::new(secured.into()));
    Ok(Opened::Stream(Stream { state, route, scheme: Scheme::Tls, client }))
}

/// As `stop.cancelled()`, but cheap to poll.
pub(super) async fn cancelled(stop: &CancellationToken) {
    let mut cancelled = pin!(stop.cancelled());
    let mut filter = WakeFilter::default();
    poll_fn(|context| filter.poll(context, |context| cancelled.as_mut().poll(context))).await;
}

async fn serve_http1(stream: ClientStream, service: RequestService, stop: &CancellationToken) {
    let client = service.0.clone();
    let mut connection = http1::Builder::new()
        .header_read_timeout(None)
        // `ClientStream` detects a client that leaves. hyper would allocate 8 KiB per request for that.
        .half_close(true)
        .max_header_size(HEAD_BYTES_MAX)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);

    let result = tokio::select! {
        biased;
        result = &mut connection => result,
        () = client.should_close(stop) => {
            std::pin::Pin::new(&mut connection).graceful_shutdown();
            tokio::select! {
                _ = &mut connection => {}
                () = client.state.outlast(stop, DRAIN_TIMEOUT) => {}
            }
            return;
        }
    };

    let http1::Parts { io, read_buf, service, .. } = connection.into_parts();
    let stream = io.into_inner();
    let tunnel = service.0.tunnel.lock().take();
    match (result, tunnel) {
        (Ok(()), Some(tunnel)) => {
            let received = [&read_buf[..], stream.read_ahead.as_slice()].concat().into();
            tokio::select! {
                () = tunnel.run(stream.transport, received) => {}
                () = client.state.outlast(stop, Duration::ZERO) => {}
            }
        }
        _ if stream.has_head_timed_out() => {
            close(stream.transport, Some(Failure::ClientTimeout)).await
        }
        // hyper has answered a request that it could not parse.
        (Err(error), _) if !error.is_parse() => {}
        _ => close(stream.transport, None).await,
    }
}

/// Sends the response for a failure that hyper does not know of, and discards input until the client closes.
async fn close(mut transport: Transport, failure: Option<Failure>) {
    let linger = async {
        if let Some(failure) = failure {
            let status = failure.status();
            let text = failure_text(failure);
            let response = format!(
                "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: {}\r\n\r\n{text}",
                text.len()
            );
            transport.write_all(response.as_bytes()).await?;
            transport.shutdown().await?;
        }

        while !poll_fn(|context| transport.poll_read_bytes(context)).await?.is_empty() {}
        io::Result::Ok(())
    };
    let _ = timeout(LINGER_TIMEOUT, linger).await;
}
