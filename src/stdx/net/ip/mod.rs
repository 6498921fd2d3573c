//! Addresses and CIDRs of either IP family, and settings that have a value for each family.

mod cidr;
mod dual_stack;

pub(crate) use cidr::IpCidr;
pub use dual_stack::DualStack;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// An IP address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    pub(crate) const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the name that `ipFamilies` and `addressType` use.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    /// The inverse of [`Family::name`].
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|family| family.name() == name)
    }

    /// Returns the length of an address in bits.
    pub(crate) fn bits(self) -> u8 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }

    /// Returns the length of an address in bytes.
    pub(crate) fn bytes(self) -> usize {
        usize::from(self.bits() / 8)
    }

    /// Returns `0.0.0.0` or `::`.
    pub(crate) fn unspecified(self) -> IpAddr {
        self.address(0)
    }

    /// Returns `127.0.0.1` or `::1`.
    pub(crate) fn loopback(self) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::LOCALHOST.into(),
            Self::V6 => Ipv6Addr::LOCALHOST.into(),
        }
    }

    /// The inverse of [`to_number`]. IPv4 takes the lowest 32 bits.
    pub(crate) fn address(self, number: u128) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::from(number as u32).into(),
            Self::V6 => Ipv6Addr::from(number).into(),
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

/// A value that belongs to one family.
pub trait HasFamily {
    /// Returns the family of this value.
    fn family(&self) -> Family;
}

impl HasFamily for Family {
    fn family(&self) -> Family {
        *self
    }
}

/// An IPv4-mapped address counts as IPv6. Apply [`IpAddr::to_canonical`] to what a socket or a user gave.
impl HasFamily for IpAddr {
    fn family(&self) -> Family {
        match self {
            Self::V4(_) => Family::V4,
            Self::V6(_) => Family::V6,
        }
    }
}

impl HasFamily for SocketAddr {
    fn family(&self) -> Family {
        self.ip().family()
    }
}

/// Returns `address` as an integer, for arithmetic on ranges.
pub(crate) fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Returns the 4 or 16 bytes of `address`, in network order.
pub(crate) fn to_octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The inverse of [`to_octets`]. Returns `None` for any other length.
pub(crate) fn from_octets(octets: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(octets) {
        Ok(octets) => Some(octets.into()),
        Err(_) => <[u8; 16]>::try_from(octets).ok().map(IpAddr::from),
    }
}

/// Returns whether an address can name a host to other hosts. Loopback, link-local, multicast and
/// unspecified addresses cannot.
pub(crate) fn is_routable(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.to_ipv4().is_some(),
    };
    !(is_link_local || address.is_loopback() || address.is_multicast() || address.is_unspecified())
}

/// Returns whether an address is outside all ranges that are reserved for private networks.
pub(crate) fn is_public(address: IpAddr) -> bool {
    let is_private = match address {
        // VPNs such as Tailscale use the shared range, 100.64.0.0/10.
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..=127, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    };
    is_routable(address) && !is_private
}

/// Joins a host name or address and a port as in a URL, where an IPv6 address needs brackets.
pub(crate) fn join_host_port(host: &str, port: impl fmt::Display) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(_) => format!("[{host}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip_through_numbers_and_octets() {
        for text in ["0.0.0.0", "10.42.0.7", "255.255.255.255", "::", "fd00:42::7"] {
            let address: IpAddr = text.parse().unwrap();

            assert_eq!(address.family().address(to_number(address)), address);
            assert_eq!(from_octets(&to_octets(address)), Some(address));
        }

        assert_eq!(from_octets(&[0; 6]), None);
    }

    #[test]
    fn only_bare_ipv6_addresses_get_brackets() {
        assert_eq!(join_host_port("fd00::1", 80), "[fd00::1]:80");
        assert_eq!(join_host_port("[fd00::1]", 80), "[fd00::1]:80");
        assert_eq!(join_host_port("10.0.0.1", 80), "10.0.0.1:80");
        assert_eq!(join_host_port("example.com", 80), "example.com:80");
    }
}
