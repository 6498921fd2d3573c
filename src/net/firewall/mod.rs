//! Finds host firewall rules that drop the cluster's traffic, and the commands that allow it.
//!
//! The kernel's ruleset is evaluated for one simulated packet of each kind of traffic. The result
//! therefore does not depend on which program wrote the rules, or on how the user has allowed the
//! traffic. Nothing is sent and nothing is changed.

mod commands;
mod legacy;
pub(crate) mod listeners;
mod local_routes;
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
use crate::stdx::net::ip::{DualStack, Family, IpCidr};
use crate::stdx::tasks::blocking::spawn_blocking;

use commands::{DroppedPacket, Firewall};
use packet::{HOOK_FORWARD, MatchedRule, MatchedRules, Packet, Traversal, Verdict};
use traffic::{Traffic, required_traffic};

/// The addresses and ports that a node uses.
#[derive(Clone, Debug)]
pub(crate) struct Requirements {
    pub(crate) cluster_cidr: DualStack<IpCidr>,
    pub(crate) service_cidr: DualStack<IpCidr>,
    /// The node's addresses. The default is those of the default route's interface.
    pub(crate) node_ip: Option<DualStack<IpAddr>>,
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

/// Evaluates the host's firewall rules. Blocks, and needs root.
pub(crate) fn inspect(requirements: &Requirements) -> anyhow::Result<Vec<Finding>> {
    on_new_thread(|| {
        let all = required_traffic(requirements)?;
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
        if links.ip_addresses(family)?.iter().any(|own| commands::is_public(own.address)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Logs the firewall problems that [`inspect`] finds. Blocked ports are not logged as warnings, because a
/// single-node cluster does not need them.
pub(crate) async fn log_findings(requirements: Requirements) {
    let findings = spawn_blocking(move || inspect(&requirements)).await;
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

/// A chain that is attached to a netfilter hook.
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
    matched_rules: Box<dyn Fn(&Packet) -> MatchedRules + Send>,
    /// The chain to which the node will add its rules for routed traffic, if it has not yet done so.
    pending_accept_chain: Option<&'static str>,
}

fn read_filter_tables(family: Family) -> anyhow::Result<Vec<FilterTable>> {
    let mut socket = Socket::open()?;
    let mut tables = Vec::new();
    for id in ruleset::active_tables(&mut socket)? {
        let is_ours = [nft::TABLE, nft::CNI_TABLE, super::policy::TABLE, super::rehearsal::TABLE]
            .map(|name| TableId::of(family, name))
            .contains(&id);
        if [nft::family_number(family), FAMILY_INET].contains(&id.family) && !is_ours {
            tables.push(read_nftables_table(&mut socket, family, &id)?);
        }
    }

    if let Some(listing) = docker_user::list_legacy_rules(family)? {
        let base_chain = |(name, hook): (&str, u32)| BaseChain {
            name: name.to_owned(),
            hook,
            drops_by_default: listing.lines().any(|line| line == format!("-P {name} DROP")),
        };
        let has_chain = |name: &str| listing.lines().any(|line| line == format!("-N {name}"));
        tables.push(FilterTable {
            family,
            firewall: identify_iptables_frontend(docker_user::legacy_program(family), has_chain),
            base_chains: [("INPUT", packet::HOOK_INPUT), ("FORWARD", HOOK_FORWARD)]
                .map(base_chain)
                .into(),
            pending_accept_chain: docker_user::pending_legacy_chain(family, &listing),
            matched_rules: Box::new(move |packet| legacy::matched_rules(&listing, packet)),
        });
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
        pending_accept_chain: if is_filter {
            docker_user::pending_nft_chain(socket, family)?
        } else {
            None
        },
        matched_rules: Box::new(move |packet| table.matched_rules(packet)),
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
    fn evaluate(
        &self,
        traffic: &[&Traffic],
        requirements: &Requirements,
        has_public_address: bool,
    ) -> Option<Finding> {
        let dropped = traffic.iter().map(|traffic| (traffic, self.find_drops(&traffic.packet)));
        let dropped: Vec<_> = dropped.filter(|(_, drops)| !drops.is_empty()).collect();

        let names: Vec<&str> = dropped.iter().map(|(traffic, _)| &*traffic.description).collect();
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
