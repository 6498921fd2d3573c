//! The master's end of the agents' tunnels.
//!
//! An agent opens a TLS connection to the API's port, names this protocol and shows its
//! certificate; then the roles turn round: the master speaks as HTTP/2 client, the agent answers as
//! server. Why: a node needs no open port and no certificate of its own as a server, and works from
//! behind any NAT. Whose node it is, the certificate says and nothing else.
//!
//! A plain request is a stream. What upgrades (exec, port-forward) cannot be said in HTTP/2, so it
//! travels as CONNECT to [`KUBELET`]: a stream of bytes on which the HTTP/1.1 request with its
//! upgrade is spoken as ever. CONNECT to an address reaches what the node can reach, a pod above
//! all. Flow control is HTTP/2's own: who does not read, slows only his own stream.

pub mod master;
pub mod node;
pub mod registry;

use std::time::Duration;

/// The protocol's name in the TLS handshake.
pub const ALPN: &[u8] = b"clusterd-node/1";
/// What a CONNECT names to reach the node's streaming server.
pub const KUBELET: &str = "kubelet:10250";
/// The media type of an answer that is a refusal of the node's own, and not what it streams.
pub const REFUSAL: &str = "application/vnd.clusterd.status+json";
/// Either side asks a silent connection for a sign of life this often …
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// … and gives it up after this time without one.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes that a stream may be ahead of its reader.
pub const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// Bytes that all streams together may be ahead: room for many that are not read, so that these
/// do not stop the others.
pub const CONNECTION_WINDOW_BYTES: u32 = 64 * 1024 * 1024;
/// Passes bytes both ways until one side has ended.
pub async fn join(
    mut one: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    mut other: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
) {
    if let Err(error) = tokio::io::copy_bidirectional(&mut one, &mut other).await {
        tracing::debug!("a joined stream has ended: {error}");
    }
}
