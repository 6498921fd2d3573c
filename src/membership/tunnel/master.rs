//! The master's end of the tunnels: an HTTP/2 client on each connection that a node opens.

use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};

use super::registry::Nodes;
use super::{
    ALPN, CONNECTION_WINDOW_BYTES, KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT, KUBELET, REFUSAL,
    STREAM_WINDOW_BYTES, join,
};
use crate::api::authz::node::node_of;
use crate::api::server::Protocol;
use crate::client::User;
use crate::client::http::failure;
use crate::client::node::{Connection, NodeBody, NodeStreams, full_body};
use crate::object::status::{Result, Status};
use crate::stdx::tasks::Tasks;

/// Largest refusal that is read, in bytes.
const REFUSAL_BYTES_MAX: usize = 1024 * 1024;

/// Takes the agents' connections.
pub struct Tunnels {
    nodes: Arc<Nodes>,
    tasks: Tasks,
}

impl Tunnels {
    /// Makes known to `nodes` who is connected.
    pub fn new(nodes: Arc<Nodes>, tasks: Tasks) -> Self {
        Self { nodes, tasks }
    }
}

#[async_trait]
impl Protocol for Tunnels {
    fn name(&self) -> &'static [u8] {
        ALPN
    }

    async fn serve(&self, user: User, stream: Connection, from: SocketAddr) {
        let Some(node) = node_of(&user).filter(|name| !name.is_empty()) else {
            return tracing::warn!(%from, user = %user.name, "a tunnel is refused: no node");
        };
        let shaken = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(TokioIo::new(stream))
            .await;
        let (requests, connection) = match shaken {
            Ok(shaken) => shaken,
            Err(error) => return tracing::debug!(node, %from, "no tunnel: {error}"),
        };
        let remote = Arc::new(Remote { requests, tasks: self.tasks.clone() });
        let ticket = self.nodes.join(node, remote);
        tracing::info!(node, %from, "the node's tunnel stands");
        let stop = self.tasks.stop_token();
        tokio::select! {
            end = connection => match end {
                Ok(()) => tracing::info!(node, "the node's tunnel has ended"),
                Err(error) => tracing::warn!(node, "the node's tunnel has ended: {error}"),
            },
            () = stop.cancelled() => {}
        }
        self.nodes.leave(node, ticket);
    }
}

/// A node at the other end of a tunnel.
struct Remote {
    requests: http2::SendRequest<NodeBody>,
    tasks: Tasks,
}

fn gone(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the connection to the node failed: {error}"))
}

/// Headers that belong to one connection and mean nothing in HTTP/2.
fn without_hops(headers: &mut HeaderMap) {
    for name in [header::CONNECTION, header::HOST, header::TRANSFER_ENCODING, header::UPGRADE] {
        headers.remove(name);
    }
    for name in ["keep-alive", "proxy-connection"] {
        headers.remove(name);
    }
}

impl Remote {
    async fn open(&self, to: &str) -> std::result::Result<Upgraded, String> {
        let mut request = Request::new(full_body(""));
        *request.method_mut() = Method::CONNECT;
        *request.uri_mut() = to.parse().map_err(|error| format!("{to}: {error}"))?;
        let sent = self.requests.clone().send_request(request).await;
        let mut answer = sent.map_err(|error| error.to_string())?;
        if answer.status().is_success() {
            return hyper::upgrade::on(&mut answer).await.map_err(|error| error.to_string());
        }
        let body = Limited::new(answer.into_body(), REFUSAL_BYTES_MAX).collect().await;
        let text = body.map(|body| String::from_utf8_lossy(&body.to_bytes()).into_owned());
        Err(text.unwrap_or_else(|error| error.to_string()))
    }

    async fn plain(&self, request: Request<NodeBody>) -> Result<Response<Incoming>> {
        let (mut parts, body) = request.into_parts();
        without_hops(&mut parts.headers);
        let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
        let uri: Uri = format!("http://{KUBELET}{path}").parse().map_err(Status::internal)?;
        let mut outgoing = Request::new(body);
        *outgoing.method_mut() = parts.method;
        *outgoing.uri_mut() = uri;
        *outgoing.headers_mut() = parts.headers;
        self.requests.clone().send_request(outgoing).await.map_err(gone)
    }

    /// Speaks HTTP/1.1 through a stream of its own, so that the connection can be upgraded.
    async fn upgrading(&self, mut request: Request<NodeBody>) -> Result<Response<Incoming>> {
        let client = request.extensions_mut().remove::<OnUpgrade>();
        let stream = self.open(KUBELET).await.map_err(gone)?;
        let (mut sender, connection) = http1::handshake(stream).await.map_err(gone)?;
        self.tasks.spawn_once("node stream", async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!("stream to a node: {error}");
            }
        });
        let (parts, body) = request.into_parts();
        let mut outgoing = Request::new(body);
        *outgoing.method_mut() = parts.method;
        *outgoing.uri_mut() = parts.uri;
        *outgoing.headers_mut() = parts.headers;
        let host = header::HeaderValue::from_static(KUBELET);
        outgoing.headers_mut().insert(header::HOST, host);
        let mut answer = sender.send_request(outgoing).await.map_err(gone)?;
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS
            && let Some(client) = client
        {
            let node = hyper::upgrade::on(&mut answer);
            self.tasks.spawn_once("upgraded node stream", async move {
                let (Ok(client), Ok(node)) = tokio::join!(client, node) else { return };
                join(TokioIo::new(client), TokioIo::new(node)).await;
            });
        }
        Ok(answer)
    }
}

#[async_trait]
impl NodeStreams for Remote {
    async fn call(&self, _node: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        let answer = match request.headers().contains_key(header::UPGRADE) {
            true => self.upgrading(request).await?,
            false => self.plain(request).await?,
        };
        let kind = answer.headers().get(header::CONTENT_TYPE);
        if kind.is_some_and(|kind| kind == REFUSAL) {
            let code = answer.status().as_u16();
            let body = Limited::new(answer.into_body(), REFUSAL_BYTES_MAX).collect().await;
            return Err(failure(code, &body.map_err(gone)?.to_bytes()));
        }
        Ok(answer.map(|body| body.map_err(std::io::Error::other).boxed_unsync()))
    }

    async fn connect(&self, _node: &str, to: SocketAddr) -> std::io::Result<Connection> {
        let stream = self.open(&to.to_string()).await.map_err(std::io::Error::other)?;
        Ok(Box::new(TokioIo::new(stream)))
    }
}
