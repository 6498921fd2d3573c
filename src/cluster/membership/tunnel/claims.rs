//! Passes fencing messages between the processes that use one node's certificate. Such a message, called a
//! claim in the protocol, describes one process. The processes compare the claims themselves, to decide
//! which of them stops (`membership::clones`).
//!
//! A process that is starting has no tunnel yet. It sends its claim on a connection of its own, as a line of
//! JSON, and gets a line with the claims of those that have one. That needs no quorum.

use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use http::Request;
use http_body_util::{BodyExt as _, Limited};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use super::directory::ClusterDirectory;
use super::node::{Credentials, connect_to_master};
use crate::api::authz::node::node_of;
use crate::api::masters::records;
use crate::api::server::Protocol;
use crate::certificates::member;
use crate::client::User;
use crate::interfaces::fan_out::NODE_SERVICE_PREFIX;
use crate::interfaces::node::{Connection, SharedNodeStreams, full_body};
use crate::object::Value;

pub(crate) const ALPN: &[u8] = b"clusterd-claim/1";
/// The node service that takes another process's claim, or null, and returns its own.
pub(crate) const SERVICE: &str = "claim";

const MESSAGE_BYTES_MAX: usize = 16 * 1024;
/// How long a master waits for a node on behalf of a starting process, and that process for the master.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const MASTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Nobody waits for an introduction, so a node has as long as its tunnel stays open without an answer.
const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Presents a starting process's claim to the master at `url`, and returns the claims that answer it.
pub(crate) async fn present(url: &str, credentials: &Credentials, claim: &Value) -> Vec<Value> {
    let exchange = async {
        let tls = credentials()?;
        let mut stream: Connection = Box::new(connect_to_master(url, &tls, &[ALPN]).await?);
        write_line(&mut stream, claim).await?;
        anyhow::Ok(serde_json::from_value::<Vec<Value>>(read_line(&mut stream).await?)?)
    };

    let answer = timeout(MASTER_TIMEOUT, exchange).await.unwrap_or_else(|late| Err(late.into()));
    answer.unwrap_or_else(|error| {
        tracing::debug!(url, "failed to ask a master for clones of this host: {error:#}");
        Vec::new()
    })
}

/// Exchanges the claim behind a node's new tunnel with those behind its earlier ones.
pub(crate) async fn introduce(new: SharedNodeStreams, earlier: Vec<SharedNodeStreams>) {
    let Some(claim) = exchange(&new, &Value::Null, INTRODUCTION_TIMEOUT).await else { return };

    for rival in exchange_with_all(&earlier, &claim, INTRODUCTION_TIMEOUT).await {
        exchange(&new, &rival, INTRODUCTION_TIMEOUT).await;
    }
}

async fn exchange_with_all(
    tunnels: &[SharedNodeStreams],
    claim: &Value,
    patience: Duration,
) -> Vec<Value> {
    let mut exchanges = Vec::new();
    for tunnel in tunnels {
        exchanges.push(exchange(tunnel, claim, patience));
    }
    join_all(exchanges).await.into_iter().flatten().collect()
}

/// Sends `claim` through a tunnel, and returns the claim of the process behind it. `None` is the usual
/// result, because most such tunnels are left over from before a reboot or a change of address.
async fn exchange(tunnel: &SharedNodeStreams, claim: &Value, patience: Duration) -> Option<Value> {
    let request = Request::post(format!("{NODE_SERVICE_PREFIX}{SERVICE}"));
    let request = request.body(full_body(claim.to_string())).ok()?;

    let answer = async {
        let response = tunnel.call("", request).await.ok()?;
        let body = Limited::new(response.into_body(), MESSAGE_BYTES_MAX).collect().await.ok()?;
        serde_json::from_slice::<Value>(&body.to_bytes()).ok()
    };
    timeout(patience, answer).await.ok()?
}

/// The master's end of [`present`].
pub(crate) struct ClaimAcceptor(pub(crate) ClusterDirectory);

impl ClaimAcceptor {
    /// Returns the tunnels of the host that `user` identifies. Only the certificate selects them, so no node
    /// can have another node fenced.
    fn tunnels_of(&self, user: &User) -> Vec<SharedNodeStreams> {
        let ClusterDirectory { store, registry } = &self.0;
        let Some(id) = member::of_user(user) else {
            let node = node_of(user).filter(|name| !name.contains(':'));
            return node.map(|node| registry.connections(node)).unwrap_or_default();
        };

        // A master without a node is registered under its user name.
        let mut tunnels = registry.connections(&user.name);
        if let Some(record) = records::list(store).get(&id) {
            tunnels.extend(registry.connections(&record.name));
        }
        tunnels
    }
}

#[async_trait]
impl Protocol for ClaimAcceptor {
    fn name(&self) -> &'static [u8] {
        ALPN
    }

    async fn serve(&self, user: User, mut stream: Connection, from: SocketAddr) {
        let tunnels = self.tunnels_of(&user);
        let answer = async {
            let claim = read_line(&mut stream).await?;
            let rivals = exchange_with_all(&tunnels, &claim, NODE_TIMEOUT).await;
            write_line(&mut stream, &Value::Array(rivals)).await
        };

        if let Ok(Err(error)) = timeout(MASTER_TIMEOUT, answer).await {
            tracing::debug!(%from, %error, "failed to answer a starting node's question about clones");
        }
    }
}

pub(in crate::cluster::membership) async fn read_line(
    stream: &mut Connection,
) -> std::io::Result<Value> {
    let mut line = String::new();
    BufReader::new(stream.take(MESSAGE_BYTES_MAX as u64)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

pub(in crate::cluster::membership) async fn write_line(
    stream: &mut Connection,
    message: &Value,
) -> std::io::Result<()> {
    let line = format!("{message}\n");
    stream.write_all(line.as_bytes()).await?;
    stream.flush().await
}
