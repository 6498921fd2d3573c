//! IPVS mode of the service proxy: IPVS selects the endpoints, and nftables does the rest.
//!
//! Every cluster IP, external IP and load balancer IP, and every node port on every address of the host,
//! is an IPVS virtual service with NAT. The table `ip clusterd` still dispatches these frontends to their
//! selection chains, which enforce source ranges and traffic policies. It lacks their endpoints, so the
//! chain does not DNAT the connection but marks it for IPVS (`rules`).
//!
//! DNAT remains for what IPVS cannot do: node ports on 127.0.0.1, and the pods and the host as clients of
//! `externalTrafficPolicy: Local`. It also serves host ports, cluster DNS, cluster IPs that forward all
//! ports, and any frontend whose virtual service cannot be created.
//!
//! IPVS bypasses iptables' chain DOCKER-USER. While the user has rules there, DNAT therefore serves
//! everything but cluster IPs.
//!
//! The kernel holds all state. A flag labels our virtual services, and others are never changed.

mod plan;
pub(crate) mod rules;
mod socket;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::flows::local_addresses;
use super::layout::{SERVICE_MARK, Set};
use super::merged::{Delta, Table};
use super::planner::{Elements, Frontend, Protocol, frontend_key};
use crate::net::host_files::read_or_empty;
use crate::net::options::IpvsScheduler;
use crate::net::podnet::docker_user;
use crate::net::{conntrack, netlink};
use crate::stdx::net::ip::{Family, HasFamily, IpCidr};
use plan::{FRONTEND_SETS, VirtualService};
use socket::{DestinationChange, IpvsSocket, ServiceOptions};

/// The interval of full syncs. IPVS has no notifications of changes by other programs.
const FULL_SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// A full sync makes two requests for each frontend. With more than 1,000 of them, this longer interval
/// keeps its share of the CPU constant.
const FULL_SYNC_INTERVAL_PER_FRONTEND: Duration = Duration::from_millis(30);
/// How often removed endpoints are checked for remaining connections.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The sysctls in `net.ipv4.vs` that must be 1. Masquerading and NetworkPolicy need conntrack. The other
/// two stop UDP flows, reused source ports and session affinity from leading to removed endpoints.
/// They also apply to IPv6.
const SYSCTLS: [&str; 3] = ["conntrack", "expire_nodest_conn", "expire_quiescent_template"];

/// Sets the [`SYSCTLS`]. Returns whether one of them had another value.
pub(in crate::net) fn ensure_sysctls() -> anyhow::Result<bool> {
    let mut has_changed = false;
    for name in SYSCTLS {
        let path = Path::new("/proc/sys/net/ipv4/vs").join(name);
        if read_or_empty(&path).trim() != "1" {
            std::fs::write(path, "1")
                .with_context(|| format!("failed to set the sysctl net.ipv4.vs.{name} to 1"))?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

impl IpvsScheduler {
    /// Returns the kernel's name of the scheduler.
    fn name(self) -> &'static str {
        match self {
            Self::Rr => "rr",
            Self::Wrr => "wrr",
            Self::Lc => "lc",
            Self::Sh => "sh",
        }
    }
}

/// Keeps the virtual services of one family in sync with the desired state. Its methods block.
pub(crate) struct IpvsSync {
    socket: IpvsSocket,
    scheduler: IpvsScheduler,
    dns: IpAddr,
    cluster_ips: IpCidr,
    /// Whether DOCKER-USER had rules of the user at the last full sync.
    has_rules_of_user: bool,
    /// The addresses on which IPVS serves node ports. Until the next full sync, DNAT serves new ones.
    node_addresses: BTreeSet<IpAddr>,
    /// The elements that nftables needs in this mode.
    nftables: Table,
    /// The frontends with removed endpoints that still have connections.
    draining: BTreeSet<Frontend>,
    /// The frontends whose virtual service could not be synced, so that each is logged once.
    failed: BTreeSet<Frontend>,
    full_sync_at: Instant,
    drain_check_at: Instant,
}

impl IpvsSync {
    /// Loads the kernel modules and sets the sysctls. Existing virtual services keep working.
    pub(crate) fn open(
        scheduler: IpvsScheduler,
        dns: IpAddr,
        cluster_ips: IpCidr,
    ) -> anyhow::Result<Self> {
        let socket = open_with_scheduler(scheduler)?;
        ensure_sysctls()?;

        Ok(Self {
            socket,
            scheduler,
            dns,
            cluster_ips,
            has_rules_of_user: false,
            node_addresses: BTreeSet::new(),
            nftables: Table::default(),
            draining: BTreeSet::new(),
            failed: BTreeSet::new(),
            full_sync_at: Instant::now(),
            drain_check_at: Instant::now(),
        })
    }

    /// Returns the elements that nftables needs in this mode.
    pub(crate) fn nftables(&self) -> &Table {
        &self.nftables
    }

    /// Returns when [`IpvsSync::sync`] must run even if no Service changes.
    pub(crate) fn next_sync(&self) -> Instant {
        if self.draining.is_empty() {
            return self.full_sync_at;
        }
        self.full_sync_at.min(self.drain_check_at)
    }

    pub(crate) fn request_full_sync(&mut self) {
        self.full_sync_at = Instant::now();
    }

    /// Returns the changes that nftables needs before [`IpvsSync::sync`] adds endpoints.
    ///
    /// Masquerading is decided once for each flow. A UDP flow that reached a new endpoint without it would
    /// get no answer for as long as it keeps sending.
    pub(crate) fn prepare_masquerading(&mut self, changes: &Delta) -> Delta {
        let mut delta = Delta::new();
        for (element, (_, value)) in changes {
            if matches!(element.0, Set::Hairpin | Set::Remote) && value.is_some() {
                self.nftables.set_element(element, value.clone(), &mut delta);
            }
        }
        delta
    }

    /// Applies `changes` of the desired state to IPVS. Returns the changes that nftables needs.
    pub(crate) fn sync(&mut self, desired: &Table, changes: &Delta) -> Delta {
        let family = self.dns.family();
        let now = Instant::now();
        let mut frontends = BTreeSet::new();
        let mut delta = Delta::new();

        for (element, (_, value)) in changes {
            frontends.extend(plan::frontend_of(element, family));
            if plan::bypasses_ipvs(element, family) {
                self.nftables.set_element(element, value.clone(), &mut delta);
            }
        }

        if now >= self.full_sync_at {
            if let Err(error) = self.add_all_frontends(desired, &mut frontends) {
                tracing::warn!("failed to read the state of IPVS: {error:#}");
            }
            let interval = FULL_SYNC_INTERVAL_PER_FRONTEND * frontends.len() as u32;
            self.full_sync_at = now + interval.max(FULL_SYNC_INTERVAL);
        }
        if now >= self.drain_check_at {
            self.drain_check_at = now + DRAIN_CHECK_INTERVAL;
            frontends.extend(&self.draining);
        }

        for frontend in self.expand_node_ports(frontends) {
            let elements = self.sync_frontend(desired, frontend);
            self.replace_elements(frontend, elements, &mut delta);
        }
        delta
    }

    /// Reads the node's addresses and DOCKER-USER, and adds every frontend that is desired or exists.
    fn add_all_frontends(
        &mut self,
        desired: &Table,
        frontends: &mut BTreeSet<Frontend>,
    ) -> anyhow::Result<()> {
        let family = self.dns.family();
        let dispatched = [Set::Services, Set::NodePorts].map(|set| desired.with_prefix(set, &[]));
        let installed = self.nftables.with_prefix(Set::Services, &[]);
        let elements = dispatched.into_iter().flatten().chain(installed);
        frontends.extend(elements.filter_map(|(element, _)| plan::frontend_of(element, family)));
        frontends.extend(self.failed.iter().chain(&self.draining));
        frontends.extend(self.socket.own_services(family)?);

        self.node_addresses = local_addresses(family)?;
        self.node_addresses.retain(|address| is_forwardable(*address) && *address != self.dns);
        self.has_rules_of_user = docker_user::has_rules_of_user()?;
        Ok(())
    }

    /// Replaces each node port by one frontend per node address.
    fn expand_node_ports(&self, frontends: BTreeSet<Frontend>) -> BTreeSet<Frontend> {
        let (node_ports, mut expanded): (BTreeSet<_>, BTreeSet<_>) =
            frontends.into_iter().partition(|frontend| frontend.address.is_unspecified());
        for port in node_ports {
            expanded
                .extend(self.node_addresses.iter().map(|&address| Frontend { address, ..port }));
        }
        expanded
    }

    /// Syncs the virtual service of a frontend. Returns the nftables elements that the frontend needs.
    fn sync_frontend(&mut self, desired: &Table, frontend: Frontend) -> Elements {
        let must_be_forwarded =
            self.has_rules_of_user && !self.cluster_ips.contains(frontend.address);
        let wanted = plan::virtual_service(desired, frontend, &self.node_addresses);
        let wanted = wanted.filter(|_| !must_be_forwarded);
        self.draining.remove(&frontend);

        match self.sync_virtual_service(frontend, wanted.as_ref()) {
            Ok(()) => {
                self.failed.remove(&frontend);
                if let Some(wanted) = wanted {
                    return wanted.elements;
                }
            }
            Err(error) if self.failed.insert(frontend) => {
                let address = SocketAddr::new(frontend.address, frontend.port);
                tracing::warn!(%address, "using nftables for a Service address: {error:#}");
            }
            Err(_) => {}
        }

        frontend_elements(desired, frontend)
    }

    fn sync_virtual_service(
        &mut self,
        frontend: Frontend,
        wanted: Option<&VirtualService>,
    ) -> anyhow::Result<()> {
        let existing = self.socket.service(frontend)?;
        let is_ours = existing.as_ref().is_some_and(ServiceOptions::is_ours);
        let Some(wanted) = wanted.filter(|wanted| is_ours || !wanted.endpoints.is_empty()) else {
            if is_ours {
                self.socket.delete_service(frontend)?;
            }
            return Ok(());
        };

        let options = ServiceOptions::new(self.scheduler.name(), wanted.persistence_seconds);
        match existing {
            None => self.socket.add_service(frontend, &options)?,
            Some(_) if !is_ours => {
                anyhow::bail!("another program has an IPVS virtual service there")
            }
            Some(existing) if existing == options || wanted.endpoints.is_empty() => {}
            Some(_) => self.socket.update_service(frontend, &options)?,
        }

        if self.sync_destinations(frontend, &wanted.endpoints)? {
            self.draining.insert(frontend);
        } else if wanted.endpoints.is_empty() {
            self.socket.delete_service(frontend)?;
        }
        Ok(())
    }

    /// Returns whether removed endpoints remain, because they have connections.
    fn sync_destinations(
        &mut self,
        frontend: Frontend,
        wanted: &BTreeSet<SocketAddr>,
    ) -> anyhow::Result<bool> {
        let mut draining = false;
        // The second round deletes the destinations that have no connection after getting weight 0.
        for _ in 0..2 {
            let existing = self.socket.destinations(frontend)?;
            draining = frontend.protocol != Protocol::Udp
                && existing.iter().any(|it| it.connections > 0 && !wanted.contains(&it.address));

            let changes = plan::destination_changes(frontend.protocol, &existing, wanted);
            for change in &changes {
                self.socket.change_destination(frontend, *change)?;
            }

            if !changes.iter().any(|change| matches!(change, DestinationChange::SetWeight(_, 0))) {
                break;
            }
        }
        Ok(draining)
    }

    fn replace_elements(&mut self, frontend: Frontend, wanted: Elements, delta: &mut Delta) {
        let old = frontend_elements(&self.nftables, frontend);
        for element in old.keys().filter(|element| !wanted.contains_key(element)) {
            self.nftables.set_element(element, None, delta);
        }
        for (element, value) in wanted {
            self.nftables.set_element(&element, Some(value), delta);
        }
    }
}

/// Returns whether the clients of a local address can be forwarded to another link.
fn is_forwardable(address: IpAddr) -> bool {
    match address {
        IpAddr::V6(address) if address.is_unicast_link_local() => false,
        _ => !address.is_loopback(),
    }
}

/// Returns the elements of a frontend in [`FRONTEND_SETS`].
fn frontend_elements(table: &Table, frontend: Frontend) -> Elements {
    let key = frontend_key(&frontend);
    let elements = FRONTEND_SETS.into_iter().flat_map(|set| table.with_prefix(set, &key));
    elements.map(|(element, value)| (element.clone(), value.clone())).collect()
}

fn unavailable(module: &str, error: netlink::Error) -> anyhow::Error {
    anyhow::anyhow!(
        "--proxy-mode ipvs needs root and the kernel module {module}: install the running \
         kernel's modules, or use --proxy-mode nftables ({error})"
    )
}

/// Opens a socket, and creates and deletes a virtual service to load the scheduler.
fn open_with_scheduler(scheduler: IpvsScheduler) -> anyhow::Result<IpvsSocket> {
    let mut socket = IpvsSocket::open().map_err(|error| unavailable("ip_vs", error))?;

    // No packet has this destination.
    let probe = Frontend { address: Ipv4Addr::BROADCAST.into(), protocol: Protocol::Tcp, port: 1 };
    match socket.add_service(probe, &ServiceOptions::new(scheduler.name(), None)) {
        Err(error) if error.errno() == Some(libc::EEXIST) => {}
        result => {
            result.map_err(|error| unavailable(&format!("ip_vs_{}", scheduler.name()), error))?;
            socket.delete_service(probe)?;
        }
    }
    Ok(socket)
}

/// Checks that the kernel supports IPVS with this scheduler.
pub(crate) fn probe(scheduler: IpvsScheduler) -> anyhow::Result<()> {
    open_with_scheduler(scheduler).map(drop)
}

/// Opens a socket if IPVS is in the kernel already. Never loads the module.
fn open_if_loaded() -> anyhow::Result<Option<IpvsSocket>> {
    Ok(Path::new("/proc/thread-self/net/ip_vs").exists().then(IpvsSocket::open).transpose()?)
}

/// Describes the virtual services that clusterd created, if there are any.
pub(crate) fn inventory() -> anyhow::Result<Option<String>> {
    let Some(mut socket) = open_if_loaded()? else { return Ok(None) };
    let count = socket.own_services(Family::V4)?.len() + socket.own_services(Family::V6)?.len();
    Ok((count > 0).then(|| format!("{count} IPVS virtual services")))
}

/// Deletes the virtual services that clusterd created, which ends their connections.
pub(crate) fn remove() -> anyhow::Result<()> {
    Family::ALL.into_iter().try_for_each(remove_family)
}

/// Like [`remove`], for one family.
pub(super) fn remove_family(family: Family) -> anyhow::Result<()> {
    let Some(mut socket) = open_if_loaded()? else { return Ok(()) };
    let frontends = socket.own_services(family)?;
    for frontend in &frontends {
        socket.delete_service(*frontend)?;
    }

    if !frontends.is_empty() {
        // With its conntrack entry, a connection would bypass DNAT until it times out.
        conntrack::delete_marked(family, SERVICE_MARK | rules::IPVS_MARK)?;
        tracing::info!(services = frontends.len(), "removed IPVS virtual services");
    }
    Ok(())
}
