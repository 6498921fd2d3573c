//! Classifies the addresses of clients and backends.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use crate::model::confinement::METADATA_RANGES;
use crate::stdx::net::ip::IpCidr;

/// The prefix length of an IPv6 range whose last 32 bits are an IPv4 address.
const EMBEDDING_LENGTH: u8 = 96;
/// An IPv6 host can use any address of its network.
const CLIENT_PREFIX_LENGTH: u8 = 64;

/// Whether no route may lead to an address. The proxy runs in the node's network namespace, and a tenant must
/// not reach what only the node can reach.
pub(super) fn is_node_local(address: IpAddr) -> bool {
    let address = match address.to_canonical() {
        IpAddr::V4(ip) => {
            return ip.is_loopback()
                || ip.is_link_local()
                || ip.is_unspecified()
                || ip.is_multicast();
        }
        IpAddr::V6(address) => address,
    };

    // Behind a translator, the policies and firewall rules for a private address no longer see our mark.
    if let Some(translated) = behind_nat64(address) {
        let is_shared = matches!(translated.octets(), [100, 64..=127, ..]);
        return translated.is_private() || is_shared || is_node_local(translated.into());
    }

    // `to_ipv4` finds `::`, `::1` and the obsolete IPv4-compatible addresses.
    address.to_ipv4().is_some()
        || address.is_unicast_link_local()
        || address.is_multicast()
        || METADATA_RANGES.iter().any(|range| range.contains(&address))
}

/// Returns the IPv4 address at the end of one in `64:ff9b::/96` or `64:ff9b:1::/48`.
fn behind_nat64(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let is_translated =
        matches!(address.segments(), [0x64, 0xff9b, 0, 0, 0, 0, ..] | [0x64, 0xff9b, 1, ..]);
    is_translated.then(|| Ipv4Addr::from_bits(address.to_bits() as u32))
}

/// Returns the address under which limits count a client: its own in IPv4, and that of its /64 in IPv6.
pub(super) fn limited_as(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        // All IPv4 clients of a translator are in one /64.
        IpAddr::V6(address) if behind_nat64(address).is_none() => {
            IpCidr::new(client, CLIENT_PREFIX_LENGTH).base()
        }
        address => address,
    }
}

/// Parses a CIDR or a single address. `std` parses the address, because `ipnet` accepts octets with leading
/// zeros, which other programs read as octal.
pub(super) fn parse_range(text: &str) -> Option<IpNet> {
    let range = match text.split_once('/') {
        Some((address, length)) => IpNet::new(address.parse().ok()?, length.parse().ok()?).ok()?,
        None => IpNet::from(text.parse::<IpAddr>().ok()?),
    };

    // Clients are compared in canonical form, so an IPv4-mapped range would match none.
    let canonical = range.addr().to_canonical();
    match range.prefix_len().checked_sub(EMBEDDING_LENGTH) {
        Some(length) if canonical.is_ipv4() => IpNet::new(canonical, length).ok(),
        _ => Some(range),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_local_addresses_are_found_in_every_form() {
        for address in ["127.0.0.2", "169.254.0.1", "0.0.0.0", "224.0.0.1"] {
            for prefix in ["", "::", "::ffff:", "64:ff9b::", "64:ff9b:1::"] {
                let text = format!("{prefix}{address}");
                assert!(is_node_local(text.parse().unwrap()), "{text}");
            }
        }

        for text in ["::1", "fe80::1", "ff02::1", "fd00:ec2::254", "64:ff9b::10.42.0.2"] {
            assert!(is_node_local(text.parse().unwrap()), "{text}");
        }
        for text in ["10.42.0.2", "fd00:42::2", "2001:db8::1", "64:ff9b::192.0.2.1"] {
            assert!(!is_node_local(text.parse().unwrap()), "{text}");
        }
    }

    #[test]
    fn ipv6_clients_are_limited_by_network() {
        for (client, expected) in [
            ("2001:db8:0:1:a:b:c:d", "2001:db8:0:1::"),
            ("192.0.2.1", "192.0.2.1"),
            ("::ffff:192.0.2.1", "192.0.2.1"),
            ("64:ff9b::c000:201", "64:ff9b::c000:201"),
        ] {
            assert_eq!(limited_as(client.parse().unwrap()).to_string(), expected);
        }
    }

    #[test]
    fn ipv4_mapped_ranges_become_ipv4_ranges() {
        for (text, expected) in [
            ("::ffff:10.0.0.0/104", "10.0.0.0/8"),
            ("::ffff:10.0.0.1", "10.0.0.1/32"),
            ("fd00::/112", "fd00::/112"),
        ] {
            assert_eq!(parse_range(text).unwrap().to_string(), expected);
        }
    }
}
