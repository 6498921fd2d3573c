//! The commands that make each kind of firewall accept the cluster's traffic.

use std::fmt;
use std::net::IpAddr;

use super::Requirements;
use super::packet::{HOOK_FORWARD, Packet, TCP, UDP};
use super::traffic::ANY_PORT;
use crate::net::conntrack::UNPUBLISHED_MARK;
use crate::net::nft::family_keyword;
use crate::net::options::PodNetworkBackend;
use crate::stdx::encoding::text::shell_word;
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
        self.zone.as_ref().map(|zone| format!(" --zone={}", shell_word(zone))).unwrap_or_default()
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
            let packet = &dropped.packet;
            let pods = needs.cluster_cidr.get(packet.family());
            let is_private =
                is_vxlan(packet, needs) || (has_public_address && is_api(packet, needs));

            let needed = match pods.filter(|pods| pods.contains(packet.source)) {
                Some(pods) if packet.hook() == HOOK_FORWARD => self.allow_routing(dropped, pods),
                Some(pods) if packet.port == ANY_PORT => vec![self.open_address(dropped, pods)],
                Some(pods) => vec![self.open_port_to(dropped, &pods.to_string())],
                None if is_private => vec![self.open_to_private_range(dropped)],
                None => vec![self.open_port(dropped, packet.port)],
            };
            for command in needed {
                if !commands.contains(&command) {
                    commands.push(command);
                }
            }
        }

        commands.extend(self.reload_command());
        commands
    }

    /// Lets pods connect to anything but the host itself. Towards pods, it accepts only the connections that
    /// the node has not marked as coming from outside to an unpublished address.
    fn allow_routing(&self, dropped: &DroppedPacket, pods: IpCidr) -> Vec<String> {
        let chain = &dropped.chain;

        match self {
            // These two accept replies by themselves.
            Self::Ufw => vec![format!("ufw route allow from {pods}")],
            Self::Firewalld => {
                let family = firewalld_family(dropped);
                let policy = format!("firewall-cmd --permanent --policy=clusterd-{family}");
                let rule = format!("rule family={family} source address={pods} accept");
                vec![
                    format!("firewall-cmd --permanent --new-policy=clusterd-{family}"),
                    format!("{policy} --add-ingress-zone=ANY"),
                    format!("{policy} --add-egress-zone=ANY"),
                    format!("{policy} --add-rich-rule='{rule}'"),
                ]
            }
            Self::Iptables(program) => {
                let unmarked = format!("-m connmark --mark 0/{UNPUBLISHED_MARK:#x}");
                vec![
                    format!("{program} -I {chain} -s {pods} -j ACCEPT"),
                    format!("{program} -I {chain} -d {pods} {unmarked} -j ACCEPT"),
                ]
            }
            Self::Nftables(family, table) => {
                let ip = family_keyword(dropped.packet.family());
                let unmarked = format!("ct mark and {UNPUBLISHED_MARK:#x} == 0");
                [format!("{ip} saddr {pods}"), format!("{ip} daddr {pods} {unmarked}")]
                    .map(|matches| insert_nft_rule(family, table, chain, &matches))
                    .into()
            }
        }
    }

    /// Opens all ports of the packet's destination to pods.
    fn open_address(&self, dropped: &DroppedPacket, pods: IpCidr) -> String {
        let address = dropped.packet.destination;
        let chain = &dropped.chain;

        match self {
            Self::Ufw => format!("ufw allow from {pods} to {address}"),
            Self::Firewalld => format!(
                "firewall-cmd --permanent{} --add-rich-rule='rule family={} source address={pods} \
                 destination address={address} accept'",
                dropped.zone_flag(),
                firewalld_family(dropped)
            ),
            Self::Iptables(program) => {
                format!("{program} -I {chain} -s {pods} -d {address} -j ACCEPT")
            }
            Self::Nftables(family, table) => {
                let ip = family_keyword(dropped.packet.family());
                let matches = format!("{ip} saddr {pods} {ip} daddr {address}");
                insert_nft_rule(family, table, chain, &matches)
            }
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
                firewalld_family(dropped)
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

fn firewalld_family(dropped: &DroppedPacket) -> &'static str {
    if dropped.packet.family() == Family::V4 { "ipv4" } else { "ipv6" }
}

fn is_api(packet: &Packet, needs: &Requirements) -> bool {
    packet.protocol == TCP && needs.api_port == Some(packet.port)
}

fn is_vxlan(packet: &Packet, needs: &Requirements) -> bool {
    needs.pod_network == PodNetworkBackend::Vxlan
        && packet.protocol == UDP
        && packet.port == TUNNEL_PORT
}

fn insert_nft_rule(family: &str, table: &str, chain: &str, matches: &str) -> String {
    format!("nft insert rule {family} {} {} {matches} accept", shell_word(table), shell_word(chain))
}
