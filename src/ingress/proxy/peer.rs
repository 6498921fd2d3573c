//! The sender of a connection's requests.

use std::net::IpAddr;

use ipnet::IpNet;

/// Who is at the other end of a connection. The texts are formatted once, for all its requests.
pub(super) struct Peer {
    /// The peer's address, or the one from the PROXY protocol.
    pub address: IpAddr,
    pub address_text: String,
    /// The port that the client connected to.
    pub port_text: String,
    pub is_trusted_proxy: bool,
}

impl Peer {
    /// `port` is the one that the client connected to.
    pub(super) fn new(address: IpAddr, port: u16, trusted_proxies: &[IpNet]) -> Self {
        Self {
            address,
            address_text: address.to_string(),
            port_text: port.to_string(),
            is_trusted_proxy: is_in_ranges(trusted_proxies, address),
        }
    }
}

pub(super) fn is_in_ranges(ranges: &[IpNet], address: IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(&address))
}
