//! The accept loop, TLS handshake and graceful shutdown shared by all listeners.
//!
//! Each connection runs in a supervised task. The loop survives file descriptor exhaustion, and
//! handshakes time out.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use hyper_util::server::graceful::GracefulConnection;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::handover::HANDOVER;
use super::sockets;
use crate::stdx::tasks::retry::Retry;
use crate::stdx::tasks::{RESTART, Tasks};

/// Delay after a failed accept (such as `EMFILE`), to avoid a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout of a client's TLS handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The connections in [`serve_until_shutdown`].
static HTTP_CONNECTIONS: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// Waits until every connection in [`serve_until_shutdown`] has closed.
pub(crate) async fn wait_for_http_connections() {
    HTTP_CONNECTIONS.close();
    HTTP_CONNECTIONS.wait().await;
}

/// Accepts connections and serves each in its own task, until the task group shuts down. `name`
/// identifies the listener in logs. An IPv4 peer of an IPv6 socket is reported with its IPv4 address.
pub fn accept<F, Fut>(
    name: &'static str,
    socket: impl Into<Arc<TcpListener>>,
    tasks: &Tasks,
    serve: F,
) where
    F: Fn(TcpStream, SocketAddr) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = ()> + Send + 'static,
{
    accept_until(&HANDOVER.announced, name, socket.into(), tasks, serve);
}

/// Like [`accept`], but goes on after a handover has been announced. `serve` must track those connections.
pub(crate) fn accept_late<F, Fut>(name: &'static str, socket: TcpListener, tasks: &Tasks, serve: F)
where
    F: Fn(TcpStream, SocketAddr) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = ()> + Send + 'static,
{
    accept_until(&HANDOVER.closed, name, Arc::new(socket), tasks, serve);
}

fn accept_until<F, Fut>(
    end: &'static CancellationToken,
    name: &'static str,
    socket: Arc<TcpListener>,
    tasks: &Tasks,
    serve: F,
) where
    F: Fn(TcpStream, SocketAddr) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = ()> + Send + 'static,
{
    let serve = Arc::new(serve);
    let connections = tasks.child();

    tasks.spawn(name, RESTART, move |stop| {
        let socket = socket.clone();
        let serve = serve.clone();
        let connections = connections.clone();

        async move {
            let accepting = HANDOVER.unanswered.token();
            let kept_ipv4 = sockets::kept_ipv4_of(&socket)?;
            let mut retry = Retry::every(ACCEPT_RETRY_DELAY);
            loop {
                let accepted = tokio::select! {
                    accepted = sockets::accept_from_either(&socket, kept_ipv4.as_ref()) => accepted,
                    () = stop.cancelled() => return Ok(()),
                    () = end.cancelled() => break,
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

            drop(accepting);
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
    match timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => return Some(stream),
        Ok(Err(error)) => tracing::debug!(%peer, listener = name, %error, "TLS handshake failed"),
        Err(_) => tracing::debug!(%peer, listener = name, "TLS handshake timed out"),
    }
    None
}

/// Drives an HTTP connection to completion. Once `stop` is cancelled, it finishes in-flight requests and
/// closes.
pub(crate) async fn serve_until_shutdown<C: GracefulConnection>(
    connection: C,
    stop: &CancellationToken,
) -> Result<(), C::Error> {
    let _open = HTTP_CONNECTIONS.token();
    tokio::pin!(connection);
    tokio::select! {
        // A request that has arrived must be read first, or the connection would be closed as idle.
        biased;
        result = connection.as_mut() => result,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    }
}
