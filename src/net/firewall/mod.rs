//! Reads the host's firewall, and never changes it.
//!
//! [`inspect`] finds the rules that drop the cluster's traffic, and the commands that allow it. The kernel's
//! ruleset is evaluated for one simulated packet of each kind of traffic. The result therefore does not
//! depend on which program wrote the rules, or on how the user has allowed the traffic.
//!
//! `gate` applies the same rules to published ports, in a table of our own.

mod bounds;
pub(crate) mod closed_ports;
mod commands;
pub(super) mod gate;
mod gate_rules;
mod ipsets;
mod legacy;
pub(crate) mod listeners;
mod local_routes;
mod mirror;
mod nftables;
mod packet;
mod pod_view;
mod traffic;
mod xtables;

use std::fmt;
use std::net::IpAddr;

use super::netlink::Socket;
use super::nft;
use super::nft::ruleset::{self, FAMILY_INET, TableId};
use super::options::PodNetworkBackend;
use super::podnet::connection::on_new_thread;
use super::podnet::docker_user;
use super::podnet::links::Links;
use crate::stdx::net::ip::{DualStack, Family, IpCidr, is_public};
use crate::stdx::tasks::blocking::spawn_blocking;

use bounds::Rule;
use commands::{DroppedPacket, Firewall};
use ipsets::Ipsets;
use packet::{HOOK_FORWARD, MatchedRule, MatchedRules, Packet, Traversal, Verdict};
use traffic::{Traffic, required_traffic};

const OWN_TABLES: [&str; 5] =
    [nft::TABLE, nft::CNI_TABLE, gate::TABLE, super::policy::TABLE, super::rehearsal::TABLE];

/// The addresses and ports that a node uses.
#[derive(Clone, Debug)]
pub(crate) struct Requirements {
    pub(crate) cluster_cidr: DualStack<IpCidr>,
    pub(crate) service_cidr: DualStack<IpCidr>,
    /// The node's addresses. The default is those of the default route's interface.
    pub(crate) node_ip: Option<DualStack<IpAddr>>,
    /// The port of the API server; `None` on agents.
    pub(crate) api_port: Option<u16>,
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

/// Evaluates the host's firewall rules. Blocks, and needs root.
///
/// The ports for other hosts count if the node has routes to such hosts, or if `expects_hosts` is set.
pub(crate) fn inspect(
    requirements: &Requirements,
    expects_hosts: bool,
) -> anyhow::Result<Vec<Finding>> {
    on_new_thread(|| {
        let all = required_traffic(requirements, expects_hosts)?;
        let has_public_address = has_public_address()?;

        let mut findings = Vec::new();
        for family in Family::ALL {
            let traffic: Vec<_> = all.iter().filter(|it| it.packet.family() == family).collect();
            if traffic.is_empty() {
                continue;
            }

            for table in read_filter_tables(family)? {
                findings.extend(table.evaluate(&traffic, requirements, has_public_address));
            }
        }

        Ok(findings)
    })
}

fn has_public_address() -> anyhow::Result<bool> {
    let mut links = Links::open()?;
    for family in Family::ALL {
        if links.ip_addresses(family)?.iter().any(|own| is_public(own.address)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Logs the firewall problems that [`inspect`] finds. Blocked ports are not logged as warnings, because a
/// single-node cluster does not need them.
pub(crate) async fn log_findings(requirements: Requirements) {
    let findings = spawn_blocking(move || inspect(&requirements, false)).await;
    match findings.map_err(anyhow::Error::from).and_then(|findings| findings) {
        Ok(findings) => {
            for Finding { summary, blocks_pods, commands } in findings {
                match blocks_pods {
                    true => tracing::warn!("{summary} {}", commands.join("; ")),
                    false => tracing::info!("{summary} {}", commands.join("; ")),
                }
            }
        }
        Err(error) => tracing::info!("cannot inspect the host's firewall: {error:#}"),
    }
}

/// Returns whether a change of the nftables table with this name calls for an update of the gate.
pub(super) fn affects_gate(table: &str) -> bool {
    table == gate::TABLE || !OWN_TABLES.contains(&table)
}

/// A chain that is attached to a netfilter hook.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BaseChain {
    name: String,
    hook: u32,
    drops_by_default: bool,
}

/// A firewall table from nftables or from legacy iptables, as the packets of one family see it.
struct FilterTable {
    family: Family,
    firewall: Firewall,
    base_chains: Vec<BaseChain>,
    rules: Rules,
    /// Whether the node has yet to add its rules for routed traffic to the FORWARD chain.
    lacks_own_rules: bool,
}

enum Rules {
    Nftables(nftables::Table),
    /// The output of `iptables-legacy -S`, and the sets that it names.
    Legacy(String, Ipsets),
}

impl Rules {
    fn matching(&self, packet: &Packet) -> MatchedRules {
        match self {
            Self::Nftables(table) => table.matched_rules(packet),
            Self::Legacy(listing, ipsets) => legacy::matched_rules(listing, ipsets, packet),
        }
    }

    fn of_chain(&self, chain: &str, family: Family) -> Vec<Rule<'_>> {
        match self {
            Self::Nftables(table) => table.rules_of(chain, family),
            Self::Legacy(listing, ipsets) => legacy::rules_of(listing, ipsets, chain),
        }
    }
}

fn read_filter_tables(family: Family) -> anyhow::Result<Vec<FilterTable>> {
    let mut socket = Socket::open()?;
    let mut tables = Vec::new();
    for id in ruleset::active_tables(&mut socket)? {
        let is_ours = OWN_TABLES.contains(&id.name.as_str());
        if [nft::family_number(family), FAMILY_INET].contains(&id.family) && !is_ours {
            tables.push(read_nftables_table(&mut socket, family, &id)?);
        }
    }

    if let Some(listing) = docker_user::list_legacy_rules(family)? {
        let lacks_own_rules = docker_user::lacks_legacy_rules(family, &listing);
        let has_ipsets = listing.contains(legacy::MATCH_SET);
        let ipsets = if has_ipsets { Ipsets::read()? } else { Ipsets::default() };
        tables.push(FilterTable::of_legacy(family, listing, ipsets, lacks_own_rules));
    }

    Ok(tables)
}

fn read_nftables_table(
    socket: &mut Socket,
    family: Family,
    id: &TableId,
) -> anyhow::Result<FilterTable> {
    let table = nftables::Table::read(socket, id)?;

    let has_chain = |name: &str| table.chains.contains_key(name);
    let is_filter = *id == TableId::of(family, docker_user::TABLE);
    let firewall = if id.name == "firewalld" {
        Firewall::Firewalld
    } else if is_filter && (has_chain("INPUT") || has_chain("FORWARD")) {
        let program = if family == Family::V4 { "iptables-nft" } else { "ip6tables-nft" };
        identify_iptables_frontend(program, has_chain)
    } else {
        let keyword = if id.family == FAMILY_INET { "inet" } else { nft::family_keyword(family) };
        Firewall::Nftables(keyword, id.name.clone())
    };

    let base_chains = table.chains.iter().filter_map(|(name, chain)| {
        let drops_by_default = chain.drops_by_default;
        Some(BaseChain { name: name.clone(), hook: chain.hook?, drops_by_default })
    });
    let base_chains = base_chains.collect();

    Ok(FilterTable {
        family,
        firewall,
        base_chains,
        lacks_own_rules: is_filter && docker_user::lacks_nft_rules(socket, family)?,
        rules: Rules::Nftables(table),
    })
}

/// Recognizes ufw and firewalld by chains that exist only while they are enabled.
fn identify_iptables_frontend(program: &'static str, has_chain: impl Fn(&str) -> bool) -> Firewall {
    if has_chain("ufw-user-input") || has_chain("ufw6-user-input") {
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
    fn of_legacy(family: Family, listing: String, ipsets: Ipsets, lacks_own_rules: bool) -> Self {
        let has_line = |wanted: String| listing.lines().any(|line| line == wanted);
        let has_chain = |name: &str| has_line(format!("-N {name}"));
        let firewall = identify_iptables_frontend(docker_user::legacy_program(family), has_chain);

        let hooks = [("INPUT", packet::HOOK_INPUT), ("FORWARD", HOOK_FORWARD)];
        let base_chains = hooks.map(|(name, hook)| BaseChain {
            name: name.to_owned(),
            hook,
            drops_by_default: has_line(format!("-P {name} DROP")),
        });

        let rules = Rules::Legacy(listing, ipsets);
        Self { family, firewall, base_chains: base_chains.into(), rules, lacks_own_rules }
    }

    fn evaluate(
        &self,
        traffic: &[&Traffic],
        requirements: &Requirements,
        has_public_address: bool,
    ) -> Option<Finding> {
        let dropped = traffic.iter().map(|traffic| (traffic, self.find_drops(&traffic.packet)));
        let dropped: Vec<_> = dropped.filter(|(_, drops)| !drops.is_empty()).collect();

        let mut names: Vec<&str> =
            dropped.iter().map(|(traffic, _)| &*traffic.description).collect();
        names.dedup();
        let (last, others) = names.split_last()?;
        let list = match others {
            [] => (*last).to_owned(),
            _ => format!("{} and {last}", others.join(", ")),
        };

        let over = if self.family == Family::V6 { " over IPv6" } else { "" };
        let action = match self.firewall.saves_rules() {
            true => "run",
            false => "add these rules, also to the firewall's saved configuration",
        };

        let packets: Vec<&DroppedPacket> = dropped.iter().flat_map(|(_, drops)| drops).collect();
        Some(Finding {
            summary: format!("{} blocks {list}{over}; to allow this, {action}:", self.firewall),
            blocks_pods: dropped.iter().any(|(traffic, _)| traffic.essential),
            commands: self.firewall.commands(&packets, requirements, has_public_address),
        })
    }

    /// Returns one entry for each base chain that drops the packet.
    fn find_drops(&self, packet: &Packet) -> Vec<DroppedPacket> {
        let mut rules = self.rules.matching(packet);
        if self.lacks_own_rules && packet.hook() == HOOK_FORWARD {
            let forward = rules.entry(docker_user::FORWARD.to_owned()).or_default();
            let to_docker_user = Verdict::Jump(docker_user::DOCKER_USER.to_owned());
            forward.retain(|rule| rule.verdict == to_docker_user);
            forward.push(MatchedRule { verdict: Verdict::Accept, certain: true });
        }

        drops_of(&rules, &self.base_chains, packet)
    }
}

/// Returns one entry for each base chain in which the matched rules drop the packet.
fn drops_of(rules: &MatchedRules, chains: &[BaseChain], packet: &Packet) -> Vec<DroppedPacket> {
    let mut drops = Vec::new();
    for chain in chains.iter().filter(|chain| chain.hook == packet.hook()) {
        let mut traversal = Traversal::new(rules);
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
