//! Finds host firewall rules that drop the cluster's traffic, and the commands that allow it.
//!
//! The kernel's ruleset is evaluated for one simulated packet of each kind of traffic. The result
//! therefore does not depend on which program wrote the rules, or on how the user has allowed the
//! traffic. Nothing is sent and nothing is changed.

mod commands;
mod legacy;
pub(crate) mod listeners;
mod nftables;
mod packet;
mod pod_view;
mod xtables;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::Context as _;

use super::DNS_SERVER_PORT;
use super::netlink::Socket;
use super::nft::ruleset::{self, FAMILY_INET, TableId};
use super::nft::{self, FAMILY_IP};
use super::options::PodNetworkBackend;
use super::podnet::links::{Links, pod_link};
use super::podnet::tunnel::{TUNNEL_LINK, WIREGUARD_LINK};
use super::podnet::{docker_user, host};
use crate::stdx::cidr::Cidr;
use crate::stdx::limits::TUNNEL_PORT;

use commands::{DroppedPacket, Firewall};
use packet::{
    HOOK_FORWARD, Interface, MatchedRule, MatchedRules, Packet, TCP, Traversal, UDP, Verdict,
};

/// An address outside the cluster and the host's networks, from the documentation range.
const EXTERNAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);

/// The addresses and ports that a node uses.
#[derive(Clone, Debug)]
pub(crate) struct Requirements {
    pub(crate) cluster_cidr: Cidr,
    pub(crate) service_cidr: Cidr,
    /// The node's address. The default is that of the default route's interface.
    pub(crate) node_ip: Option<IpAddr>,
    /// The port of the API server; `None` on agents.
    pub(crate) api_port: Option<u16>,
    /// The kubelet port; 0 if there is none.
    pub(crate) kubelet_port: u16,
    pub(crate) pod_network: PodNetworkBackend,
    /// The ports on which the ingress is serving routes.
    pub(crate) ingress_ports: Vec<u16>,
}

/// What one firewall drops, and how to allow it.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    /// One sentence that names the firewall and the traffic, and introduces the commands.
    summary: String,
    /// Whether pods cannot reach DNS, the API or each other. If not, a single node works.
    pub(crate) blocks_pods: bool,
    /// Shell commands, to be run as root.
    pub(crate) commands: Vec<String>,
}

impl fmt::Display for Finding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.summary)?;
        self.commands.iter().try_for_each(|command| write!(out, "\n    {command}"))
    }
}

/// One kind of traffic that the cluster needs.
struct Traffic {
    description: String,
    /// Whether even a single-node cluster is unusable if the firewall drops this traffic.
    essential: bool,
    packet: Packet,
}

/// Evaluates the host's firewall rules. Blocks, and needs root.
pub(crate) fn inspect(requirements: &Requirements) -> anyhow::Result<Vec<Finding>> {
    super::on_new_thread(|| {
        let traffic = required_traffic(requirements, find_uplink(requirements.node_ip)?)?;
        let mut findings = Vec::new();
        for table in read_filter_tables()? {
            findings.extend(table.evaluate(&traffic, requirements));
        }
        Ok(findings)
    })
}

/// Logs the firewall problems that [`inspect`] finds. Blocked ports are not logged as warnings, because a
/// single-node cluster does not need them.
pub(crate) async fn log_findings(requirements: Requirements) {
    let findings = tokio::task::spawn_blocking(move || inspect(&requirements)).await;
    match findings.map_err(anyhow::Error::from).and_then(|findings| findings) {
        Ok(findings) => {
            for Finding { summary, blocks_pods, commands } in findings {
                match blocks_pods {
                    true => tracing::warn!("{summary} {}", commands.join(" && ")),
                    false => tracing::info!("{summary} {}", commands.join(" && ")),
                }
            }
        }
        Err(error) => tracing::info!("cannot inspect the host's firewall: {error:#}"),
    }
}

/// Returns the interface that leads to other hosts, with this host's address on it.
fn find_uplink(node_ip: Option<IpAddr>) -> anyhow::Result<Option<(Interface, Ipv4Addr)>> {
    let node_ip = match node_ip {
        Some(IpAddr::V4(address)) => Some(address),
        _ => None,
    };

    let mut links = Links::open()?;
    let Some((link, subnet)) = host::uplink(&mut links, node_ip)? else { return Ok(None) };

    let first = links.addresses()?.into_iter().find(|assigned| assigned.link == link.index);
    let address = subnet.and(node_ip).or(first.map(|assigned| assigned.address));
    Ok(address.map(|address| (Interface { name: link.name, index: link.index }, address)))
}

fn required_traffic(
    needs: &Requirements,
    uplink: Option<(Interface, Ipv4Addr)>,
) -> anyhow::Result<Vec<Traffic>> {
    let pod = |number| needs.cluster_cidr.nth(number).context("the cluster CIDR is too small");
    let source = pod(2)?;
    let other_pod = pod(3)?;
    let own_link = |name: String| Interface { name, index: u32::MAX };
    let dns = Packet {
        input: own_link(pod_link(source)),
        output: None,
        source,
        destination: needs.service_cidr.nth(10).unwrap_or(needs.service_cidr.base()),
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
    let from_pod = Packet { protocol: TCP, port: 443, translated: false, ..dns };
    if let Some(port) = needs.api_port {
        let destination = uplink.as_ref().map_or(Ipv4Addr::LOCALHOST, |(_, address)| *address);
        let packet = Packet { destination, port, translated: true, ..from_pod.clone() };
        add("API requests of pods", true, packet);
    }

    let output = Some(own_link(pod_link(other_pod)));
    let to_pod = Packet { output, destination: other_pod, ..from_pod.clone() };
    add("traffic between pods", true, to_pod.clone());

    let Some((link, address)) = uplink else { return Ok(all) };
    let (input, tunnel, tunnel_port) = match needs.pod_network {
        PodNetworkBackend::Vxlan => (own_link(TUNNEL_LINK.into()), "VXLAN", TUNNEL_PORT),
        PodNetworkBackend::Wireguard => (own_link(WIREGUARD_LINK.into()), "WireGuard", TUNNEL_PORT),
        PodNetworkBackend::HostGw | PodNetworkBackend::Cni => (link.clone(), "", 0),
    };
    add("traffic from pods on other nodes", false, Packet { input, ..to_pod });

    let outbound =
        Packet { output: Some(link.clone()), destination: EXTERNAL_ADDRESS, ..from_pod.clone() };
    add("outbound traffic of pods", false, outbound);

    let neighbour = Ipv4Addr::from(u32::from(address) ^ 1);
    let from_host = Packet { input: link, source: neighbour, destination: address, ..from_pod };
    let ports = [
        ("API", TCP, needs.api_port.unwrap_or(0)),
        (tunnel, UDP, tunnel_port),
        ("kubelet", TCP, needs.kubelet_port),
    ];
    let ingress_ports = needs.ingress_ports.iter().map(|port| ("ingress", TCP, *port));
    for (purpose, protocol, port) in ports.into_iter().chain(ingress_ports) {
        let packet = Packet { protocol, port, ..from_host.clone() };
        if port != 0 {
            let protocol = packet.protocol_name();
            add(&format!("{port}/{protocol} ({purpose}) from other hosts"), false, packet);
        }
    }

    Ok(all)
}

/// A chain that is attached to a netfilter hook.
struct BaseChain {
    name: String,
    hook: u32,
    drops_by_default: bool,
}

/// A firewall table from nftables or from legacy iptables.
struct FilterTable {
    firewall: Firewall,
    base_chains: Vec<BaseChain>,
    matched_rules: Box<dyn Fn(&Packet) -> MatchedRules + Send>,
    /// The chain to which the node will add its rules for routed traffic, if it has not yet done so.
    pending_accept_chain: Option<&'static str>,
}

fn read_filter_tables() -> anyhow::Result<Vec<FilterTable>> {
    let mut socket = Socket::open()?;
    let mut tables = Vec::new();
    for id in ruleset::active_tables(&mut socket)? {
        let is_ours =
            [nft::TABLE, nft::CNI_TABLE, super::policy::TABLE].map(TableId::ip).contains(&id);
        if [FAMILY_IP, FAMILY_INET].contains(&id.family) && !is_ours {
            tables.push(read_nftables_table(&mut socket, &id)?);
        }
    }

    if let Some(listing) = docker_user::list_legacy_rules()? {
        let base_chain = |(name, hook): (&str, u32)| BaseChain {
            name: name.to_owned(),
            hook,
            drops_by_default: listing.lines().any(|line| line == format!("-P {name} DROP")),
        };
        let has_chain = |name: &str| listing.lines().any(|line| line == format!("-N {name}"));
        tables.push(FilterTable {
            firewall: identify_iptables_frontend("iptables-legacy", has_chain),
            base_chains: [("INPUT", packet::HOOK_INPUT), ("FORWARD", HOOK_FORWARD)]
                .map(base_chain)
                .into(),
            pending_accept_chain: docker_user::pending_legacy_chain(&listing),
            matched_rules: Box::new(move |packet| legacy::matched_rules(&listing, packet)),
        });
    }

    Ok(tables)
}

fn read_nftables_table(socket: &mut Socket, id: &TableId) -> anyhow::Result<FilterTable> {
    let table = nftables::Table::read(socket, id)?;

    let has_chain = |name: &str| table.chains.contains_key(name);
    let is_filter = *id == TableId::ip(docker_user::TABLE);
    let firewall = if id.name == "firewalld" {
        Firewall::Firewalld
    } else if is_filter && (has_chain("INPUT") || has_chain("FORWARD")) {
        identify_iptables_frontend("iptables-nft", has_chain)
    } else {
        Firewall::Nftables(if id.family == FAMILY_IP { "ip" } else { "inet" }, id.name.clone())
    };

    let base_chains = table.chains.iter().filter_map(|(name, chain)| {
        let drops_by_default = chain.drops_by_default;
        Some(BaseChain { name: name.clone(), hook: chain.hook?, drops_by_default })
    });
    let base_chains = base_chains.collect();

    Ok(FilterTable {
        firewall,
        base_chains,
        pending_accept_chain: if is_filter {
            docker_user::pending_nft_chain(socket)?
        } else {
            None
        },
        matched_rules: Box::new(move |packet| table.matched_rules(packet)),
    })
}

/// Recognizes ufw and firewalld by chains that exist only while they are enabled.
fn identify_iptables_frontend(program: &'static str, has_chain: impl Fn(&str) -> bool) -> Firewall {
    if has_chain("ufw-user-input") {
        Firewall::Ufw
    } else if has_chain("INPUT_direct") {
        Firewall::Firewalld
    } else {
        Firewall::Iptables(program)
    }
}

/// Returns the zone whose input chain this is, if it is one of firewalld's.
fn firewalld_zone(chain: &str) -> Option<&str> {
    let zone = chain.strip_prefix("filter_").unwrap_or(chain).strip_prefix("IN_")?;
    // Policies have chains with the same prefix. The iptables backend does not mark them.
    (!zone.starts_with("policy_") && !zone.starts_with("allow-host-ipv6")).then_some(zone)
}

impl FilterTable {
    fn evaluate(&self, traffic: &[Traffic], requirements: &Requirements) -> Option<Finding> {
        let dropped = traffic.iter().map(|traffic| (traffic, self.find_drops(&traffic.packet)));
        let dropped: Vec<_> = dropped.filter(|(_, drops)| !drops.is_empty()).collect();

        let names: Vec<&str> = dropped.iter().map(|(traffic, _)| &*traffic.description).collect();
        let (last, others) = names.split_last()?;
        let list = match others {
            [] => (*last).to_owned(),
            _ => format!("{} and {last}", others.join(", ")),
        };

        let action = match self.firewall.saves_rules() {
            true => "run",
            false => "add these rules, also to the firewall's saved configuration",
        };

        let packets: Vec<&DroppedPacket> = dropped.iter().flat_map(|(_, drops)| drops).collect();
        Some(Finding {
            summary: format!("{} blocks {list}; to allow this, {action}:", self.firewall),
            blocks_pods: dropped.iter().any(|(traffic, _)| traffic.essential),
            commands: self.firewall.commands(&packets, requirements),
        })
    }

    /// Returns one entry for each base chain that drops the packet.
    fn find_drops(&self, packet: &Packet) -> Vec<DroppedPacket> {
        let mut rules = (self.matched_rules)(packet);
        if let Some(chain) = self.pending_accept_chain.filter(|_| packet.hook() == HOOK_FORWARD) {
            let accept = MatchedRule { verdict: Verdict::Accept, certain: true };
            rules.insert(chain.to_owned(), vec![accept]);
        }

        let mut drops = Vec::new();
        for chain in self.base_chains.iter().filter(|chain| chain.hook == packet.hook()) {
            let mut traversal = Traversal::new(&rules);
            if traversal.is_dropped(&chain.name, chain.drops_by_default) {
                let zone = traversal.visited.iter().find_map(|chain| firewalld_zone(chain));
                drops.push(DroppedPacket {
                    packet: packet.clone(),
                    chain: chain.name.clone(),
                    zone: zone.map(str::to_owned),
                });
            }
        }
        drops
    }
}
