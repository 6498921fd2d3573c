//! Encodes the table `clusterd-policy` of one family: its base chains, and the changes between two rulesets.
//!
//! Packets are filtered in postrouting, before masquerading, and at the end of input. There they have
//! the client's address and the endpoint's, in both proxy modes: IPVS takes its packets in input and sends
//! them from output, so they never pass the forward hook. Egress and ingress have separate base chains,
//! because a connection between two local pods needs the consent of both.
//!
//! Pods are identified by address. The table `clusterd` drops a pod's packets from any other address.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::Settings;
use super::confinement::HOP_LIMIT_CHAIN;
use super::plan::{Clients, Rule, Ruleset, SetKind, pod_chain};
use crate::model::network_policy::{
    Direction, PUBLISHED_HOP_LIMIT, PUBLISHED_HOPS_MAX, Protocol, TENANT_MARK,
};
use crate::net::conntrack::UNPUBLISHED_MARK;
use crate::net::nft::{Data, DataType, Expr, Hook, SetValue, Transaction, Verdict, register};
use crate::net::podnet::links::POD_LINK_PREFIX;
use crate::net::{DNS_PORT, IpStack};
use crate::stdx::limits::TUNNEL_PORT;
use crate::stdx::net::connector::{MARKED_HOP_LIMIT, UNMARKED_HOP_LIMIT};
use crate::stdx::net::ip::{Family, IpCidr, to_octets};

/// Before conntrack.
const GUARD_HOOK: Hook = Hook { kind: "filter", number: 0, priority: -300 };
/// After IPVS, which has priority 99.
const HOST_EGRESS_HOOK: Hook = Hook { kind: "filter", number: 1, priority: 110 };
const EGRESS_HOOK: Hook = Hook { kind: "filter", number: 4, priority: 0 };
const INGRESS_HOOK: Hook = Hook { kind: "filter", number: 4, priority: 1 };
const HOP_LIMIT_HOOK: Hook = Hook { kind: "filter", number: 4, priority: 2 };

pub(super) const DIRECTIONS: [Direction; 2] = [Direction::Ingress, Direction::Egress];

/// Returns the name of the verdict map from the address of an isolated pod to its chain.
pub(super) fn isolated_pods_map(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "ingress-isolated",
        Direction::Egress => "egress-isolated",
    }
}

/// Adds the messages that replace or create the table of the transaction's family.
pub(super) fn replace_table(transaction: &mut Transaction, settings: &Settings, ruleset: &Ruleset) {
    transaction.add_table().delete_table().add_table();
    for map in DIRECTIONS.map(isolated_pods_map) {
        transaction.add_named_set(map, &[DataType::Address], SetValue::Verdict);
    }

    match settings.stacks.get(transaction.ip_family()) {
        Some(stack) => add_base_chains(transaction, stack.cluster),
        None => add_unused_family_guard(transaction),
    }
    write_changes(transaction, settings, &Ruleset::default(), ruleset);
}

/// Drops the pods' packets of a family in which they have no address, and which no policy would match.
fn add_unused_family_guard(transaction: &mut Transaction) {
    let chain = "guard-prerouting";
    transaction.add_chain(chain, Some(GUARD_HOOK)).add_rule(chain, |rule| {
        rule.comes_from_link(POD_LINK_PREFIX).verdict(Verdict::Drop);
    });
}

/// Adds a base chain with the rules for the packets that policies do not apply to.
fn add_base_chain(transaction: &mut Transaction, chain: &str, hook: Hook) {
    transaction.add_chain(chain, Some(hook)).add_rule(chain, |rule| {
        rule.is_established_or_related().verdict(Verdict::Accept);
    });

    // Unlike ARP, neighbour discovery passes the IP hooks.
    if transaction.ip_family() == Family::V6 {
        transaction.add_rule(chain, |rule| {
            rule.is_neighbour_discovery().verdict(Verdict::Accept);
        });
    }
}

fn add_base_chains(transaction: &mut Transaction, cluster: IpCidr) {
    let egress_chains =
        [("egress-input", HOST_EGRESS_HOOK, true), ("egress-postrouting", EGRESS_HOOK, false)];
    for (chain, hook, is_for_host) in egress_chains {
        add_base_chain(transaction, chain, hook);
        // A node would decapsulate a pod's VXLAN packet, whose inner source can be any address.
        transaction.add_rule(chain, |rule| {
            rule.source_address(register(0)).in_cidr(register(0), cluster, true);
            if !is_for_host {
                rule.destination_address(register(0)).in_cidr(register(0), cluster, false);
            }
            rule.has_protocol(Protocol::Udp as u8).has_destination_port(TUNNEL_PORT, TUNNEL_PORT);
            rule.verdict(Verdict::Drop);
        });
        transaction.add_rule(chain, |rule| {
            rule.source_address(register(0));
            rule.dispatch(isolated_pods_map(Direction::Egress), register(0));
        });
    }

    // For the sake of DHCP, the reverse path check of IPv4 passes broadcasts and multicasts without a source.
    if transaction.ip_family() == Family::V4 {
        let no_source = IpCidr::new(Family::V4.unspecified(), 8);
        transaction.add_rule("egress-input", |rule| {
            rule.comes_from_link(POD_LINK_PREFIX).source_address(register(0));
            rule.in_cidr(register(0), no_source, true).verdict(Verdict::Drop);
        });
    }

    let chain = "ingress-postrouting";
    add_base_chain(transaction, chain, INGRESS_HOOK);
    // A pod accepts its own node's connections, such as probes, unless a tenant chose their address.
    transaction.add_rule(chain, |rule| {
        rule.packet_mark_bit(TENANT_MARK, false).source_is_local().verdict(Verdict::Accept);
    });
    transaction.add_rule(chain, |rule| {
        rule.destination_address(register(0));
        rule.dispatch(isolated_pods_map(Direction::Ingress), register(0));
    });
}

/// Adds the changes from `old` to `new`. Objects are created before their first use and deleted after
/// their last.
pub(super) fn write_changes(
    transaction: &mut Transaction,
    settings: &Settings,
    old: &Ruleset,
    new: &Ruleset,
) {
    let Some(stack) = settings.stacks.get(transaction.ip_family()) else { return };
    write_sets(transaction, old, new);

    for name in new.chains.keys().filter(|name| !old.chains.contains_key(*name)) {
        transaction.add_chain(name, (name == HOP_LIMIT_CHAIN).then_some(HOP_LIMIT_HOOK));
    }

    for (name, rules) in &old.chains {
        if new.chains.get(name) != Some(rules) {
            transaction.flush_chain(name);
        }
    }
    for (name, rules) in
        new.chains.iter().filter(|(name, rules)| old.chains.get(*name) != Some(*rules))
    {
        for rule in rules {
            transaction.add_rule(name, |expr| write_rule(expr, rule, stack));
        }
    }

    for direction in DIRECTIONS {
        let map = isolated_pods_map(direction);
        transaction.add_elements(map, &isolated_only_in(new, old, direction));
        transaction.delete_elements(map, &isolated_only_in(old, new, direction));
    }

    for name in old.chains.keys().filter(|name| !new.chains.contains_key(*name)) {
        transaction.delete_chain(name);
    }
    for name in old.sets.keys().filter(|name| !new.sets.contains_key(*name)) {
        transaction.delete_set(name);
    }
}

/// Returns the map elements of the pods that `one` isolates in this direction and `other` does not.
fn isolated_only_in(one: &Ruleset, other: &Ruleset, direction: Direction) -> Vec<(Vec<u8>, Data)> {
    one.isolated
        .difference(&other.isolated)
        .filter(|(isolated_in, _)| *isolated_in == direction)
        .map(|(_, address)| (to_octets(*address), Data::Goto(pod_chain(direction, *address))))
        .collect()
}

fn keys_only_in(one: &BTreeSet<Vec<u8>>, other: &BTreeSet<Vec<u8>>) -> Vec<(Vec<u8>, Data)> {
    one.difference(other).map(|key| (key.clone(), Data::None)).collect()
}

fn write_sets(transaction: &mut Transaction, old: &Ruleset, new: &Ruleset) {
    const ENDPOINT: &[DataType] = &[DataType::Address, DataType::Protocol, DataType::Port];

    let no_keys = BTreeSet::new();
    for (name, set) in &new.sets {
        let old_keys = old.sets.get(name).map(|set| &set.keys);
        if old_keys.is_none() {
            match set.kind {
                SetKind::Addresses => {
                    transaction.add_named_set(name, &[DataType::Address], SetValue::None)
                }
                SetKind::Endpoints => transaction.add_named_set(name, ENDPOINT, SetValue::None),
                SetKind::Ranges => transaction.add_address_ranges(name, &set.keys),
            };
        }

        // A set of ranges is named by its contents, so it never changes.
        if set.kind != SetKind::Ranges {
            let old_keys = old_keys.unwrap_or(&no_keys);
            transaction.add_elements(name, &keys_only_in(&set.keys, old_keys));
            transaction.delete_elements(name, &keys_only_in(old_keys, &set.keys));
        }
    }
}

fn write_rule(expr: &mut Expr<'_>, rule: &Rule, stack: IpStack) {
    let mut verdict = Verdict::Accept;
    match rule {
        Rule::AcceptHairpin(address) => {
            expr.source_address(register(0)).equals_address(register(0), *address);
            expr.destination_address(register(0)).equals_address(register(0), *address);
        }
        Rule::Peers { direction, set, ports } => {
            if let Some(set) = set {
                match direction {
                    Direction::Ingress => expr.source_address(register(0)),
                    Direction::Egress => expr.destination_address(register(0)),
                };
                expr.member(set, register(0));
            }
            verdict = ports.as_deref().map_or(Verdict::Accept, Verdict::Jump);
        }
        Rule::LocalIngress { ports } => {
            expr.packet_mark_bit(TENANT_MARK, true).source_is_local();
            verdict = ports.as_deref().map_or(Verdict::Accept, Verdict::Jump);
        }
        Rule::OwnRoutes { gateways, ports } => {
            // This node has forwarded the packet once. What the other node has masqueraded has less.
            expr.has_hop_limit(UNMARKED_HOP_LIMIT - 1);
            expr.source_address(register(0)).member(gateways, register(0));
            verdict = ports.as_deref().map_or(Verdict::Accept, Verdict::Jump);
        }
        Rule::Published { clients, ports } => {
            let is_pod = *clients == Clients::Pods;
            expr.source_address(register(0)).in_cidr(register(0), stack.cluster, is_pod);
            // `net::firewall` sets the hop limit and the mark.
            match clients {
                Clients::Pods => expr.has_hop_limit_in(
                    PUBLISHED_HOP_LIMIT - PUBLISHED_HOPS_MAX..=PUBLISHED_HOP_LIMIT,
                ),
                Clients::Outside => expr.connection_mark_bit(UNPUBLISHED_MARK, false),
            };
            verdict = ports.as_deref().map_or(Verdict::Accept, Verdict::Jump);
        }
        Rule::AcceptPorts { protocol, first, last } => {
            expr.has_protocol(*protocol as u8).has_destination_port(*first, *last);
        }
        Rule::AcceptEndpoints(set) => {
            expr.destination_in_endpoints(set);
        }
        Rule::AcceptDns(protocol) => {
            expr.has_protocol(*protocol as u8);
            expr.had_destination(SocketAddr::new(stack.dns, DNS_PORT));
        }
        Rule::ReturnIf(packets) => return packets.write(expr, Verdict::Return),
        Rule::DropIf(packets) => return packets.write(expr, Verdict::Drop),
        Rule::MarkHopLimit { pods, hosts } => {
            expr.destination_address(register(0)).member(hosts, register(0));
            expr.has_protocol(Protocol::Tcp as u8).is_original_direction();
            expr.source_address(register(0));
            match pods {
                Some(pods) => expr.member(pods, register(0)),
                // The node has an address in the cluster CIDR too.
                None => expr.in_cidr(register(0), stack.cluster, true).source_is_not_local(),
            };
            expr.set_hop_limit(MARKED_HOP_LIMIT);
        }
        Rule::Jump(chain) => verdict = Verdict::Jump(chain),
        Rule::Drop => verdict = Verdict::Drop,
    }

    expr.verdict(verdict);
}
