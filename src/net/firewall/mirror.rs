//! A copy of a firewall's input rules, in a form that can be applied to published ports.
//!
//! The kernel forwards a connection to a published port, so the input rules never see it. The copy keeps the
//! firewall's chains, but reduces each rule to the interfaces, addresses and ports that it matches. It does
//! not depend on the Services, so it is in place before a port is published.
//!
//! A rule that depends on anything else, such as a packet mark, is left out.

use std::collections::BTreeMap;

use super::bounds::{Bounds, Field, Rule, Span};
use super::packet::{
    HOOK_INPUT, Interface, MatchedRule, MatchedRules, Packet, SCTP, TCP, UDP, Verdict,
};
use super::{BaseChain, FilterTable};
use crate::stdx::net::ip::{Family, to_number};

pub(super) const PROTOCOLS: [u8; 3] = [TCP, UDP, SCTP];
/// A rule that needs more simulated packets than this for each interface and protocol is left out.
const PACKETS_PER_RULE_MAX: usize = 500_000;

/// The input interfaces that a clause applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LinkMatch {
    Only(String),
    AllBut(Vec<String>),
}

/// Packets that one rule treats alike. The clauses of one rule do not overlap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Clause {
    pub(super) link: LinkMatch,
    /// Always set if the clause does not cover all ports.
    pub(super) protocol: Option<u8>,
    pub(super) ports: Span,
    pub(super) destinations: Span,
    pub(super) sources: Vec<Span>,
    pub(super) verdict: Verdict,
}

impl Clause {
    fn matches(&self, packet: &Packet) -> bool {
        let has_link = match &self.link {
            LinkMatch::Only(name) => *name == packet.input.name,
            LinkMatch::AllBut(names) => !names.contains(&packet.input.name),
        };

        has_link
            && self.protocol.is_none_or(|protocol| protocol == packet.protocol)
            && self.ports.contains(packet.port.into())
            && self.destinations.contains(to_number(packet.destination))
            && self.sources.iter().any(|span| span.contains(to_number(packet.source)))
    }
}

/// The input rules of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mirror {
    pub(super) base_chains: Vec<BaseChain>,
    /// Every chain that a packet can reach from the base chains.
    pub(super) chains: BTreeMap<String, Vec<Clause>>,
}

impl Mirror {
    /// Copies the rules for packets from `links`, and from interfaces that do not exist yet. Returns `None`
    /// if the table closes nothing.
    pub(super) fn of(table: &FilterTable, links: &[Interface]) -> Option<Self> {
        let mut base_chains = table.base_chains.clone();
        base_chains.retain(|chain| chain.hook == HOOK_INPUT);

        let mut chains = BTreeMap::new();
        let mut waiting: Vec<String> = base_chains.iter().map(|chain| chain.name.clone()).collect();
        while let Some(name) = waiting.pop() {
            if chains.contains_key(&name) {
                continue;
            }

            let rules = table.rules.of_chain(&name, table.family);
            let clauses: Vec<Clause> =
                rules.iter().flat_map(|rule| reduce(rule, table.family, links)).collect();
            for clause in &clauses {
                if let Verdict::Jump(target) | Verdict::Goto(target) = &clause.verdict {
                    waiting.push(target.clone());
                }
            }
            chains.insert(name, clauses);
        }

        let closes = base_chains.iter().any(|chain| chain.drops_by_default)
            || chains.values().flatten().any(|clause| clause.verdict == Verdict::Drop);
        closes.then_some(Self { base_chains, chains })
    }

    pub(super) fn matched_rules(&self, packet: &Packet) -> MatchedRules {
        let mut matched = MatchedRules::new();
        for (name, clauses) in &self.chains {
            let matching = clauses.iter().filter(|clause| clause.matches(packet));
            let rules = matching
                .map(|clause| MatchedRule { verdict: clause.verdict.clone(), certain: true });
            matched.insert(name.clone(), rules.collect());
        }
        matched
    }

    /// Divides the ports into the spans that all rules treat alike.
    pub(super) fn port_spans(&self, family: Family) -> Vec<Span> {
        let mut bounds = Bounds::default();
        for clause in self.chains.values().flatten() {
            bounds.add(Field::Port, clause.ports.first, clause.ports.last);
        }
        bounds.spans(Field::Port, family)
    }
}

/// Returns the clauses of one rule.
fn reduce(rule: &Rule<'_>, family: Family, links: &[Interface]) -> Vec<Clause> {
    let unknown_link = Interface { name: "?".to_owned(), index: u32::MAX };
    let usual = reduce_for_link(rule, family, &unknown_link);
    if !rule.bounds.names_link {
        return usual;
    }

    let mut clauses = Vec::new();
    let mut special_links = Vec::new();
    for link in links {
        let found = reduce_for_link(rule, family, link);
        if found != usual {
            let only = LinkMatch::Only(link.name.clone());
            clauses.extend(found.into_iter().map(|clause| Clause { link: only.clone(), ..clause }));
            special_links.push(link.name.clone());
        }
    }

    let others = LinkMatch::AllBut(special_links);
    clauses.extend(usual.into_iter().map(|clause| Clause { link: others.clone(), ..clause }));
    clauses
}

fn reduce_for_link(rule: &Rule<'_>, family: Family, link: &Interface) -> Vec<Clause> {
    let found = PROTOCOLS.map(|protocol| reduce_for_protocol(rule, family, link, protocol));
    let all_ports = Field::Port.everything(family);
    let ignores_protocol = found.iter().all(|clauses| *clauses == found[0])
        && found[0].iter().all(|clause| clause.ports == all_ports);
    if ignores_protocol {
        let [first, ..] = found;
        return first;
    }

    let mut all = Vec::new();
    for (protocol, clauses) in PROTOCOLS.into_iter().zip(found) {
        all.extend(clauses.into_iter().map(|clause| Clause { protocol: Some(protocol), ..clause }));
    }
    all
}

/// Returns clauses that name neither the link nor the protocol.
fn reduce_for_protocol(
    rule: &Rule<'_>,
    family: Family,
    link: &Interface,
    protocol: u8,
) -> Vec<Clause> {
    let [sources, destinations, ports] = Field::ALL.map(|field| rule.bounds.spans(field, family));
    if sources.len() * destinations.len() * ports.len() > PACKETS_PER_RULE_MAX {
        return Vec::new();
    }

    let mut packet = Packet::inbound(link, family.unspecified(), family.unspecified(), protocol, 0);
    let mut clauses = Vec::new();
    for &destinations in &destinations {
        for &ports in &ports {
            packet.destination = family.address(destinations.first);
            packet.port = ports.first as u16;

            let mut by_verdict = BTreeMap::<Verdict, Vec<Span>>::new();
            for span in &sources {
                packet.source = family.address(span.first);
                if let Some(MatchedRule { verdict, certain: true }) = (rule.run)(&packet) {
                    span.append_to(by_verdict.entry(verdict).or_default());
                }
            }

            clauses.extend(by_verdict.into_iter().map(|(verdict, sources)| Clause {
                link: LinkMatch::AllBut(Vec::new()),
                protocol: None,
                ports,
                destinations,
                sources,
                verdict,
            }));
        }
    }
    clauses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::firewall::{Ipsets, drops_of};

    fn link(name: &str) -> Interface {
        Interface { name: name.to_owned(), index: 2 }
    }

    fn mirror(listing: &str) -> Option<Mirror> {
        let table =
            FilterTable::of_legacy(Family::V4, listing.to_owned(), Ipsets::default(), false);
        Mirror::of(&table, &[link("eth0"), link("eth1")])
    }

    #[test]
    fn a_host_without_input_rules_has_no_copy() {
        assert_eq!(mirror("-P INPUT ACCEPT\n-P FORWARD DROP\n-A FORWARD -j DROP"), None);
    }

    #[test]
    fn the_copy_admits_what_the_firewall_admits() {
        let mirror = mirror(
            "-P INPUT DROP\n\
             -A INPUT -i eth1 -j ACCEPT\n\
             -A INPUT -m mark --mark 0x1 -j ACCEPT\n\
             -A INPUT -j user\n\
             -A user -s 192.0.2.7/32 -j REJECT --reject-with icmp-port-unreachable\n\
             -A user -p tcp -m multiport --dports 80,8000:8010 -j ACCEPT\n\
             -A user -p tcp -m tcp --dport 25 --tcp-flags FIN,SYN,RST,ACK SYN -j ACCEPT\n\
             -A user -s 192.0.2.0/24 -d 10.0.0.1/32 -p udp -m udp --dport 53 -j ACCEPT",
        )
        .unwrap();

        for (name, source, destination, protocol, port, is_open) in [
            ("eth0", "192.0.2.1", "10.0.0.1", TCP, 80, true),
            ("eth0", "192.0.2.1", "10.0.0.1", TCP, 25, true),
            ("eth0", "192.0.2.1", "10.0.0.1", TCP, 8010, true),
            ("eth0", "192.0.2.1", "10.0.0.1", TCP, 8011, false),
            ("eth0", "192.0.2.1", "10.0.0.1", UDP, 80, false),
            ("eth0", "192.0.2.7", "10.0.0.1", TCP, 80, false),
            ("eth0", "192.0.2.255", "10.0.0.1", UDP, 53, true),
            ("eth0", "192.0.3.0", "10.0.0.1", UDP, 53, false),
            ("eth0", "192.0.2.1", "10.0.0.2", UDP, 53, false),
            ("eth1", "192.0.2.7", "10.0.0.1", TCP, 5432, true),
            ("eth2", "192.0.2.1", "10.0.0.1", TCP, 5432, false),
        ] {
            let source = source.parse().unwrap();
            let destination = destination.parse().unwrap();
            let packet = Packet::inbound(&link(name), source, destination, protocol, port);

            let drops = drops_of(&mirror.matched_rules(&packet), &mirror.base_chains, &packet);
            assert_eq!(drops.is_empty(), is_open, "{packet:?}");
        }
    }
}
