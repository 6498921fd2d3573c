//! Finds this machine's addresses that are fit to be a node's.

use std::cmp::Reverse;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use crate::net;
use crate::stdx::net::ip::{Family, HasFamily};

/// Prefixes of links that do not lead to other machines: those of container runtimes, of hypervisors and
/// of clusterd, and the placeholders of the kernel's tunnel drivers.
const LOCAL_LINK_PREFIXES: [&str; 14] = [
    "cld", "clusterd", "docker", "veth", "virbr", "cni", "flannel", "tunl0", "sit0", "ip6", "gre0",
    "gretap0", "erspan0", "ip_vti0",
];

/// Flags of an IPv6 address, from `linux/if_addr.h`. Floating addresses are deprecated ones.
const TEMPORARY: u32 = 0x01;
const DAD_FAILED: u32 = 0x08;
const DEPRECATED: u32 = 0x20;
const TENTATIVE: u32 = 0x40;
const PERMANENT: u32 = 0x80;

/// Returns the lasting source address of the route to `to`. Connecting a UDP socket sends no packets.
pub(super) fn route_source(to: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((to.family().unspecified(), 0)).ok()?;
    socket.connect((to, 9)).ok()?;

    match socket.local_addr().ok()?.ip() {
        ip if ip.is_unspecified() => None,
        // The source of the route to a floating address is that address while this host has it.
        ip @ IpAddr::V4(_) => net::own_address_for(ip),
        ip if to.is_loopback() => Some(ip),
        IpAddr::V6(ip) => stable_address_for(ip, &read_network_table("if_inet6")).map(IpAddr::V6),
    }
}

pub(super) fn on_default_route(family: Family) -> Option<IpAddr> {
    route_source(match family {
        Family::V4 => Ipv4Addr::new(192, 0, 2, 1).into(),
        Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    })
}

/// A line of /proc/net/if_inet6.
struct Ipv6Assignment<'a> {
    address: Ipv6Addr,
    flags: u32,
    link: &'a str,
}

impl<'a> Ipv6Assignment<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [address, _index, _length, _scope, flags, link] = fields[..] else { return None };

        let address = u128::from_str_radix(address, 16).ok()?.into();
        Some(Self { address, flags: u32::from_str_radix(flags, 16).ok()?, link })
    }

    fn is_stable(&self) -> bool {
        self.flags & (TEMPORARY | DAD_FAILED | DEPRECATED | TENTATIVE) == 0
            && !self.address.is_unicast_link_local()
            && !self.address.is_loopback()
    }
}

/// Returns the stable addresses by link, static ones first. The kernel's order differs between boots.
fn stable_ipv6_addresses(table: &str) -> Vec<Ipv6Assignment<'_>> {
    let all = table.lines().filter_map(Ipv6Assignment::parse);
    let mut stable: Vec<_> = all.filter(Ipv6Assignment::is_stable).collect();
    stable.sort_by_key(|it| (it.link, Reverse(it.flags & PERMANENT), it.address));
    stable
}

/// Replaces the kernel's choice, which prefers temporary addresses, with the closest stable one on its link.
fn stable_address_for(source: Ipv6Addr, table: &str) -> Option<Ipv6Addr> {
    let link =
        table.lines().filter_map(Ipv6Assignment::parse).find(|it| it.address == source)?.link;
    // If the route's link has only a link-local address, the kernel borrows one, such as the pods' gateway.
    if link != "lo" && !link.starts_with("veth") && !is_external_link(link) {
        return None;
    }

    let candidates = stable_ipv6_addresses(table).into_iter().filter(|it| it.link == link);
    let network_distance = |address: &Ipv6Addr| (address.to_bits() ^ source.to_bits()) >> 64;
    candidates.map(|it| it.address).min_by_key(network_distance)
}

fn is_external_link(name: &str) -> bool {
    // Docker names the bridges of its networks `br-` and 12 hexadecimal digits.
    let is_docker_bridge = name.starts_with("br-") && name.len() == 15;
    let has_local_prefix = LOCAL_LINK_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    name != "lo" && !is_docker_bridge && !has_local_prefix
}

/// Returns an address in each network of /proc/net/route that is on an external link, by link name.
///
/// The routes to pods lead to the pods' gateway as a source. They have a next hop, or `*` for a link.
fn attached_networks(table: &str) -> Vec<(&str, Ipv4Addr)> {
    let mut networks = Vec::new();
    for line in table.lines().skip(1) {
        let mut fields = line.split_whitespace();
        if let (Some(link), Some(network)) = (fields.next(), fields.next())
            && let Ok(network) = u32::from_str_radix(network, 16)
            && (network == 0 || fields.next() == Some("00000000"))
            && link != "*"
            && is_external_link(link)
        {
            let network = Ipv4Addr::from(u32::from_be(network) | 1);
            networks.extend((!network.is_link_local()).then_some((link, network)));
        }
    }

    networks.sort();
    networks
}

/// Reads a table of /proc/net. If that fails, the machine is taken to have no such entries.
fn read_network_table(name: &str) -> String {
    let path = format!("/proc/thread-self/net/{name}");
    std::fs::read_to_string(&path).unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to read {path}");
        String::new()
    })
}

struct LinkAddress {
    link: String,
    address: IpAddr,
}

/// Returns the addresses of the external links, by link name.
fn external_addresses(family: Family) -> Vec<LinkAddress> {
    let mut found = Vec::new();
    match family {
        Family::V4 => {
            for (link, network) in attached_networks(&read_network_table("route")) {
                let source = route_source(network.into()).filter(|ip| !ip.is_loopback());
                found.extend(source.map(|address| LinkAddress { link: link.to_owned(), address }));
            }
        }
        Family::V6 => {
            for own in stable_ipv6_addresses(&read_network_table("if_inet6")) {
                found.push(LinkAddress { link: own.link.to_owned(), address: own.address.into() });
            }
            found.retain(|own| is_external_link(&own.link));
        }
    }
    found
}

/// Returns an address of the link with this name, in IPv4 if it has one.
pub(super) fn on_link(name: &str) -> Option<IpAddr> {
    let mut all = Family::ALL.into_iter().flat_map(external_addresses);
    all.find(|own| own.link == name).map(|own| own.address)
}

/// Whether a network interface of this host has the address.
pub(super) fn is_local(ip: IpAddr) -> bool {
    !UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Returns the name of the external link that has the address.
pub(super) fn link_of(ip: IpAddr) -> Option<String> {
    external_addresses(ip.family()).into_iter().find(|own| own.address == ip).map(|own| own.link)
}

/// Whether the external link with this name has an address of `family`.
pub(super) fn has_address(link: &str, family: Family) -> bool {
    external_addresses(family).iter().any(|own| own.link == link)
}

/// Returns the address of the first external link that has one.
pub(super) fn on_external_link(family: Family) -> Option<IpAddr> {
    external_addresses(family).first().map(|own| own.address)
}

/// Returns an address of `family` on the link that has `known`.
pub(super) fn on_same_link(known: IpAddr, family: Family) -> Option<IpAddr> {
    let link = link_of(known)?;
    external_addresses(family).iter().find(|own| own.link == link).map(|own| own.address)
}

/// Returns the private IPv4 address of a host whose default route has a public one, as rented servers do.
pub(crate) fn private_beside_public() -> Option<IpAddr> {
    let is_private = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if ip.is_private());
    on_default_route(Family::V4).filter(|ip| !is_private(ip))?;
    external_addresses(Family::V4).into_iter().map(|own| own.address).find(is_private)
}

pub(super) fn has_external_link() -> bool {
    read_network_table("dev")
        .lines()
        .filter_map(|line| line.split_once(':'))
        .any(|(name, _)| is_external_link(name.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_external_links_are_candidates() {
        let row = |link: &str, network: [u8; 4]| {
            format!("{link}\t{:08X}\t00000000\t0001\n", u32::from_ne_bytes(network))
        };
        let table = [
            "Iface\tDestination\tGateway\tFlags\n".to_owned(),
            row("docker0", [172, 17, 0, 0]),
            row("br-0123456789ab", [172, 18, 0, 0]),
            row("clusterd-vxlan", [10, 42, 1, 0]),
            row("*", [10, 42, 0, 0]),
            row("eth0", [10, 42, 2, 0]).replace("00000000", "0200090A"),
            row("eth1", [10, 9, 0, 0]),
            row("eth0", [169, 254, 0, 0]),
            row("br-lan", [192, 168, 7, 0]),
        ];
        assert_eq!(
            attached_networks(&table.concat()),
            [("br-lan", [192, 168, 7, 1].into()), ("eth1", [10, 9, 0, 1].into())]
        );
    }

    #[test]
    fn an_ipv6_source_is_replaced_by_a_stable_address_of_its_link() {
        let rows = [
            ("2001:db8:1::1", TEMPORARY, "eth0"),
            ("2001:db8:1::2", PERMANENT | DEPRECATED, "eth0"),
            ("2001:db8:1::3", PERMANENT | TENTATIVE, "eth0"),
            ("2001:db8:1::4", 0, "eth0"),
            ("fd00:1::1", 0, "eth0"),
            ("fd00:1::2", PERMANENT, "eth0"),
            ("fe80::1", PERMANENT, "eth1"),
            ("fd00:42::1", PERMANENT, "clusterd0"),
        ];
        let table = rows.map(|(address, flags, link)| {
            let address = address.parse::<Ipv6Addr>().unwrap().to_bits();
            format!("{address:032x} 02 40 00 {flags:02x}     {link}\n")
        });

        for (source, expected) in [
            ("2001:db8:1::1", Some("2001:db8:1::4")),
            ("2001:db8:1::2", Some("2001:db8:1::4")),
            ("fd00:1::1", Some("fd00:1::2")),
            ("fe80::1", None),
            ("fd00:42::1", None),
        ] {
            let found = stable_address_for(source.parse().unwrap(), &table.concat());
            assert_eq!(found.map(|ip| ip.to_string()).as_deref(), expected, "{source}");
        }
    }
}
