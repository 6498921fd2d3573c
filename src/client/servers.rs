//! The API servers of a cluster in failover order, starting with the last one that responded.
//!
//! The list can be updated, because masters are added and removed while a node is running.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{HeaderValue, Uri};
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::stdx::net::connector;

/// A watch can be idle for hours, and must still detect that its server has died.
const KEEP_ALIVE_IDLE: Duration = Duration::from_secs(15);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_PROBES: u32 = 3;

/// A node hears of its own master's death only from another master, and sends traffic to the dead host's
/// pods until then.
const NODE_SILENCE_MAX: Duration = Duration::from_secs(5);
const NODE_KEEP_ALIVE_IDLE: Duration = Duration::from_secs(2);
const NODE_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The address and connection state of one API server.
pub struct Server {
    /// The normalized URL, with a port and without a path, such as `https://10.0.0.1:6443`.
    pub url: String,
    /// The host name or IP address, without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The value of the `Host` header.
    pub(super) authority: HeaderValue,
    /// The name to verify in the server's certificate.
    pub name: ServerName<'static>,
    /// A reference count of the pending writes and health checks that are monitoring this server's
    /// health.
    monitors: Arc<()>,
    /// A token that is cancelled to close all open connections to this server. Each connection holds a
    /// clone.
    disconnect_token: Mutex<Arc<CancellationToken>>,
    /// Held while a connection that requests will share is being opened.
    pub(super) connecting: tokio::sync::Mutex<()>,
}

impl Server {
    /// Parses an HTTPS URL. `tls_name` overrides the name to verify in the certificate.
    pub fn parse(url: &str, tls_name: Option<&str>) -> anyhow::Result<Self> {
        let uri: Uri = url.parse().with_context(|| format!("invalid server URL {url:?}"))?;
        let authority = uri.authority().filter(|_| uri.scheme_str() == Some("https"));
        let authority = authority
            .with_context(|| format!("invalid server URL {url:?}: expected https://HOST:6443"))?;

        let port = authority.port_u16().unwrap_or(443);
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let name = tls_name.unwrap_or(&host).to_owned();

        Ok(Self {
            url: format!("https://{}:{port}", authority.host()),
            port,
            authority: HeaderValue::from_str(authority.as_str())?,
            name: ServerName::try_from(name).with_context(|| format!("{url:?}"))?,
            host,
            monitors: Arc::default(),
            disconnect_token: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
        })
    }

    /// Opens a TCP connection with keepalive and `TCP_NODELAY`.
    pub async fn connect(&self) -> std::io::Result<TcpStream> {
        let tcp = connector::dial((self.host.as_str(), self.port)).await?;
        keep_alive(&tcp)?;
        Ok(tcp)
    }

    /// Like [`Self::connect`], but avoids a temporary IPv6 address as the source.
    pub(crate) async fn connect_from_stable_address(&self) -> std::io::Result<TcpStream> {
        let tcp = connector::dial_from_stable_address(&self.host, self.port).await?;
        keep_alive(&tcp)?;
        Ok(tcp)
    }

    /// Returns the cancellation token that [`Self::disconnect`] cancels. Each connection holds a clone
    /// while it is open.
    pub(super) fn disconnect_token(&self) -> Arc<CancellationToken> {
        self.disconnect_token.lock().clone()
    }

    /// Closes all open connections to this server. New ones can still be opened.
    pub(super) fn disconnect(&self) {
        std::mem::take(&mut *self.disconnect_token.lock()).cancel();
    }

    /// Returns a guard that tells other tasks, until it is dropped, that the caller is health-checking
    /// this server.
    pub(super) fn monitor_guard(&self) -> Arc<()> {
        self.monitors.clone()
    }

    /// Returns the server and its [`Self::monitor_guard`] if it has open connections and no task is
    /// health-checking it yet.
    fn start_monitoring(self: &Arc<Self>) -> Option<(Arc<Self>, Arc<()>)> {
        // Hold the lock until the monitor guard is taken, so that only one health check starts.
        let disconnect_token = self.disconnect_token.lock();
        let is_needed =
            Arc::strong_count(&disconnect_token) > 1 && Arc::strong_count(&self.monitors) == 1;
        is_needed.then(|| (self.clone(), self.monitor_guard()))
    }
}

/// The ordered list of API servers, shared by all clones of a client.
pub struct Servers {
    order: RwLock<Vec<Arc<Server>>>,
}

impl Servers {
    /// Creates a list in the given order, without duplicate URLs.
    pub fn new(servers: Vec<Server>) -> Self {
        let mut order: Vec<Arc<Server>> = Vec::new();
        for server in servers {
            if order.iter().all(|known| known.url != server.url) {
                order.push(Arc::new(server));
            }
        }
        Self { order: RwLock::new(order) }
    }

    /// Returns all servers, the preferred one first.
    pub fn all(&self) -> Vec<Arc<Server>> {
        self.order.read().clone()
    }

    /// Replaces the list of API servers, keeping the preferred one first. Connections to removed servers
    /// are closed, because a removed master serves stale data.
    pub fn replace(&self, urls: &[String]) -> anyhow::Result<()> {
        let updated: anyhow::Result<_> = urls.iter().map(|url| Server::parse(url, None)).collect();
        let mut updated = Self::new(updated?).order.into_inner();
        anyhow::ensure!(!updated.is_empty(), "the list of API servers must not be empty");

        let mut order = self.order.write();
        let old = std::mem::take(&mut *order);
        for (position, known) in old.into_iter().enumerate() {
            match updated.iter().position(|server| server.url == known.url) {
                Some(index) => {
                    updated[index] = known;
                    if position == 0 {
                        updated[..=index].rotate_right(1);
                    }
                }
                None => known.disconnect(),
            }
        }

        *order = updated;
        Ok(())
    }

    /// Moves `server` to the front of the failover order. Returns the other servers that the caller must
    /// health-check, each with its monitor guard. They get no more requests, so a hang would otherwise
    /// stall their open streams unnoticed.
    pub(super) fn prefer(&self, server: &Arc<Server>) -> Vec<(Arc<Server>, Arc<()>)> {
        self.move_to(server, 0);
        self.order.read().iter().skip(1).filter_map(Server::start_monitoring).collect()
    }

    /// Moves `server` to the end of the failover order.
    pub(super) fn demote(&self, server: &Arc<Server>) {
        self.move_to(server, usize::MAX);
    }

    fn move_to(&self, server: &Arc<Server>, index: usize) {
        let is_same = |known: &Arc<Server>| Arc::ptr_eq(known, server);
        let current = self.order.read().iter().position(is_same);

        // The server is almost always at this index already, so avoid the write lock.
        if current.is_none_or(|current| current == index) {
            return;
        }

        let mut order = self.order.write();
        if let Some(current) = order.iter().position(is_same) {
            let server = order.remove(current);
            let index = index.min(order.len());
            order.insert(index, server);
        }
    }
}

/// Tries each of `choices` in order as a hedged request, and returns the first success or all errors.
///
/// The next attempt starts when one fails or after `delay`, and earlier attempts keep running. A dead
/// server therefore costs one delay, and a slow one can still win if the others are no faster.
pub async fn run_hedged_attempts<S, T, E, F>(
    choices: Vec<S>,
    delay: Duration,
    mut attempt: impl FnMut(S) -> F,
) -> Result<T, Vec<E>>
where
    F: Future<Output = Result<T, E>>,
{
    let mut choices = choices.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();

    loop {
        running.extend(choices.next().map(&mut attempt));
        tokio::select! {
            result = running.next() => match result {
                Some(Ok(done)) => return Ok(done),
                Some(Err(error)) => errors.push(error),
                None => return Err(errors),
            },
            () = tokio::time::sleep(delay), if choices.len() > 0 => {}
        }
    }
}

/// Enables TCP keepalive, so that the kernel detects a peer that disappears without closing.
pub fn keep_alive(tcp: &TcpStream) -> std::io::Result<()> {
    use rustix::net::sockopt;

    sockopt::set_socket_keepalive(tcp, true)?;
    sockopt::set_tcp_keepidle(tcp, KEEP_ALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(tcp, KEEP_ALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(tcp, KEEP_ALIVE_PROBES)?;
    Ok(())
}

/// Makes a connection with [`keep_alive`] fail within seconds of its host, whether or not it is idle.
///
/// The kernels exchange the probes, so they wake no process, and a slow master keeps its connections.
pub(super) fn fail_with_host(tcp: &TcpStream) -> std::io::Result<()> {
    use rustix::net::sockopt;

    sockopt::set_tcp_keepidle(tcp, NODE_KEEP_ALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(tcp, NODE_KEEP_ALIVE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(tcp, NODE_SILENCE_MAX.as_millis() as u32)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    fn servers_from_urls(urls: &[&str]) -> Servers {
        Servers::new(urls.iter().map(|url| Server::parse(url, None).unwrap()).collect())
    }

    fn server_urls(servers: &Servers) -> Vec<String> {
        let all = servers.all();
        all.iter().map(|server| server.url.strip_suffix(":443").unwrap().to_owned()).collect()
    }

    #[test]
    fn parses_urls_and_reports_invalid_ones() {
        let server = Server::parse("https://[2001:db8::1]:7443/", None).unwrap();
        assert_eq!((server.host.as_str(), server.port), ("2001:db8::1", 7443));
        assert_eq!(server.url, "https://[2001:db8::1]:7443");
        assert_eq!(Server::parse("https://a", None).unwrap().url, "https://a:443");
        for invalid in ["http://a", "a:6443", "https://", "https://a b"] {
            let error = Server::parse(invalid, None).err().unwrap().to_string();
            assert!(error.contains(invalid), "{error}");
        }
    }

    #[test]
    fn preferred_server_comes_first_and_removed_servers_are_disconnected() {
        let servers = servers_from_urls(&["https://a", "https://b", "https://c/", "https://a"]);
        let [a, b, c] = &servers.all()[..] else { panic!("{:?}", server_urls(&servers)) };
        servers.prefer(b);
        assert_eq!(server_urls(&servers), ["https://b", "https://a", "https://c"]);
        servers.demote(b);
        servers.prefer(c);
        assert_eq!(server_urls(&servers), ["https://c", "https://a", "https://b"]);

        let (token_a, token_c) = (a.disconnect_token(), c.disconnect_token());
        let named = ["https://d", "https://b", "https://c"].map(str::to_owned);
        servers.replace(&named).unwrap();
        assert_eq!(server_urls(&servers), ["https://c", "https://d", "https://b"]);
        assert!(token_a.is_cancelled() && !token_c.is_cancelled());
        assert!(servers.replace(&[]).is_err());
        // A late success on a removed server does not add it back.
        servers.prefer(a);
        assert_eq!(server_urls(&servers), ["https://c", "https://d", "https://b"]);
    }

    #[test]
    fn only_skipped_servers_with_open_streams_are_monitored() {
        let servers = servers_from_urls(&["https://a", "https://b"]);
        let [a, b] = &servers.all()[..] else { panic!() };
        assert!(servers.prefer(b).is_empty(), "the other server has no open streams");
        let stream = a.disconnect_token();
        let monitored = servers.prefer(b);
        assert!(monitored.len() == 1 && Arc::ptr_eq(&monitored[0].0, a));
        assert!(servers.prefer(b).is_empty(), "it is already monitored");
        drop(monitored);
        let write = a.monitor_guard();
        assert!(servers.prefer(b).is_empty(), "a pending write monitors it");
        drop(write);
        assert_eq!(servers.prefer(b).len(), 1, "it may hang later");
        a.disconnect();
        assert!(stream.is_cancelled() && servers.prefer(b).is_empty());

        servers.replace(std::slice::from_ref(&b.url)).unwrap();
        let _stream = b.disconnect_token();
        servers.demote(b);
        assert!(servers.prefer(b).is_empty() && servers.prefer(a).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn hedge_starts_the_next_attempt_after_a_delay_or_failure() {
        let delay = Duration::from_secs(1);
        let run = |times: Vec<(u64, bool)>| async move {
            let start = Instant::now();
            let result = run_hedged_attempts(times, delay, |(seconds, succeeds)| async move {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                if succeeds { Ok(seconds) } else { Err(seconds) }
            });
            (result.await, start.elapsed().as_secs())
        };
        assert_eq!(run(vec![(100, true), (0, true)]).await, (Ok(0), 1));
        assert_eq!(run(vec![(3, true), (100, true)]).await, (Ok(3), 3));
        assert_eq!(run(vec![(0, false), (0, false), (5, true)]).await, (Ok(5), 5));
        assert_eq!(run(vec![(2, false), (0, false)]).await, (Err(vec![0, 2]), 2));
        assert_eq!(run(vec![]).await, (Err(vec![]), 0));
    }
}
