//! The service proxy of one IP family. A dual-stack node has two, which share no kernel state.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use super::flows::{self, local_addresses};
use super::held_ports::HeldPorts;
use super::ipvs::{self, IpvsSync};
use super::merged::{Delta, Table};
use super::nftables::KernelTable;
use super::planner::{self, Elements, Frontend, NodeInfo, Protocol, ReservedPorts, ServiceState};
use super::serving::ServingEndpoints;
use super::unanswered::PendingRemovals;
use crate::interfaces::node::PortMapping;
use crate::net::DNS_SERVER_PORT;
use crate::net::netlink::{Result, Socket};
use crate::reconcile::ObjectKey;
use crate::stdx::net::ip::{Family, HasFamily};

/// The DNS failover addresses in one family.
pub struct Resolvers {
    /// The family of the addresses.
    pub family: Family,
    /// The pod gateway of this node.
    pub local_gateway: Option<IpAddr>,
    /// The pod gateways of other nodes.
    pub others: Vec<IpAddr>,
}

pub(super) struct FamilyProxy {
    node: NodeInfo,
    table: Table,
    pub(super) kernel: KernelTable,
    /// Set in IPVS mode.
    pub(super) ipvs: Option<IpvsSync>,
    /// Whether a previous process in IPVS mode may have left virtual services that must be removed.
    ipvs_cleanup_pending: bool,
    /// Whether nftables is known to match the desired state. If not, the next sync is a full resync.
    in_sync: bool,
    /// Changes that have not been applied yet.
    pending: Delta,
    /// Changed UDP Service frontends (address and port) whose stale conntrack entries have not been
    /// deleted yet.
    pending_conntrack: BTreeSet<Frontend>,
    pending_removals: PendingRemovals,
    /// Empty in IPVS mode, in which a removed endpoint loses its UDP flows at once.
    serving: ServingEndpoints,
    /// Whether nftables supports the `socket` expression. `None` until probed.
    socket_match_supported: Option<bool>,
    pub(super) held_ports: HeldPorts,
}

impl HasFamily for FamilyProxy {
    fn family(&self) -> Family {
        self.node.family()
    }
}

impl FamilyProxy {
    pub(super) fn new(node: NodeInfo, kernel: KernelTable, ipvs: Option<IpvsSync>) -> Self {
        Self {
            node,
            table: Table::default(),
            kernel,
            ipvs_cleanup_pending: ipvs.is_none(),
            ipvs,
            in_sync: false,
            pending: Delta::new(),
            pending_conntrack: BTreeSet::new(),
            pending_removals: PendingRemovals::default(),
            serving: ServingEndpoints::default(),
            socket_match_supported: None,
            held_ports: HeldPorts::default(),
        }
    }

    pub(super) fn request_resync(&mut self) {
        self.in_sync = false;
        if let Some(ipvs) = &mut self.ipvs {
            ipvs.request_full_sync();
        }
    }

    pub(super) fn next_sync(&self) -> Option<Instant> {
        let of_ipvs = self.ipvs.as_ref().map(IpvsSync::next_sync);
        of_ipvs.into_iter().chain(self.pending_removals.due_at()).min()
    }

    /// Holds the free ones among the host ports of stacks, and removes the others from `ports`.
    pub(super) fn claim_host_ports(&mut self, ports: &mut Vec<(IpAddr, PortMapping)>) {
        let family = self.family();
        let frontend = |(pod, port): &(IpAddr, PortMapping)| {
            let address = port.host_ip_in(family)?;
            let protocol = Protocol::parse(Some(&port.protocol))?;
            (pod.family() == family).then_some(Frontend { address, protocol, port: port.host_port })
        };

        let wanted = ports.iter().filter_map(frontend).collect();
        let in_use = self.held_ports.claim(&ObjectKey::default(), wanted);
        ports.retain(|port| frontend(port).is_none_or(|found| !in_use.contains(&found)));
    }

    pub(super) fn set_host_ports(&mut self, ports: &[(IpAddr, PortMapping)]) {
        let wanted = planner::host_ports(ports, self.family());

        // Host ports are stored under an empty key, which no Service has. It sorts first, so a host port
        // takes precedence over a node port with the same number.
        self.table.set(ObjectKey::new("", ""), wanted, &mut self.pending);
    }

    pub(super) fn set_resolvers(&mut self, socket: &mut Socket, resolvers: &Resolvers) {
        let others = resolvers.others.as_slice();
        let probe = || self.kernel.supports_socket_match(socket);
        let usable = !others.is_empty() && *self.socket_match_supported.get_or_insert_with(probe);
        let others = if usable { others } else { &[] };

        let server = SocketAddr::new(self.node.dns, DNS_SERVER_PORT);
        let wanted = planner::dns_elements(server, resolvers.local_gateway, others);
        self.table.set(ObjectKey::new("", "dns"), wanted, &mut self.pending);
    }

    /// Plans the current state of a Service. `None` means deleted.
    pub(super) fn set_service(
        &mut self,
        key: &ObjectKey,
        state: Option<&ServiceState>,
        zone: Option<&str>,
        reserved: &ReservedPorts,
    ) {
        let family = self.family();
        let node = &self.node;
        let plan = |in_use: &BTreeSet<Frontend>| match state {
            Some(state) => planner::plan(state, node, zone, reserved, in_use),
            None => Elements::new(),
        };

        let mut wanted = plan(&BTreeSet::new());
        let local = state.map(|state| self.held_ports.local_frontends(state, &wanted, family));
        let in_use = self.held_ports.claim(key, local.unwrap_or_default());
        if !in_use.is_empty() {
            wanted = plan(&in_use);
        }

        if self.ipvs.is_none() {
            self.pending_conntrack.extend(self.serving.set(key, state, &wanted, family));
        }
        self.table.set(key.clone(), wanted, &mut self.pending);

        // A resync finds its own changes. At startup, these would be a second copy of the table.
        if !self.in_sync && self.ipvs.is_none() {
            self.pending_conntrack.extend(flows::changed_udp_frontends(&self.pending, family));
            self.pending_removals.record(&self.pending);
            self.pending.clear();
        }
    }

    /// Applies the pending changes to the kernel. `services` is the number of changed Services.
    pub(super) fn sync(&mut self, socket: &mut Socket, services: usize) -> Result<()> {
        let family = self.family();
        let mut delta = std::mem::take(&mut self.pending);

        self.pending_conntrack.extend(flows::changed_udp_frontends(&delta, family));
        if let Some(ipvs) = &mut self.ipvs {
            let masquerading = ipvs.prepare_masquerading(&delta);

            // Also before a full resync, because the table that it will repair carries traffic meanwhile.
            // That table may be missing, so a failure is news only if it was thought to be in sync.
            if !masquerading.is_empty()
                && let Err(error) = self.kernel.add_members(socket, &masquerading)
                && self.in_sync
            {
                tracing::warn!(%error, %family, "failed to update masquerading; doing a full resync");
                self.in_sync = false;
            }

            delta = ipvs.sync(&self.table, &delta);
        }
        // IPVS has its own table of connections, so only the endpoints that stay in nftables count.
        self.pending_removals.record(&delta);

        if self.in_sync && delta.is_empty() {
            return self.flush_conntrack();
        }

        let nftables = self.ipvs.as_ref().map_or(&self.table, IpvsSync::nftables);
        let mut elements = delta.len();
        if self.in_sync
            && let Err(error) = self.kernel.apply(socket, nftables, &delta)
        {
            tracing::warn!(%error, %family, "failed to update service rules; doing a full resync");
            self.in_sync = false;
        }

        if !self.in_sync {
            elements = self.kernel.resync(socket, nftables)?;
            self.in_sync = true;
            if elements > 0 {
                // UDP flows that began while rules were missing have bypassed DNAT.
                self.pending_conntrack.extend(flows::udp_frontends(&self.table, family));
            }
        }

        if std::mem::take(&mut self.ipvs_cleanup_pending)
            && let Err(error) = ipvs::remove_family(family)
        {
            tracing::warn!("failed to remove the virtual services of IPVS mode: {error:#}");
        }

        tracing::debug!(services, elements, %family, "synced service rules");
        self.flush_conntrack()
    }

    fn flush_conntrack(&mut self) -> Result<()> {
        let family = self.family();
        if let Some(removals) = self.pending_removals.take_due(Instant::now()) {
            let flushed = removals.flush(family, &self.table, &local_addresses(family)?)?;
            if flushed > 0 {
                tracing::debug!(flushed, "deleted unanswered TCP conntrack entries");
            }
        }

        if self.pending_conntrack.is_empty() {
            return Ok(());
        }

        let local = local_addresses(family)?;
        let is_served = self.serving.matcher();
        let flushed =
            flows::flush(family, &self.pending_conntrack, &self.table, &local, &is_served)?;
        if flushed > 0 {
            tracing::debug!(flushed, "deleted stale UDP conntrack entries");
        }

        self.pending_conntrack.clear();
        Ok(())
    }
}
