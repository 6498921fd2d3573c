//! The accept loop, TLS handshake and graceful shutdown shared by all listeners.
//!
//! Each connection runs in a supervised task. The loop survives file descriptor exhaustion, and
//! handshakes time out.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use hyper_util::server::graceful::GracefulConnection;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::retry::Retry;
use super::tasks::{RESTART, Tasks};

/// Delay after a failed accept (such as `EMFILE`), to avoid a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout of a client's TLS handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Cancelled when new connections are left in the backlog for the next process.
static HANDOVER: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);
/// The connections in [`serve_until_shutdown`].
static HTTP_CONNECTIONS: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// Makes all loops of [`accept`] stop accepting for good, because another process will.
pub(crate) fn begin_handover() {
    HANDOVER.cancel();
}

/// Whether clients should make their next request on a new connection.
pub(crate) fn is_handing_over() -> bool {
    HANDOVER.is_cancelled()
}

/// Waits until every connection in [`serve_until_shutdown`] has closed.
pub(crate) async fn wait_for_http_connections() {
    HTTP_CONNECTIONS.close();
    HTTP_CONNECTIONS.wait().await;
}

/// Accepts connections and serves each in its own task, until the task group shuts down. `name`
/// identifies the listener in logs.
pub fn accept<F, Fut>(
    name: &'static str,
    socket: impl Into<Arc<TcpListener>>,
    tasks: &Tasks,
    serve: F,
) where
    F: Fn(TcpStream, SocketAddr) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = ()> + Send + 'static,
{
    let socket = socket.into();
    let serve = Arc::new(serve);
    let connections = tasks.child();

    tasks.spawn(name, RESTART, move |stop| {
        let socket = socket.clone();
        let serve = serve.clone();
        let connections = connections.clone();

        async move {
            let mut retry = Retry::every(ACCEPT_RETRY_DELAY);
            loop {
                let accepted = tokio::select! {
                    accepted = socket.accept() => accepted,
                    () = stop.cancelled() => return Ok(()),
                    () = HANDOVER.cancelled() => break,
                };

                match accepted {
                    Ok((stream, peer)) => {
                        let _ = stream.set_nodelay(true);
                        connections.spawn_once(name, serve(stream, peer));
                    }
                    Err(error) => {
                        tracing::warn!(listener = name, %error, "failed to accept connection");
                        retry.sleep().await;
                    }
                }
            }

            stop.cancelled().await;
            Ok(())
        }
    });
}

/// Performs the server side of a TLS handshake. Logs a failure or timeout and returns `None`.
pub async fn handshake(
    name: &str,
    acceptor: &TlsAcceptor,
    stream: TcpStream,
    peer: SocketAddr,
) -> Option<TlsStream<TcpStream>> {
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => return Some(stream),
        Ok(Err(error)) => tracing::debug!(%peer, listener = name, %error, "TLS handshake failed"),
        Err(_) => tracing::debug!(%peer, listener = name, "TLS handshake timed out"),
    }
    None
}

/// Drives an HTTP connection to completion. Once `stop` is cancelled, it finishes in-flight requests and
/// closes.
pub async fn serve_until_shutdown<C: GracefulConnection>(
    connection: C,
    stop: &CancellationToken,
) -> Result<(), C::Error> {
    let _open = HTTP_CONNECTIONS.token();
    tokio::pin!(connection);
    tokio::select! {
        result = connection.as_mut() => result,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    }
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use serve_until_shutdown as speak;
