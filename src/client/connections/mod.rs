//! A connection pool that fails over between the API servers of a cluster.
//!
//! - Reads are hedged: if a server fails or is slow, the next one is tried as well, and the first usable
//!   response wins. A dead master therefore costs at most a second. A server that was skipped gets a
//!   health check: its streams continue if it is only slow, and are closed (to be resumed elsewhere) if
//!   it hangs.
//! - Writes and upgrades (an exec runs a command) go to one server. They are retried only if they were
//!   certainly not executed: the request was never sent, or the server responded with 503 and
//!   `Retry-After`, as in client-go.
//! - A write whose response is lost fails with 504. The caller must find out what happened: controllers
//!   re-read the state and write again, and `ctl` tells the user.
//!
//! A node's requests and watches share one HTTP/2 connection, and so do the logs of a stack. Upgrades and
//! other clients use HTTP/1.1.
//!
//! Responses from a superseded master are ignored. After a restore or a quorum-loss recovery, the old
//! masters may come back and serve stale data with valid certificates, and a node that trusted them would
//! stop its pods. They are detected by their revision, which the recovered cluster jumps far ahead of.

mod sender;

use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use parking_lot::{Mutex, RwLock};
use tokio_rustls::TlsConnector;

pub(super) use self::sender::StreamSlot;
use self::sender::{HTTP2, STREAM_WINDOW_BYTES, Sender};
use super::error::{ConnectError, ServerError, transport_error};
use super::servers::{Server, Servers, fail_with_host, run_hedged_attempts};
use crate::object::status::{Result, Status};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::thread_safety::prove_send_and_sync;

/// Maximum number of idle connections in the pool.
const IDLE_CONNECTIONS_MAX: usize = 64;
/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a connection before also trying the next server.
const CONNECT_HEDGE_DELAY: Duration = Duration::from_millis(500);
/// How long to wait for the response to a read before also trying the next server.
const READ_HEDGE_DELAY: Duration = Duration::from_secs(1);
/// Interval between health checks of a server that has a pending write, or that still has open streams
/// although it is no longer preferred.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of a health check.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How much the responses that a command reads together may hold in memory while they wait.
const SHARED_WINDOW_BYTES: usize = 16 << 20;

/// The response header in which an API server reports its current revision.
pub const REVISION: &str = "clusterd-revision";
/// An ALPN name that agents offer beside HTTP and that no server selects. It tells a master before the
/// handshake that a node is connecting, so that users do not wait behind thousands of them.
pub(crate) const AGENT_ALPN: &[u8] = b"clusterd-agent";
/// A master whose revision is this far behind the highest revision seen is superseded: it predates a
/// restore or quorum-loss recovery. Masters of one cluster never diverge this much, and a recovery
/// advances the revision by at least twice as much.
const SUPERSEDED_REVISION_GAP: u64 = 500_000_000;

type HttpResponse = Response<Incoming>;

/// What a client shows to a server.
///
/// A connection keeps the credentials that it was opened with. Otherwise, while a token replaces a
/// certificate or the reverse, a request could be sent with neither, and be taken as anonymous.
pub(super) struct Credentials {
    /// The TLS configuration, with the client's certificate if it has one.
    pub tls: TlsConnector,
    /// The value of the `Authorization` header, if the client has a token.
    pub authorization: Option<HeaderValue>,
}

/// A pooled connection, with the credentials that it was opened with.
struct PooledConnection {
    server: Arc<Server>,
    sender: Sender,
    credentials: Arc<Credentials>,
}

impl PooledConnection {
    /// Returns another handle to the same connection, if it is HTTP/2.
    fn share(&self) -> Option<Self> {
        Some(Self {
            server: self.server.clone(),
            sender: self.sender.share()?,
            credentials: self.credentials.clone(),
        })
    }
}

/// Why an attempt on one server failed.
enum AttemptError {
    /// No usable response was received.
    Transport(ServerError),
    /// The server responded with 503 or 504.
    Unavailable(HttpResponse),
}

/// Returns the first 503 or 504 response, or else a transport error that lists all failures.
fn result_from_failures(failures: Vec<AttemptError>) -> Result<HttpResponse> {
    let mut messages = Vec::new();
    for failure in failures {
        match failure {
            // A server's own error is more informative than the connection errors of the others.
            AttemptError::Unavailable(response) => return Ok(response),
            AttemptError::Transport(error) => messages.push(error.to_string()),
        }
    }
    Err(transport_error(messages.join("; ")))
}

/// Returns whether a request is safe to send twice. Proxied GETs are not, because the application behind
/// the proxy may have side effects.
fn is_safe_to_resend(request: &Request<Full<Bytes>>) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
        && !request.headers().contains_key(header::UPGRADE)
        && !request.uri().path().contains("/proxy/")
}

fn is_unavailable(response: &HttpResponse) -> bool {
    matches!(response.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT)
}

/// Returns whether the server rejected the request without executing it, and asked for a retry.
fn is_safe_to_retry(response: &HttpResponse) -> bool {
    response.status() == StatusCode::SERVICE_UNAVAILABLE
        && response.headers().contains_key(header::RETRY_AFTER)
}

/// Connections to the API servers of one cluster, authenticated as one user.
pub(super) struct Connections {
    pub servers: Servers,
    /// The headers added to every request. `Host` is not among them, because it depends on the server.
    headers: HeaderMap,
    /// The credentials of new connections.
    credentials: RwLock<Arc<Credentials>>,
    /// HTTP/1.1 connections without a request, and HTTP/2 connections, which stay here while in use.
    idle: Mutex<Vec<PooledConnection>>,
    offers_http2: AtomicBool,
    /// Whether HTTP/2 connections offer [`AGENT_ALPN`].
    is_agent: AtomicBool,
    /// How far a server may send each response ahead of its reader, on later HTTP/2 connections.
    stream_window_bytes: AtomicU32,
    /// The highest revision that any server has reported.
    max_revision: AtomicU64,
    /// Ensures that the warning about a stale, pre-restore master is logged only once.
    warned: Once,
    tasks: Tasks,
}

prove_send_and_sync! {
    Connections: servers, headers, credentials, idle, offers_http2, is_agent, stream_window_bytes,
    max_revision, warned, tasks,
}

impl Connections {
    /// Creates an empty pool. Connections are opened on demand.
    pub fn new(
        servers: Servers,
        headers: HeaderMap,
        credentials: Credentials,
        tasks: Tasks,
    ) -> Self {
        Self {
            servers,
            headers,
            credentials: RwLock::new(Arc::new(credentials)),
            idle: Mutex::default(),
            offers_http2: AtomicBool::new(false),
            is_agent: AtomicBool::new(false),
            stream_window_bytes: AtomicU32::new(STREAM_WINDOW_BYTES),
            max_revision: AtomicU64::new(0),
            warned: Once::new(),
            tasks,
        }
    }

    /// Makes later connections use HTTP/2 if the server supports it.
    pub fn offer_http2(&self) {
        self.is_agent.store(true, Ordering::Relaxed);
        self.offers_http2.store(true, Ordering::Relaxed);
    }

    /// Like [`Self::offer_http2`], for a user's command that reads `count` large responses together.
    pub fn share_between(&self, count: usize) {
        let share = SHARED_WINDOW_BYTES / count.max(1);
        let window = (share as u32).clamp(STREAM_WINDOW_BYTES / 16, STREAM_WINDOW_BYTES);
        self.stream_window_bytes.store(window, Ordering::Relaxed);
        self.offers_http2.store(true, Ordering::Relaxed);
    }

    /// Returns the credentials of new connections.
    pub fn credentials(&self) -> Arc<Credentials> {
        self.credentials.read().clone()
    }

    /// Switches new connections to `credentials`. Existing ones are closed after their current request,
    /// because the old credentials will expire.
    pub fn set_credentials(&self, credentials: Credentials) {
        *self.credentials.write() = Arc::new(credentials);
        self.idle.lock().clear();
    }

    /// Sends a request and returns the response without reading its body. The URI is a path and query.
    pub async fn send(self: &Arc<Self>, request: Request<Full<Bytes>>) -> Result<HttpResponse> {
        tracing::debug!("{} {}", request.method(), request.uri());
        match is_safe_to_resend(&request) {
            true => self.send_read_request(&request).await,
            false => self.send_write_request(&request).await,
        }
    }

    async fn send_read_request(
        self: &Arc<Self>,
        request: &Request<Full<Bytes>>,
    ) -> Result<HttpResponse> {
        let attempt =
            run_hedged_attempts(self.servers.all(), READ_HEDGE_DELAY, |server| async move {
                let response = self
                    .send_read_to_server(&server, request)
                    .await
                    .map_err(AttemptError::Transport)?;

                match is_unavailable(&response) {
                    true => Err(AttemptError::Unavailable(response)),
                    false if self.is_superseded(&server, &response) => {
                        Err(AttemptError::Transport(ServerError::new(
                            &server,
                            ConnectError::Superseded,
                        )))
                    }
                    false => Ok((server, response)),
                }
            });

        match attempt.await {
            Ok((server, response)) => {
                self.prefer_server(&server);
                Ok(response)
            }
            Err(failures) => result_from_failures(failures),
        }
    }

    /// Sends a read to one server, on an idle connection or a new one.
    async fn send_read_to_server(
        &self,
        server: &Arc<Server>,
        request: &Request<Full<Bytes>>,
    ) -> std::result::Result<HttpResponse, ServerError> {
        loop {
            let (mut pooled, is_new) = self.take_or_connect(server, request).await?;
            match pooled.sender.send(self.request_on(&pooled, request)).await {
                Ok(response) => {
                    self.return_to_pool(pooled);
                    return Ok(response);
                }
                Err(error) => {
                    self.remove_from_pool(&pooled);
                    // The server may have closed an idle connection, which does not mean that it is down.
                    if is_new {
                        return Err(ServerError::new(server, error.into_error()));
                    }
                }
            }
        }
    }

    async fn send_write_request(
        self: &Arc<Self>,
        request: &Request<Full<Bytes>>,
    ) -> Result<HttpResponse> {
        let mut candidates = self.servers.all();
        let mut failures = Vec::new();

        while !candidates.is_empty() {
            let opened =
                run_hedged_attempts(candidates.clone(), CONNECT_HEDGE_DELAY, |server| async move {
                    self.take_or_connect(&server, request).await
                });
            let (mut pooled, is_new) = match opened.await {
                Ok(opened) => opened,
                Err(errors) => {
                    failures.extend(errors.into_iter().map(AttemptError::Transport));
                    return result_from_failures(failures);
                }
            };

            let server = pooled.server.clone();
            let _guard = server.monitor_guard();
            let sending = pooled.sender.send(self.request_on(&pooled, request));
            let sent = self.wait_while_healthy(&server, sending).await;
            if sent.is_err() {
                self.remove_from_pool(&pooled);
            }

            match sent {
                // Even if a stale, pre-restore master executed the write, the current cluster did not.
                Ok(response)
                    if !is_unavailable(&response) && self.is_superseded(&server, &response) =>
                {
                    self.servers.demote(&server);
                    failures.push(AttemptError::Transport(ServerError::new(
                        &server,
                        ConnectError::Superseded,
                    )));
                }
                Ok(response) => {
                    self.return_to_pool(pooled);
                    if !is_unavailable(&response) {
                        self.prefer_server(&server);
                        return Ok(response);
                    }

                    self.servers.demote(&server);
                    if !is_safe_to_retry(&response) {
                        return Ok(response);
                    }
                    failures.push(AttemptError::Unavailable(response));
                }
                // The idle connection was closed before the request was sent, so retry the same server.
                Err(error) if error.message().is_some() && !is_new => continue,
                Err(error) if error.message().is_some() => {
                    failures.push(AttemptError::Transport(ServerError::new(
                        &server,
                        error.into_error(),
                    )));
                }
                Err(error) => {
                    return Err(unknown_outcome_error(&ServerError::new(
                        &server,
                        error.into_error(),
                    )));
                }
            }

            candidates.retain(|other| !Arc::ptr_eq(other, &server));
        }

        result_from_failures(failures)
    }

    /// Waits for an in-flight request to complete, and health-checks its server meanwhile. The checks are
    /// skipped if there is no other server to fail over to.
    async fn wait_while_healthy<T>(
        &self,
        server: &Arc<Server>,
        sending: impl Future<Output = T>,
    ) -> T {
        tokio::pin!(sending);
        loop {
            let has_others = self.servers.all().len() > 1;
            tokio::select! {
                result = &mut sending => return result,
                // Closing an unhealthy server's connections also fails the in-flight request.
                () = tokio::time::sleep(HEALTH_CHECK_INTERVAL), if has_others => {
                    self.disconnect_if_unhealthy(server).await;
                }
            }
        }
    }

    /// Records the revision that a response reports, and returns whether it is so far behind that the
    /// server must predate a restore or quorum-loss recovery.
    fn is_superseded(&self, server: &Server, response: &HttpResponse) -> bool {
        let value = response.headers().get(REVISION).and_then(|value| value.to_str().ok());
        let Some(revision) = value.and_then(|value| value.parse::<u64>().ok()) else {
            return false;
        };

        let max_revision = self.max_revision.fetch_max(revision, Ordering::Relaxed);
        let superseded = max_revision.saturating_sub(revision) > SUPERSEDED_REVISION_GAP;
        if superseded {
            // Callers that retry until a master is reachable do not log errors, so log this one here,
            // once.
            self.warned.call_once(|| {
                let error = ConnectError::Superseded;
                let server = server.url.as_str();
                tracing::warn!(server, %error, "ignoring responses from an API server");
            });
        }
        superseded
    }

    /// Makes `server` the first one to try, and starts background health checks of the other servers that
    /// still have open connections.
    fn prefer_server(self: &Arc<Self>, server: &Arc<Server>) {
        for (other, guard) in self.servers.prefer(server) {
            let this = self.clone();
            let stop = self.tasks.stop_token();
            self.tasks.spawn_once("API server health check", async move {
                stop.run_until_cancelled(this.monitor_previous_server(&other)).await;
                drop(guard);
            });
        }
    }

    /// Health-checks a server that the client has failed over from, and closes its connections if it is
    /// unhealthy.
    async fn monitor_previous_server(&self, server: &Arc<Server>) {
        // Drop the server's idle connections, so that only open streams cause further health checks.
        self.idle.lock().retain(|it| !Arc::ptr_eq(&it.server, server) || it.sender.streams() > 0);
        self.disconnect_if_unhealthy(server).await;

        // The caller holds the server's monitor guard, so no other health check starts during this sleep.
        // Afterwards, the next successful request to another server starts a new check if streams to this
        // one are still open, because it may hang later.
        tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
    }

    async fn disconnect_if_unhealthy(&self, server: &Arc<Server>) {
        if !self.is_healthy(server).await {
            tracing::debug!(server = server.url, "closing connections to an unhealthy API server");
            server.disconnect();
        }
    }

    async fn is_healthy(&self, server: &Arc<Server>) -> bool {
        let attempt = async {
            // A master with a full disk still takes status reports and deletions.
            let request =
                Request::builder().uri("/readyz?exclude=disk").body(Full::default()).ok()?;
            let mut pooled = self.connect(server, false).await.ok()?;
            pooled.sender.send(self.request_on(&pooled, &request)).await.ok()
        };

        let response = tokio::time::timeout(HEALTH_CHECK_TIMEOUT, attempt).await;
        let response = response.ok().flatten().filter(|response| response.status().is_success());
        response.is_some_and(|response| !self.is_superseded(server, &response))
    }

    /// Clones `request` and adds the `Host` and authentication headers of `connection`.
    fn request_on(
        &self,
        connection: &PooledConnection,
        request: &Request<Full<Bytes>>,
    ) -> Request<Full<Bytes>> {
        let mut request = request.clone();
        let headers = request.headers_mut();
        headers.insert(header::HOST, connection.server.authority.clone());

        for (name, value) in &self.headers {
            headers.append(name, value.clone());
        }
        if let Some(value) = &connection.credentials.authorization {
            headers.append(header::AUTHORIZATION, value.clone());
        }
        request
    }

    /// Returns a connection that can carry `request`, and whether it is new.
    async fn take_or_connect(
        &self,
        server: &Arc<Server>,
        request: &Request<Full<Bytes>>,
    ) -> std::result::Result<(PooledConnection, bool), ServerError> {
        let http2 = self.offers_http2.load(Ordering::Relaxed)
            && !request.headers().contains_key(header::UPGRADE);

        if let Some(pooled) = self.take_idle_connection(server, http2) {
            return Ok((pooled, false));
        }
        if !http2 {
            return Ok((self.connect(server, false).await?, true));
        }

        // Requests that start together wait for the first one's connection.
        let turn = tokio::time::timeout(CONNECT_TIMEOUT, server.connecting.lock()).await;
        let _turn =
            turn.map_err(|_| ServerError::new(server, ConnectError::Timeout(CONNECT_TIMEOUT)))?;
        if let Some(pooled) = self.take_idle_connection(server, true) {
            return Ok((pooled, false));
        }

        let pooled = self.connect(server, true).await?;
        if let Some(shared) = pooled.share() {
            self.add_to_pool(shared);
        }
        Ok((pooled, true))
    }

    fn take_idle_connection(&self, server: &Arc<Server>, http2: bool) -> Option<PooledConnection> {
        let mut idle = self.idle.lock();
        idle.retain(|pooled| !pooled.sender.is_closed());

        let is_usable = |pooled: &PooledConnection| {
            Arc::ptr_eq(&pooled.server, server)
                && pooled.sender.is_ready()
                && (http2 || !pooled.sender.is_http2())
        };
        let index = idle.iter().position(is_usable)?;
        Some(idle[index].share().unwrap_or_else(|| idle.swap_remove(index)))
    }

    fn return_to_pool(&self, pooled: PooledConnection) {
        if !pooled.sender.is_http2() {
            self.add_to_pool(pooled);
        }
    }

    fn add_to_pool(&self, pooled: PooledConnection) {
        let mut idle = self.idle.lock();
        let is_current = Arc::ptr_eq(&pooled.credentials, &self.credentials.read());
        if is_current && idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(pooled);
        }
    }

    /// Keeps new requests off an HTTP/2 connection on which one has failed. Its open streams continue.
    fn remove_from_pool(&self, failed: &PooledConnection) {
        self.idle.lock().retain(|pooled| !pooled.sender.shares_connection_with(&failed.sender));
    }

    async fn connect(
        &self,
        server: &Arc<Server>,
        http2: bool,
    ) -> std::result::Result<PooledConnection, ServerError> {
        let disconnect_token = server.disconnect_token();
        let credentials = self.credentials();
        let mut protocols = credentials.tls.config().alpn_protocols.clone();
        if http2 {
            protocols.insert(0, HTTP2.to_vec());
            protocols.extend(self.is_agent.load(Ordering::Relaxed).then(|| AGENT_ALPN.to_vec()));
        }

        let connecting = async {
            let tcp = server.connect().await?;
            if http2 {
                fail_with_host(&tcp)?;
            }

            let socket = tcp.as_fd().try_clone_to_owned()?;
            let handshake = credentials.tls.with_alpn(protocols).connect(server.name.clone(), tcp);
            Ok::<_, std::io::Error>((handshake.await?, socket))
        };
        let (tls, socket) = match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(connected) => connected.map_err(|error| ServerError::new(server, error))?,
            Err(_) => return Err(ServerError::new(server, ConnectError::Timeout(CONNECT_TIMEOUT))),
        };

        let window = self.stream_window_bytes.load(Ordering::Relaxed);
        // Boxed, because the handshake's state would otherwise be part of every request's future.
        let starting = Sender::start(tls, socket, window, disconnect_token, &self.tasks).boxed();
        let sender = starting.await.map_err(|error| ServerError::new(server, error))?;
        Ok(PooledConnection { server: server.clone(), sender, credentials })
    }
}

/// Returns the error for a write that may or may not have been executed.
fn unknown_outcome_error(error: &ServerError) -> Status {
    Status::timeout(format!(
        "connection lost before the server responded ({error}): the request may or may not have \
         been executed; check before retrying"
    ))
}

#[cfg(test)]
mod tests;
