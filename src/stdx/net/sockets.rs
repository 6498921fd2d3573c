//! The listening sockets of a server or an agent, which outlive the process.
//!
//! A component that asks for an address first gets the inherited socket, if there is one: from the previous
//! process after a reload, or from systemd after a crash. The registry keeps a duplicate of every socket,
//! so that connections wait in the backlog while no component accepts them.
//!
//! The address `::` stands for both families. Usually that is one socket. An inherited socket on `0.0.0.0`
//! cannot be replaced without losing connections, so it is kept beside a new one for IPv6 only.

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsFd as _, OwnedFd};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};

use super::ip::{DualStack, Family};
use super::port_holds;
use crate::stdx::os::{descriptors, systemd};

/// `None` in processes that are neither a server nor an agent.
static REGISTRY: Mutex<Option<Registry>> = Mutex::new(None);

/// What a socket serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Purpose {
    Api,
    Kubelet,
    Etcd,
    Ingress,
    Dns,
    Health,
}

impl Purpose {
    /// The sockets that systemd keeps after a crash. The others must close: DNS then fails over to other
    /// nodes, and load balancers avoid this one.
    const STORED: [Self; 4] = [Self::Api, Self::Kubelet, Self::Etcd, Self::Ingress];

    fn name(self) -> &'static str {
        match self {
            Self::Api => "api",
            Self::Kubelet => "kubelet",
            Self::Etcd => "etcd",
            Self::Ingress => "ingress",
            Self::Dns => "dns",
            Self::Health => "health",
        }
    }
}

/// A socket on its way from one process to the next.
pub(crate) struct Inherited {
    pub purpose: Purpose,
    pub socket: OwnedFd,
}

/// Keeps a socket in the registry. Dropping it lets the port close.
#[must_use]
pub(crate) struct Registration {
    inode: u64,
}

impl Registration {
    fn of(socket: &Socket) -> io::Result<Self> {
        Ok(Self { inode: descriptors::inode(socket)? })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        release_if(|entry| entry.inode == self.inode);
    }
}

/// A port that closes when this is dropped.
pub(crate) struct Port {
    pub listener: TcpListener,
    kept_ipv4: Option<TcpListener>,
    _registrations: Vec<Registration>,
}

impl Port {
    /// Returns the next connection of either family, and its peer's canonical address.
    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        accept_from_either(&self.listener, self.kept_ipv4.as_ref()).await
    }
}

/// The sockets that serve one address.
struct Bound {
    socket: Socket,
    kept_ipv4: Option<Socket>,
}

/// What to bind.
#[derive(Clone, Copy)]
struct Request {
    purpose: Purpose,
    address: SocketAddr,
    /// `None` for UDP.
    backlog: Option<i32>,
}

impl Request {
    fn kind(self) -> Type {
        if self.backlog.is_some() { Type::STREAM } else { Type::DGRAM }
    }

    fn claim_or_bind(self) -> io::Result<Bound> {
        match REGISTRY.lock().as_mut() {
            Some(registry) => registry.claim_or_bind(self),
            None => Ok(Bound { socket: self.bind(false)?, kept_ipv4: None }),
        }
    }

    fn bind(self, is_ipv6_only: bool) -> io::Result<Socket> {
        let domain = Domain::for_address(self.address);
        let socket = Socket::new(domain, self.kind().nonblocking(), None)?;
        if self.address.is_ipv6() {
            // The default depends on the sysctl net.ipv6.bindv6only.
            socket.set_only_v6(is_ipv6_only)?;
        }

        // Not SO_REUSEPORT, which would share the port with another program instead of failing. With UDP,
        // SO_REUSEADDR would do that too.
        socket.set_reuse_address(self.backlog.is_some())?;
        if self.purpose == Purpose::Ingress {
            // The masters decide whether the ingress or a Service gets the port's traffic.
            port_holds::release(self.address.port());
        }
        socket.bind(&self.address.into())?;

        if let Some(backlog) = self.backlog {
            socket.listen(backlog)?;
        }
        Ok(socket)
    }
}

/// A UDP port that closes when this is dropped.
pub(crate) struct UdpPort {
    pub socket: tokio::net::UdpSocket,
    _registration: Registration,
}

struct Entry {
    purpose: Purpose,
    kind: Type,
    address: SocketAddr,
    inode: u64,
    socket: Socket,
    is_claimed: bool,
}

impl Entry {
    fn new(purpose: Purpose, socket: Socket) -> io::Result<Self> {
        let address = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::InvalidInput)?;
        let inode = descriptors::inode(&socket)?;
        socket.set_nonblocking(true)?;
        Ok(Self { purpose, kind: socket.r#type()?, address, inode, socket, is_claimed: false })
    }

    fn serves(&self, purpose: Purpose, kind: Type, address: SocketAddr) -> bool {
        self.purpose == purpose && self.kind == kind && self.address == address
    }

    /// The name in systemd's store, if the socket belongs there.
    fn stored_name(&self) -> Option<String> {
        let is_stored = Purpose::STORED.contains(&self.purpose);
        is_stored.then(|| format!("{}-{}", self.purpose.name(), self.inode))
    }

    fn store(&self) {
        if let Some(name) = self.stored_name() {
            systemd::store(&name, self.socket.as_fd());
        }
    }
}

#[derive(Default)]
struct Registry {
    entries: Vec<Entry>,
    /// Whether the previous process still serves the sockets.
    is_shared: bool,
}

impl Registry {
    /// Claims the inherited sockets of an address. Only UDP has several.
    fn claim(
        &mut self,
        purpose: Purpose,
        kind: Type,
        address: SocketAddr,
    ) -> io::Result<Vec<Socket>> {
        let mut sockets = Vec::new();
        for entry in &mut self.entries {
            if !entry.is_claimed && entry.serves(purpose, kind, address) {
                sockets.push(entry.socket.try_clone()?);
                entry.is_claimed = true;
            }
        }
        Ok(sockets)
    }

    fn claim_or_bind(&mut self, request: Request) -> io::Result<Bound> {
        let Request { purpose, address, .. } = request;
        let kind = request.kind();

        // It may be claimed already: a master listens on IPv4 before it has read the cluster's families.
        let ipv4 = ipv4_counterpart(address).and_then(|ipv4| {
            self.entries.iter().position(|entry| entry.serves(purpose, kind, ipv4))
        });

        let socket = match self.claim(purpose, kind, address)?.pop() {
            Some(socket) => socket,
            None => {
                let bound = request.bind(ipv4.is_some());
                let socket = bound.map_err(|error| match ipv4 {
                    // The inherited socket is not what is in the way.
                    Some(_) => error,
                    None => self.explain_conflict(address.port(), error),
                })?;
                self.add(purpose, &socket)?;
                socket
            }
        };

        let Some(index) = ipv4 else { return Ok(Bound { socket, kept_ipv4: None }) };
        let kept = &mut self.entries[index];
        kept.is_claimed = true;
        Ok(Bound { socket, kept_ipv4: Some(kept.socket.try_clone()?) })
    }

    fn claim_or_bind_ipv6_only(&mut self, request: Request) -> io::Result<Socket> {
        if let Some(socket) = self.claim(request.purpose, request.kind(), request.address)?.pop() {
            return Ok(socket);
        }

        let socket = request.bind(true)?;
        self.add(request.purpose, &socket)?;
        Ok(socket)
    }

    fn add(&mut self, purpose: Purpose, socket: &Socket) -> io::Result<()> {
        let entry = Entry { is_claimed: true, ..Entry::new(purpose, socket.try_clone()?)? };
        entry.store();
        self.entries.push(entry);
        Ok(())
    }

    fn release_if(&mut self, is_released: impl Fn(&Entry) -> bool) {
        for entry in self.entries.extract_if(.., |entry| is_released(entry)) {
            entry.stored_name().iter().for_each(|name| systemd::unstore(name));
        }
    }

    /// Explains a failure to bind `port` if an inherited socket has that port for another address.
    fn explain_conflict(&mut self, port: u16, error: io::Error) -> io::Error {
        let is_in_the_way = |entry: &Entry| !entry.is_claimed && entry.address.port() == port;
        let Some(entry) = self.entries.iter().find(|entry| is_in_the_way(entry)) else {
            return error;
        };

        if !self.is_shared {
            // The next attempt finds the port free.
            self.release_if(is_in_the_way);
            return error;
        }

        let address = entry.address;
        io::Error::other(format!(
            "clusterd listens on {address}, and needs a restart to change that"
        ))
    }
}

/// Starts the registry with the sockets of the previous process, which serves them until [`take_over`].
pub(crate) fn inherit_from_predecessor(sockets: Vec<Inherited>) {
    start(sockets, true);
}

/// Starts the registry with the sockets that systemd has kept, if any.
pub(crate) fn inherit_from_systemd() {
    start(systemd::passed_descriptors().iter().filter_map(adopt_stored).collect(), false);
}

fn adopt_stored(passed: &systemd::Passed) -> Option<Inherited> {
    let (name, inode) = passed.name.split_once('-')?;
    let purpose = Purpose::STORED.into_iter().find(|purpose| purpose.name() == name)?;
    let socket = descriptors::adopt_socket(passed.number, inode.parse().ok()?)?;
    Some(Inherited { purpose, socket })
}

fn start(sockets: Vec<Inherited>, is_shared: bool) {
    // What is not an IP socket is closed here, and its component binds a new one.
    let entry = |it: Inherited| Entry::new(it.purpose, it.socket.into()).ok();
    let entries = sockets.into_iter().filter_map(entry).collect();
    *REGISTRY.lock() = Some(Registry { entries, is_shared });
}

/// Returns the address on which a listener gets the clients of all `families`.
pub(crate) fn any_address(families: DualStack<Family>) -> IpAddr {
    families.get(Family::V6).unwrap_or(Family::V4).unspecified()
}

/// Turns an IPv4-mapped address, which a socket on `::` reports for IPv4, into the IPv4 address.
pub(crate) fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Parses a link-local address with its interface, such as `fe80::1%eth0`, as resolv.conf has them.
pub(crate) fn parse_scoped(text: &str, port: u16) -> Option<SocketAddr> {
    let (address, interface) = text.split_once('%')?;
    let index = interface.parse().ok().or_else(|| {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).ok()?;
        rustix::net::netdevice::name_to_index(&socket, interface).ok()
    })?;

    Some(SocketAddrV6::new(address.parse().ok()?, port, 0, index).into())
}

/// Returns `0.0.0.0:PORT` for `[::]:PORT`.
fn ipv4_counterpart(address: SocketAddr) -> Option<SocketAddr> {
    let is_any = address.ip() == Family::V6.unspecified();
    is_any.then(|| SocketAddr::new(Family::V4.unspecified(), address.port()))
}

fn into_listener(socket: Socket) -> io::Result<TcpListener> {
    TcpListener::from_std(socket.into())
}

/// Listens on a TCP address for as long as the result lives.
pub(crate) fn listen(purpose: Purpose, address: SocketAddr, backlog: i32) -> io::Result<Port> {
    let request = Request { purpose, address, backlog: Some(backlog) };
    let Bound { socket, kept_ipv4 } = request.claim_or_bind()?;

    Ok(Port {
        _registrations: kept_ipv4
            .iter()
            .chain([&socket])
            .map(Registration::of)
            .collect::<io::Result<_>>()?,
        listener: into_listener(socket)?,
        kept_ipv4: kept_ipv4.map(into_listener).transpose()?,
    })
}

/// Listens on a TCP port at all IPv6 addresses, and leaves the port's IPv4 socket to its own listener.
pub(crate) fn listen_on_ipv6_only(purpose: Purpose, port: u16, backlog: i32) -> io::Result<Port> {
    let address = SocketAddr::new(Family::V6.unspecified(), port);
    let request = Request { purpose, address, backlog: Some(backlog) };
    let socket = match REGISTRY.lock().as_mut() {
        Some(registry) => registry.claim_or_bind_ipv6_only(request)?,
        None => request.bind(true)?,
    };

    let _registrations = vec![Registration::of(&socket)?];
    Ok(Port { listener: into_listener(socket)?, kept_ipv4: None, _registrations })
}

/// Listens on a TCP address until the service stops, even if the result is dropped earlier. Serve `::` with
/// [`super::accept::accept`], which also accepts from a kept IPv4 socket.
pub(crate) fn listen_permanently(
    purpose: Purpose,
    address: SocketAddr,
    backlog: i32,
) -> io::Result<TcpListener> {
    let request = Request { purpose, address, backlog: Some(backlog) };
    into_listener(request.claim_or_bind()?.socket)
}

/// Returns the IPv4 socket that was kept beside `listener`, if there is one.
pub(crate) fn kept_ipv4_of(listener: &TcpListener) -> io::Result<Option<TcpListener>> {
    let Some(address) = ipv4_counterpart(listener.local_addr()?) else { return Ok(None) };

    let registry = REGISTRY.lock();
    let mut entries = registry.iter().flat_map(|registry| &registry.entries);
    let kept = entries.find(|it| it.is_claimed && it.kind == Type::STREAM && it.address == address);
    kept.map(|entry| into_listener(entry.socket.try_clone()?)).transpose()
}

pub(crate) async fn accept_from_either(
    listener: &TcpListener,
    kept_ipv4: Option<&TcpListener>,
) -> io::Result<(TcpStream, SocketAddr)> {
    let (stream, peer) = match kept_ipv4 {
        None => listener.accept().await?,
        Some(kept) => tokio::select! {
            accepted = listener.accept() => accepted?,
            accepted = kept.accept() => accepted?,
        },
    };

    Ok((stream, canonical(peer)))
}

/// Binds a UDP address for as long as the result lives. No other program can share it. A kept IPv4 socket
/// comes first, and must be read too.
pub(crate) fn bind_udp(purpose: Purpose, address: SocketAddr) -> io::Result<Vec<UdpPort>> {
    let Bound { socket, kept_ipv4 } =
        Request { purpose, address, backlog: None }.claim_or_bind()?;

    let mut ports = Vec::new();
    for socket in kept_ipv4.into_iter().chain([socket]) {
        let registration = Registration::of(&socket)?;
        let socket = tokio::net::UdpSocket::from_std(socket.into())?;
        ports.push(UdpPort { socket, _registration: registration });
    }
    Ok(ports)
}

/// Returns the inherited UDP sockets of an address, or else `count` new ones, which stay open until the
/// service stops. The kernel spreads clients over all of them, so each must be read.
pub(crate) fn bind_udp_group(
    purpose: Purpose,
    address: SocketAddr,
    count: usize,
) -> io::Result<Vec<std::net::UdpSocket>> {
    let mut registry = REGISTRY.lock();
    let mut sockets = match registry.as_mut() {
        Some(registry) => registry.claim(purpose, Type::DGRAM, address)?,
        None => Vec::new(),
    };

    // A socket that joined an inherited group would get queries before this process answers any.
    let missing = if sockets.is_empty() { count } else { 0 };
    for _ in 0..missing {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
        socket.set_reuse_port(true)?;
        socket.bind(&address.into())?;
        if let Some(registry) = registry.as_mut() {
            registry.add(purpose, &socket)?;
        }
        sockets.push(socket);
    }

    Ok(sockets.into_iter().map(Into::into).collect())
}

/// Whether this process is starting in a reload, and has not taken over yet.
pub(crate) fn are_shared_with_predecessor() -> bool {
    REGISTRY.lock().as_ref().is_some_and(|registry| registry.is_shared)
}

/// Whether an inherited socket still waits for its component.
pub(crate) fn has_unclaimed(purpose: Purpose) -> bool {
    let registry = REGISTRY.lock();
    let mut entries = registry.iter().flat_map(|registry| &registry.entries);
    entries.any(|entry| entry.purpose == purpose && !entry.is_claimed)
}

/// Returns what the socket with this inode serves, if it is one of this process's listening sockets.
pub(super) fn purpose_of(inode: u64) -> Option<Purpose> {
    let registry = REGISTRY.lock();
    let mut entries = registry.iter().flat_map(|registry| &registry.entries);
    entries.find(|entry| entry.inode == inode).map(|entry| entry.purpose)
}

/// Ends the sharing with the previous process, and stores the sockets that are new with systemd.
pub(crate) fn take_over() {
    if let Some(registry) = REGISTRY.lock().as_mut() {
        registry.is_shared = false;
        // systemd ignores a socket that it has already.
        registry.entries.iter().filter(|entry| entry.is_claimed).for_each(Entry::store);
    }
}

/// Duplicates all sockets for the next process.
pub(crate) fn duplicate_all() -> io::Result<Vec<Inherited>> {
    let registry = REGISTRY.lock();
    let entries = registry.iter().flat_map(|registry| &registry.entries);
    entries
        .map(|entry| {
            Ok(Inherited { purpose: entry.purpose, socket: entry.socket.try_clone()?.into() })
        })
        .collect()
}

/// Closes the inherited sockets that no component has asked for.
pub(crate) fn release_unclaimed() {
    release_if(|entry| !entry.is_claimed);
}

/// Lets every port close as soon as its component stops, and takes them all back from systemd.
pub(crate) fn release_all() {
    let registry = REGISTRY.lock().take();
    registry.into_iter().for_each(|mut registry| registry.release_if(|_| true));
}

fn release_if(is_released: impl Fn(&Entry) -> bool) {
    if let Some(registry) = REGISTRY.lock().as_mut() {
        registry.release_if(is_released);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(address: &str) -> Request {
        Request { purpose: Purpose::Ingress, address: address.parse().unwrap(), backlog: Some(8) }
    }

    fn registry_with_ingress(is_shared: bool) -> (Registry, SocketAddr) {
        let socket = tcp("127.0.0.1:0").bind(false).unwrap();
        let entry = Entry::new(Purpose::Ingress, socket).unwrap();
        let address = entry.address;
        (Registry { entries: vec![entry], is_shared }, address)
    }

    #[test]
    fn an_inherited_socket_is_claimed_once_and_only_for_its_purpose() {
        let (mut registry, address) = registry_with_ingress(true);
        let mut claim = |purpose, kind| registry.claim(purpose, kind, address).unwrap().len();

        assert_eq!(claim(Purpose::Api, Type::STREAM), 0);
        assert_eq!(claim(Purpose::Ingress, Type::DGRAM), 0);
        assert_eq!(claim(Purpose::Ingress, Type::STREAM), 1);
        assert_eq!(claim(Purpose::Ingress, Type::STREAM), 0);
    }

    #[test]
    fn a_socket_in_the_way_is_closed_after_a_crash_and_explained_in_a_reload() {
        let in_use = || io::Error::from(io::ErrorKind::AddrInUse);

        let (mut reloading, address) = registry_with_ingress(true);
        let error = reloading.explain_conflict(address.port(), in_use());
        assert!(error.to_string().contains("needs a restart"), "{error}");
        assert_eq!(reloading.entries.len(), 1);

        let (mut restarted, address) = registry_with_ingress(false);
        let error = restarted.explain_conflict(address.port(), in_use());
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        assert!(restarted.entries.is_empty());
    }

    #[tokio::test]
    async fn adding_ipv6_keeps_the_inherited_ipv4_socket_and_its_backlog() {
        if crate::stdx::testing::skip::require("IPv6", std::net::TcpListener::bind("[::1]:0"))
            .is_none()
        {
            return;
        }

        // This reserves the port in both families. It does not listen, so the others can bind it too.
        let reserved = Socket::new(Domain::IPV6, Type::STREAM, None).unwrap();
        reserved.set_only_v6(false).unwrap();
        reserved.set_reuse_address(true).unwrap();
        reserved.bind(&tcp("[::]:0").address.into()).unwrap();
        let port = reserved.local_addr().unwrap().as_socket().unwrap().port();

        let inherited = tcp(&format!("0.0.0.0:{port}")).bind(false).unwrap();
        let entries = vec![Entry::new(Purpose::Ingress, inherited).unwrap()];
        let mut registry = Registry { entries, is_shared: true };

        for _reload in 0..2 {
            registry.entries.iter_mut().for_each(|entry| entry.is_claimed = false);
            let waiting = TcpStream::connect((Family::V4.loopback(), port)).await.unwrap();

            let bound = registry.claim_or_bind(tcp(&format!("[::]:{port}"))).unwrap();
            let listener = into_listener(bound.socket).unwrap();
            let kept = into_listener(bound.kept_ipv4.unwrap()).unwrap();
            assert_eq!(registry.entries.iter().filter(|entry| entry.is_claimed).count(), 2);

            let (_, peer) = accept_from_either(&listener, Some(&kept)).await.unwrap();
            assert_eq!(peer, waiting.local_addr().unwrap());

            let client = TcpStream::connect((Family::V6.loopback(), port)).await.unwrap();
            let (_, peer) = accept_from_either(&listener, Some(&kept)).await.unwrap();
            assert_eq!(peer, client.local_addr().unwrap());
        }
    }

    #[test]
    fn an_interface_is_given_by_name_or_index() {
        assert_eq!(parse_scoped("fe80::1%lo", 53), "[fe80::1%1]:53".parse().ok());
        assert_eq!(parse_scoped("fe80::1%7", 53), "[fe80::1%7]:53".parse().ok());
        assert_eq!(parse_scoped("fe80::1%no-such-link", 53), None);
    }
}
