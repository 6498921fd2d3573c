//! The service proxy, the equivalent of kube-proxy. It turns Services, EndpointSlices and host ports into
//! nftables set elements.
//!
//! `plan` computes the elements of one Service, `table` merges them, `kernel` applies diffs, `layout`
//! defines the static rules, `affinity` adds session affinity, `conntrack` and `unanswered` delete stale
//! conntrack entries, and `health` serves load balancer health checks. In IPVS mode, `ipvs` moves the
//! endpoints from the merged elements to IPVS.

mod affinity;
mod all_ports;
pub mod conntrack;
pub mod health;
pub(crate) mod ipvs;
pub mod kernel;
pub mod layout;
mod localhost;
pub(crate) mod metrics;
pub mod plan;
pub(crate) mod status;
pub mod table;
mod topology;
mod unanswered;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Instant;

use anyhow::Context as _;

use crate::client::node::PortMapping;
use crate::net::DNS_SERVER_PORT;
use crate::net::netlink::Result;
use crate::net::options::IpvsScheduler;
use crate::net::podnet::links::Links;
use crate::reconcile::ObjectKey;

use ipvs::IpvsSync;
use kernel::Kernel;
use layout::{ClusterCidrs, Variant};
use plan::{Elements, Frontend, NodeInfo, Reservation, ReservedPorts, ServiceState};
use table::{Delta, Table};
use unanswered::PendingRemovals;

/// This node's service proxy. Its methods block, so call them on a blocking thread.
pub struct Proxy {
    node: NodeInfo,
    /// This node's zone, for `trafficDistribution`.
    zone: Option<String>,
    /// Node addresses and ports that Services may not use.
    reserved: ReservedPorts,
    table: Table,
    kernel: Kernel,
    /// Set in IPVS mode.
    ipvs: Option<IpvsSync>,
    /// Whether a previous process in IPVS mode may have left virtual services that must be removed.
    ipvs_cleanup_pending: bool,
    /// Whether nftables is known to match the desired state. If not, the next sync is a full resync.
    in_sync: bool,
    /// Host port and DNS failover changes that have not been applied yet.
    pending: Delta,
    /// Changed UDP Service frontends (address and port) whose stale conntrack entries have not been
    /// deleted yet.
    pending_conntrack: BTreeSet<Frontend>,
    pending_removals: PendingRemovals,
    /// Whether nftables supports the `socket` expression. `None` until probed.
    socket_match_supported: Option<bool>,
}

impl Proxy {
    /// Installs the static rules. Elements left by a previous process keep working until the first
    /// [`Proxy::sync`].
    pub fn open(ranges: ClusterCidrs, node: NodeInfo) -> Result<Self> {
        Ok(Self::new(node, Kernel::open(ranges)?, None))
    }

    /// Like [`Proxy::open`], in IPVS mode.
    pub fn open_ipvs(
        ranges: ClusterCidrs,
        node: NodeInfo,
        scheduler: IpvsScheduler,
    ) -> anyhow::Result<Self> {
        Self::open_variant(ranges, node, Some(scheduler), Variant::default())
    }

    /// Like [`Proxy::open`], in IPVS mode if there is a `scheduler`.
    pub(super) fn open_variant(
        ranges: ClusterCidrs,
        node: NodeInfo,
        scheduler: Option<IpvsScheduler>,
        variant: Variant,
    ) -> anyhow::Result<Self> {
        let ipvs = scheduler.map(|scheduler| IpvsSync::open(scheduler, node.dns)).transpose()?;
        let kernel = Kernel::open_for_mode(ranges, scheduler.map(|_| node.dns), variant);
        Ok(Self::new(node, kernel.context("failed to set up nftables")?, ipvs))
    }

    fn new(node: NodeInfo, kernel: Kernel, ipvs: Option<IpvsSync>) -> Self {
        Self {
            node,
            zone: None,
            reserved: ReservedPorts::default(),
            table: Table::default(),
            kernel,
            ipvs_cleanup_pending: ipvs.is_none(),
            ipvs,
            in_sync: false,
            pending: Delta::new(),
            pending_conntrack: BTreeSet::new(),
            pending_removals: PendingRemovals::default(),
            socket_match_supported: None,
        }
    }

    /// Returns the netlink port ID that identifies our own changes in notifications.
    pub fn port(&self) -> Result<u32> {
        self.kernel.port()
    }

    /// Makes the next sync a full resync. Call this when the table may have been modified externally.
    pub fn request_resync(&mut self) {
        self.in_sync = false;
        if let Some(ipvs) = &mut self.ipvs {
            ipvs.request_full_sync();
        }
    }

    /// Returns when [`Proxy::sync`] must run even if nothing changes.
    pub(crate) fn next_sync(&self) -> Option<Instant> {
        let of_ipvs = self.ipvs.as_ref().map(IpvsSync::next_sync);
        of_ipvs.into_iter().chain(self.pending_removals.due_at()).min()
    }

    /// Sets the host port mappings. They are applied by the next [`Proxy::sync`].
    pub fn set_host_ports(&mut self, ports: &[(Ipv4Addr, PortMapping)]) {
        // Host ports are stored under an empty key, which no Service has. It sorts first, so a host port
        // takes precedence over a node port with the same number.
        self.table.set(ObjectKey::new("", ""), plan::host_ports(ports), &mut self.pending);
    }

    /// Sets the DNS failover addresses: the pod gateways of this node and of the other nodes. They are
    /// applied by the next [`Proxy::sync`].
    pub fn set_resolvers(&mut self, local_gateway: Option<Ipv4Addr>, others: &[Ipv4Addr]) {
        let probe = || self.kernel.supports_socket_match();
        let usable = !others.is_empty() && *self.socket_match_supported.get_or_insert_with(probe);
        let others = if usable { others } else { &[] };

        let server = SocketAddrV4::new(self.node.dns, DNS_SERVER_PORT);
        let wanted = plan::dns_elements(server, local_gateway, others);
        self.table.set(ObjectKey::new("", "dns"), wanted, &mut self.pending);
    }

    /// Sets the node addresses and ports that Services may not claim. The caller must pass affected
    /// Services to the next [`Proxy::sync`].
    pub fn set_reserved(&mut self, reserved: ReservedPorts) {
        self.reserved = reserved;
    }

    /// Like [`Proxy::set_reserved`], with only the reservations that began (true) or ended.
    pub(crate) fn change_reserved(&mut self, changes: BTreeMap<Reservation, bool>) {
        for (reservation, is_reserved) in changes {
            self.reserved.set(reservation, is_reserved);
        }
    }

    /// Sets this node's zone. If it changed, the caller must pass all Services to the next
    /// [`Proxy::sync`].
    pub(crate) fn set_zone(&mut self, zone: Option<String>) {
        self.zone = zone;
    }

    /// Applies the current state of the changed Services to the kernel. `None` means deleted.
    pub fn sync(&mut self, changed: Vec<(ObjectKey, Option<ServiceState>)>) -> Result<()> {
        let mut delta = std::mem::take(&mut self.pending);
        let services = changed.len();
        for (key, state) in changed {
            let wanted = match state {
                Some(state) => {
                    let localhost = localhost::free_frontends(&state);
                    let zone = self.zone.as_deref();
                    plan::plan_in_zone(&state, &self.node, zone, &self.reserved, &localhost)
                }
                None => Elements::new(),
            };
            self.table.set(key, wanted, &mut delta);

            // A resync finds its own changes. At startup, these would be a second copy of the table.
            if !self.in_sync && self.ipvs.is_none() {
                self.pending_conntrack.extend(conntrack::changed_udp_frontends(&delta));
                self.pending_removals.record(&delta);
                delta.clear();
            }
        }

        self.pending_conntrack.extend(conntrack::changed_udp_frontends(&delta));
        if let Some(ipvs) = &mut self.ipvs {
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
            && let Err(error) = self.kernel.apply(nftables, &delta)
        {
            tracing::warn!(%error, "failed to update service rules; doing a full resync");
            self.in_sync = false;
        }

        if !self.in_sync {
            elements = self.kernel.resync(nftables)?;
            self.in_sync = true;
            if elements > 0 {
                // UDP flows that began while rules were missing have bypassed DNAT.
                self.pending_conntrack.extend(conntrack::udp_frontends(&self.table));
            }
        }

        if std::mem::take(&mut self.ipvs_cleanup_pending)
            && let Err(error) = ipvs::remove()
        {
            tracing::warn!("failed to remove the virtual services of IPVS mode: {error:#}");
        }

        tracing::debug!(services, elements, "synced service rules");
        self.flush_conntrack()
    }

    fn flush_conntrack(&mut self) -> Result<()> {
        if let Some(removals) = self.pending_removals.take_due(Instant::now()) {
            let flushed = removals.flush(&self.table, &local_addresses()?)?;
            if flushed > 0 {
                tracing::debug!(flushed, "deleted unanswered TCP conntrack entries");
            }
        }

        if self.pending_conntrack.is_empty() {
            return Ok(());
        }

        let flushed = conntrack::flush(&self.pending_conntrack, &self.table, &local_addresses()?)?;
        if flushed > 0 {
            tracing::debug!(flushed, "deleted stale UDP conntrack entries");
        }

        self.pending_conntrack.clear();
        Ok(())
    }
}

fn local_addresses() -> Result<BTreeSet<Ipv4Addr>> {
    let addresses = Links::open()?.addresses()?;
    Ok(addresses.into_iter().map(|assigned| assigned.address).collect())
}
