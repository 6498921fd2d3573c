//! Parses the kernel's tables of sockets: /proc/PID/net/tcp, tcp6, udp and udp6.

use std::net::{IpAddr, SocketAddr};

use super::ip::from_octets;

/// The state of a listening TCP socket.
pub(crate) const LISTEN: u8 = 0x0A;
/// The state of a TCP connection that the other side has closed.
pub(crate) const CLOSE_WAIT: u8 = 0x08;
/// The state of a UDP socket that takes datagrams from any sender.
pub(crate) const UNCONNECTED: u8 = 0x07;

pub(crate) struct Row {
    pub local: SocketAddr,
    pub state: u8,
    /// For a listener, the number of connections that wait to be accepted.
    pub receive_queue: usize,
    /// It is 0 for a connection that no program has accepted.
    pub inode: u64,
}

impl Row {
    /// Returns `None` for the heading.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (address, port) = fields.get(1)?.split_once(':')?;
        let address = parse_address(address)?.to_canonical();

        Some(Self {
            local: SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?),
            state: u8::from_str_radix(fields.get(3)?, 16).ok()?,
            receive_queue: usize::from_str_radix(fields.get(4)?.split_once(':')?.1, 16).ok()?,
            inode: fields.get(9)?.parse().ok()?,
        })
    }
}

/// The kernel prints an address as 32-bit words in host byte order.
fn parse_address(digits: &str) -> Option<IpAddr> {
    let mut octets = Vec::new();
    for start in (0..digits.len()).step_by(8) {
        let word = u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?;
        octets.extend(word.to_ne_bytes());
    }

    from_octets(&octets)
}
