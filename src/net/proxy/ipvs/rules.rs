//! The rules that IPVS mode adds to the table `clusterd` of each family.
//!
//! IPVS only sees packets that the host sends or that are routed to the host. Assigning the Service
//! addresses to the host would achieve that, but for all ports, and a load balancer's address may belong
//! to another host. The destination of a marked connection's packets is therefore replaced by a local
//! placeholder address just before routing, and restored just before IPVS.

use std::net::IpAddr;

use crate::net::nft::{Expr, Hook, Transaction, Verdict, register};
use crate::net::podnet::links::NODE_LINK;
use crate::net::proxy::layout::{
    self, INPUT, LOOPBACK, Layout, OUTPUT, POSTROUTING, PREROUTING, PRIORITY_SNAT,
};
use crate::stdx::net::ip::{IpCidr, to_number, to_octets};

/// The conntrack mark bit of connections that are passed to IPVS.
pub(crate) const IPVS_MARK: u32 = 1 << 22;
/// A chain that exists only in IPVS mode.
pub(crate) const PREROUTING_CHAIN: &str = "ipvs-prerouting";
/// The start of the name of an empty chain. The rest is the placeholder address in hexadecimal.
pub(crate) const PLACEHOLDER_CHAIN_PREFIX: &str = "layout-ipvs-";

/// After the prerouting chains of other programs, which should see the real destination.
const PRIORITY_BEFORE_ROUTING: i32 = 1000;
/// IPVS has the input priorities 98 and 99. Firewalls run earlier: ufw drops non-local destinations.
const PRIORITY_INPUT_BEFORE_IPVS: i32 = 97;
const PRIORITY_INPUT_AFTER_IPVS: i32 = 101;
/// IPVS has the output priorities -99 and -98.
const PRIORITY_OUTPUT_AFTER_IPVS: i32 = -97;

fn match_request<'a, 'b>(rule: &'a mut Expr<'b>) -> &'a mut Expr<'b> {
    rule.connection_mark_bit(IPVS_MARK, true).is_original_direction()
}

/// Appends the rule that marks the connections which an endpoint selection chain has not DNATed.
pub(crate) fn add_mark_rule(transaction: &mut Transaction, chain: &str) {
    transaction.add_rule(chain, |rule| {
        rule.mark_connection(IPVS_MARK, register(0));
    });
}

/// Appends a rule that accepts marked connections, which must continue while their endpoints drain.
pub(crate) fn add_accept_rule(transaction: &mut Transaction, chain: &str) {
    transaction.add_rule(chain, |rule| {
        rule.connection_mark_bit(IPVS_MARK, true).verdict(Verdict::Accept);
    });
}

/// Adds the base chains. `placeholder` is a local address that no Service uses.
pub(in crate::net::proxy) fn add_chains(
    transaction: &mut Transaction,
    layout: &Layout,
    placeholder: IpAddr,
) {
    // This empty chain makes a change of the address replace the table.
    let marker = format!("{PLACEHOLDER_CHAIN_PREFIX}{:08x}", to_number(placeholder));
    transaction.add_chain(&marker, None);
    let mut add = |chain, kind, number, priority, rules: &[&dyn Fn(&mut Expr<'_>)]| {
        transaction.add_chain(chain, Some(Hook { kind, number, priority }));
        for fill in rules {
            transaction.add_rule(chain, |rule| fill(match_request(rule)));
        }
    };

    let set_placeholder = |rule: &mut Expr<'_>| {
        rule.destination_is_local(false).constant(&to_octets(placeholder), register(0));
        rule.overwrite_destination_address(register(0));
    };
    add(PREROUTING_CHAIN, "filter", PREROUTING, PRIORITY_BEFORE_ROUTING, &[&set_placeholder]);
    let restore_destination = |rule: &mut Expr<'_>| {
        rule.destination_address(register(0));
        rule.in_cidr(register(0), IpCidr::host(placeholder), true);
        rule.original_address(register(0)).overwrite_destination_address(register(0));
    };
    add("ipvs-input", "filter", INPUT, PRIORITY_INPUT_BEFORE_IPVS, &[&restore_destination]);

    // What IPVS did not take, such as an expired connection, must not reach the host's own servers.
    let reset = |rule: &mut Expr<'_>| _ = rule.destination_is_local(false).reject_with_tcp_reset();
    let discard = |rule: &mut Expr<'_>| _ = rule.destination_is_local(false).verdict(Verdict::Drop);
    add("ipvs-guard-input", "filter", INPUT, PRIORITY_INPUT_AFTER_IPVS, &[&reset, &discard]);

    // IPVS keeps the packet's route if the endpoint is on the host. A changed mark renews the route.
    let reroute = |rule: &mut Expr<'_>| {
        rule.not_to_link(LOOPBACK).destination_is_local(true).toggle_packet_mark(IPVS_MARK);
    };
    let reset_own = |rule: &mut Expr<'_>| reset(rule.goes_to_link(NODE_LINK));
    add("ipvs-output", "route", OUTPUT, PRIORITY_OUTPUT_AFTER_IPVS, &[&reroute, &reset_own]);

    let remote = |rule: &mut Expr<'_>| layout::masquerade_to_remote_endpoint(rule, layout);
    add(
        "ipvs-postrouting",
        "nat",
        POSTROUTING,
        PRIORITY_SNAT,
        &[&layout::masquerade_hairpin, &remote],
    );
}
