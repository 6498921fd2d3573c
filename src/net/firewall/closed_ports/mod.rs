//! Finds the ports that the host's firewall closes to clients outside, and reports them in the Node.

mod ipv6;

use std::collections::BTreeMap;
use std::net::IpAddr;

use tokio::sync::watch;

use super::bounds::Span;
use super::commands::Firewall;
use super::mirror::{Mirror, PROTOCOLS};
use super::packet::{Interface, Packet};
use super::traffic::{Uplink, external_address};
use super::{drops_of, read_filter_tables};
use crate::model::closed_ports::{ANNOTATION, ClosedPorts, PORT_PLACEHOLDER};
use crate::net::config::NetworkConfig;
use crate::net::own_addresses::keep_annotation;
use crate::net::podnet::connection::on_new_thread;
use crate::net::podnet::links::{Links, is_pod_link_name};
use crate::reconcile::Informers;
use crate::stdx::net::ip::{DualStack, Family, is_public, is_routable};
use crate::stdx::tasks::{RESTART, Tasks};

/// The most spans of ports in one entry of the annotation.
const SPANS_MAX: usize = 200;

/// The host's tables that close something to the packets of one family.
pub(super) struct HostFirewall {
    family: Family,
    /// The interfaces on which clients outside the cluster can arrive.
    links: Vec<Interface>,
    tables: Vec<(Firewall, Mirror)>,
}

impl HostFirewall {
    /// Reads the rules. Blocks.
    pub(super) fn read(host: &mut Links, family: Family) -> anyhow::Result<Self> {
        let mut links = Vec::new();
        for link in host.links()? {
            if link.name != "lo" && !is_pod_link_name(&link.name) {
                links.push(Interface { name: link.name, index: link.index });
            }
        }

        let mut tables = Vec::new();
        for table in read_filter_tables(family)? {
            if let Some(mirror) = Mirror::of(&table, &links) {
                tables.push((table.firewall, mirror));
            }
        }
        Ok(Self { family, links, tables })
    }

    pub(super) fn into_mirrors(self) -> Vec<Mirror> {
        self.tables.into_iter().map(|(_, mirror)| mirror).collect()
    }

    /// Returns the ports that are closed to a client which no rule names.
    pub(super) fn closed_ports(
        &self,
        host: &mut Links,
        node_ip: Option<IpAddr>,
    ) -> anyhow::Result<Vec<ClosedPorts>> {
        let mut all = Vec::new();
        for (link, address) in self.entrances(host, node_ip)? {
            for protocol in PROTOCOLS {
                let packet =
                    Packet::inbound(&link, external_address(self.family), address, protocol, 0);
                for (firewall, mirror) in &self.tables {
                    all.extend(closed_to(packet.clone(), firewall, mirror));
                }
            }
        }

        all.sort_unstable();
        all.dedup();
        Ok(all)
    }

    /// Returns the interfaces that have a public address or the default route, each with one address. If
    /// there is none, it returns the interface of the node's address.
    fn entrances(
        &self,
        host: &mut Links,
        node_ip: Option<IpAddr>,
    ) -> anyhow::Result<Vec<(Interface, IpAddr)>> {
        let default = host.default_route_link(self.family)?.map(|link| link.index);
        let mut assignments = host.ip_addresses(self.family)?;
        assignments.retain(|assigned| {
            is_routable(assigned.address)
                && (is_public(assigned.address) || Some(assigned.link) == default)
        });

        let mut found = Vec::new();
        for link in &self.links {
            let first = assignments.iter().find(|assigned| assigned.link == link.index);
            found.extend(first.map(|assigned| (link.clone(), assigned.address)));
        }
        if found.is_empty() {
            let uplink = Uplink::find(host, self.family, node_ip)?;
            found.extend(uplink.map(|uplink| (uplink.interface, uplink.address)));
        }
        Ok(found)
    }
}

/// Tries the packet with all ports.
fn closed_to(mut packet: Packet, firewall: &Firewall, mirror: &Mirror) -> Vec<ClosedPorts> {
    let mut by_commands = BTreeMap::<Vec<String>, Vec<Span>>::new();
    for span in mirror.port_spans(packet.family()) {
        packet.port = span.first as u16;
        let drops = drops_of(&mirror.matched_rules(&packet), &mirror.base_chains, &packet);
        if !drops.is_empty() {
            let opening = drops.iter().map(|drop| firewall.open_port(drop, PORT_PLACEHOLDER));
            let commands = opening.chain(firewall.reload_command()).collect();
            span.append_to(by_commands.entry(commands).or_default());
        }
    }

    let entries = by_commands.into_iter().map(|(commands, spans)| {
        let ports = spans.iter().map(|span| [span.first as u16, span.last as u16]);
        ClosedPorts {
            protocol: packet.protocol_name().to_owned(),
            ports: ports.take(SPANS_MAX).collect(),
            commands,
        }
    });
    entries.collect()
}

/// Returns the ports that this host's firewall closes in the cluster's families. It needs no running node.
/// `nodes` has the addresses of all nodes. Blocks, and needs root.
pub(crate) fn closed_ports_of_host(
    families: DualStack<Family>,
    nodes: &[IpAddr],
) -> anyhow::Result<Vec<ClosedPorts>> {
    on_new_thread(|| {
        let mut links = Links::open()?;
        let mut all = Vec::new();
        for family in families.iter() {
            let mut own = links.ip_addresses(family)?.into_iter().map(|assigned| assigned.address);
            let node_ip = own.find(|address| nodes.contains(address));
            all.extend(HostFirewall::read(&mut links, family)?.closed_ports(&mut links, node_ip)?);
        }
        Ok(all)
    })
}

/// Starts the task that keeps the closed ports in the Node's annotation.
pub(super) fn start_reports(
    config: &NetworkConfig,
    closed: watch::Receiver<Vec<ClosedPorts>>,
    informers: &Informers,
    tasks: &Tasks,
) {
    // The kubelet has the same informer.
    let node = informers.selected("", &format!("metadata.name={}", config.node_name));
    let client = config.client.clone();

    tasks.spawn_loop("closed port reports", RESTART, move || {
        keep_annotation(node.clone(), client.clone(), ANNOTATION, closed.clone(), |closed, _| {
            if closed.is_empty() { None } else { serde_json::to_string(closed).ok() }
        })
    });
}
