//! Deletes stale UDP conntrack entries after endpoints change.
//!
//! A UDP client that keeps its source port would keep using the old entry for as long as it sends. TCP
//! connections keep their entries, except for those in `unanswered`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::layout::{LOCAL_SLOTS, Set};
use super::merged::{Delta, Table};
use super::planner::{self, ElementKey, Frontend, Protocol, Value, frontend_key};
use crate::net::conntrack::{Tuple, delete_matching};
use crate::net::netlink::Result;
use crate::net::podnet::links::Links;
use crate::stdx::net::ip::{Family, HasFamily};

/// A conntrack entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Flow {
    /// The original destination.
    pub(crate) to: SocketAddr,
    /// The reply source, which is the endpoint after DNAT.
    pub(crate) from: SocketAddr,
}

/// Returns the UDP Service frontends (address and port) that an nftables diff adds, changes or removes.
pub(crate) fn changed_udp_frontends(delta: &Delta, family: Family) -> BTreeSet<Frontend> {
    delta.keys().filter_map(|element| frontend_of(element, family, Protocol::Udp)).collect()
}

/// Returns all UDP frontends that have endpoints.
pub(super) fn udp_frontends(table: &Table, family: Family) -> impl Iterator<Item = Frontend> {
    let sets = [Set::Services, Set::NodePorts].into_iter();
    let elements = sets.flat_map(|set| table.with_prefix(set, &[]));
    elements.filter_map(move |(element, _)| frontend_of(element, family, Protocol::Udp))
}

/// Returns the frontend that a set element belongs to, if it has this protocol.
pub(super) fn frontend_of(
    element: &ElementKey,
    family: Family,
    protocol: Protocol,
) -> Option<Frontend> {
    if !matches!(element.0, Set::Services | Set::NodePorts | Set::Endpoints) {
        return None;
    }

    planner::frontend_of(element, family).filter(|frontend| frontend.protocol == protocol)
}

/// Returns whether a conntrack entry is stale: it goes to one of the given Service frontends (address and
/// port), but not to a current endpoint of that frontend.
pub(super) fn is_stale(
    flow: &Flow,
    protocol: Protocol,
    frontends: &BTreeSet<Frontend>,
    table: &Table,
    local: &BTreeSet<IpAddr>,
) -> bool {
    let port = flow.to.port();
    let at = |address| Frontend { address, protocol, port };
    let exact = at(flow.to.ip());
    let all_ports = Frontend { port: 0, ..exact };
    let node_port = at(flow.to.family().unspecified());

    let mut endpoint = flow.from;
    let frontend = if frontends.contains(&exact) {
        exact
    } else if frontends.contains(&all_ports) {
        endpoint.set_port(0);
        all_ports
    } else if local.contains(&flow.to.ip()) && frontends.contains(&node_port) {
        node_port
    } else {
        return false;
    };

    let key = frontend_key(&frontend);
    let has_endpoint = |first: u32| {
        let slots = (first..).map(|slot| [&key[..], &slot.to_ne_bytes()].concat());
        let endpoints = slots.map_while(|slot| table.get(&(Set::Endpoints, slot)));
        endpoints.into_iter().any(|value| *value == Value::Endpoint(endpoint))
    };
    !has_endpoint(0) && !has_endpoint(LOCAL_SLOTS)
}

/// Scans the conntrack table and deletes the stale entries that are not spared. Returns how many were
/// deleted.
pub(crate) fn flush(
    family: Family,
    frontends: &BTreeSet<Frontend>,
    table: &Table,
    local: &BTreeSet<IpAddr>,
    is_spared: &dyn Fn(&Flow) -> bool,
) -> Result<usize> {
    delete_matching(family, |original, reply| {
        flow_of(original, reply, Protocol::Udp).is_some_and(|flow| {
            is_stale(&flow, Protocol::Udp, frontends, table, local) && !is_spared(&flow)
        })
    })
}

pub(super) fn flow_of(original: &Tuple<'_>, reply: &Tuple<'_>, protocol: Protocol) -> Option<Flow> {
    if original.protocol()? != protocol as u8 {
        return None;
    }
    Some(Flow { to: original.destination()?, from: reply.source()? })
}

/// Returns the addresses of this host, on which it has node ports.
pub(super) fn local_addresses(family: Family) -> Result<BTreeSet<IpAddr>> {
    let addresses = Links::open()?.ip_addresses(family)?;
    Ok(addresses.into_iter().map(|assigned| assigned.address).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::proxy::layout::EndpointSelectionChain;
    use crate::net::proxy::planner::Elements;
    use crate::reconcile::ObjectKey;

    fn test_flow(to: &str, from: &str) -> Flow {
        Flow { to: to.parse().unwrap(), from: from.parse().unwrap() }
    }

    #[test]
    fn only_flows_to_removed_endpoints_are_stale() {
        let frontend = |address: [u8; 4], port| Frontend {
            address: address.into(),
            protocol: Protocol::Udp,
            port,
        };
        let (service, node) = (frontend([10, 43, 1, 1], 53), frontend([0; 4], 30_053));
        let endpoint = Value::Endpoint("10.42.0.2:5353".parse().unwrap());
        let mut elements = Elements::new();
        for frontend in [service, node] {
            let key = [&frontend_key(&frontend)[..], &0_u32.to_ne_bytes()].concat();
            elements.insert((Set::Endpoints, key), endpoint.clone());
        }
        let pick =
            Value::Pick(EndpointSelectionChain { slots: 1, ..EndpointSelectionChain::default() });
        elements.insert((Set::Services, frontend_key(&service)), pick);
        let (mut table, mut delta) = (Table::default(), Delta::new());
        table.set(ObjectKey::new("ns", "dns"), elements, &mut delta);
        let frontends = changed_udp_frontends(&delta, Family::V4);
        assert_eq!(frontends, BTreeSet::from([service, node]));
        let local = BTreeSet::from([IpAddr::from([192, 168, 0, 1])]);
        let is_stale =
            |to, from| is_stale(&test_flow(to, from), Protocol::Udp, &frontends, &table, &local);
        assert!(!is_stale("10.43.1.1:53", "10.42.0.2:5353"));
        assert!(is_stale("10.43.1.1:53", "10.42.0.9:5353"), "the endpoint was removed");
        assert!(is_stale("10.43.1.1:53", "10.43.1.1:53"), "the flow was not DNATed");
        assert!(!is_stale("192.168.0.1:30053", "10.42.0.2:5353"));
        assert!(is_stale("192.168.0.1:30053", "192.168.0.1:30053"));
        assert!(!is_stale("8.8.8.8:30053", "8.8.8.8:30053"), "not a local address");
    }
}
