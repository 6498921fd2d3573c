//! Computes the routes, neighbour entries and FDB entries needed to reach other nodes' pods. Pure
//! functions of the Node objects and this host's addresses.
//!
//! Changes are a diff between two complete states. Startup, a new node and an externally deleted entry
//! are then the same case, and correct entries are left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::Node;

use crate::net::podnet::gateway;
use crate::net::podnet::tunnel::{Mac, tunnel_mac};
use crate::stdx::cidr::Cidr;

/// The network addresses of a Node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The node's first IPv4 InternalIP.
    pub address: Option<Ipv4Addr>,
    /// The node's pod CIDR.
    pub range: Option<Cidr>,
}

impl Peer {
    /// Extracts the addresses of a Node. A pod CIDR outside `cluster` is ignored, because it would divert
    /// unrelated traffic to that node.
    pub fn of(node: &Node, cluster: Cidr) -> Self {
        let addresses = node.status.as_ref().and_then(|status| status.addresses.as_ref());
        let internal = addresses.into_iter().flatten().filter(|entry| entry.type_ == "InternalIP");
        let address = internal.filter_map(|entry| entry.address.parse::<Ipv4Addr>().ok()).next();

        let spec = node.spec.as_ref();
        let ranges = spec.and_then(|spec| spec.pod_cidrs.as_ref()).into_iter().flatten();
        let ranges = ranges.chain(spec.and_then(|spec| spec.pod_cidr.as_ref()));
        let range = ranges
            .filter_map(|text| text.parse::<Cidr>().ok())
            .find(|range| range.length() >= cluster.length() && cluster.contains(range.base()));

        Self { address, range }
    }

    /// Returns the gateway address of the node's pods.
    pub fn gateway(&self) -> Option<Ipv4Addr> {
        gateway(self.range?)
    }
}

/// The output link of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputLink {
    /// The VXLAN or WireGuard link.
    Tunnel,
    /// The host interface that has the node IP.
    Uplink,
    /// Any other interface. Only routes read from the kernel have it; desired routes never do.
    Other,
}

/// The next hop of a route to a pod CIDR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// The output link.
    pub over: OutputLink,
    /// The IP of the node that owns the pod CIDR.
    pub node: Ipv4Addr,
    /// The preferred source address for the host's own connections.
    pub source: Option<Ipv4Addr>,
}

/// The kernel state that routes traffic to other nodes' pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// Routes by pod CIDR.
    pub routes: BTreeMap<Cidr, NextHop>,
    /// Neighbour (ARP) entries on the VXLAN link: node IP to tunnel MAC.
    pub neighbours: BTreeMap<Ipv4Addr, Mac>,
    /// FDB entries on the VXLAN link: tunnel MAC to node IP.
    pub forwards: BTreeMap<Mac, Ipv4Addr>,
}

/// This node's addresses and network mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalNode {
    /// The pod CIDR.
    pub range: Cidr,
    /// The gateway address of the node's pods.
    pub gateway: Ipv4Addr,
    /// The node IP.
    pub address: Option<Ipv4Addr>,
    /// The subnet of the link that has the node IP.
    pub link_network: Option<Cidr>,
    /// Whether a tunnel is used.
    pub tunnel: bool,
}

/// Returns the desired state, and the IPs of the nodes that are unreachable without a tunnel.
pub fn desired_state(local_node: &LocalNode, peers: &[Peer]) -> (State, Vec<Ipv4Addr>) {
    let mut state = State::default();
    let mut unreachable = BTreeSet::new();

    for peer in peers {
        let (Some(node), Some(range)) = (peer.address, peer.range) else { continue };
        let usable = !node.is_loopback() && !node.is_unspecified() && !node.is_multicast();
        if !usable
            || Some(node) == local_node.address
            || range.overlaps(local_node.range)
            || overlaps_a_route(&state.routes, range)
        {
            continue;
        }

        if local_node.tunnel {
            let mac = tunnel_mac(node);
            state.neighbours.insert(node, mac);
            state.forwards.insert(mac, node);
        } else if !local_node.link_network.is_some_and(|network| network.contains(node)) {
            unreachable.insert(node);
            continue;
        }

        let over = if local_node.tunnel { OutputLink::Tunnel } else { OutputLink::Uplink };
        state.routes.insert(range, NextHop { over, node, source: Some(local_node.gateway) });
    }

    (state, unreachable.into_iter().collect())
}

/// The routes do not overlap each other, so only the two that sort next to `range` can overlap it.
fn overlaps_a_route(routes: &BTreeMap<Cidr, NextHop>, range: Cidr) -> bool {
    let previous = routes.range(..range).next_back();
    let next = routes.range(range..).next();
    previous.into_iter().chain(next).any(|(other, _)| other.overlaps(range))
}

/// A change to the kernel state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Add or replace an FDB entry.
    Forward(Mac, Ipv4Addr),
    /// Add or replace a neighbour entry.
    Neighbour(Ipv4Addr, Mac),
    /// Add or replace a route.
    Route(Cidr, NextHop),
    /// Remove a route.
    NoRoute(Cidr),
    /// Remove a neighbour entry.
    NoNeighbour(Ipv4Addr),
    /// Remove an FDB entry.
    NoForward(Mac),
}

/// Returns the changes that turn `actual` into `desired`. Neighbour and FDB entries are added before the
/// routes that use them and removed after them, so that no route is ever incomplete.
pub fn steps(actual: &State, desired: &State) -> Vec<Step> {
    let mut steps = Vec::new();

    for (mac, node) in added_or_changed(&desired.forwards, &actual.forwards) {
        steps.push(Step::Forward(*mac, *node));
    }
    for (node, mac) in added_or_changed(&desired.neighbours, &actual.neighbours) {
        steps.push(Step::Neighbour(*node, *mac));
    }
    for (to, next_hop) in added_or_changed(&desired.routes, &actual.routes) {
        steps.push(Step::Route(*to, *next_hop));
    }

    for to in keys_to_remove(&actual.routes, &desired.routes) {
        steps.push(Step::NoRoute(*to));
    }
    for node in keys_to_remove(&actual.neighbours, &desired.neighbours) {
        steps.push(Step::NoNeighbour(*node));
    }
    for mac in keys_to_remove(&actual.forwards, &desired.forwards) {
        steps.push(Step::NoForward(*mac));
    }

    steps
}

fn added_or_changed<'a, K: Ord, V: PartialEq>(
    desired: &'a BTreeMap<K, V>,
    actual: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    desired.iter().filter(|(key, value)| actual.get(key) != Some(value))
}

fn keys_to_remove<'a, K: Ord, V>(
    actual: &'a BTreeMap<K, V>,
    desired: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    actual.keys().filter(|key| !desired.contains_key(key))
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::LocalNode as Site;
#[doc(hidden)]
pub use self::NextHop as Way;
#[doc(hidden)]
pub use self::OutputLink as Over;
#[doc(hidden)]
pub use self::desired_state as wanted;

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn local_node(tunnel: bool) -> LocalNode {
        LocalNode {
            range: "10.42.0.0/24".parse().unwrap(),
            gateway: [10, 42, 0, 1].into(),
            address: Some([192, 168, 0, 1].into()),
            link_network: Some("192.168.0.0/24".parse().unwrap()),
            tunnel,
        }
    }

    fn test_peer(address: [u8; 4], range: &str) -> Peer {
        Peer { address: Some(address.into()), range: range.parse().ok() }
    }

    #[test]
    fn adds_and_removes_the_entries_of_each_node() {
        let peers = [
            test_peer([192, 168, 0, 2], "10.42.1.0/24"),
            test_peer([192, 168, 0, 1], "10.42.0.0/24"),
            test_peer([10, 0, 0, 3], "10.42.2.0/24"),
            // This node's pod CIDR overlaps that of another node.
            test_peer([192, 168, 0, 9], "10.42.1.128/25"),
        ];
        let (state, unreachable) = desired_state(&local_node(true), &peers);
        assert_eq!((state.routes.len(), state.forwards.len(), unreachable.len()), (2, 2, 0));
        let all = steps(&State::default(), &state);
        assert!(matches!(all[0], Step::Forward(..)) && matches!(all[5], Step::Route(..)));
        assert_eq!(steps(&state, &state), []);
        let (smaller, _) = desired_state(&local_node(true), &peers[..2]);
        let mac = tunnel_mac([10, 0, 0, 3].into());
        assert_eq!(
            steps(&state, &smaller),
            [
                Step::NoRoute("10.42.2.0/24".parse().unwrap()),
                Step::NoNeighbour([10, 0, 0, 3].into()),
                Step::NoForward(mac),
            ]
        );
    }

    #[test]
    fn host_gw_only_reaches_nodes_on_the_same_subnet() {
        let peers =
            [test_peer([192, 168, 0, 2], "10.42.1.0/24"), test_peer([10, 0, 0, 3], "10.42.2.0/24")];
        let (state, unreachable) = desired_state(&local_node(false), &peers);
        assert_eq!(unreachable, [Ipv4Addr::new(10, 0, 0, 3)]);
        assert!(state.neighbours.is_empty() && state.routes.len() == 1);
    }

    #[test]
    fn ignores_pod_cidrs_outside_the_cluster_cidr() {
        let node = |range: &str| {
            let body = json!({"metadata": {"name": "n"}, "spec": {"podCIDR": range},
                "status": {"addresses": [{"type": "Hostname", "address": "n"},
                    {"type": "InternalIP", "address": "fd00::1"},
                    {"type": "InternalIP", "address": "192.168.0.2"}]}});
            Peer::of(&serde_json::from_value(body).unwrap(), "10.42.0.0/16".parse().unwrap())
        };
        assert_eq!(node("10.42.1.0/24"), test_peer([192, 168, 0, 2], "10.42.1.0/24"));
        for invalid in ["0.0.0.0/0", "10.0.0.0/8", "10.43.0.0/24", "fd00::/64"] {
            assert_eq!(node(invalid).range, None, "{invalid}");
        }
    }

    #[test]
    fn finds_the_same_overlaps_as_a_scan() {
        let peers = ["10.42.2.0/23", "10.42.5.0/24", "10.42.5.0/25", "10.42.9.128/25"]
            .map(|range| test_peer([192, 168, 0, 2], range));
        let routes = desired_state(&local_node(true), &peers).0.routes;
        assert_eq!(routes.len(), 3);

        for length in 19..28 {
            for third in 0..16 {
                let range = Cidr::new(Ipv4Addr::new(10, 42, third, 64), length);
                let scanned = routes.keys().any(|other| other.overlaps(range));
                assert_eq!(overlaps_a_route(&routes, range), scanned, "{range}");
            }
        }
    }
}
