//! The listening sockets of a server or an agent, which outlive the process.
//!
//! A component that asks for an address first gets the inherited socket, if there is one: from the previous
//! process after a reload, or from systemd after a crash. The registry keeps a duplicate of every socket,
//! so that connections wait in the backlog while no component accepts them.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

use super::{descriptors, systemd};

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
pub(crate) struct Claim {
    inode: u64,
}

impl Drop for Claim {
    fn drop(&mut self) {
        release_if(|entry| entry.inode == self.inode);
    }
}

/// A port that closes when this is dropped.
pub(crate) struct Port {
    pub listener: TcpListener,
    _claim: Claim,
}

/// A UDP port that closes when this is dropped.
pub(crate) struct UdpPort {
    pub socket: tokio::net::UdpSocket,
    _claim: Claim,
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
        for entry in self.entries.iter_mut().filter(|entry| !entry.is_claimed) {
            if entry.purpose == purpose && entry.kind == kind && entry.address == address {
                sockets.push(entry.socket.try_clone()?);
                entry.is_claimed = true;
            }
        }
        Ok(sockets)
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

/// Listens on a TCP address for as long as the result lives.
pub(crate) fn listen(purpose: Purpose, address: SocketAddr, backlog: i32) -> io::Result<Port> {
    let socket = claim_or_listen(purpose, address, backlog)?;
    let claim = Claim { inode: descriptors::inode(&socket)? };
    Ok(Port { listener: TcpListener::from_std(socket.into())?, _claim: claim })
}

/// Listens on a TCP address until the service stops, even if the result is dropped earlier.
pub(crate) fn listen_permanently(
    purpose: Purpose,
    address: SocketAddr,
    backlog: i32,
) -> io::Result<TcpListener> {
    TcpListener::from_std(claim_or_listen(purpose, address, backlog)?.into())
}

fn claim_or_listen(purpose: Purpose, address: SocketAddr, backlog: i32) -> io::Result<Socket> {
    let mut registry = REGISTRY.lock();
    let Some(registry) = registry.as_mut() else { return bind_tcp(address, backlog) };
    if let Some(socket) = registry.claim(purpose, Type::STREAM, address)?.pop() {
        return Ok(socket);
    }

    let bound = bind_tcp(address, backlog);
    let socket = bound.map_err(|error| registry.explain_conflict(address.port(), error))?;
    registry.add(purpose, &socket)?;
    Ok(socket)
}

fn bind_tcp(address: SocketAddr, backlog: i32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    // Not SO_REUSEPORT, which would share the port with another program instead of failing.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(backlog)?;
    Ok(socket)
}

/// Binds a UDP address for as long as the result lives. No other program can share it.
pub(crate) fn bind_udp(purpose: Purpose, address: SocketAddr) -> io::Result<UdpPort> {
    let socket = claim_or_bind_udp(purpose, address)?;
    let claim = Claim { inode: descriptors::inode(&socket)? };
    Ok(UdpPort { socket: tokio::net::UdpSocket::from_std(socket.into())?, _claim: claim })
}

fn claim_or_bind_udp(purpose: Purpose, address: SocketAddr) -> io::Result<Socket> {
    let mut registry = REGISTRY.lock();
    if let Some(registry) = registry.as_mut()
        && let Some(socket) = registry.claim(purpose, Type::DGRAM, address)?.pop()
    {
        return Ok(socket);
    }

    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
    let bound = socket.bind(&address.into());
    let Some(registry) = registry.as_mut() else { return bound.map(|()| socket) };

    bound.map_err(|error| registry.explain_conflict(address.port(), error))?;
    registry.add(purpose, &socket)?;
    Ok(socket)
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

    fn registry_with_ingress(is_shared: bool) -> (Registry, SocketAddr) {
        let socket = bind_tcp("127.0.0.1:0".parse().unwrap(), 1).unwrap();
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
}
