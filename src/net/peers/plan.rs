//! Computes the routes, neighbour entries and FDB entries needed to reach other nodes' pods. Pure
//! functions of the Node objects and this host's addresses.
//!
//! Changes are a diff between two complete states. Startup, a new node and an externally deleted entry
//! are then the same case, and correct entries are left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use k8s_openapi::api::core::v1::Node;

use crate::net::podnet::gateway_of;
use crate::net::podnet::tunnel::{Mac, vxlan_mac};
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr};

/// A pod CIDR of a Node, and the address at which it is reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IpPeer {
    /// An InternalIP. With a tunnel, it may be of the other family.
    pub(crate) address: Option<IpAddr>,
    /// The node's pod CIDR.
    pub(crate) range: Option<IpCidr>,
}

impl IpPeer {
    /// Extracts a Node's addresses in the family of `cluster`. A pod CIDR outside `cluster` is ignored,
    /// because it would divert unrelated traffic to that node.
    pub(crate) fn of(node: &Node, cluster: IpCidr) -> Self {
        let address = internal_ips(node).and_then(|addresses| addresses.get(cluster.family()));

        let spec = node.spec.as_ref();
        let ranges = spec.and_then(|spec| spec.pod_cidrs.as_ref()).into_iter().flatten();
        let ranges = ranges.chain(spec.and_then(|spec| spec.pod_cidr.as_ref()));
        let range = ranges
            .filter_map(|text| text.parse::<IpCidr>().ok())
            .find(|range| cluster.covers(*range));

        Self { address, range }
    }

    /// Returns the gateway address of the node's pods.
    pub(crate) fn gateway(&self) -> Option<IpAddr> {
        gateway_of(self.range?)
    }
}

/// Returns a Node's first InternalIP of each family.
pub(in crate::net) fn internal_ips(node: &Node) -> Option<DualStack<IpAddr>> {
    ips_of_type(node, "InternalIP")
}

/// Returns the addresses to which other nodes send a Node's pod traffic. IPv6 has no NAT, so only an external
/// IPv4 address can replace the internal one.
pub(in crate::net) fn peer_ips(node: &Node, uses_external_ips: bool) -> Option<DualStack<IpAddr>> {
    let internal = internal_ips(node)?;
    match ips_of_type(node, "ExternalIP").and_then(|ips| ips.get(Family::V4)) {
        Some(external) if uses_external_ips => {
            Some(internal.map(|ip| if ip.is_ipv4() { external } else { ip }))
        }
        _ => Some(internal),
    }
}

fn ips_of_type(node: &Node, kind: &str) -> Option<DualStack<IpAddr>> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let matching = addresses.iter().filter(|entry| entry.type_ == kind);
    let parsed = matching.filter_map(|entry| entry.address.parse::<IpAddr>().ok());
    DualStack::first_of_each(parsed.map(|address| address.to_canonical()))
}

/// Returns a Node's pod CIDRs in the order of `clusters`.
pub(in crate::net) fn pod_cidrs(
    node: &Node,
    clusters: DualStack<IpCidr>,
) -> Option<DualStack<IpCidr>> {
    DualStack::first_of_each(clusters.iter().filter_map(|cluster| IpPeer::of(node, cluster).range))
}

/// Returns the family of a tunnel's outer packets. It is the cluster's primary one if the node has such an
/// address, so that the tunnel stays as it is while hosts gain their second family.
pub(super) fn tunnel_family(primary: Family, addresses: Option<DualStack<IpAddr>>) -> Family {
    let usable = addresses.into_iter().flat_map(DualStack::iter).filter(|&ip| is_usable(ip));
    let families = usable.map(|address| address.family());
    families.max_by_key(|family| *family == primary).unwrap_or(primary)
}

fn is_usable(node: IpAddr) -> bool {
    let needs_zone = matches!(node, IpAddr::V6(node) if node.is_unicast_link_local());
    !(node.is_loopback() || node.is_unspecified() || node.is_multicast() || needs_zone)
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
pub(crate) struct Hop {
    /// The output link.
    pub(crate) over: OutputLink,
    /// The IP of the node that owns the pod CIDR, or its [`tunnel_neighbour`].
    pub(crate) node: IpAddr,
    /// The preferred source address for the host's own connections.
    pub(crate) source: Option<IpAddr>,
}

/// The kernel state that routes traffic to other nodes' pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Routing {
    /// Routes by pod CIDR.
    pub(crate) routes: BTreeMap<IpCidr, Hop>,
    /// Neighbour entries on the VXLAN link: next hop to tunnel MAC.
    pub(crate) neighbours: BTreeMap<IpAddr, Mac>,
    /// FDB entries on the VXLAN link: tunnel MAC to node IP.
    pub(crate) forwards: BTreeMap<Mac, IpAddr>,
}

impl Routing {
    /// Adds the entries of the other family.
    pub(super) fn merge(&mut self, mut other: Self) {
        self.routes.append(&mut other.routes);
        self.neighbours.append(&mut other.neighbours);
        self.forwards.append(&mut other.forwards);
    }

    /// Returns the IP of the node to which the tunnel sends packets for `range`.
    pub(super) fn tunnel_endpoint(&self, range: IpCidr) -> Option<IpAddr> {
        let mac = self.neighbours.get(&self.routes.get(&range)?.node)?;
        self.forwards.get(mac).copied()
    }
}

/// This node's addresses and network mode, for the pods' addresses of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocalStack {
    /// The pod CIDR.
    pub(crate) range: IpCidr,
    /// The gateway address of the node's pods.
    pub(crate) gateway: IpAddr,
    /// The node IP, in the family of the peers' addresses.
    pub(crate) address: Option<IpAddr>,
    /// The subnet of the link that has the node IP.
    pub(crate) link_network: Option<IpCidr>,
    /// Whether a tunnel is used.
    pub(crate) tunnel: bool,
}

/// Returns the desired state, and the IPs of the nodes that are unreachable without a tunnel.
pub(crate) fn desired_routing(local: &LocalStack, peers: &[IpPeer]) -> (Routing, Vec<IpAddr>) {
    let mut state = Routing::default();
    let mut unreachable = BTreeSet::new();

    for peer in peers {
        let (Some(node), Some(range)) = (peer.address, peer.range) else { continue };
        if !is_usable(node)
            || Some(node) == local.address
            || range.overlaps(local.range)
            || overlaps_a_route(&state.routes, range)
        {
            continue;
        }

        let source = Some(local.gateway);
        if local.tunnel {
            let mac = vxlan_mac(node);
            let neighbour = tunnel_neighbour(node, range);
            state.forwards.insert(mac, node);
            state.neighbours.insert(neighbour, mac);
            state.routes.insert(range, Hop { over: OutputLink::Tunnel, node: neighbour, source });
        } else if local.link_network.is_some_and(|network| network.contains(node)) {
            state.routes.insert(range, Hop { over: OutputLink::Uplink, node, source });
        } else {
            unreachable.insert(node);
        }
    }

    (state, unreachable.into_iter().collect())
}

/// Returns the next hop for `range` in a tunnel. It only selects a neighbour entry, and is in no packet.
pub(super) fn tunnel_neighbour(node: IpAddr, range: IpCidr) -> IpAddr {
    match range.family() {
        Family::V4 if node.is_ipv4() => node,
        Family::V4 => range.base(),
        // Link-local, because the kernel refuses an IPv6 next hop that has a route on another link.
        Family::V6 => {
            let [a, b, c, d, e, f] = vxlan_mac(node);
            Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d, e, f]).into()
        }
    }
}

/// The routes do not overlap each other, so only the two that sort next to `range` can overlap it.
fn overlaps_a_route(routes: &BTreeMap<IpCidr, Hop>, range: IpCidr) -> bool {
    let previous = routes.range(..range).next_back();
    let next = routes.range(range..).next();
    previous.into_iter().chain(next).any(|(other, _)| other.overlaps(range))
}

/// A change to the kernel state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Add or replace an FDB entry.
    Forward(Mac, IpAddr),
    /// Add or replace a neighbour entry.
    Neighbour(IpAddr, Mac),
    /// Add or replace a route.
    Route(IpCidr, Hop),
    /// Remove a route.
    NoRoute(IpCidr),
    /// Remove a neighbour entry.
    NoNeighbour(IpAddr),
    /// Remove an FDB entry.
    NoForward(Mac),
}

/// Returns the changes that turn `actual` into `desired`. Neighbour and FDB entries are added before the
/// routes that use them and removed after them, so that no route is ever incomplete.
pub(crate) fn changes(actual: &Routing, desired: &Routing) -> Vec<Change> {
    let mut changes = Vec::new();

    for (mac, node) in added_or_changed(&desired.forwards, &actual.forwards) {
        changes.push(Change::Forward(*mac, *node));
    }
    for (node, mac) in added_or_changed(&desired.neighbours, &actual.neighbours) {
        changes.push(Change::Neighbour(*node, *mac));
    }
    for (to, next_hop) in added_or_changed(&desired.routes, &actual.routes) {
        changes.push(Change::Route(*to, *next_hop));
    }

    for to in keys_to_remove(&actual.routes, &desired.routes) {
        changes.push(Change::NoRoute(*to));
    }
    for node in keys_to_remove(&actual.neighbours, &desired.neighbours) {
        changes.push(Change::NoNeighbour(*node));
    }
    for mac in keys_to_remove(&actual.forwards, &desired.forwards) {
        changes.push(Change::NoForward(*mac));
    }

    changes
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn local_node(tunnel: bool) -> LocalStack {
        LocalStack {
            range: "10.42.0.0/24".parse().unwrap(),
            gateway: [10, 42, 0, 1].into(),
            address: Some([192, 168, 0, 1].into()),
            link_network: Some("192.168.0.0/24".parse().unwrap()),
            tunnel,
        }
    }

    fn test_peer(address: [u8; 4], range: &str) -> IpPeer {
        IpPeer { address: Some(address.into()), range: range.parse().ok() }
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
        let (state, unreachable) = desired_routing(&local_node(true), &peers);
        assert_eq!((state.routes.len(), state.forwards.len(), unreachable.len()), (2, 2, 0));
        let all = changes(&Routing::default(), &state);
        assert!(matches!(all[0], Change::Forward(..)) && matches!(all[5], Change::Route(..)));
        assert_eq!(changes(&state, &state), []);
        let (smaller, _) = desired_routing(&local_node(true), &peers[..2]);
        let mac = vxlan_mac([10, 0, 0, 3].into());
        assert_eq!(
            changes(&state, &smaller),
            [
                Change::NoRoute("10.42.2.0/24".parse().unwrap()),
                Change::NoNeighbour([10, 0, 0, 3].into()),
                Change::NoForward(mac),
            ]
        );
    }

    #[test]
    fn host_gw_only_reaches_nodes_on_the_same_subnet() {
        let peers =
            [test_peer([192, 168, 0, 2], "10.42.1.0/24"), test_peer([10, 0, 0, 3], "10.42.2.0/24")];
        let (state, unreachable) = desired_routing(&local_node(false), &peers);
        assert_eq!(unreachable, [IpAddr::from([10, 0, 0, 3])]);
        assert!(state.neighbours.is_empty() && state.routes.len() == 1);
    }

    #[test]
    fn ignores_pod_cidrs_outside_the_cluster_cidr() {
        let node = |range: &str| {
            let body = json!({"metadata": {"name": "n"}, "spec": {"podCIDR": range},
                "status": {"addresses": [{"type": "Hostname", "address": "n"},
                    {"type": "InternalIP", "address": "fd00::1"},
                    {"type": "InternalIP", "address": "192.168.0.2"}]}});
            IpPeer::of(&serde_json::from_value(body).unwrap(), "10.42.0.0/16".parse().unwrap())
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
        let routes = desired_routing(&local_node(true), &peers).0.routes;
        assert_eq!(routes.len(), 3);

        for length in 19..28 {
            for third in 0..16 {
                let range = IpCidr::new([10, 42, third, 64].into(), length);
                let scanned = routes.keys().any(|other| other.overlaps(range));
                assert_eq!(overlaps_a_route(&routes, range), scanned, "{range}");
            }
        }
    }

    #[test]
    fn the_tunnel_uses_the_primary_family_if_the_node_has_it() {
        for (primary, addresses, expected) in [
            (Family::V4, "fd00::1,192.168.0.1", Family::V4),
            (Family::V6, "fd00::1,192.168.0.1", Family::V6),
            (Family::V6, "192.168.0.1", Family::V4),
            (Family::V4, "127.0.0.1,fd00::1", Family::V6),
            (Family::V6, "", Family::V6),
        ] {
            assert_eq!(tunnel_family(primary, addresses.parse().ok()), expected, "{addresses}");
        }
    }

    /// Nodes of different versions must agree on it.
    #[test]
    fn the_tunnel_mac_of_an_ipv6_node_is_fixed() {
        assert_eq!(vxlan_mac("fd00::1".parse().unwrap()), [0x02, 0x68, 0x46, 0x5f, 0x2b, 0xde]);
    }

    #[test]
    fn the_external_address_is_used_only_on_request() {
        let addresses = serde_json::json!({"status": {"addresses": [
            {"type": "InternalIP", "address": "10.0.0.5"},
            {"type": "InternalIP", "address": "fd00::5"},
            {"type": "ExternalIP", "address": "198.51.100.5"},
        ]}});
        let node: Node = serde_json::from_value(addresses).unwrap();

        assert_eq!(peer_ips(&node, false), Some("10.0.0.5,fd00::5".parse().unwrap()));
        assert_eq!(peer_ips(&node, true), Some("198.51.100.5,fd00::5".parse().unwrap()));
    }
}
