//! The released IPv4 interface of routing between nodes, as adapters to the code for either family.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use clap::ValueEnum;
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::kernel::sync_peers;
use super::local_host::LocalAddresses;
use super::plan::{self, Change, Hop, IpPeer, LocalStack, OutputLink, Routing};
use super::remote_nodes::RemoteNode;
use super::{RouteSettings, start_route_sync};
use crate::net::config::IpStack;
use crate::net::options::PodNetworkBackend;
use crate::net::podnet::tunnel::Mac;
use crate::net::podnet::{PodSubnet, gateway};
use crate::reconcile::Informers;
use crate::stdx::net::cidr::Cidr;
use crate::stdx::net::ip::{DualStack, IpCidr, to_ipv4};
use crate::stdx::tasks::Tasks;

/// How pod traffic is carried between nodes. Must be the same on all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodNetworkMode {
    /// VXLAN tunnel: works whenever the nodes can reach each other.
    #[default]
    Vxlan,
    /// Direct routes: faster, but all nodes must be on the same L2 network.
    HostGw,
}

impl PodNetworkMode {
    pub(crate) fn backend(self) -> PodNetworkBackend {
        match self {
            Self::Vxlan => PodNetworkBackend::Vxlan,
            Self::HostGw => PodNetworkBackend::HostGw,
        }
    }
}

/// Static configuration of inter-node routing.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The name of this node's Node object.
    pub node_name: String,
    /// The CIDR that contains the pod CIDRs of all nodes.
    pub cluster: Cidr,
    /// The CIDR of Service cluster IPs.
    pub service: Cidr,
    /// The address of the cluster DNS server.
    pub dns: Ipv4Addr,
    /// Whether to use VXLAN or direct routes.
    pub mode: PodNetworkMode,
}

impl Settings {
    fn into_route_settings(self) -> RouteSettings {
        let Self { node_name, cluster, service, dns, mode } = self;
        let stack = IpStack { cluster: cluster.into(), service: service.into(), dns: dns.into() };
        RouteSettings {
            node_name,
            stacks: DualStack::single(stack),
            backend: mode.backend(),
            uses_external_ips: false,
        }
    }
}

/// Starts the route sync loop. This node's pod CIDR and MTU are published to `subnet`.
pub fn start(
    settings: Settings,
    informers: &Informers,
    subnet: watch::Sender<Option<PodSubnet>>,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let (sender, mut receiver) = watch::channel(None);
    start_route_sync(
        settings.into_route_settings(),
        informers.client(),
        informers,
        sender,
        None,
        tasks,
    )?;

    let stop = tasks.stop_token();
    tasks.spawn_once("pod subnet", async move {
        while let Some(Ok(())) = stop.run_until_cancelled(receiver.changed()).await {
            let latest = *receiver.borrow_and_update();
            subnet.send_replace(latest.and_then(|subnets| {
                Some(PodSubnet { range: subnets.ranges.primary().to_ipv4()?, mtu: subnets.mtu })
            }));
        }
    });
    Ok(())
}

/// Programs the host's routes to the pods of the nodes in `others`.
///
/// Returns this node's pod subnet and, separately, the result of programming those routes: a peer address
/// that the kernel rejects must not prevent local pods from starting. Set `cidr_changed` if this process
/// has not configured the pod CIDR yet, so that the pod gateway address is assigned first.
pub fn sync(
    settings: &Settings,
    range: Cidr,
    address: Option<Ipv4Addr>,
    others: &[Peer],
    cidr_changed: bool,
) -> anyhow::Result<(PodSubnet, anyhow::Result<()>)> {
    let own = LocalAddresses {
        ranges: DualStack::single(range.into()),
        addresses: address.map(IpAddr::V4).map(DualStack::single),
        cidr_changed,
    };
    let others: Vec<_> = others.iter().filter_map(Peer::to_remote_node).collect();

    let synced = sync_peers(&settings.clone().into_route_settings(), own, &others)?;
    Ok((PodSubnet { range, mtu: synced.subnets.mtu }, synced.routes))
}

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
        let IpPeer { address, range } = IpPeer::of(node, cluster.into());
        Self { address: address.and_then(to_ipv4), range: range.and_then(IpCidr::to_ipv4) }
    }

    /// Returns the gateway address of the node's pods.
    pub fn gateway(&self) -> Option<Ipv4Addr> {
        gateway(self.range?)
    }

    fn to_ip_peer(&self) -> IpPeer {
        IpPeer { address: self.address.map(IpAddr::V4), range: self.range.map(IpCidr::from) }
    }

    fn to_remote_node(&self) -> Option<RemoteNode> {
        Some(RemoteNode {
            addresses: DualStack::single(self.address?.into()),
            ranges: DualStack::single(self.range?.into()),
            key: None,
        })
    }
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

impl NextHop {
    fn of(hop: Hop) -> Option<Self> {
        Some(Self {
            over: hop.over,
            node: to_ipv4(hop.node)?,
            source: hop.source.and_then(to_ipv4),
        })
    }

    fn to_hop(self) -> Hop {
        Hop { over: self.over, node: self.node.into(), source: self.source.map(IpAddr::V4) }
    }
}

impl State {
    fn of(routing: Routing) -> Self {
        let routes = routing.routes.into_iter();
        let neighbours = routing.neighbours.into_iter();
        let forwards = routing.forwards.into_iter();

        Self {
            routes: routes.filter_map(|(to, hop)| to.to_ipv4().zip(NextHop::of(hop))).collect(),
            neighbours: neighbours.filter_map(|(node, mac)| Some((to_ipv4(node)?, mac))).collect(),
            forwards: forwards.filter_map(|(mac, node)| Some((mac, to_ipv4(node)?))).collect(),
        }
    }

    pub(super) fn to_routing(&self) -> Routing {
        Routing {
            routes: self.routes.iter().map(|(&to, hop)| (to.into(), hop.to_hop())).collect(),
            neighbours: self.neighbours.iter().map(|(&node, &mac)| (node.into(), mac)).collect(),
            forwards: self.forwards.iter().map(|(&mac, &node)| (mac, node.into())).collect(),
        }
    }
}

impl Step {
    fn of(change: &Change) -> Option<Self> {
        Some(match *change {
            Change::Forward(mac, node) => Self::Forward(mac, to_ipv4(node)?),
            Change::Neighbour(node, mac) => Self::Neighbour(to_ipv4(node)?, mac),
            Change::Route(to, hop) => Self::Route(to.to_ipv4()?, NextHop::of(hop)?),
            Change::NoRoute(to) => Self::NoRoute(to.to_ipv4()?),
            Change::NoNeighbour(node) => Self::NoNeighbour(to_ipv4(node)?),
            Change::NoForward(mac) => Self::NoForward(mac),
        })
    }
}

/// Returns the desired state, and the IPs of the nodes that are unreachable without a tunnel.
pub fn desired_state(local_node: &LocalNode, peers: &[Peer]) -> (State, Vec<Ipv4Addr>) {
    let local = LocalStack {
        range: local_node.range.into(),
        gateway: local_node.gateway.into(),
        address: local_node.address.map(IpAddr::V4),
        link_network: local_node.link_network.map(IpCidr::from),
        tunnel: local_node.tunnel,
    };
    let peers: Vec<_> = peers.iter().map(Peer::to_ip_peer).collect();

    let (routing, unreachable) = plan::desired_routing(&local, &peers);
    (State::of(routing), unreachable.into_iter().filter_map(to_ipv4).collect())
}

/// Returns the changes that turn `actual` into `desired`, in an order in which no route is ever incomplete.
pub fn steps(actual: &State, desired: &State) -> Vec<Step> {
    plan::changes(&actual.to_routing(), &desired.to_routing()).iter().filter_map(Step::of).collect()
}
