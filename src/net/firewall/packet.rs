//! A simulated packet, and its way through the chains of one table.
//!
//! A rule may depend on something that is not simulated, such as a packet mark. Both of its outcomes are
//! then followed, so a packet counts as dropped only if no path accepts it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::stdx::net::ip::{Family, HasFamily, to_octets};

/// The netfilter hooks that are evaluated.
pub(super) const HOOK_INPUT: u32 = 1;
pub(super) const HOOK_FORWARD: u32 = 2;
pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;
pub(super) const SCTP: u8 = 132;
/// The source port of every simulated packet.
pub(super) const SOURCE_PORT: u16 = 40_000;

/// A network interface. The default is "none".
#[derive(Clone, Debug, Default)]
pub(super) struct Interface {
    pub(super) name: String,
    pub(super) index: u32,
}

/// The first packet of a connection, as a filter chain sees it: after DNAT.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    pub(super) input: Interface,
    /// The output interface, if the packet is routed and not addressed to this host.
    pub(super) output: Option<Interface>,
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    pub(super) protocol: u8,
    pub(super) port: u16,
    /// Whether the service proxy has translated the destination.
    pub(super) translated: bool,
    /// Whether `net::cni` has marked the connection, as the proxy marks a translated one.
    pub(super) is_marked: bool,
}

impl Packet {
    /// Returns a packet from another host to this one.
    pub(super) fn inbound(
        input: &Interface,
        source: IpAddr,
        destination: IpAddr,
        protocol: u8,
        port: u16,
    ) -> Self {
        Self {
            input: input.clone(),
            output: None,
            source,
            destination,
            protocol,
            port,
            translated: false,
            is_marked: false,
        }
    }

    pub(super) fn family(&self) -> Family {
        self.source.family()
    }

    pub(super) fn network_header(&self) -> Vec<u8> {
        let before_addresses = match self.family() {
            Family::V4 => vec![0x45, 0, 0, 60, 0, 0, 0x40, 0, 64, self.protocol, 0, 0],
            Family::V6 => vec![0x60, 0, 0, 0, 0, 40, self.protocol, 64],
        };
        [before_addresses, to_octets(self.source), to_octets(self.destination)].concat()
    }

    pub(super) fn ether_type(&self) -> u16 {
        match self.family() {
            Family::V4 => libc::ETH_P_IP as u16,
            Family::V6 => libc::ETH_P_IPV6 as u16,
        }
    }

    pub(super) fn hook(&self) -> u32 {
        if self.output.is_some() { HOOK_FORWARD } else { HOOK_INPUT }
    }

    pub(super) fn output_name(&self) -> &str {
        self.output.as_ref().map_or("", |output| &output.name)
    }

    pub(super) fn protocol_name(&self) -> &'static str {
        match self.protocol {
            TCP => "tcp",
            SCTP => "sctp",
            _ => "udp",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// A rule that matches the packet, or may match it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MatchedRule {
    pub(super) verdict: Verdict,
    /// False if the match depends on something that is not simulated.
    pub(super) certain: bool,
}

/// The rules of each chain that match one packet, in order.
pub(super) type MatchedRules = BTreeMap<String, Vec<MatchedRule>>;

/// What a chain may do with the packet, other than drop it.
#[derive(Clone, Copy, Default)]
struct Outcomes {
    accepts: bool,
    returns: bool,
}

/// The evaluation of one packet in one table.
pub(super) struct Traversal<'a> {
    rules: &'a MatchedRules,
    outcomes: BTreeMap<&'a str, Outcomes>,
    /// The chains that the packet has entered, in order.
    pub(super) visited: Vec<&'a str>,
}

impl<'a> Traversal<'a> {
    pub(super) fn new(rules: &'a MatchedRules) -> Self {
        Self { rules, outcomes: BTreeMap::new(), visited: Vec::new() }
    }

    /// Returns whether the base chain is certain to drop the packet.
    pub(super) fn is_dropped(&mut self, chain: &'a str, drops_by_default: bool) -> bool {
        let outcomes = self.enter(chain);
        !outcomes.accepts && (drops_by_default || !outcomes.returns)
    }

    fn enter(&mut self, chain: &'a str) -> Outcomes {
        if let Some(known) = self.outcomes.get(chain) {
            return *known;
        }

        // The kernel rejects loops, but a ruleset that changed while it was read may contain one.
        self.outcomes.insert(chain, Outcomes { accepts: true, returns: true });
        self.visited.push(chain);
        let outcomes = self.evaluate(chain);
        self.outcomes.insert(chain, outcomes);
        outcomes
    }

    fn evaluate(&mut self, chain: &'a str) -> Outcomes {
        let rules = self.rules;
        let mut outcomes = Outcomes::default();

        for rule in rules.get(chain).into_iter().flatten() {
            let mut continues = !rule.certain;
            match &rule.verdict {
                Verdict::Accept => outcomes.accepts = true,
                Verdict::Drop => {}
                Verdict::Return => outcomes.returns = true,
                Verdict::Jump(target) => {
                    let inner = self.enter(target);
                    outcomes.accepts |= inner.accepts;
                    continues |= inner.returns;
                }
                Verdict::Goto(target) => {
                    let inner = self.enter(target);
                    outcomes.accepts |= inner.accepts;
                    outcomes.returns |= inner.returns;
                }
            }

            if !continues {
                return outcomes;
            }
        }

        Outcomes { returns: true, ..outcomes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_is_dropped_only_if_no_path_accepts_it() {
        let (jump, goto) = (Verdict::Jump("user".into()), Verdict::Goto("user".into()));
        for (input, user, drops_by_default, dropped) in [
            (vec![], vec![], true, true),
            (vec![], vec![], false, false),
            (vec![(Verdict::Drop, true)], vec![], false, true),
            (vec![(Verdict::Drop, false)], vec![], false, false),
            (vec![(jump.clone(), true)], vec![(Verdict::Accept, false)], true, false),
            (vec![(jump.clone(), true), (Verdict::Accept, true)], vec![], true, false),
            (vec![(goto, true), (Verdict::Accept, true)], vec![], true, true),
            (vec![(jump, true), (Verdict::Drop, true)], vec![(Verdict::Return, true)], false, true),
        ] {
            let chain = |rules: Vec<(Verdict, bool)>| -> Vec<MatchedRule> {
                rules
                    .into_iter()
                    .map(|(verdict, certain)| MatchedRule { verdict, certain })
                    .collect()
            };
            let rules =
                MatchedRules::from([("input".into(), chain(input)), ("user".into(), chain(user))]);
            let found = Traversal::new(&rules).is_dropped("input", drops_by_default);
            assert_eq!(found, dropped, "{rules:?}");
        }
    }
}
