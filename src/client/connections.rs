//! Requests to whichever API server answers: connections, and what happens when one dies.
//!
//! Why three rules and no more:
//! - What only reads is asked of the next server, too, when one fails or takes long; the first that
//!   can answer counts. Nobody notices a dead master but by a second. One that was passed over is
//!   asked whether it is well: what streams from a slow one goes on, what streams from one that hangs
//!   ends and is resumed elsewhere.
//! - Everything else, and what upgrades (an exec runs a command), goes to one server. It is sent
//!   again only when it surely was not carried out: it never left, or the server said so (503 with
//!   `Retry-After`, as client-go reads it).
//! - A write whose answer is lost is an error that says so (504). What happened is for its sender to
//!   find out: loops look at the present state and write again, `ctl` tells its user.
//!
//! And no answer counts of a master that the cluster has left behind. After a restore, or when one
//! master had to go on alone, the old ones may come back and serve what they know, with the same keys.
//! A node that believed them would stop its pods. They are known by their revisions, which the cluster
//! leapt away from when it went on.

use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, RwLock};
use tokio_rustls::TlsConnector;

use super::servers::{Server, Servers, in_turn};
use crate::object::status::{Result, Status};
use crate::stdx::tasks::Tasks;

/// Idle connections kept for the next request.
const IDLE_CONNECTIONS_MAX: usize = 64;
/// How long connecting may take, the TLS handshake included.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// A server that has not taken the connection after this time gets company by the next …
const CONNECT_PAUSE: Duration = Duration::from_millis(500);
/// … and one that has not answered a read after this time.
const READ_PAUSE: Duration = Duration::from_secs(1);
/// What waits for a write, or streams from a server that is not asked first any more, goes on for as
/// long as that server is well; this is how often that is asked …
const WELL_PAUSE: Duration = Duration::from_secs(5);
/// … and how long it may take to say so.
const WELL_TIMEOUT: Duration = Duration::from_secs(5);

/// The header in which an API server says which revision it has come to.
pub const REVISION: &str = "clusterd-revision";
/// Masters of one cluster are never so many revisions apart. One that went on is at least twice as many
/// beyond what it left.
const LEFT_BEHIND_REVISIONS: u64 = 500_000_000;
/// What is said of one that was left.
const LEFT_BEHIND: &str = "the cluster went on without this master, by a restore or by `clusterd \
                           member recover`; if this one counts, restart the process that asks";

type Answer = Response<Incoming>;

/// A failure on this side of the API.
pub(super) fn local(error: impl std::fmt::Display) -> Status {
    Status::failure(503, "ServiceUnavailable", format!("Unable to connect to the server: {error}"))
}

fn at(server: &Server, error: impl std::fmt::Display) -> String {
    format!("{}:{}: {error}", server.host, server.port)
}

/// A connection, and whose certificate it shows.
struct Line {
    server: Arc<Server>,
    sender: SendRequest<Full<Bytes>>,
    identity: u64,
}

/// Why a server did not do it.
enum Failed {
    /// It could not be asked, or did not answer.
    Silent(String),
    /// It cannot do its work.
    Unable(Answer),
}

/// An answer of the only one who can be asked, or what was wrong with all.
fn outcome(failures: Vec<Failed>) -> Result<Answer> {
    let mut texts = Vec::new();
    for failed in failures {
        match failed {
            // Its own words say more than that others are away.
            Failed::Unable(answer) => return Ok(answer),
            Failed::Silent(text) => texts.push(text),
        }
    }
    Err(local(texts.join("; ")))
}

/// Whether a request changes nothing, so that it may be made twice. What an application behind a
/// proxy does with a GET, nobody knows.
fn is_read(request: &Request<Full<Bytes>>) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
        && !request.headers().contains_key(header::UPGRADE)
        && !request.uri().path().contains("/proxy/")
}

fn is_unable(answer: &Answer) -> bool {
    matches!(answer.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT)
}

/// The server says that it did nothing, and that trying again is right.
fn was_refused(answer: &Answer) -> bool {
    answer.status() == StatusCode::SERVICE_UNAVAILABLE
        && answer.headers().contains_key(header::RETRY_AFTER)
}

/// Connections to the API servers of one cluster, as one user.
pub(super) struct Connections {
    /// Whom to ask.
    pub servers: Servers,
    /// What each request carries, the `Host` aside.
    headers: HeaderMap,
    /// Whom we believe and what we show, and how often that has changed.
    tls: RwLock<(TlsConnector, u64)>,
    /// Connections that wait for their next request.
    idle: Mutex<Vec<Line>>,
    /// The newest revision of which a server has told.
    newest: AtomicU64,
    /// Done when the log says that a master was left behind.
    warned: Once,
    tasks: Tasks,
}

impl Connections {
    /// Connects with the first request; `headers` go with each.
    pub fn new(servers: Servers, headers: HeaderMap, tls: TlsConnector, tasks: Tasks) -> Self {
        let (tls, idle) = (RwLock::new((tls, 0)), Mutex::default());
        let (newest, warned) = (AtomicU64::new(0), Once::new());
        Self { servers, headers, tls, idle, newest, warned, tasks }
    }

    /// New connections are made with `tls` from now on. Those that stand end with the request that
    /// they carry: the old certificate may be good for a while, and not for ever.
    pub fn identify_as(&self, tls: TlsConnector) {
        {
            let mut current = self.tls.write();
            *current = (tls, current.1 + 1);
        }
        self.idle.lock().clear();
    }

    /// Sends one request; the path carries its query. The caller reads the body.
    pub async fn send(self: &Arc<Self>, request: Request<Full<Bytes>>) -> Result<Answer> {
        tracing::debug!("{} {}", request.method(), request.uri());
        match is_read(&request) {
            true => self.read(&request).await,
            false => self.write(&request).await,
        }
    }

    async fn read(self: &Arc<Self>, request: &Request<Full<Bytes>>) -> Result<Answer> {
        let asked = in_turn(self.servers.all(), READ_PAUSE, |server| async move {
            let answer = self.ask(&server, request).await.map_err(Failed::Silent)?;
            match is_unable(&answer) {
                true => Err(Failed::Unable(answer)),
                false if self.is_left_behind(&server, &answer) => {
                    Err(Failed::Silent(at(&server, LEFT_BEHIND)))
                }
                false => Ok((server, answer)),
            }
        });
        match asked.await {
            Ok((server, answer)) => {
                self.prefer(&server);
                Ok(answer)
            }
            Err(failures) => outcome(failures),
        }
    }

    /// One read of one server, on a connection that is there or on a new one.
    async fn ask(
        &self,
        server: &Arc<Server>,
        request: &Request<Full<Bytes>>,
    ) -> std::result::Result<Answer, String> {
        while let Some(mut line) = self.idle(server) {
            // That the server has closed it meanwhile says nothing about the server.
            if let Ok(answer) = line.sender.send_request(self.signed(server, request)).await {
                self.keep(line);
                return Ok(answer);
            }
        }
        let mut line = self.connect(server).await?;
        let sent = line.sender.send_request(self.signed(server, request)).await;
        let answer = sent.map_err(|error| at(server, error))?;
        self.keep(line);
        Ok(answer)
    }

    async fn write(self: &Arc<Self>, request: &Request<Full<Bytes>>) -> Result<Answer> {
        let mut choices = self.servers.all();
        let mut failures = Vec::new();
        while !choices.is_empty() {
            let opened = in_turn(choices.clone(), CONNECT_PAUSE, |server| async move {
                match self.idle(&server) {
                    Some(line) => Ok((line, false)),
                    None => self.connect(&server).await.map(|line| (line, true)),
                }
            });
            let (mut line, is_new) = match opened.await {
                Ok(opened) => opened,
                Err(silent) => {
                    failures.extend(silent.into_iter().map(Failed::Silent));
                    return outcome(failures);
                }
            };
            let server = line.server.clone();
            let _minder = server.mind();
            let sending = line.sender.try_send_request(self.signed(&server, request));
            match self.while_well(&server, sending).await {
                // It may have been carried out there, and surely was not in this cluster.
                Ok(answer) if !is_unable(&answer) && self.is_left_behind(&server, &answer) => {
                    self.servers.defer(&server);
                    failures.push(Failed::Silent(at(&server, LEFT_BEHIND)));
                }
                Ok(answer) => {
                    self.keep(line);
                    if !is_unable(&answer) {
                        self.prefer(&server);
                        return Ok(answer);
                    }
                    self.servers.defer(&server);
                    if !was_refused(&answer) {
                        return Ok(answer);
                    }
                    failures.push(Failed::Unable(answer));
                }
                // It was closed before anything left; the server itself may be well.
                Err(error) if error.message().is_some() && !is_new => continue,
                Err(error) if error.message().is_some() => {
                    failures.push(Failed::Silent(at(&server, error.error())));
                }
                Err(error) => return Err(unknown(&server, error.error())),
            }
            choices.retain(|one| !Arc::ptr_eq(one, &server));
        }
        outcome(failures)
    }

    /// Waits for an answer for as long as its server is well. With a single server there is nothing
    /// better to do than to wait.
    async fn while_well<T>(&self, server: &Arc<Server>, sending: impl Future<Output = T>) -> T {
        tokio::pin!(sending);
        loop {
            let has_others = self.servers.all().len() > 1;
            tokio::select! {
                end = &mut sending => return end,
                // If it is cut, this ends the request, too.
                () = tokio::time::sleep(WELL_PAUSE), if has_others => {
                    self.cut_unless_well(server).await;
                }
            }
        }
    }

    /// Whether an answer is of a master that the cluster has left behind.
    fn is_left_behind(&self, server: &Server, answer: &Answer) -> bool {
        let told = answer.headers().get(REVISION).and_then(|told| told.to_str().ok());
        let Some(revision) = told.and_then(|told| told.parse::<u64>().ok()) else { return false };
        let newest = self.newest.fetch_max(revision, Ordering::Relaxed);
        let is_left = newest.saturating_sub(revision) > LEFT_BEHIND_REVISIONS;
        if is_left {
            // Once: it says so with each answer. Who waits for a master tells nobody why.
            self.warned.call_once(|| tracing::warn!("{}", at(server, LEFT_BEHIND)));
        }
        is_left
    }

    /// This one has done its work and is asked first from now on. Those that were passed over are
    /// looked after beside it.
    fn prefer(self: &Arc<Self>, server: &Arc<Server>) {
        for (other, minder) in self.servers.prefer(server) {
            let (this, stop) = (self.clone(), self.tasks.stop_token());
            self.tasks.spawn_once("check of an API server", async move {
                stop.run_until_cancelled(this.look_after(&other)).await;
                drop(minder);
            });
        }
    }

    /// Finds out whether a server that was passed over is only slow, or hangs.
    async fn look_after(&self, server: &Arc<Server>) {
        // Connections that carry nothing are no reason to ask again.
        self.idle.lock().retain(|line| !Arc::ptr_eq(&line.server, server));
        self.cut_unless_well(server).await;
        // Nobody else looks until then. If something still streams, the next success of another one
        // begins this anew: it may hang later.
        tokio::time::sleep(WELL_PAUSE).await;
    }

    async fn cut_unless_well(&self, server: &Arc<Server>) {
        if !self.is_well(server).await {
            tracing::debug!(server = server.url, "given up: it is not well");
            server.cut();
        }
    }

    async fn is_well(&self, server: &Arc<Server>) -> bool {
        let asked = async {
            let request = Request::builder().uri("/readyz").body(Full::default()).ok()?;
            let mut line = self.connect(server).await.ok()?;
            line.sender.send_request(self.signed(server, &request)).await.ok()
        };
        let answer = tokio::time::timeout(WELL_TIMEOUT, asked).await;
        let answer = answer.ok().flatten().filter(|answer| answer.status().is_success());
        answer.is_some_and(|answer| !self.is_left_behind(server, &answer))
    }

    /// The request as it goes to one server: it says who asks.
    fn signed(&self, server: &Server, request: &Request<Full<Bytes>>) -> Request<Full<Bytes>> {
        let mut request = request.clone();
        let headers = request.headers_mut();
        headers.insert(header::HOST, server.authority.clone());
        for (name, value) in &self.headers {
            headers.append(name, value.clone());
        }
        request
    }

    fn idle(&self, server: &Arc<Server>) -> Option<Line> {
        let mut idle = self.idle.lock();
        idle.retain(|line| !line.sender.is_closed());
        let is_its = |line: &Line| Arc::ptr_eq(&line.server, server) && line.sender.is_ready();
        let at = idle.iter().position(is_its)?;
        Some(idle.swap_remove(at))
    }

    fn keep(&self, line: Line) {
        let mut idle = self.idle.lock();
        if line.identity == self.tls.read().1 && idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(line);
        }
    }

    async fn connect(&self, server: &Arc<Server>) -> std::result::Result<Line, String> {
        let standing = server.standing();
        let (connector, identity) = self.tls.read().clone();
        let connecting = async {
            let tcp = server.connect().await?;
            let socket = tcp.as_fd().try_clone_to_owned()?;
            Ok::<_, std::io::Error>((connector.connect(server.name.clone(), tcp).await?, socket))
        };
        let (tls, socket) = match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(connected) => connected.map_err(|error| at(server, error))?,
            Err(_) => return Err(at(server, format!("no answer within {CONNECT_TIMEOUT:?}"))),
        };
        let shaken = http1::handshake(TokioIo::new(tls)).await;
        let (sender, connection) = shaken.map_err(|error| at(server, error))?;
        self.tasks.spawn_once("http connection", async move {
            let mut connection = std::pin::pin!(connection.with_upgrades());
            let end = tokio::select! {
                end = &mut connection => end,
                () = standing.cancelled() => {
                    // As if the server had gone: dropped, a half answer would look like a whole one.
                    let _ = rustix::net::shutdown(&socket, rustix::net::Shutdown::Both);
                    connection.await
                }
            };
            if let Err(error) = end {
                tracing::debug!("connection to the API server ended: {error}");
            }
        });
        Ok(Line { server: server.clone(), sender, identity })
    }
}

/// A write that may have been carried out.
fn unknown(server: &Server, error: &hyper::Error) -> Status {
    let why = at(server, error);
    Status::timeout(format!(
        "the server was lost before it answered ({why}): the request may have been carried out or \
         not; look before you repeat it"
    ))
}

#[cfg(test)]
mod tests;
