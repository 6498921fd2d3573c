//! Limits the number of connections, and paces their TLS handshakes.
//!
//! When thousands of nodes reconnect, their handshakes take seconds of CPU time. Each protocol has its own
//! CPU account and a few reserved connections, so that a Raft peer never waits behind them. Agents
//! have an account too, so that a user does not wait either.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::api::pacer::{Account, Paced, Pacer};
use crate::client::AGENT_ALPN;

/// The limit of connections if that of open files is higher.
const CONNECTIONS_MAX: u64 = 200_000;
/// The file descriptors that connections must leave to the rest of the process, or a quarter of all if that
/// is less. A store that cannot open a file stops the server.
const OTHER_DESCRIPTORS: u64 = 1024;
/// The connections that are reserved for each protocol other than HTTP.
const RESERVED_CONNECTIONS: usize = 16;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Acceptor {
    tls: Arc<rustls::ServerConfig>,
    connections: Arc<Semaphore>,
    http: Class,
    /// The HTTP connections that offer [`AGENT_ALPN`].
    agents: Class,
    /// By ALPN name.
    protocols: Vec<(&'static [u8], Class)>,
    created: tokio::time::Instant,
    next_warning_second: AtomicU64,
}

/// The connections of one protocol.
struct Class {
    account: Arc<Account>,
    reserved: Arc<Semaphore>,
}

/// A connection's share of the limits.
pub(super) struct ConnectionPermit {
    _any: OwnedSemaphorePermit,
    _reserved: Option<OwnedSemaphorePermit>,
}

/// Returns the number of connections that the process's limit of open files allows.
pub(super) fn connections_max() -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (files - OTHER_DESCRIPTORS.min(files / 4)).min(CONNECTIONS_MAX) as usize
}

impl Acceptor {
    pub(super) fn new(
        tls: Arc<rustls::ServerConfig>,
        protocols: &[&'static [u8]],
        connections_max: usize,
        pacer: &Arc<Pacer>,
    ) -> Self {
        let class = |account: Arc<Account>, reserved: usize| Class {
            account,
            reserved: Arc::new(Semaphore::new(reserved)),
        };
        // Tunnels are less urgent than heartbeats. The few Raft peers stay within their budget.
        let other = || class(pacer.new_background_account(), RESERVED_CONNECTIONS);

        Self {
            tls,
            connections: Arc::new(Semaphore::new(connections_max)),
            http: class(pacer.new_handshake_account(), 0),
            agents: class(pacer.new_handshake_account(), 0),
            protocols: protocols.iter().map(|name| (*name, other())).collect(),
            created: tokio::time::Instant::now(),
            next_warning_second: AtomicU64::new(0),
        }
    }

    /// Performs the server side of a handshake, or fails if there are too many connections.
    pub(super) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Box<TlsStream<TcpStream>>, ConnectionPermit)> {
        let any = self.connections.clone().try_acquire_owned().map_err(|_| self.limit_error())?;

        let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
        let is_offered = |name: &[u8]| {
            start.client_hello().alpn().is_some_and(|mut all| all.any(|offered| offered == name))
        };
        let class = self.protocols.iter().find(|(name, _)| is_offered(name));
        let http = if is_offered(AGENT_ALPN) { &self.agents } else { &self.http };
        let class = class.map_or(http, |(_, class)| class);

        // The last connections are kept for the protocols other than HTTP.
        let mut reserved = None;
        if self.connections.available_permits() < RESERVED_CONNECTIONS * self.protocols.len() {
            let permit = class.reserved.clone().try_acquire_owned();
            reserved = Some(permit.map_err(|_| self.limit_error())?);
        }

        let handshake = pin!(async move { start.into_stream(self.tls.clone()).await });
        let stream = class.account.run(Paced::FirstPoll, handshake).await?;
        Ok((Box::new(stream), ConnectionPermit { _any: any, _reserved: reserved }))
    }

    fn limit_error(&self) -> io::Error {
        let now = self.created.elapsed();
        if self.next_warning_second.load(Ordering::Relaxed) <= now.as_secs() {
            self.next_warning_second.store((now + WARNING_INTERVAL).as_secs(), Ordering::Relaxed);
            tracing::warn!(
                "closing new API connections because there are too many; raise the limit of open \
                 files (LimitNOFILE), or add masters"
            );
        }
        io::Error::other("too many connections")
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::ServerName;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::certificates::tests::pki_valid_now;
    use crate::certificates::{ClientTlsOptions, client_config, server_config};
    use crate::stdx::clock::{ManualClock, SystemClock};

    #[tokio::test]
    async fn only_agents_wait_behind_the_handshakes_of_agents() {
        let (_dir, pki) = pki_valid_now();
        let tls = server_config(pki.serving(), &[pki.ca()], &[b"h2"]).unwrap();
        let pacer = Pacer::new(ManualClock::at(jiff::Timestamp::UNIX_EPOCH));
        let acceptor = Acceptor::new(Arc::new(tls), &[], 10, &pacer);
        let stalled = pacer.stall();
        acceptor.agents.account.charge(Duration::from_secs(1));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = ClientTlsOptions { ca_pem: pki.ca().pem().to_owned(), identity: None };
        let connect = async |alpn: &[&[u8]]| {
            let connector = TlsConnector::from(Arc::new(client_config(&options, alpn).unwrap()));
            let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let client = connector.connect(ServerName::try_from("localhost").unwrap(), socket);
            let server = acceptor.accept(listener.accept().await.unwrap().0);
            let (server, _client) = tokio::join!(server, client);
            assert_eq!(server.unwrap().0.get_ref().1.alpn_protocol(), Some(b"h2".as_slice()));
        };
        let (agent, user): ([&[u8]; 2], [&[u8]; 1]) = ([b"h2", AGENT_ALPN], [b"h2"]);
        let release = async {
            while !pacer.has_backlog() {
                tokio::task::yield_now().await;
            }
            connect(&user).await;
            drop(stalled);
        };
        tokio::join!(connect(&agent), release);
    }

    #[tokio::test]
    async fn peers_can_connect_when_http_has_reached_the_limit() {
        let (_dir, pki) = pki_valid_now();
        let tls = server_config(pki.serving(), &[pki.ca()], &[b"h2", b"peer"]).unwrap();
        let pacer = Pacer::new(SystemClock::shared());
        let acceptor = Acceptor::new(Arc::new(tls), &[b"peer"], RESERVED_CONNECTIONS + 1, &pacer);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = ClientTlsOptions { ca_pem: pki.ca().pem().to_owned(), identity: None };
        let connect = async |alpn: &[u8]| {
            let connector = TlsConnector::from(Arc::new(client_config(&options, &[alpn]).unwrap()));
            let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let client = connector.connect(ServerName::try_from("localhost").unwrap(), socket);
            let server = acceptor.accept(listener.accept().await.unwrap().0);
            tokio::join!(server, client).0
        };
        let first = connect(b"h2").await.unwrap();
        assert!(connect(b"h2").await.is_err());
        let peer = connect(b"peer").await.unwrap();
        drop((first, peer));
        assert!(connect(b"h2").await.is_ok());
    }
}
