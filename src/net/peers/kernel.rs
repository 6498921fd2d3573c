//! Reconciles the host's routes, neighbour entries and FDB entries for other nodes' pods.

use std::net::Ipv4Addr;

use anyhow::Context as _;

use super::plan::{self, LocalNode, NextHop, OutputLink, Peer, State, Step};
use super::{PodNetworkMode, Settings};
use crate::net::netlink::Result;
use crate::net::podnet::links::{Link, Links, ROUTE_PROTOCOL, Route};
use crate::net::podnet::tunnel::{TUNNEL_LINK, VXLAN_OVERHEAD_BYTES, tunnel_mac};
use crate::net::podnet::{self, PodSubnet, host};
use crate::stdx::cidr::Cidr;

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
    let mut links = Links::open()?;
    let gateway = podnet::gateway(range).context("the node's pod CIDR is too small")?;
    if cidr_changed {
        host::set_gateway(&mut links, settings.service, settings.dns, gateway)?;
    }
    let (uplink, link_network) = host::uplink(&mut links, address)?.unzip();
    let tunnel = settings.mode == PodNetworkMode::Vxlan;
    let mtu = uplink.as_ref().map_or(host::MTU_DEFAULT, |link| link.mtu);
    let mtu = if tunnel { mtu.saturating_sub(VXLAN_OVERHEAD_BYTES) } else { mtu };
    let local = LocalNode { range, gateway, address, link_network: link_network.flatten(), tunnel };
    let uplink = uplink.map_or(0, |link| link.index);
    let routes_result = sync_routes(&mut links, &local, uplink, mtu, others);
    Ok((PodSubnet { range, mtu }, routes_result))
}

/// Configures the tunnel, its neighbour and FDB entries, and the routes to other nodes.
fn sync_routes(
    links: &mut Links,
    local: &LocalNode,
    uplink: u32,
    mtu: u32,
    others: &[Peer],
) -> anyhow::Result<()> {
    let (desired, unreachable) = plan::desired_state(local, others);
    for node in unreachable {
        tracing::warn!(%node, "pods on node are unreachable: it is on another L2 network; use \
            --pod-network vxlan");
    }
    let before = links.link(TUNNEL_LINK)?;
    let index = match (desired.forwards.is_empty(), &before) {
        (false, _) => links
            .ensure_tunnel(own_mac(local), mtu, local.gateway)
            .context("failed to create VXLAN link (load vxlan, or use --pod-network host-gw)")?,
        (true, Some(link)) => link.index,
        (true, None) => 0,
    };
    let indexes = LinkIndexes { tunnel: index, uplink };
    let actual = indexes.read_routing_state(links)?;
    let steps = plan::steps(&actual, &desired);
    if !steps.is_empty() {
        tracing::info!(nodes = desired.routes.len(), changes = steps.len(), "updating node routes");
    }
    // Continue after an error, so that one bad peer does not make the others unreachable.
    let errors: Vec<_> =
        steps.iter().filter_map(|step| indexes.apply_route_change(links, step).err()).collect();
    if desired.forwards.is_empty() && before.is_some() {
        links.remove_link(TUNNEL_LINK)?;
    }
    if let Some(first) = errors.first() {
        anyhow::bail!(
            "pods on some nodes are unreachable ({} route changes failed, first: {first}). Each \
             node needs a unique IP that the other nodes can reach. Check with \
             `clusterd ctl get nodes -o wide` and correct it with --node-ip",
            errors.len()
        );
    }
    Ok(())
}

/// Returns the MAC of this node's VXLAN link. Other nodes derive it from this node's IP, and send no
/// VXLAN traffic here until that IP is known.
fn own_mac(local: &LocalNode) -> [u8; 6] {
    tunnel_mac(local.address.unwrap_or(local.gateway))
}

/// The interface indexes of the links used for routes to other nodes. An index is 0 if its link does not
/// exist.
struct LinkIndexes {
    tunnel: u32,
    uplink: u32,
}

impl LinkIndexes {
    fn read_routing_state(&self, links: &mut Links) -> Result<State> {
        let ours = |route: &Route| route.protocol == ROUTE_PROTOCOL;
        let routes = links.routes()?.into_iter().filter(ours).filter_map(|route| {
            let over = match route.link {
                0 => OutputLink::Other,
                link if link == self.tunnel => OutputLink::Tunnel,
                link if link == self.uplink => OutputLink::Uplink,
                _ => OutputLink::Other,
            };
            Some((route.to, NextHop { over, node: route.gateway?, source: route.source }))
        });
        let mut state = State { routes: routes.collect(), ..State::default() };
        if self.tunnel != 0 {
            let link = Link { index: self.tunnel, ..Link::default() };
            state.neighbours = links.neighbours(&link)?;
            state.forwards = links.fdb_entries(&link)?;
        }
        Ok(state)
    }

    fn apply_route_change(&self, links: &mut Links, step: &Step) -> Result<()> {
        match *step {
            Step::Forward(mac, node) => links.add_fdb_entry(self.tunnel, mac, node),
            Step::Neighbour(node, mac) => links.add_neighbour(self.tunnel, node, mac),
            Step::Route(to, NextHop { over, node, source }) => {
                let link = if over == OutputLink::Tunnel { self.tunnel } else { self.uplink };
                links.add_route(to, link, Some(node), source)
            }
            Step::NoRoute(to) => links.remove_route(&Route::to(to)),
            Step::NoNeighbour(node) => links.remove_neighbour(self.tunnel, node),
            Step::NoForward(mac) => links.remove_fdb_entry(self.tunnel, mac),
        }
    }
}
