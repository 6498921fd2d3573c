//! Binds the ports that the route table asks for, accepts their connections, and drains them at the end.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::connection::KEEP_ALIVE_AFTER_RELOAD;
use super::udp::UdpListener;
use super::{Binding, Ipv6Ports, ProxyState, connection};
use crate::ingress::options::IngressOptions;
use crate::ingress::table::{Listener, Scheme};
use crate::stdx::net::ip::Family;
use crate::stdx::net::sockets::{self, Port, Purpose};
use crate::stdx::tasks::retry::Retry;
use crate::stdx::tasks::{RESTART, Tasks};

/// How often a port that could not be bound is tried again.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failed accept (such as `EMFILE`), to avoid a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long running requests may delay the exit of the process. The ports are closed meanwhile.
const EXIT_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const BACKLOG: i32 = 4096;
const CONNECTIONS_MAX: u32 = 32_768;

/// A port that cannot be bound.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error(
    "The ingress cannot listen on port {} of {}: {reason}{}",
    address.port(),
    address.ip(),
    self.advice()
)]
pub(crate) struct BindError {
    address: SocketAddr,
    kind: io::ErrorKind,
    /// The text of the I/O error, which itself can be neither cloned nor compared.
    reason: String,
    /// How a user can choose another port.
    remedy: &'static str,
}

impl BindError {
    fn advice(&self) -> String {
        match self.kind {
            io::ErrorKind::AddrInUse => {
                format!(". Stop the program that uses it, or {}", self.remedy)
            }
            io::ErrorKind::AddrNotAvailable => ". Check --ingress-bind-address".to_owned(),
            _ => String::new(),
        }
    }
}

/// Limits the client connections of all listeners. Further clients wait in the kernel's backlog.
pub(super) struct ConnectionLimit {
    pub permits: Arc<Semaphore>,
    pub total: u32,
}

impl ConnectionLimit {
    /// Clients get a quarter of the file descriptors. The rest is for backends and the rest of the process.
    pub(super) fn new() -> Self {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let total = u32::try_from(descriptors / 4).unwrap_or(u32::MAX).min(CONNECTIONS_MAX);
        Self { permits: Arc::new(Semaphore::new(total as usize)), total }
    }

    async fn all_closed(&self) {
        let _ = self.permits.acquire_many(self.total).await;
    }
}

/// A bound port. Dropping it closes the socket, and its connections after their running requests.
struct OpenPort {
    address: SocketAddr,
    acceptor: Tasks,
    _stop_acceptor: DropGuard,
    _stop_connections: DropGuard,
}

impl OpenPort {
    fn new(address: SocketAddr, connections: &Tasks) -> Self {
        let acceptor = Tasks::new();
        Self {
            address,
            _stop_acceptor: acceptor.stop_token().drop_guard(),
            _stop_connections: connections.stop_token().drop_guard(),
            acceptor,
        }
    }
}

#[derive(Default)]
struct OpenPorts {
    ports: BTreeMap<Listener, OpenPort>,
    /// The second sockets of an IPv4 cluster. They are not among the bindings, because no route needs them.
    ipv6: BTreeMap<Listener, OpenPort>,
}

/// Keeps the bound ports equal to the table's listeners until `stop` is cancelled.
pub(super) async fn run(state: Arc<ProxyState>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut listeners = state.router.listeners();
    let mut ipv6_ports = state.ipv6_ports.clone();
    let mut open = OpenPorts::default();
    let busy = state.data_plane.delay_exit();

    while !stop.is_cancelled() {
        let wanted = listeners.borrow_and_update().clone();
        open.close_except(&wanted).await;

        let bindings: Vec<Binding> = wanted
            .into_iter()
            .map(|listener| Binding { listener, result: open.bind(&state, listener) })
            .collect();
        let mut has_failed = bindings.iter().any(|binding| binding.result.is_err());
        if let Some(allowed) = ipv6_ports.as_mut().map(|ports| ports.borrow_and_update().clone())
            && let Err(error) = open.add_ipv6(&state, &allowed).await
        {
            tracing::debug!(%error, "the ingress cannot listen on IPv6");
            has_failed |= error.kind() == io::ErrorKind::AddrInUse;
        }
        if *state.bindings.borrow() != bindings {
            state.bindings.send_replace(bindings);
        }

        tokio::select! {
            changed = listeners.changed() => changed?,
            () = wait_for_change(&mut ipv6_ports) => {}
            () = tokio::time::sleep(BIND_RETRY_INTERVAL), if has_failed => {}
            () = stop.cancelled() => {}
            () = state.data_plane.wait_for_drain() => {
                stop.run_until_cancelled(open.drain_after_reload(&state)).await;
                break;
            }
        }
    }

    drop(busy);
    stop.cancelled().await;
    open.close_except(&[]).await;
    let _ = tokio::time::timeout(EXIT_DRAIN_TIMEOUT, state.connections.all_closed()).await;

    if let Some(log) = &state.access_log {
        log.flush().await;
    }
    Ok(())
}

async fn wait_for_change(ports: &mut Option<Ipv6Ports>) {
    if let Some(ports) = ports
        && ports.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

impl OpenPorts {
    /// Leaves new connections to the next process, and waits until the accepted ones have ended.
    async fn drain_after_reload(&mut self, state: &ProxyState) {
        state.is_replaced.store(true, Ordering::Relaxed);
        for port in self.ports.values().chain(self.ipv6.values()) {
            port.acceptor.shutdown().await;
        }

        let _ = tokio::time::timeout(KEEP_ALIVE_AFTER_RELOAD, state.connections.all_closed()).await;
        self.ports.clear();
        self.ipv6.clear();
        state.connections.all_closed().await;
    }

    async fn close_except(&mut self, wanted: &[Listener]) {
        close_except(&mut self.ports, wanted).await;
        close_except(&mut self.ipv6, wanted).await;
    }

    /// Keeps an IPv6 socket beside each bound port for HTTP and HTTPS that is among the `allowed` ones.
    async fn add_ipv6(
        &mut self,
        state: &Arc<ProxyState>,
        allowed: &[RangeInclusive<u16>],
    ) -> io::Result<()> {
        let mut wanted = BTreeMap::new();
        for (listener, port) in &self.ports {
            let number = port.address.port();
            let is_for_sites = listener.scheme != Scheme::Udp
                && [Listener::HTTP.port, Listener::HTTPS.port].contains(&listener.port);
            if is_for_sites && allowed.iter().any(|range| range.contains(&number)) {
                wanted.insert(*listener, number);
            }
        }
        close_except(&mut self.ipv6, &Vec::from_iter(wanted.keys().copied())).await;

        let mut result = Ok(());
        wanted.retain(|listener, _| !self.ipv6.contains_key(listener));
        for (listener, number) in wanted {
            let bound = sockets::listen_on_ipv6_only(Purpose::Ingress, number, BACKLOG);
            match bound.and_then(|port| accept_from(state, listener, port)) {
                Ok(port) => {
                    tracing::info!(address = %port.address, "the ingress is listening");
                    self.ipv6.insert(listener, port);
                }
                Err(error) => result = Err(error),
            }
        }
        result
    }

    fn bind(
        &mut self,
        state: &Arc<ProxyState>,
        listener: Listener,
    ) -> Result<SocketAddr, BindError> {
        if let Some(port) = self.ports.get(&listener) {
            return Ok(port.address);
        }

        let (port, remedy) = host_port(&state.options, listener);
        let ip = state.options.ingress_bind_address.unwrap_or(Family::V4.unspecified());
        let address = SocketAddr::new(ip, port);
        let port = listen(state, listener, address).map_err(|error| BindError {
            address,
            kind: error.kind(),
            reason: error.to_string(),
            remedy,
        })?;

        let address = port.address;
        tracing::info!(%address, scheme = listener.scheme.as_str(), "the ingress is listening");
        self.ports.insert(listener, port);
        Ok(address)
    }
}

async fn close_except(ports: &mut BTreeMap<Listener, OpenPort>, wanted: &[Listener]) {
    for (listener, port) in std::mem::take(ports) {
        if wanted.contains(&listener) {
            ports.insert(listener, port);
        } else {
            port.acceptor.shutdown().await;
            tracing::info!(address = %port.address, "the ingress stopped listening");
        }
    }
}

fn listen(
    state: &Arc<ProxyState>,
    listener: Listener,
    address: SocketAddr,
) -> io::Result<OpenPort> {
    if listener.scheme != Scheme::Udp {
        return accept_from(state, listener, sockets::listen(Purpose::Ingress, address, BACKLOG)?);
    }

    let connections = Tasks::new();
    let mut open = OpenPort::new(address, &connections);
    for port in sockets::bind_udp(Purpose::Ingress, address)? {
        let udp = Arc::new(UdpListener::new(state.clone(), listener, port, connections.clone())?);
        open.address = udp.local_address()?;
        open.acceptor.spawn_loop("ingress UDP listener", RESTART, move || udp.clone().run());
    }
    Ok(open)
}

fn accept_from(state: &Arc<ProxyState>, listener: Listener, port: Port) -> io::Result<OpenPort> {
    let connections = Tasks::new();
    let open = OpenPort::new(port.listener.local_addr()?, &connections);

    let acceptor = Arc::new(Acceptor { state: state.clone(), listener, port, connections });
    open.acceptor.spawn_loop("ingress listener", RESTART, move || acceptor.clone().run());
    Ok(open)
}

/// Whether a connection to the IPv6 socket of an IPv4 cluster uses a link-local address. Pods and neighbours
/// have such addresses, which neither the policies nor the comparison of the firewall's rules cover.
fn is_link_local(socket: &TcpStream, peer: SocketAddr) -> bool {
    let is_scoped = |address: SocketAddr| match address.ip() {
        IpAddr::V6(address) => address.is_unicast_link_local(),
        IpAddr::V4(_) => false,
    };
    peer.is_ipv6() && (is_scoped(peer) || socket.local_addr().map_or(true, is_scoped))
}

/// Returns the host's port for a listener, and how a user can change it.
fn host_port(options: &IngressOptions, listener: Listener) -> (u16, &'static str) {
    let is_tcp = listener.scheme != Scheme::Udp;
    if is_tcp && listener.port == Listener::HTTP.port {
        (options.ingress_http_port, "set --ingress-http-port")
    } else if is_tcp && listener.port == Listener::HTTPS.port {
        (options.ingress_https_port, "set --ingress-https-port")
    } else {
        (listener.port, "change the port of the Gateway's listener")
    }
}

struct Acceptor {
    state: Arc<ProxyState>,
    listener: Listener,
    port: Port,
    connections: Tasks,
}

impl Acceptor {
    async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        self.state.data_plane.wait_for_takeover().await;

        let mut retry = Retry::every(ACCEPT_RETRY_DELAY);
        loop {
            let permit = self.state.connections.permits.clone().acquire_owned().await?;
            match self.port.accept().await {
                Ok((socket, peer))
                    if self.state.ipv6_ports.is_some() && is_link_local(&socket, peer) => {}
                Ok((socket, peer)) => {
                    retry.reset();

                    // A token of its own, so that polling it takes no lock that other threads use.
                    let state = self.state.clone();
                    let stop = self.connections.stop_token().child_token();
                    let listener = self.listener;
                    self.connections.spawn_once("ingress connection", async move {
                        connection::serve(state, listener, socket, peer, stop).await;
                        drop(permit);
                    });
                }
                Err(error) => {
                    if retry.failures() == 0 {
                        tracing::warn!(%error, "the ingress failed to accept a connection");
                    }
                    retry.sleep().await;
                }
            }
        }
    }
}
