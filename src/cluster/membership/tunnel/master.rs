//! The master's end of the tunnels: an HTTP/2 client on each connection that a node opens.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};

use super::claims;
use super::registry::NodeRegistry;
use super::sessions::Sessions;
use super::stream::NodeStream;
use super::{
    ALPN, CONNECTION_WINDOW_BYTES, KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT, KUBELET,
    STATUS_MEDIA_TYPE, STREAM_WINDOW_BYTES,
};
use crate::api::authz::node::node_of;
use crate::api::server::Protocol;
use crate::certificates::member;
use crate::client::User;
use crate::client::http::status_from_response;
use crate::interfaces::node::{Connection, NodeBody, NodeStreams, full_body};
use crate::object::oldest_release::TooOld;
use crate::object::status::{Result, Status};
use crate::stdx::net::relay::relay;
use crate::stdx::tasks::Tasks;

/// Maximum size of the body of a node's error response.
const ERROR_BYTES_MAX: usize = 1024 * 1024;
/// Where a node serves its clock. With the body `null`, the request changes nothing.
const CLOCK_PATH: &str = "/clusterd/v1/node/clock/v1/measure";

/// Accepts tunnel connections from nodes.
pub struct TunnelAcceptor {
    nodes: Arc<NodeRegistry>,
    tasks: Tasks,
}

impl TunnelAcceptor {
    /// Creates the tunnel handler, which registers each connected node in `nodes`.
    pub fn new(nodes: Arc<NodeRegistry>, tasks: Tasks) -> Self {
        Self { nodes, tasks }
    }

    /// A node's second tunnel may come from a copy of its machine.
    fn introduce_tunnels(&self, node: &str) {
        let mut earlier = self.nodes.connections(node);
        let Some(newest) = earlier.pop().filter(|_| !earlier.is_empty()) else { return };

        let stop = self.tasks.stop_token();
        self.tasks.spawn_once("introduction of tunnels", async move {
            stop.run_until_cancelled(claims::introduce(newest, earlier)).await;
        });
    }
}

/// A future that passes requests to the connection, until it closes or all senders are dropped.
type Dispatcher = BoxFuture<'static, hyper::Result<()>>;

fn start_http2(
    stream: Connection,
) -> BoxFuture<'static, hyper::Result<(http2::SendRequest<NodeBody>, Dispatcher)>> {
    let handshake = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .handshake(TokioIo::new(stream));
    handshake.map(|result| result.map(|(sender, dispatcher)| (sender, dispatcher.boxed()))).boxed()
}

#[async_trait]
impl Protocol for TunnelAcceptor {
    fn name(&self) -> &'static [u8] {
        ALPN
    }

    async fn serve(&self, user: User, stream: Connection, from: SocketAddr) {
        // A master without a node is registered under its user name, which is not a valid node name.
        let master = member::of_user(&user).map(|_| user.name.as_str());
        let node = node_of(&user).filter(|name| !name.is_empty() && !name.contains(':'));
        let Some(node) = node.or(master).map(str::to_owned) else {
            return tracing::warn!(%from, user = %user.name, "rejected tunnel without a node certificate");
        };
        let is_node = master.is_none();
        drop(user);
        let node = node.as_str();

        let sessions = Arc::<Sessions>::default();
        let remote =
            Arc::new(TunnelledNode { sessions: sessions.clone(), tasks: self.tasks.clone() });
        let mut connection = async move { sessions.run(stream, None).await }.boxed();
        let stop = self.tasks.stop_token();

        // The release of a master without a node is checked when it connects as a Raft peer.
        if is_node {
            let checked = tokio::select! {
                checked = Box::pin(remote.check_release()) => checked,
                _ = &mut connection => return,
                () = stop.cancelled() => return,
            };
            if let Err(refusal) = checked {
                return refusal.warn(node);
            }
        }

        let id = self.nodes.register(node, remote);
        self.nodes.set_address(node, from.ip());
        tracing::info!(node, %from, "tunnel from node established");
        self.introduce_tunnels(node);

        tokio::select! {
            end = connection => match end {
                Ok(()) => tracing::info!(node, "tunnel from node closed"),
                Err(error) => tracing::info!(node, %error, "tunnel from node closed"),
            },
            () = stop.cancelled() => {}
        }
        self.nodes.unregister(node, id);
    }
}

/// A node reached through a tunnel.
struct TunnelledNode {
    sessions: Arc<Sessions>,
    tasks: Tasks,
}

/// Why a CONNECT stream to a node could not be opened.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("{to}: {source}")]
    InvalidTarget { to: String, source: http::uri::InvalidUri },
    #[error("{0}")]
    Send(anyhow::Error),
    #[error(transparent)]
    Upgrade(#[from] hyper::Error),
    /// The node's own explanation.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    UnreadableRefusal(Box<dyn std::error::Error + Send + Sync>),
}

fn connection_failed(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the connection to the node failed: {error}"))
}

/// Whether the body of a node's response is a [`Status`].
fn is_error_status(response: &Response<Incoming>) -> bool {
    response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == STATUS_MEDIA_TYPE)
}

/// Removes hop-by-hop headers, which HTTP/2 does not allow.
fn remove_hop_by_hop_headers(headers: &mut HeaderMap) {
    for name in [header::CONNECTION, header::HOST, header::TRANSFER_ENCODING, header::UPGRADE] {
        headers.remove(name);
    }
    for name in ["keep-alive", "proxy-connection"] {
        headers.remove(name);
    }
}

impl TunnelledNode {
    /// Fails if the node is too old. A tunnel does not name the node's release, but each node since 0.4.0
    /// serves its clock before it opens a tunnel, and an older one answers that request with an error.
    async fn check_release(&self) -> std::result::Result<(), TooOld> {
        let mut request = Request::new(full_body("null"));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(CLOCK_PATH);

        match self.send(request).await {
            Ok(response) if is_error_status(&response) => Err(TooOld { release: None }),
            // A failed connection says nothing about the release, and its tunnel ends by itself.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Sends a request in a session of its own.
    async fn exchange(&self, request: Request<NodeBody>) -> anyhow::Result<Response<Incoming>> {
        let (mut sender, dispatcher) = start_http2(Box::new(self.sessions.open()?)).await?;
        // Without its sender, the connection ends with the request's stream.
        let response = async move { sender.send_request(request).await };
        Ok(tokio::join!(biased; response, dispatcher).0?)
    }

    async fn open_connect_stream(&self, to: &str) -> std::result::Result<Connection, ConnectError> {
        let mut request = Request::new(full_body(""));
        *request.method_mut() = Method::CONNECT;
        *request.uri_mut() = to
            .parse()
            .map_err(|source| ConnectError::InvalidTarget { to: to.to_owned(), source })?;

        let mut response = self.exchange(request).await.map_err(ConnectError::Send)?;
        if response.status().is_success() {
            let stream = hyper::upgrade::on(&mut response).await?;
            return Ok(Box::new(NodeStream::new(TokioIo::new(stream))));
        }

        let body = Limited::new(response.into_body(), ERROR_BYTES_MAX).collect().await;
        let body = body.map_err(ConnectError::UnreadableRefusal)?.to_bytes();
        Err(ConnectError::Refused(String::from_utf8_lossy(&body).into_owned()))
    }

    async fn send(&self, request: Request<NodeBody>) -> Result<Response<Incoming>> {
        let (mut parts, body) = request.into_parts();
        remove_hop_by_hop_headers(&mut parts.headers);
        let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
        let uri: Uri = format!("http://{KUBELET}{path}").parse().map_err(Status::internal)?;

        let mut outgoing = Request::new(body);
        *outgoing.method_mut() = parts.method;
        *outgoing.uri_mut() = uri;
        *outgoing.headers_mut() = parts.headers;
        self.exchange(outgoing).await.map_err(connection_failed)
    }

    /// Sends the request as HTTP/1.1 inside a CONNECT stream, so that it can be upgraded.
    async fn send_upgrade(&self, mut request: Request<NodeBody>) -> Result<Response<Incoming>> {
        let client = request.extensions_mut().remove::<OnUpgrade>();
        let stream = self.open_connect_stream(KUBELET).await.map_err(connection_failed)?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(connection_failed)?;

        self.tasks.spawn_once("node stream", async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "stream to node failed");
            }
        });

        let (parts, body) = request.into_parts();
        let mut outgoing = Request::new(body);
        *outgoing.method_mut() = parts.method;
        *outgoing.uri_mut() = parts.uri;
        *outgoing.headers_mut() = parts.headers;
        let host = header::HeaderValue::from_static(KUBELET);
        outgoing.headers_mut().insert(header::HOST, host);

        let mut response = sender.send_request(outgoing).await.map_err(connection_failed)?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && let Some(client) = client
        {
            let node = hyper::upgrade::on(&mut response);
            self.tasks.spawn_once("upgraded node stream", async move {
                let (Ok(client), Ok(node)) = tokio::join!(client, node) else { return };
                relay(TokioIo::new(client), TokioIo::new(node)).await;
            });
        }
        Ok(response)
    }
}

#[async_trait]
impl NodeStreams for TunnelledNode {
    async fn call(&self, _node: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        let response = match request.headers().contains_key(header::UPGRADE) {
            true => self.send_upgrade(request).await?,
            false => self.send(request).await?,
        };

        if is_error_status(&response) {
            let code = response.status().as_u16();
            let body = Limited::new(response.into_body(), ERROR_BYTES_MAX).collect().await;
            return Err(status_from_response(code, &body.map_err(connection_failed)?.to_bytes()));
        }
        Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()))
    }

    async fn connect(&self, _node: &str, to: SocketAddr) -> io::Result<Connection> {
        self.open_connect_stream(&to.to_string()).await.map_err(io::Error::other)
    }
}
