//! Reconciles the host's routes, neighbour entries and FDB entries for other nodes' pods.

use std::net::Ipv4Addr;

use anyhow::Context as _;

use super::RouteSettings;
use super::plan::{self, LocalNode, NextHop, OutputLink, Peer, State, Step};
use super::remote_nodes::{NodeChange, RemoteNode};
use super::wireguard::{self, Device, PublicKey};
use crate::net::netlink::Result;
use crate::net::options::PodNetworkBackend;
use crate::net::podnet::links::{Link, Links, ROUTE_PROTOCOL, Route};
use crate::net::podnet::tunnel::{TUNNEL_LINK, VXLAN_OVERHEAD_BYTES, WIREGUARD_LINK, tunnel_mac};
use crate::net::podnet::{self, PodSubnet, host};
use crate::stdx::cidr::Cidr;

pub use crate::net::compat::sync;

/// This node's addresses, from its Node object.
#[derive(Clone, Copy)]
pub(in crate::net) struct LocalAddresses {
    /// The pod CIDR.
    pub(in crate::net) range: Cidr,
    pub(in crate::net) address: Option<Ipv4Addr>,
    /// Whether this process has not configured the pod CIDR yet, so that the gateway must be assigned.
    pub(in crate::net) cidr_changed: bool,
}

/// The outcome of a sync.
pub(in crate::net) struct Synced {
    pub(in crate::net) subnet: PodSubnet,
    /// Apart from the rest, because a peer address that the kernel rejects must not stop local pods.
    pub(in crate::net) routes: anyhow::Result<()>,
    /// This node's public key, if it has a working WireGuard link.
    pub(super) key: Option<PublicKey>,
    /// `None` if `routes` is an error.
    pub(super) programmed: Option<Programmed>,
}

impl Synced {
    fn new(subnet: PodSubnet, result: anyhow::Result<Programmed>, key: Option<PublicKey>) -> Self {
        let programmed = result.as_ref().ok().copied();
        Self { subnet, routes: result.map(drop), key, programmed }
    }
}

/// What a successful sync has left in the kernel.
#[derive(Clone, Copy)]
pub(super) struct Programmed {
    local: LocalNode,
    indexes: LinkIndexes,
    routes: usize,
}

impl Programmed {
    /// Applies the changes of single nodes without reading the kernel's tables. Returns `None` if a full
    /// sync must follow.
    pub(super) fn update(
        mut self,
        backend: PodNetworkBackend,
        changes: &[NodeChange],
    ) -> anyhow::Result<Option<Self>> {
        let mut links = Links::open()?;
        let mut device =
            (backend == PodNetworkBackend::Wireguard).then(Device::open).transpose()?;

        for change in changes {
            let old = Entries::of(backend, &self.local, change.old.as_slice());
            let new = Entries::of(backend, &self.local, change.new.as_slice());

            // The VXLAN link is created with the first route and removed with the last.
            let other_routes = self.routes.saturating_sub(old.state.routes.len());
            if other_routes == 0 {
                return Ok(None);
            }

            warn_about_unreachable(&new.unreachable);
            if let Some(device) = &mut device {
                device.replace_peers(&old.wireguard, &new.wireguard)?;
            }
            for step in plan::steps(&old.state, &new.state) {
                self.indexes.apply_route_change(&mut links, &step)?;
            }
            self.routes = other_routes + new.state.routes.len();
        }

        tracing::debug!(nodes = self.routes, changes = changes.len(), "updated node routes");
        Ok(Some(self))
    }
}

/// What some nodes need in the kernel.
#[derive(Default)]
struct Entries {
    state: State,
    wireguard: wireguard::Peers,
    unreachable: Vec<Ipv4Addr>,
}

impl Entries {
    fn of(backend: PodNetworkBackend, local: &LocalNode, nodes: &[RemoteNode]) -> Self {
        if backend != PodNetworkBackend::Wireguard {
            let peers: Vec<Peer> = nodes.iter().map(RemoteNode::peer).collect();
            let (state, unreachable) = plan::desired_state(local, &peers);
            return Self { state, unreachable, ..Self::default() };
        }

        // A node without a key gets no route.
        let with_key: Vec<_> =
            nodes.iter().filter_map(|node| Some((node.peer(), node.key?))).collect();
        let peers: Vec<Peer> = with_key.iter().map(|(peer, _)| peer.clone()).collect();

        let state =
            State { routes: plan::desired_state(local, &peers).0.routes, ..State::default() };
        Self { wireguard: wireguard::desired_peers(&state, &with_key), state, ..Self::default() }
    }
}

/// This node, once its pod gateway address is assigned.
struct PreparedNode {
    local: LocalNode,
    /// The index of the link to other nodes, or 0.
    uplink: u32,
    /// The MTU of its pods.
    mtu: u32,
}

/// Programs the host's routes to the pods of the nodes in `others`.
pub(super) fn sync_peers(
    settings: &RouteSettings,
    own: LocalAddresses,
    others: &[RemoteNode],
) -> anyhow::Result<Synced> {
    match settings.backend {
        PodNetworkBackend::Cni => anyhow::bail!("routes to other nodes are the CNI plug-in's job"),
        PodNetworkBackend::Wireguard => sync_wireguard(settings, own, others),
        PodNetworkBackend::Vxlan | PodNetworkBackend::HostGw => {
            let peers: Vec<Peer> = others.iter().map(RemoteNode::peer).collect();
            sync_unencrypted(settings, own, &peers)
        }
    }
}

/// Programs VXLAN or direct routes.
pub(in crate::net) fn sync_unencrypted(
    settings: &RouteSettings,
    own: LocalAddresses,
    others: &[Peer],
) -> anyhow::Result<Synced> {
    let mut links = Links::open()?;
    let PreparedNode { local, uplink, mtu } = prepare_local_node(&mut links, settings, own)?;
    links.remove_link(WIREGUARD_LINK)?;

    let routes = sync_routes(&mut links, &local, uplink, mtu, others);
    Ok(Synced::new(PodSubnet { range: own.range, mtu }, routes, None))
}

fn sync_wireguard(
    settings: &RouteSettings,
    own: LocalAddresses,
    others: &[RemoteNode],
) -> anyhow::Result<Synced> {
    let mut links = Links::open()?;
    let PreparedNode { local, uplink, mtu } = prepare_local_node(&mut links, settings, own)?;
    let subnet = PodSubnet { range: own.range, mtu };
    links.remove_link(TUNNEL_LINK)?;

    let (tunnel, mut device, key) = match start_wireguard(&mut links, &local, mtu) {
        Ok(started) => started,
        Err(error) => {
            // Routes that host-gw left must not carry unencrypted traffic.
            LinkIndexes { tunnel: 0, uplink }.apply(&mut links, &State::default())?;
            return Ok(Synced::new(subnet, Err(error), None));
        }
    };

    let desired = Entries::of(settings.backend, &local, others);
    let indexes = LinkIndexes { tunnel, uplink };
    let peers_result = device.set_peers(&desired.wireguard);
    let routes_result = indexes.apply(&mut links, &desired.state);

    let result = peers_result.map_err(anyhow::Error::from).and(routes_result);
    let programmed = Programmed { local, indexes, routes: desired.state.routes.len() };
    Ok(Synced::new(subnet, result.map(|()| programmed), key))
}

/// Creates and configures the WireGuard link. Returns its index, its handle and its public key.
fn start_wireguard(
    links: &mut Links,
    local: &LocalNode,
    mtu: u32,
) -> anyhow::Result<(u32, Device, Option<PublicKey>)> {
    let link = links.ensure_wireguard_link().context(
        "pods on other nodes are unreachable: --pod-network wireguard needs the kernel module \
         wireguard (modprobe wireguard)",
    )?;

    let mut device = Device::open()?;
    let key = device.ensure_key_and_port()?;
    links.start_wireguard_link(&link, mtu, local.gateway)?;
    Ok((link.index, device, key))
}

/// Assigns the pod gateway address if needed, and finds the uplink.
fn prepare_local_node(
    links: &mut Links,
    settings: &RouteSettings,
    own: LocalAddresses,
) -> anyhow::Result<PreparedNode> {
    let LocalAddresses { range, address, cidr_changed } = own;
    let gateway = podnet::gateway(range).context("the node's pod CIDR is too small")?;
    if cidr_changed {
        host::set_gateway(links, settings.service, settings.dns, gateway)?;
    }

    let tunnel_overhead = match settings.backend {
        PodNetworkBackend::Vxlan => Some(VXLAN_OVERHEAD_BYTES),
        PodNetworkBackend::Wireguard => Some(wireguard::OVERHEAD_BYTES),
        PodNetworkBackend::HostGw | PodNetworkBackend::Cni => None,
    };
    let (uplink, link_network) = host::uplink(links, address)?.unzip();
    let mtu = uplink.as_ref().map_or(host::MTU_DEFAULT, |link| link.mtu);
    let mtu = mtu.saturating_sub(tunnel_overhead.unwrap_or(0));

    let local = LocalNode {
        range,
        gateway,
        address,
        link_network: link_network.flatten(),
        tunnel: tunnel_overhead.is_some(),
    };
    Ok(PreparedNode { local, uplink: uplink.map_or(0, |link| link.index), mtu })
}

/// Configures the VXLAN link, its neighbour and FDB entries, and the routes to other nodes.
fn sync_routes(
    links: &mut Links,
    local: &LocalNode,
    uplink: u32,
    mtu: u32,
    others: &[Peer],
) -> anyhow::Result<Programmed> {
    let (desired, unreachable) = plan::desired_state(local, others);
    warn_about_unreachable(&unreachable);

    let before = links.link(TUNNEL_LINK)?;
    let index = match (desired.forwards.is_empty(), &before) {
        (false, _) => links
            .ensure_tunnel(own_mac(local), mtu, local.gateway)
            .context("failed to create VXLAN link (load vxlan, or use --pod-network host-gw)")?,
        (true, Some(link)) => link.index,
        (true, None) => 0,
    };

    let indexes = LinkIndexes { tunnel: index, uplink };
    let result = indexes.apply(links, &desired);
    if desired.forwards.is_empty() && before.is_some() {
        links.remove_link(TUNNEL_LINK)?;
    }
    result.map(|()| Programmed { local: *local, indexes, routes: desired.routes.len() })
}

fn warn_about_unreachable(unreachable: &[Ipv4Addr]) {
    for node in unreachable {
        tracing::warn!(%node, "pods on node are unreachable: it is on another L2 network; use \
            --pod-network vxlan");
    }
}

/// Returns the MAC of this node's VXLAN link. Other nodes derive it from this node's IP, and send no
/// VXLAN traffic here until that IP is known.
fn own_mac(local: &LocalNode) -> [u8; 6] {
    tunnel_mac(local.address.unwrap_or(local.gateway))
}

/// The interface indexes of the links used for routes to other nodes. An index is 0 if its link does not
/// exist.
#[derive(Clone, Copy)]
struct LinkIndexes {
    tunnel: u32,
    uplink: u32,
}

impl LinkIndexes {
    /// Changes the kernel's routes, neighbour entries and FDB entries to `desired`.
    fn apply(&self, links: &mut Links, desired: &State) -> anyhow::Result<()> {
        let steps = plan::steps(&self.read_routing_state(links)?, desired);
        if !steps.is_empty() {
            tracing::info!(
                nodes = desired.routes.len(),
                changes = steps.len(),
                "updating node routes"
            );
        }

        // Continue after an error, so that one bad peer does not make the others unreachable.
        let errors: Vec<_> =
            steps.iter().filter_map(|step| self.apply_route_change(links, step).err()).collect();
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
