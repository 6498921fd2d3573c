//! The kinds of traffic that a node needs, each as one simulated packet for each family.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Context as _;

use super::Requirements;
use super::packet::{Interface, Packet, TCP, UDP};
use crate::net::DNS_SERVER_PORT;
use crate::net::netlink::Socket;
use crate::net::nft::{self, ruleset::TableId};
use crate::net::options::PodNetworkBackend;
use crate::net::podnet::host;
use crate::net::podnet::links::{Links, pod_link_name};
use crate::net::podnet::tunnel::{TUNNEL_LINK, WIREGUARD_LINK};
use crate::net::proxy::ipvs::rules::PLACEHOLDER_CHAIN_PREFIX;
use crate::stdx::limits::TUNNEL_PORT;
use crate::stdx::net::ip::{Family, HasFamily, IpCidr, to_number};

/// The port of a simulated packet that stands for all ports of its destination.
pub(super) const ANY_PORT: u16 = 1;

/// One kind of traffic that the cluster needs.
pub(super) struct Traffic {
    pub(super) description: String,
    /// Whether even a single-node cluster is unusable if the firewall drops this traffic.
    pub(super) essential: bool,
    pub(super) packet: Packet,
}

/// The interface that leads to other hosts, with this host's address on it.
pub(super) struct Uplink {
    pub(super) interface: Interface,
    pub(super) address: IpAddr,
}

impl Uplink {
    pub(super) fn find(
        links: &mut Links,
        family: Family,
        node_ip: Option<IpAddr>,
    ) -> anyhow::Result<Option<Self>> {
        let Some(found) = host::find_uplink(links, family, node_ip)? else { return Ok(None) };
        let interface = Interface { name: found.link.name, index: found.link.index };

        let mut assigned = links.ip_addresses(family)?.into_iter();
        let first = assigned.find(|it| it.link == interface.index && !needs_scope(it.address));
        let address = found.network.and(node_ip).or(first.map(|it| it.address));
        Ok(address.map(|address| Self { interface, address }))
    }
}

/// Whether this is an IPv6 link-local address, which means nothing without an interface.
pub(super) fn needs_scope(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

/// Lists the traffic of a node on this host. The ports for other hosts are included if `expects_hosts` is
/// set, or if the host has a route to another node's pods. Blocks.
pub(super) fn required_traffic(
    needs: &Requirements,
    expects_hosts: bool,
) -> anyhow::Result<Vec<Traffic>> {
    let mut links = Links::open()?;
    let mut uplinks = Vec::new();
    for family in Family::ALL {
        let node_ip = needs.node_ip.and_then(|addresses| addresses.get(family));
        if node_ip.is_some() || needs.cluster_cidr.get(family).is_some() {
            uplinks.extend(Uplink::find(&mut links, family, node_ip)?);
        }
    }

    // Hosts reach each other in the cluster's primary family, if they have it.
    let primary = needs.cluster_cidr.primary().family();
    uplinks.sort_by_key(|uplink| uplink.address.family() != primary);

    let mut all = Vec::new();
    for (pods, services) in needs.cluster_cidr.iter().zip(needs.service_cidr.iter()) {
        all.extend(traffic_of_pods(needs, pods, services, &uplinks)?);
        all.extend(traffic_to_ipvs(pods)?);
    }

    let pods = needs.cluster_cidr.primary();
    let routes = links.ip_routes(primary)?;
    let has_other_hosts = expects_hosts
        || routes.iter().any(|route| route.gateway.is_some() && pods.covers(route.to));
    for (index, uplink) in uplinks.iter().enumerate() {
        all.extend(traffic_from_hosts(needs, uplink, has_other_hosts && index == 0));
    }

    Ok(all)
}

fn own_link(name: &str) -> Interface {
    Interface { name: name.to_owned(), index: u32::MAX }
}

/// Returns an address outside the cluster and the host's networks, from the documentation range.
pub(super) fn external_address(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(203, 0, 113, 1).into(),
        Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into(),
    }
}

fn traffic_of_pods(
    needs: &Requirements,
    pods: IpCidr,
    services: IpCidr,
    uplinks: &[Uplink],
) -> anyhow::Result<Vec<Traffic>> {
    let family = pods.family();
    let uplink = uplinks.iter().find(|uplink| uplink.address.family() == family);

    let pod = |number| pods.nth(number).context("the cluster CIDR is too small");
    let source = pod(2)?;
    let other_pod = pod(3)?;
    let dns = Packet {
        input: own_link(&pod_link_name(source)),
        output: None,
        source,
        destination: services.nth(10).unwrap_or(services.base()),
        protocol: UDP,
        port: DNS_SERVER_PORT,
        translated: true,
        is_marked: false,
    };

    let mut all = Vec::new();
    let mut add = |description: &str, essential, packet| {
        all.push(Traffic { description: description.to_owned(), essential, packet });
    };

    add("DNS queries of pods", true, dns.clone());
    add("DNS queries of pods", true, Packet { protocol: TCP, ..dns.clone() });
    let from_pod = Packet { protocol: TCP, port: 443, translated: false, ..dns };

    // The Service of the API has only the primary family.
    if let Some(port) = needs.api_port.filter(|_| pods == needs.cluster_cidr.primary()) {
        let destination = uplink.map_or(family.loopback(), |uplink| uplink.address);
        let packet = Packet { destination, port, translated: true, ..from_pod.clone() };
        add("API requests of pods", true, packet);
    }

    let output = Some(own_link(&pod_link_name(other_pod)));
    let to_pod = Packet { output, destination: other_pod, ..from_pod.clone() };
    add("traffic between pods", true, to_pod.clone());

    // A tunnel also carries the family that the host lacks.
    let Some(underlay) = uplink.or(uplinks.first()) else { return Ok(all) };
    let input = match needs.pod_network {
        PodNetworkBackend::Vxlan => own_link(TUNNEL_LINK),
        PodNetworkBackend::Wireguard => own_link(WIREGUARD_LINK),
        PodNetworkBackend::HostGw | PodNetworkBackend::Cni => underlay.interface.clone(),
    };
    add("traffic from pods on other nodes", false, Packet { input, ..to_pod });

    if let Some(uplink) = uplink {
        let output = Some(uplink.interface.clone());
        let outbound = Packet { output, destination: external_address(family), ..from_pod };
        add("outbound traffic of pods", false, outbound);
    }

    Ok(all)
}

/// In IPVS mode, a pod's connections to all Services pass the input rules, addressed to one placeholder. The
/// name of a chain in the proxy's table has that address.
fn traffic_to_ipvs(pods: IpCidr) -> anyhow::Result<Option<Traffic>> {
    let family = pods.family();
    let chains = TableId::of(family, nft::TABLE).chain_names(&mut Socket::open()?)?;
    let mut numbers =
        chains.iter().filter_map(|chain| chain.strip_prefix(PLACEHOLDER_CHAIN_PREFIX));
    let Some(number) = numbers.next() else { return Ok(None) };

    let placeholder = family.address(u128::from_str_radix(number, 16)?);
    let source = pods.nth(2).context("the cluster CIDR is too small")?;
    let link = own_link(&pod_link_name(source));
    Ok(Some(Traffic {
        description: "connections of pods to Services".to_owned(),
        essential: true,
        packet: Packet::inbound(&link, source, placeholder, TCP, ANY_PORT),
    }))
}

/// The ingress has clients in both families. The other ports are needed in the one that nodes use.
fn traffic_from_hosts(needs: &Requirements, uplink: &Uplink, leads_to_nodes: bool) -> Vec<Traffic> {
    let mut all = Vec::new();
    let mut add = |purpose: &str, protocol, port| {
        let source = uplink.address.family().address(to_number(uplink.address) ^ 1);
        let packet = Packet::inbound(&uplink.interface, source, uplink.address, protocol, port);

        let description = format!("{port}/{} ({purpose}) from other hosts", packet.protocol_name());
        all.push(Traffic { description, essential: false, packet });
    };

    if leads_to_nodes {
        add("API", TCP, needs.api_port.unwrap_or(0));
        match needs.pod_network {
            PodNetworkBackend::Vxlan => add("VXLAN", UDP, TUNNEL_PORT),
            PodNetworkBackend::Wireguard => add("WireGuard", UDP, TUNNEL_PORT),
            PodNetworkBackend::HostGw | PodNetworkBackend::Cni => {}
        }
    }
    for port in &needs.ingress_ports {
        add("ingress", TCP, *port);
    }

    all.retain(|traffic| traffic.packet.port != 0);
    all
}
