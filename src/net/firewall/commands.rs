//! The commands that make each kind of firewall accept the cluster's traffic.

use std::fmt;
use std::net::IpAddr;

use super::Requirements;
use super::packet::{HOOK_FORWARD, Packet, TCP, UDP};
use crate::net::nft::family_keyword;
use crate::net::options::PodNetworkBackend;
use crate::stdx::limits::TUNNEL_PORT;
use crate::stdx::net::ip::{Family, IpCidr};

/// The ranges that are not routed on the internet.
const PRIVATE_RANGES: [&str; 5] =
    ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"];

/// The program that manages the rules which drop a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Firewall {
    Ufw,
    Firewalld,
    /// Rules in the `filter` table, managed with this iptables executable.
    Iptables(&'static str),
    /// An nftables table, by family and name.
    Nftables(&'static str, String),
}

/// A packet that a firewall drops.
pub(super) struct DroppedPacket {
    pub(super) packet: Packet,
    /// The base chain that drops it.
    pub(super) chain: String,
    /// The firewalld zone that it belongs to.
    pub(super) zone: Option<String>,
}

impl DroppedPacket {
    fn zone_flag(&self) -> String {
        self.zone.as_ref().map(|zone| format!(" --zone={}", quote(zone))).unwrap_or_default()
    }
}

impl fmt::Display for Firewall {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ufw => out.write_str("ufw"),
            Self::Firewalld => out.write_str("firewalld"),
            Self::Iptables(program) => out.write_str(program),
            Self::Nftables(family, table) => write!(out, "the nftables table `{family} {table}`"),
        }
    }
}

impl Firewall {
    /// Returns whether the commands also change the configuration that is loaded at boot.
    pub(super) fn saves_rules(&self) -> bool {
        matches!(self, Self::Ufw | Self::Firewalld)
    }

    /// Returns the shell commands that make the firewall accept the dropped packets.
    pub(super) fn commands(
        &self,
        dropped: &[&DroppedPacket],
        needs: &Requirements,
        has_public_address: bool,
    ) -> Vec<String> {
        let mut commands = Vec::new();
        for dropped in dropped {
            let family = dropped.packet.family();
            let needed = match (needs.cluster_cidr.get(family), needs.service_cidr.get(family)) {
                (Some(pods), Some(services)) if pods.contains(dropped.packet.source) => {
                    self.allow_pods(dropped, pods, services)
                }
                _ if is_vxlan(&dropped.packet, needs) => vec![self.open_vxlan(dropped)],
                _ if has_public_address && is_api_or_kubelet(&dropped.packet, needs) => {
                    vec![self.open_to_private_range(dropped)]
                }
                _ => vec![self.open_port(dropped, dropped.packet.port)],
            };
            for command in needed {
                if !commands.contains(&command) {
                    commands.push(command);
                }
            }
        }

        commands.extend(self.reload_command());

        // The log has all commands on one line, where a comment would swallow those after it.
        let comments: Vec<_> =
            commands.extract_if(.., |command| command.starts_with('#')).collect();
        commands.extend(comments);
        commands
    }

    fn allow_pods(&self, dropped: &DroppedPacket, pods: IpCidr, services: IpCidr) -> Vec<String> {
        let routed = dropped.packet.hook() == HOOK_FORWARD;
        let chain = &dropped.chain;

        match self {
            Self::Ufw => vec![
                format!("ufw allow from {pods}"),
                format!("ufw allow from {services}"),
                format!("ufw route allow from {pods}"),
                format!("ufw route allow to {pods}"),
            ],
            Self::Firewalld => [pods, services]
                .map(|range| {
                    format!("firewall-cmd --permanent --zone=trusted --add-source={range}")
                })
                .into(),
            Self::Iptables(program) => {
                let second = if routed { format!("-d {pods}") } else { format!("-s {services}") };
                [format!("-s {pods}"), second]
                    .map(|matches| format!("{program} -I {chain} {matches} -j ACCEPT"))
                    .into()
            }
            Self::Nftables(family, table) => {
                let ip = family_keyword(dropped.packet.family());
                let second =
                    if routed { format!("daddr {pods}") } else { format!("saddr {services}") };
                [format!("saddr {pods}"), second]
                    .map(|matches| {
                        insert_nft_rule(family, table, chain, &format!("{ip} {matches}"))
                    })
                    .into()
            }
        }
    }

    /// Whoever reaches the VXLAN port can send packets to any pod, so it is never opened to the internet.
    fn open_vxlan(&self, dropped: &DroppedPacket) -> String {
        match private_range(dropped.packet.destination) {
            Some(range) => self.open_port_to(dropped, range),
            None => format!(
                "# For each other node, since VXLAN is not authenticated: {}",
                self.open_port_to(dropped, "ADDRESS")
            ),
        }
    }

    /// Opens the port to the private range of the node's address, or to everyone if that address is public.
    fn open_to_private_range(&self, dropped: &DroppedPacket) -> String {
        match private_range(dropped.packet.destination) {
            Some(range) => self.open_port_to(dropped, range),
            None => self.open_port(dropped, dropped.packet.port),
        }
    }

    fn open_port_to(&self, dropped: &DroppedPacket, source: &str) -> String {
        let port = dropped.packet.port;
        let protocol = dropped.packet.protocol_name();
        let chain = &dropped.chain;

        match self {
            Self::Ufw => format!("ufw allow from {source} to any port {port} proto {protocol}"),
            Self::Firewalld => format!(
                "firewall-cmd --permanent{} --add-rich-rule='rule family={} source address={source} \
                 port port={port} protocol={protocol} accept'",
                dropped.zone_flag(),
                if dropped.packet.family() == Family::V4 { "ipv4" } else { "ipv6" }
            ),
            Self::Iptables(program) => {
                format!("{program} -I {chain} -s {source} -p {protocol} --dport {port} -j ACCEPT")
            }
            Self::Nftables(family, table) => {
                let ip = family_keyword(dropped.packet.family());
                insert_nft_rule(
                    family,
                    table,
                    chain,
                    &format!("{ip} saddr {source} {protocol} dport {port}"),
                )
            }
        }
    }

    /// Returns the command that puts the other commands into effect, if they need one.
    pub(super) fn reload_command(&self) -> Option<String> {
        (*self == Self::Firewalld).then(|| "firewall-cmd --reload".to_owned())
    }

    /// Returns the command that opens a port to all clients.
    pub(super) fn open_port(&self, dropped: &DroppedPacket, port: impl fmt::Display) -> String {
        let protocol = dropped.packet.protocol_name();
        let chain = &dropped.chain;

        match self {
            Self::Ufw => format!("ufw allow {port}/{protocol}"),
            Self::Firewalld => {
                let zone = dropped.zone_flag();
                format!("firewall-cmd --permanent{zone} --add-port={port}/{protocol}")
            }
            Self::Iptables(program) => {
                format!("{program} -I {chain} -p {protocol} --dport {port} -j ACCEPT")
            }
            Self::Nftables(family, table) => {
                insert_nft_rule(family, table, chain, &format!("{protocol} dport {port}"))
            }
        }
    }
}

fn private_range(address: IpAddr) -> Option<&'static str> {
    let contains =
        |range: &&str| range.parse::<IpCidr>().is_ok_and(|range| range.contains(address));
    PRIVATE_RANGES.into_iter().find(contains)
}

fn is_api_or_kubelet(packet: &Packet, needs: &Requirements) -> bool {
    packet.protocol == TCP
        && (needs.api_port == Some(packet.port) || needs.kubelet_port == packet.port)
}

fn is_vxlan(packet: &Packet, needs: &Requirements) -> bool {
    needs.pod_network == PodNetworkBackend::Vxlan
        && packet.protocol == UDP
        && packet.port == TUNNEL_PORT
}

fn insert_nft_rule(family: &str, table: &str, chain: &str, matches: &str) -> String {
    format!("nft insert rule {family} {} {} {matches} accept", quote(table), quote(chain))
}

/// Quotes a name for the shell if it needs that.
fn quote(name: &str) -> String {
    match name.chars().all(|c| c.is_ascii_alphanumeric() || "_-./".contains(c)) {
        true => name.to_owned(),
        false => format!("'{}'", name.replace('\'', r"'\''")),
    }
}
