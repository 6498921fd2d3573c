//! Finds out who listens on a port of this host, and keeps programs from binding a published port.
//!
//! The kernel translates the traffic for a published port before any socket sees it. Without a [`Hold`], a
//! program could bind that port and then wait for clients in vain.
//!
//! A hold's socket is bound, but does not listen. So [`Listeners`] never takes the holds of this process, or
//! of the previous one during a reload, for a program.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind};
use std::net::SocketAddr;

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};

use super::socket_table::{LISTEN, Row, UNCONNECTED};
use super::sockets::{self, Purpose};
use crate::stdx::os::descriptors;

/// The holds may use one in this many of the process's file descriptors.
const DESCRIPTOR_SHARE: u64 = 8;

/// The sockets of all holds, by their port numbers and inodes.
static SOCKETS: Mutex<BTreeMap<(u16, u64), Socket>> = Mutex::new(BTreeMap::new());

/// A TCP or UDP port at one address of this host. An unspecified address stands for all of its family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(crate) struct LocalPort {
    pub address: SocketAddr,
    pub is_udp: bool,
}

impl LocalPort {
    fn bind(self) -> io::Result<Socket> {
        let kind = if self.is_udp { Type::DGRAM } else { Type::STREAM };
        let socket = Socket::new(Domain::for_address(self.address), kind, None)?;
        if self.address.is_ipv6() {
            socket.set_only_v6(true)?;
        }

        socket.bind(&self.address.into())?;
        if self.is_udp {
            // A connected socket does not count as a listener.
            socket.connect(&self.address.into())?;
        }
        Ok(socket)
    }

    /// Whether a socket that is bound to `bound` gets traffic for this port.
    fn reaches(self, bound: SocketAddr) -> bool {
        let own = self.address.ip();
        let other = bound.ip();
        if own.is_ipv4() == other.is_ipv4() {
            return own == other || own.is_unspecified() || other.is_unspecified();
        }

        // The kernel's table does not say whether a socket on `::` also serves IPv4.
        own.is_ipv4()
            && other.is_unspecified()
            && self.bind().is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    }
}

/// Keeps other programs from binding a port, until it is dropped.
pub(crate) struct Hold {
    key: (u16, u64),
}

impl Hold {
    /// Fails also while a closed connection from the port is in the state TIME_WAIT.
    pub(crate) fn new(port: LocalPort) -> io::Result<Self> {
        let descriptors_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let mut all = SOCKETS.lock();
        if all.len() as u64 >= descriptors_max / DESCRIPTOR_SHARE {
            return Err(ErrorKind::QuotaExceeded.into());
        }

        let socket = port.bind()?;
        let key = (port.address.port(), descriptors::inode(&socket)?);
        all.insert(key, socket);
        Ok(Self { key })
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        SOCKETS.lock().remove(&self.key);
    }
}

/// Ends the holds on a port number, so that this process can listen there.
pub(super) fn release(number: u16) {
    SOCKETS.lock().retain(|(held, _), _| *held != number);
}

/// Who listens on a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum PortUser {
    /// Docker is such a program. It listens on a published port also without its userland proxy.
    Program,
    /// The ingress of this process.
    Ingress,
}

impl fmt::Display for PortUser {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Program => "another program or a container of Docker",
            Self::Ingress => "the built-in ingress",
        })
    }
}

/// The listening sockets of this network namespace, by their port numbers and whether they are for UDP.
pub(crate) struct Listeners(BTreeMap<(u16, bool), Vec<Row>>);

impl Listeners {
    /// Reads the kernel's tables. Blocks.
    pub(crate) fn read() -> io::Result<Self> {
        let mut listeners = Self(BTreeMap::new());
        for (table, is_udp) in [("tcp", false), ("tcp6", false), ("udp", true), ("udp6", true)] {
            match File::open(format!("/proc/thread-self/net/{table}")) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                file => listeners.add_table(file?, is_udp)?,
            }
        }
        Ok(listeners)
    }

    fn add_table(&mut self, table: File, is_udp: bool) -> io::Result<()> {
        let listening = if is_udp { UNCONNECTED } else { LISTEN };
        for line in BufReader::new(table).lines() {
            let Some(row) = Row::parse(&line?) else { continue };
            if row.state == listening {
                self.0.entry((row.local.port(), is_udp)).or_default().push(row);
            } else if !is_udp {
                // The kernel lists all TCP listeners before the connections, which may be very many.
                break;
            }
        }
        Ok(())
    }

    /// Returns who would lose traffic if a port were published.
    pub(crate) fn user_of(&self, port: LocalPort) -> Option<PortUser> {
        let rows = self.0.get(&(port.address.port(), port.is_udp))?.iter();
        let users =
            rows.filter(|row| port.reaches(row.local)).map(|row| {
                match sockets::purpose_of(row.inode) {
                    Some(Purpose::Ingress) => PortUser::Ingress,
                    _ => PortUser::Program,
                }
            });
        users.min()
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    fn user_of(address: &str, number: u16, is_udp: bool) -> Option<PortUser> {
        let address = SocketAddr::new(address.parse().unwrap(), number);
        Listeners::read().unwrap().user_of(LocalPort { address, is_udp })
    }

    #[test]
    fn a_listener_has_its_port_only_at_its_own_address() {
        let tcp = TcpListener::bind("127.0.94.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.94.1:0").unwrap();

        for (bound, is_udp) in [(tcp.local_addr(), false), (udp.local_addr(), true)] {
            let number = bound.unwrap().port();
            assert_eq!(user_of("127.0.94.1", number, is_udp), Some(PortUser::Program));
            assert_eq!(user_of("0.0.0.0", number, is_udp), Some(PortUser::Program));
            assert_eq!(user_of("127.0.94.2", number, is_udp), None);
        }
    }

    #[test]
    fn a_hold_keeps_programs_out_and_is_no_listener() {
        let address: SocketAddr = "127.0.94.3:29403".parse().unwrap();
        let _holds = [false, true].map(|is_udp| Hold::new(LocalPort { address, is_udp }).unwrap());

        assert_eq!(TcpListener::bind(address).unwrap_err().kind(), ErrorKind::AddrInUse);
        assert_eq!(UdpSocket::bind(address).unwrap_err().kind(), ErrorKind::AddrInUse);
        for is_udp in [false, true] {
            assert_eq!(user_of("127.0.94.3", address.port(), is_udp), None);
        }
    }
}
