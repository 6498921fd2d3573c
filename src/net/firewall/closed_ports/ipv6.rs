//! Finds the ports on which an IPv4 cluster may also answer over IPv6.
//!
//! Many firewalls have rules only for IPv4. A port that such a firewall closes must not be open over IPv6. If
//! the rules for IPv6 close the port too, they decide who gets through.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::HostFirewall;
use crate::net::firewall::drops_of;
use crate::net::firewall::packet::{Interface, Packet, TCP};
use crate::net::firewall::traffic::external_address;
use crate::net::podnet::links::Links;
use crate::stdx::net::ip::{Family, is_routable};

/// One of the host's addresses, and the interface that has it.
type Entrance = (Interface, IpAddr);

/// An IPv6 address, and the IPv4 address whose rules must hold for it.
struct Pair {
    ipv6: Entrance,
    ipv4: Entrance,
}

impl HostFirewall {
    /// Returns the TCP ports that are not closed only for IPv4, whose rules `self` has. A host without an
    /// IPv6 address has no such port. Blocks.
    pub(in crate::net::firewall) fn ports_for_ipv6(
        &self,
        host: &mut Links,
        node_ip: Option<IpAddr>,
    ) -> anyhow::Result<Vec<RangeInclusive<u16>>> {
        let of_ipv6 = self.addresses(host, Family::V6)?;
        if of_ipv6.is_empty() {
            return Ok(Vec::new());
        }
        if self.tables.is_empty() {
            return Ok(vec![0..=u16::MAX]);
        }

        let of_ipv4 = self.addresses(host, Family::V4)?;
        let public = self.entrances(host, node_ip)?;
        let mut pairs = Vec::new();
        for ipv6 in of_ipv6 {
            // An interface with only IPv6, such as a tunnel, is another way in from outside.
            let beside = of_ipv4.iter().filter(|(link, _)| link.index == ipv6.0.index);
            let mut beside = Vec::from_iter(beside);
            if beside.is_empty() {
                beside.extend(&public);
            }

            let pair = |ipv4: &Entrance| Pair { ipv6: ipv6.clone(), ipv4: ipv4.clone() };
            pairs.extend(beside.into_iter().map(pair));
        }
        Ok(self.compare(&Self::read(host, Family::V6)?, &pairs))
    }

    fn addresses(&self, host: &mut Links, family: Family) -> anyhow::Result<Vec<Entrance>> {
        let mut found = Vec::new();
        for assigned in host.ip_addresses(family)? {
            if let Some(link) = self.links.iter().find(|link| link.index == assigned.link)
                && is_routable(assigned.address)
            {
                found.push((link.clone(), assigned.address));
            }
        }
        Ok(found)
    }

    /// Returns the ports at which `ipv6` admits no stranger whom `self` would keep out.
    fn compare(&self, ipv6: &Self, pairs: &[Pair]) -> Vec<RangeInclusive<u16>> {
        let mut starts = BTreeSet::from([0]);
        for firewall in [self, ipv6] {
            for (_, mirror) in &firewall.tables {
                let spans = mirror.port_spans(firewall.family);
                starts.extend(spans.iter().map(|span| span.first as u16));
            }
        }

        let ends = starts.iter().skip(1).map(|next| next - 1).chain([u16::MAX]);
        let ranges = starts.iter().zip(ends).map(|(first, last)| *first..=last);
        let is_bypass = |port: u16| {
            pairs.iter().any(|pair| !self.admits(&pair.ipv4, port) && ipv6.admits(&pair.ipv6, port))
        };
        ranges.filter(|range| !is_bypass(*range.start())).collect()
    }

    /// Whether a client that no rule names can connect to a TCP port.
    fn admits(&self, (link, address): &Entrance, port: u16) -> bool {
        let packet = Packet::inbound(link, external_address(self.family), *address, TCP, port);
        self.tables.iter().all(|(_, mirror)| {
            drops_of(&mirror.matched_rules(&packet), &mirror.base_chains, &packet).is_empty()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::firewall::mirror::Mirror;
    use crate::net::firewall::{FilterTable, Ipsets};

    fn link() -> Interface {
        Interface { name: "eth0".to_owned(), index: 2 }
    }

    fn firewall(family: Family, listing: &str) -> HostFirewall {
        let table = FilterTable::of_legacy(family, listing.to_owned(), Ipsets::default(), false);
        let mirror = Mirror::of(&table, &[link()]);
        let tables = Vec::from_iter(mirror.map(|mirror| (table.firewall, mirror)));
        HostFirewall { family, links: vec![link()], tables }
    }

    #[test]
    fn a_port_that_is_closed_only_for_ipv4_gets_no_ipv6() {
        let ipv4 = firewall(
            Family::V4,
            "-P INPUT DROP\n\
             -A INPUT -p tcp -m tcp --dport 443 -j ACCEPT\n\
             -A INPUT -s 192.0.2.0/24 -p tcp -m tcp --dport 80 -j ACCEPT",
        );
        let pairs = [Pair {
            ipv6: (link(), "2001:db8::1".parse().unwrap()),
            ipv4: (link(), "10.0.0.1".parse().unwrap()),
        }];

        for (listing, expected) in [
            ("-P INPUT ACCEPT", [false, true]),
            ("-P INPUT DROP\n-A INPUT -p tcp -m tcp --dport 80 -j ACCEPT", [false, true]),
            ("-P INPUT DROP\n-A INPUT -s 2001:db8:1::/48 -j ACCEPT", [true, true]),
        ] {
            let ranges = ipv4.compare(&firewall(Family::V6, listing), &pairs);
            let has = |port: u16| ranges.iter().any(|range| range.contains(&port));
            assert_eq!([80, 443].map(has), expected, "{listing}");
        }
    }
}
