//! The other nodes, and which of them have changed since the last sync.
//!
//! A node that shares no address, pod CIDR or key with another one has kernel entries of its own, so its
//! changes can be applied without looking at the rest. Any other change needs a full sync.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;

use super::RouteSettings;
use super::plan::{IpPeer, peer_ips, pod_cidrs, tunnel_neighbour};
use super::wireguard::PublicKey;
use crate::net::multiset::Multiset;
use crate::stdx::net::ip::{DualStack, Family, IpCidr};

/// The number of waiting changes beyond which a full sync replaces them.
const CHANGES_MAX: usize = 1024;

/// What routing needs to know of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RemoteNode {
    pub(super) addresses: DualStack<IpAddr>,
    pub(super) ranges: DualStack<IpCidr>,
    pub(super) key: Option<PublicKey>,
}

impl RemoteNode {
    /// Returns `None` until the node has an address and a pod CIDR.
    pub(super) fn of(node: &Node, settings: &RouteSettings) -> Option<Self> {
        Some(Self {
            addresses: peer_ips(node, settings.uses_external_ips)?,
            ranges: pod_cidrs(node, settings.clusters())?,
            key: PublicKey::of(node),
        })
    }

    /// Returns the pod CIDR of the family `pods`, with the node IP of the family `underlay`.
    pub(super) fn peer(&self, pods: Family, underlay: Family) -> IpPeer {
        IpPeer { address: self.addresses.get(underlay), range: self.ranges.get(pods) }
    }

    /// Returns the next hops that the node may have in a tunnel, apart from its own addresses.
    fn derived_hops(self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().flat_map(move |address| {
            let hops = self.ranges.iter().map(move |range| tunnel_neighbour(address, range));
            hops.filter(move |hop| *hop != address)
        })
    }
}

/// A change of one node that affects no other.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NodeChange {
    pub(super) old: Option<RemoteNode>,
    pub(super) new: Option<RemoteNode>,
}

#[derive(Default)]
pub(super) struct RemoteNodes {
    by_name: BTreeMap<String, RemoteNode>,
    addresses: Multiset<IpAddr>,
    derived_hops: Multiset<IpAddr>,
    ranges: Multiset<IpCidr>,
    keys: Multiset<PublicKey>,
    /// `None` if a full sync is due.
    changes: Option<Vec<NodeChange>>,
}

impl RemoteNodes {
    /// Sets or removes a node. Returns whether that changed it.
    pub(super) fn set(&mut self, name: &str, new: Option<RemoteNode>) -> bool {
        if self.by_name.get(name) == new.as_ref() {
            return false;
        }

        let old = self.remove(name);
        let affects_others = old.iter().chain(&new).any(|node| self.conflicts_with(node));
        if let Some(new) = new {
            self.insert(name, new);
        }

        match &mut self.changes {
            Some(changes) if !affects_others && changes.len() < CHANGES_MAX => {
                changes.push(NodeChange { old, new });
            }
            _ => self.request_full_sync(),
        }
        true
    }

    pub(super) fn request_full_sync(&mut self) {
        self.changes = None;
    }

    /// Returns the changes since the last sync in their order, or `None` if a full sync is due.
    pub(super) fn take_changes(&mut self) -> Option<Vec<NodeChange>> {
        self.changes.as_mut().map(std::mem::take)
    }

    /// Returns all nodes in the order of their names, and records changes from here on.
    pub(super) fn start_full_sync(&mut self) -> Vec<RemoteNode> {
        self.changes = Some(Vec::new());
        self.by_name.values().copied().collect()
    }

    pub(super) fn has_range(&self, range: IpCidr) -> bool {
        self.ranges.contains(range)
    }

    /// Returns whether a node may have a neighbour or FDB entry with this address.
    pub(super) fn has_hop(&self, address: IpAddr) -> bool {
        self.addresses.contains(address) || self.derived_hops.contains(address)
    }

    fn insert(&mut self, name: &str, node: RemoteNode) {
        self.by_name.insert(name.to_owned(), node);

        for address in node.addresses.iter() {
            self.addresses.insert(address);
        }
        for hop in node.derived_hops() {
            self.derived_hops.insert(hop);
        }
        for range in node.ranges.iter() {
            self.ranges.insert(range);
        }
        if let Some(key) = node.key {
            self.keys.insert(key);
        }
    }

    fn remove(&mut self, name: &str) -> Option<RemoteNode> {
        let node = self.by_name.remove(name)?;

        for address in node.addresses.iter() {
            self.addresses.remove(address);
        }
        for hop in node.derived_hops() {
            self.derived_hops.remove(hop);
        }
        for range in node.ranges.iter() {
            self.ranges.remove(range);
        }
        if let Some(key) = node.key {
            self.keys.remove(key);
        }
        Some(node)
    }

    fn conflicts_with(&self, node: &RemoteNode) -> bool {
        node.addresses.iter().any(|address| self.addresses.contains(address))
            || node.key.is_some_and(|key| self.keys.contains(key))
            || node.ranges.iter().any(|range| self.overlaps(range))
    }

    fn overlaps(&self, range: IpCidr) -> bool {
        let mut wider = (0..range.length()).map(|length| IpCidr::new(range.base(), length));
        // The parts of a range sort directly after it.
        let next = self.ranges.range(range..).next();

        next.is_some_and(|next| next.overlaps(range)) || wider.any(|wide| self.has_range(wide))
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;
    use crate::net::peers::plan::{LocalStack, Routing, changes, desired_routing};

    fn node(host: u128, subnet: u128, length: u8) -> RemoteNode {
        let range = IpCidr::new(Family::V4.address(0x0a80_0000 + (subnet << 8)), length);
        let address = Family::V4.address(0xac10_0000 + host);
        RemoteNode {
            addresses: DualStack::single(address),
            ranges: DualStack::single(range),
            key: None,
        }
    }

    fn state_of(nodes: &[RemoteNode]) -> Routing {
        let local = LocalStack {
            range: "10.42.0.0/24".parse().unwrap(),
            gateway: [10, 42, 0, 1].into(),
            address: None,
            link_network: None,
            tunnel: true,
        };
        let peers: Vec<IpPeer> =
            nodes.iter().map(|node| node.peer(Family::V4, Family::V4)).collect();
        desired_routing(&local, &peers).0
    }

    #[test]
    fn a_join_is_one_change_even_if_other_nodes_conflict() {
        let mut nodes = RemoteNodes::default();
        for number in 0..5000 {
            nodes.set(&number.to_string(), Some(node(number, number, 24)));
        }
        nodes.set("twin", Some(node(7, 7, 24)));
        assert_eq!(state_of(&nodes.start_full_sync()).routes.len(), 5000);

        let new = Some(node(5000, 5000, 24));
        assert!(nodes.set("new", new));
        assert!(!nodes.set("new", new), "a heartbeat");
        assert_eq!(nodes.take_changes(), Some(vec![NodeChange { old: None, new }]));

        nodes.set("7", None);
        assert_eq!(nodes.take_changes(), None, "its twin gets the route");
    }

    #[test]
    fn a_single_change_has_the_steps_of_a_full_sync() {
        let mut random = StdRng::seed_from_u64(1);
        let mut nodes = RemoteNodes::default();
        let mut compared = 0;

        for _ in 0..2000 {
            let before = state_of(&nodes.start_full_sync());
            let length = random.random_range(21..26);
            let new = node(random.random_range(0..30), random.random_range(0..60), length);
            let name = random.random_range(0..10_u8).to_string();
            nodes.set(&name, random.random_bool(0.7).then_some(new));

            for NodeChange { old, new } in nodes.take_changes().unwrap_or_default() {
                let alone = changes(&state_of(old.as_slice()), &state_of(new.as_slice()));
                assert_eq!(alone, changes(&before, &state_of(&nodes.start_full_sync())));
                compared += 1;
            }
        }
        assert!(compared > 200, "{compared}");
    }
}
