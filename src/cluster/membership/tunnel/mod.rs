//! Reverse tunnels from nodes to masters.
//!
//! A node opens a TLS connection to the API port with this ALPN protocol and its client certificate. The
//! roles are then reversed: the master is the HTTP/2 client and the node is the server. A node therefore
//! needs no open port or serving certificate, and works behind NAT. Only the certificate determines which
//! node a tunnel belongs to.
//!
//! An ordinary request is one stream. HTTP/2 has no upgrades, so exec and port-forward use a CONNECT to
//! [`KUBELET`] and run HTTP/1.1 inside that stream. A CONNECT to an address opens a TCP connection from
//! the node, usually to a pod. With HTTP/2 flow control, a slow reader stalls only its own stream.
//!
//! Each request has an HTTP/2 connection of its own, in one of the tunnel's `sessions`.

pub(crate) mod claims;
pub mod directory;
pub mod master;
pub mod node;
pub mod registry;
mod sessions;
mod stream;

use std::time::Duration;

/// The ALPN name of the tunnel protocol.
pub(crate) const ALPN: &[u8] = b"clusterd-node/2";
/// The HTTP/2 CONNECT target (`:authority`) that selects the kubelet's streaming server.
pub const KUBELET: &str = "kubelet:10250";
/// The media type of an error Status from the node, as opposed to streamed content.
pub const STATUS_MEDIA_TYPE: &str = "application/vnd.clusterd.status+json";
/// Interval of pings on an idle connection.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The connection is closed if a ping is not acknowledged within this time.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The HTTP/2 flow-control window of a stream.
pub const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// The HTTP/2 flow-control window of the connection. It is large, so that many stalled streams do not
/// block the others.
pub const CONNECTION_WINDOW_BYTES: u32 = 64 * 1024 * 1024;

/// Copies bytes in both directions until the streams close or fail.
pub async fn copy_both_directions(
    mut one: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    mut other: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
) {
    if let Err(error) = tokio::io::copy_bidirectional(&mut one, &mut other).await {
        tracing::debug!(%error, "proxied stream failed");
    }
}
