//! Reconciles the host's routes, neighbour entries and FDB entries for other nodes' pods.

use std::net::IpAddr;

use anyhow::Context as _;

use super::RouteSettings;
use super::local_host::{LocalAddresses, LocalHost, Transport};
use super::plan::{self, Change, Hop, OutputLink, Routing};
use super::remote_nodes::{NodeChange, RemoteNode};
use super::wireguard::{self, Device, PublicKey};
use crate::net::netlink::Result;
use crate::net::options::PodNetworkBackend;
use crate::net::podnet::PodSubnets;
use crate::net::podnet::links::{IpRoute, Links, ROUTE_PROTOCOL};
use crate::net::podnet::tunnel::{TUNNEL_LINK, WIREGUARD_LINK, vxlan_mac};
use crate::stdx::net::ip::{Family, HasFamily};

/// The outcome of a sync.
pub(super) struct Synced {
    pub(super) subnets: PodSubnets,
    /// Apart from the rest, because a peer address that the kernel rejects must not stop local pods.
    pub(super) routes: anyhow::Result<()>,
    /// This node's public key, if it has a working WireGuard link.
    pub(super) key: Option<PublicKey>,
    /// `None` if `routes` is an error.
    pub(super) programmed: Option<Programmed>,
    /// Whether a link, address, route or neighbour had to be changed.
    pub(super) has_written: bool,
}

impl Synced {
    fn new(host: &LocalHost, result: anyhow::Result<Programmed>, key: Option<PublicKey>) -> Self {
        let programmed = result.as_ref().ok().copied();
        Self {
            subnets: host.subnets,
            routes: result.map(drop),
            key,
            programmed,
            has_written: false,
        }
    }
}

/// What a successful sync has left in the kernel.
#[derive(Clone, Copy)]
pub(super) struct Programmed {
    router: Router,
    routes: usize,
}

impl Programmed {
    /// Returns the index of the tunnel, or 0.
    pub(super) fn tunnel(&self) -> u32 {
        self.router.tunnel
    }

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
            let old = Entries::of(backend, &self.router.host, change.old.as_slice());
            let new = Entries::of(backend, &self.router.host, change.new.as_slice());

            // The VXLAN link is created with the first route and removed with the last.
            let other_routes = self.routes.saturating_sub(old.state.routes.len());
            if other_routes == 0 {
                return Ok(None);
            }

            new.warn_about_unreachable();
            if let Some(device) = &mut device {
                device.replace_peers(&old.wireguard, &new.wireguard)?;
            }
            for step in plan::changes(&old.state, &new.state) {
                self.router.apply_route_change(&mut links, &step)?;
            }
            self.routes = other_routes + new.state.routes.len();
        }

        tracing::debug!(routes = self.routes, changes = changes.len(), "updated node routes");
        Ok(Some(self))
    }
}

/// What some nodes need in the kernel.
#[derive(Default)]
struct Entries {
    state: Routing,
    wireguard: wireguard::Peers,
    on_other_network: Vec<IpAddr>,
    /// The nodes that lack a node IP in the family of the underlay.
    in_other_family: Vec<IpAddr>,
}

impl Entries {
    fn of(backend: PodNetworkBackend, host: &LocalHost, nodes: &[RemoteNode]) -> Self {
        let is_encrypted = backend == PodNetworkBackend::Wireguard;
        let mut entries = Self::default();
        let mut with_key = Vec::new();

        for transport in host.transports.iter() {
            let mut peers = Vec::new();
            // With WireGuard, a node without a key gets no route.
            for node in nodes.iter().filter(|node| !is_encrypted || node.key.is_some()) {
                let peer = node.peer(transport.family(), transport.underlay);
                if peer.range.is_some() && peer.address.is_none() {
                    entries.in_other_family.push(node.addresses.primary());
                }

                peers.push(peer);
                with_key.extend(node.key.map(|key| (peer, key)));
            }

            let (state, unreachable) = plan::desired_routing(&transport.local, &peers);
            entries.state.merge(state);
            entries.on_other_network.extend(unreachable);
        }

        if is_encrypted {
            entries.wireguard = wireguard::desired_peers(&entries.state, &with_key);
            if let Some(cluster) = host.clusters.get(Family::V6) {
                wireguard::allow_node_ips(&mut entries.wireguard, nodes, cluster);
            }

            entries.state.neighbours.clear();
            entries.state.forwards.clear();
        }
        entries
    }

    fn warn_about_unreachable(&self) {
        for node in &self.on_other_network {
            tracing::warn!(%node, "pods on node are unreachable: it is on another L2 network; use \
                --pod-network vxlan");
        }

        for node in &self.in_other_family {
            tracing::warn!(%node, "pods on node are unreachable: it has only an {} address; add one \
                of the other family to its --node-ip", node.family());
        }
    }
}

/// Programs the host's routes to the pods of the nodes in `others`.
pub(super) fn sync_peers(
    settings: &RouteSettings,
    own: LocalAddresses,
    others: &[RemoteNode],
) -> anyhow::Result<Synced> {
    let backend = settings.backend;
    anyhow::ensure!(
        backend != PodNetworkBackend::Cni,
        "routes to other nodes are the CNI plug-in's job"
    );

    let mut links = Links::open()?;
    let host = LocalHost::prepare(&mut links, settings, own)?;
    let desired = Entries::of(backend, &host, others);
    desired.warn_about_unreachable();

    let synced = if backend == PodNetworkBackend::Wireguard {
        links.remove_link(TUNNEL_LINK)?;
        sync_wireguard(&mut links, &host, &desired)?
    } else {
        links.remove_link(WIREGUARD_LINK)?;
        Synced::new(&host, sync_unencrypted(&mut links, &host, &desired), None)
    };
    Ok(Synced { has_written: links.has_written(), ..synced })
}

fn sync_wireguard(
    links: &mut Links,
    host: &LocalHost,
    desired: &Entries,
) -> anyhow::Result<Synced> {
    let (tunnel, mut device, key) = match start_wireguard(links, host) {
        Ok(started) => started,
        Err(error) => {
            // Routes that host-gw left must not carry unencrypted traffic.
            Router { host: *host, tunnel: 0 }.apply(links, &Routing::default())?;
            return Ok(Synced::new(host, Err(error), None));
        }
    };

    let router = Router { host: *host, tunnel };
    let peers_result = device.set_peers(&desired.wireguard);
    let routes_result = router.apply(links, &desired.state);

    let result = peers_result.map_err(anyhow::Error::from).and(routes_result);
    let programmed = Programmed { router, routes: desired.state.routes.len() };
    Ok(Synced::new(host, result.map(|()| programmed), key))
}

/// Creates and configures the WireGuard link. Returns its index, its handle and its public key.
fn start_wireguard(
    links: &mut Links,
    host: &LocalHost,
) -> anyhow::Result<(u32, Device, Option<PublicKey>)> {
    let link = links.ensure_wireguard_link().context(
        "pods on other nodes are unreachable: --pod-network wireguard needs the kernel module \
         wireguard (modprobe wireguard)",
    )?;

    let mut device = Device::open()?;
    let key = device.ensure_key_and_port()?;
    links.start_tunnel(&link, host.subnets.mtu, host.gateways())?;
    Ok((link.index, device, key))
}

/// Programs VXLAN or direct routes.
fn sync_unencrypted(
    links: &mut Links,
    host: &LocalHost,
    desired: &Entries,
) -> anyhow::Result<Programmed> {
    let needs_tunnel = !desired.state.forwards.is_empty();
    let tunnel = if needs_tunnel {
        start_vxlan(links, host)
            .context("failed to create VXLAN link (load vxlan, or use --pod-network host-gw)")?
    } else {
        links.link(TUNNEL_LINK)?.map_or(0, |link| link.index)
    };

    let router = Router { host: *host, tunnel };
    let result = router.apply(links, &desired.state);
    if !needs_tunnel && tunnel != 0 {
        links.remove_link(TUNNEL_LINK)?;
    }

    // A link that was down gets its IPv6 addresses back some time after its notification, so retry.
    if let Some(Transport { local, .. }) = host.transports.get(Family::V6)
        && let Some(address) = local.address
        && !local.tunnel
        && local.link_network.is_none()
    {
        anyhow::bail!(
            "pods on other nodes are unreachable: no interface is in a subnet with {address}"
        );
    }
    result.map(|()| Programmed { router, routes: desired.state.routes.len() })
}

/// Creates and configures the VXLAN link. Returns its index.
fn start_vxlan(links: &mut Links, host: &LocalHost) -> Result<u32> {
    // Other nodes derive the MAC from this node's IP, and send nothing here until that IP is known.
    let Transport { local, underlay, .. } = host.transports.primary();
    let mac = vxlan_mac(local.address.unwrap_or(local.gateway));

    // The kernel cannot change the family of an existing link.
    if links.link(TUNNEL_LINK)?.is_some_and(|link| link.mac.first() != mac.first()) {
        links.remove_link(TUNNEL_LINK)?;
    }
    links.ensure_vxlan_link(underlay, mac, host.subnets.mtu, host.gateways())
}

/// Reads and writes the kernel's entries for other nodes.
#[derive(Clone, Copy)]
struct Router {
    host: LocalHost,
    /// The index of the tunnel, or 0 if it does not exist.
    tunnel: u32,
}

impl Router {
    /// Changes the kernel's routes, neighbour entries and FDB entries to `desired`.
    fn apply(&self, links: &mut Links, desired: &Routing) -> anyhow::Result<()> {
        let steps = plan::changes(&self.read_routing_state(links)?, desired);
        if !steps.is_empty() {
            tracing::debug!(
                routes = desired.routes.len(),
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

    fn read_routing_state(&self, links: &mut Links) -> Result<Routing> {
        let mut state = Routing::default();
        let families = self.host.transports.families();
        for family in families.iter() {
            for route in links.ip_routes(family)? {
                state.routes.extend(self.hop_of(&route).map(|hop| (route.to, hop)));
            }
        }

        if self.tunnel != 0 {
            for family in families.iter() {
                state.neighbours.extend(links.ip_neighbours(self.tunnel, family)?);
            }
            state.forwards = links.vxlan_remotes(self.tunnel)?;
        }
        Ok(state)
    }

    /// Returns `None` unless this is one of our routes to another node.
    fn hop_of(&self, route: &IpRoute) -> Option<Hop> {
        let node = route.gateway.filter(|_| route.protocol == ROUTE_PROTOCOL)?;
        let over = match route.link {
            0 => OutputLink::Other,
            link if link == self.tunnel => OutputLink::Tunnel,
            link if link == self.host.uplink(node.family()) => OutputLink::Uplink,
            _ => OutputLink::Other,
        };
        Some(Hop { over, node, source: route.source })
    }

    fn apply_route_change(&self, links: &mut Links, step: &Change) -> Result<()> {
        match *step {
            Change::Forward(mac, node) => links.add_vxlan_remote(self.tunnel, mac, node),
            Change::Neighbour(node, mac) => links.add_ip_neighbour(self.tunnel, node, mac),
            Change::Route(to, Hop { over, node, source }) => {
                let uplink = self.host.uplink(to.family());
                let link = if over == OutputLink::Tunnel { self.tunnel } else { uplink };
                links.add_ip_route(to, link, Some(node), source)
            }
            Change::NoRoute(to) => links.remove_ip_route(&IpRoute::to(to)),
            Change::NoNeighbour(node) => links.remove_ip_neighbour(self.tunnel, node),
            Change::NoForward(mac) => links.remove_fdb_entry(self.tunnel, mac),
        }
    }
}
