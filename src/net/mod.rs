//! Node networking: pod interfaces, the service proxy and cluster DNS. Only this module uses netlink.
//!
//! | module | purpose |
//! |---|---|
//! | [`podnet`], `cni` | pods' interfaces and addresses: built in, or by plug-ins |
//! | [`peers`] | routes and tunnels to other nodes |
//! | [`proxy`], [`dns`], [`service_sync`] | Services and cluster DNS, and the loop that feeds both |
//! | `policy` | NetworkPolicies and confinement; `controllers::network_policy` resolves their peers |
//! | `own_addresses` | the host's addresses that the Node's status does not list, and Docker's networks |
//! | `floating` | the election of floating addresses |
//! | `upkeep`, `health_checks`, `firewall` | repairs of the host, probes, and the host's firewall |
//! | `conntrack_table` | the size and the timeouts of the kernel's connection tracking table |
//! | `rehearsal` | the confinement of a rehearsed restore |
//! | [`nft`], [`netlink`], `conntrack` | the kernel's protocols |
//! | [`options`] | flags |
//!
//! # Packet path
//!
//! A pod has one veth interface with a /32 address. Its only neighbour is the node's gateway address, on
//! the host end of the veth pair. The host therefore routes every pod packet through the same netfilter
//! hooks, even between two pods on one node ([`podnet`]).
//!
//! In PREROUTING (OUTPUT for the host's own connections), the nftables table `ip clusterd` DNATs packets
//! for a Service address or node port to one endpoint ([`proxy`]). It rejects packets for a Service
//! without endpoints or for an unallocated address in the Service CIDR. Packets for an unknown pod hit an
//! `unreachable` route. So cluster traffic never leaks through the default route once [`Network::build`]
//! has installed the routes and rules, even before the informers sync. In IPVS mode, the table passes most
//! Service connections to IPVS in place of DNAT (`proxy::ipvs`).
//!
//! Traffic to pods on other nodes goes through a VXLAN or WireGuard tunnel, or is routed directly in host-gw
//! mode, which needs all nodes on one L2 network. Routes are derived from the Node objects ([`peers`]).
//! Endpoints may be on any node. The client address is masqueraded only if the reply would otherwise take
//! a different path.
//!
//! Every node serves DNS on the cluster DNS address, which is assigned to its link `clusterd0` ([`dns`]).
//! The proxy translates port 53 of that address to the server's own port. While the process is down, its
//! nftables rules send DNS queries to other nodes.
//!
//! While the cluster has a NetworkPolicy or a confined namespace, the table `ip clusterd-policy` filters pod
//! traffic after DNAT and before masquerading (`policy`).
//!
//! The table `ip clusterd-firewall` applies the host's input rules to published ports, and closes the VXLAN
//! port to everything but the nodes (`firewall`).
//!
//! With `--pod-network cni`, plug-ins create the pods' interfaces and the routes between nodes (`cni`).
//!
//! IPv6 takes the same path, with /128 addresses and `ip6` tables. A dual-stack node sets up each part once
//! for each family (`IpStack`), and shares the links between them.
//!
//! # Control flow
//!
//! [`service_sync`] watches Services and EndpointSlices. For each changed Service, two pure functions
//! compute the desired state (`proxy::planner`, [`dns::records`]). The difference is applied
//! to nftables in one transaction and to DNS as a new snapshot. Kernel state outlives the process: at
//! startup it is read back and only the difference is applied.
//!
//! `upkeep` and [`peers`] restore the sysctls, links and routes that other programs change.
//!
//! `health_checks` probes the pod network, and the proxy leaves out the endpoints that this node
//! cannot reach.
//!
//! # Host resources
//!
//! clusterd creates the links `clusterd0`, `clusterd1`, `clusterd-vxlan`, `clusterd-wg` and `cld…`, routes
//! with protocol 201, and in each family the tables `clusterd`, `clusterd-firewall` and `clusterd-policy` and
//! four labelled rules in iptables' FORWARD chain.
//! Floating addresses (`floating`) are on the host's own interfaces, with a label.
//! [`inventory`] lists them and [`uninstall`] removes them. Other firewall rules are only read (`firewall`).

pub(crate) mod cni;
mod config;
mod conntrack;
pub(crate) mod conntrack_table;
pub mod dns;
mod docker_settings;
mod external_address;
pub(crate) mod firewall;
pub(crate) mod floating;
mod health_checks;
mod host_files;
mod icmpv6;
pub(crate) mod modules;
mod multiset;
pub mod netlink;
pub mod nft;
mod node_summary;
pub mod options;
mod own_addresses;
mod packet_address;
pub(crate) mod peers;
pub mod podnet;
pub(crate) mod policy;
pub mod proxy;
mod rehearsal;
mod service_cidrs;
pub(crate) mod service_sync;
mod upkeep;

pub(crate) use config::DNS_SERVER_PORT;
pub(crate) use config::{DNS_PORT, RESOLV_CONF};
pub use config::{IpStack, NetworkConfig};

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::interfaces::node::SharedPodNetwork;
use crate::reconcile::{Informers, Recorder};
use crate::stdx::clock::SharedClock;
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

use cni::CniNetwork;
use dns::pods::PodResolvers;
use firewall::gate::{self, Gate};
use netlink::{Notifications, Socket};
use nft::NFTABLES_GROUP;
use options::PodNetworkBackend;
use podnet::connection::on_new_thread;
use podnet::docker_user::ForwardRules;
use podnet::links::Links;
use podnet::repairs::Repairs;
use podnet::{PodSubnets, docker_user, forwarding, host, ipv6};
use proxy::health::HealthChecks;
use proxy::status::ProxyStatus;
use proxy::{Proxy, ipvs};
use service_cidrs::{RouteSource, RoutedRanges};
use service_sync::{DirtyServices, ServiceSync};

/// A handle to this node's running network components.
pub struct Network {
    pods: podnet::Network,
    cni: Option<CniNetwork>,
    ready: watch::Receiver<bool>,
    /// The TCP ports on which an IPv4 cluster may answer over IPv6 without getting around the firewall.
    pub(crate) ipv6_ports: watch::Receiver<Vec<std::ops::RangeInclusive<u16>>>,
}

impl Network {
    /// Installs the base routes and rules, starts the DNS server and starts the sync loops. Returns once
    /// cluster traffic can no longer leak from the host. Use [`Network::ready`] to wait until Services
    /// are reachable.
    pub async fn start(
        config: NetworkConfig,
        informers: &Informers,
        tasks: &Tasks,
        clock: SharedClock,
    ) -> anyhow::Result<Self> {
        if !config.uses_cni() {
            cni::leave(&config.cni_directory).await?;
        }

        // Subscribe first, so that no external change of the new rules is missed.
        let notifications = Notifications::listen(NFTABLES_GROUP)?;

        let (subnet_tx, subnet_rx) = watch::channel(None);
        let kernel_config = config.clone();
        let KernelState { pods, proxy, route_sources } =
            spawn_blocking(move || set_up_kernel_networking(&kernel_config, subnet_rx)).await??;

        // Before `start_routes`, so that the VXLAN port is filtered before its link is created.
        let gate = Gate::start(&config, informers, tasks).await?;
        docker_settings::start_reports(&config, informers, tasks);
        let repairs = Repairs::start(&config, tasks, clock.clone());
        conntrack_table::start(config.conntrack, repairs.clone(), tasks);
        let subnets = subnet_tx.subscribe();
        health_checks::start(&config, &pods, repairs.clone(), subnets, informers, tasks);
        rehearsal::start(&config, informers, tasks).await?;

        let families = config.stacks.families();
        if families.get(Family::V6).is_some() {
            forwarding::watch_new_links(tasks)?;
        }

        let resolvers = Arc::new(PodResolvers::new(&config, informers, tasks));
        resolvers.clone().delay_takeover(&tasks.data_plane(), tasks);
        let mut pods = pods.with_resolvers(resolvers.clone());
        pods.is_confined = config.is_rehearsal;
        let addresses = own_addresses::start(&config, informers, tasks).await?;
        let settings = policy::Settings::of(&config);
        let pods = policy::start(settings, pods, addresses, informers, tasks).await?;
        let cni = match config.uses_cni() {
            true => Some(
                cni::start(config.clone(), pods.clone(), informers, tasks, clock.clone()).await?,
            ),
            false => None,
        };

        let port = proxy.port()?;
        notifications.ignore_port(port);
        let proxy = Arc::new(Mutex::new(proxy));
        let client = config.client.clone();
        let recorder = Recorder::new(client, clock.clone(), tasks, "clusterd", &config.node_name);
        let dns = config.has_dns.then(|| dns::start(&config, resolvers, informers, tasks, clock));

        let health = HealthChecks::for_node(tasks, &config);
        if config.has_proxy {
            serve_proxy_status(&config, &health, informers, tasks);
        }

        let sync = Arc::new(ServiceSync::subscribe(
            informers,
            &config,
            proxy.clone(),
            dns.transpose()?,
            pods.clone(),
            health,
            recorder,
        ));
        let dirty = sync.dirty_services();
        let ready = sync.ready();
        tasks.spawn("service rules", RESTART, move |stop| sync.clone().run(stop));
        let ipv6_ports = gate.ipv6_ports();
        monitor_rules(notifications, OwnRules { port, families, proxy, dirty, gate }, tasks);

        start_routes(config, &pods, route_sources, subnet_tx, repairs, informers, tasks)?;
        Ok(Self { pods, cni, ready, ipv6_ports })
    }

    /// Returns the pod network that the kubelet attaches pods to.
    pub fn pods(&self) -> SharedPodNetwork {
        match &self.cni {
            Some(cni) => Arc::new(cni.clone()),
            None => Arc::new(self.pods.clone()),
        }
    }

    /// Returns a receiver that becomes true when [`Self::ready`] returns.
    pub(crate) fn readiness(&self) -> watch::Receiver<bool> {
        self.ready.clone()
    }

    /// Waits for the initial sync of service rules and DNS.
    pub async fn ready(&self) {
        let mut ready = self.ready.clone();
        if ready.wait_for(|ready| *ready).await.is_err() {
            // The network has shut down and will never be ready. Block until the caller is cancelled too.
            std::future::pending::<()>().await;
        }
    }
}

/// Starts the tasks that route added ServiceCIDRs and other nodes, and that repair the host.
fn start_routes(
    config: NetworkConfig,
    pods: &podnet::Network,
    sources: Vec<RouteSource>,
    subnets: watch::Sender<Option<PodSubnets>>,
    repairs: Repairs,
    informers: &Informers,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let added_ranges = RoutedRanges::default();
    for (stack, source) in config.stacks.iter().zip(sources) {
        service_cidrs::start(stack, source, added_ranges.clone(), informers, tasks);
    }

    let desired = upkeep::DesiredHost {
        config: config.clone(),
        subnets: subnets.subscribe(),
        added_ranges,
        pods: pods.attached.clone(),
    };
    upkeep::start(desired, repairs.clone(), informers, tasks)?;
    if config.uses_cni() {
        return Ok(());
    }

    let settings = peers::RouteSettings::of(&config);
    peers::start_route_sync(settings, config.client, informers, subnets, Some(repairs), tasks)
}

fn serve_proxy_status(
    config: &NetworkConfig,
    health: &HealthChecks,
    informers: &Informers,
    tasks: &Tasks,
) {
    let status = ProxyStatus {
        node_name: config.node_name.clone(),
        nodes: informers.of(),
        mode: if config.ipvs.is_some() { "ipvs" } else { "nftables" },
        families: config.stacks.families(),
        is_synced: health.healthy_flag(),
    };
    status.start(config.proxy_health_port, config.proxy_metrics_port, tasks);
}

/// What the kernel setup at startup has opened.
struct KernelState {
    pods: podnet::Network,
    proxy: Proxy,
    /// One for each stack.
    route_sources: Vec<RouteSource>,
}

/// Does all kernel setup needed at startup. Must run on a blocking thread.
fn set_up_kernel_networking(
    config: &NetworkConfig,
    subnet_rx: watch::Receiver<Option<PodSubnets>>,
) -> anyhow::Result<KernelState> {
    let mut links = Links::open().context("failed to open netlink socket (are you root?)")?;
    let route_sources = prepare_host(&mut links, config, &subnet_rx)
        .context("failed to set up the host network")?;

    let proxy = Proxy::for_node(config)?;
    if config.uses_cni() {
        return Ok(KernelState { pods: podnet::Network::external(), proxy, route_sources });
    }

    let pods = podnet::Network::restore(&config.directory, &mut links, subnet_rx)?;
    for stack in config.stacks.iter() {
        if let Err(error) = ForwardRules::of(stack.family()).ensure() {
            tracing::warn!("failed to add iptables rules; pod traffic may be dropped: {error:#}");
        }
    }

    Ok(KernelState { pods, proxy, route_sources })
}

/// Sets up forwarding and the node link. Returns each stack's source address for connections to Services.
fn prepare_host(
    links: &mut Links,
    config: &NetworkConfig,
    subnet_rx: &watch::Receiver<Option<PodSubnets>>,
) -> anyhow::Result<Vec<RouteSource>> {
    if config.uses_cni() {
        return Ok(cni::prepare_host(links, config)?.iter().map(RouteSource::Fixed).collect());
    }

    let mut sources = Vec::new();
    for stack in config.node_link_stacks().iter() {
        host::prepare_stack(links, stack)?;
        sources.push(RouteSource::Gateway(subnet_rx.clone()));
    }
    Ok(sources)
}

/// What restores clusterd's nftables rules.
#[derive(Clone)]
struct OwnRules {
    /// The netlink port of the proxy's own transactions.
    port: u32,
    families: DualStack<Family>,
    proxy: Arc<Mutex<Proxy>>,
    dirty: Arc<DirtyServices>,
    gate: Arc<Gate>,
}

fn monitor_rules(notifications: Notifications, rules: OwnRules, tasks: &Tasks) {
    let notifications = Arc::new(tokio::sync::Mutex::new(notifications));
    tasks.spawn("nftables monitor", RESTART, move |stop| {
        restore_rules_on_change(notifications.clone(), rules.clone(), stop)
    });
}

/// Restores clusterd's nftables rules after external changes, such as a ruleset flush or a recreated
/// DOCKER-USER chain.
async fn restore_rules_on_change(
    notifications: Arc<tokio::sync::Mutex<Notifications>>,
    rules: OwnRules,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let OwnRules { port: own_port, families, proxy, dirty, gate } = rules;

    // The socket's mutex is uncontended. It lets the socket outlive restarts of this task, so that no
    // nftables notification is lost.
    let mut notifications = notifications.lock().await;

    loop {
        let mut proxy_changed = false;
        let mut docker_changed = false;
        tokio::select! {
            batch = notifications.next() => match batch? {
                Some(batch) => for message in batch.filter(|message| message.port != own_port) {
                    let table = nft::table_name(message.payload);
                    proxy_changed |= table == Some(nft::TABLE);
                    docker_changed |= table == Some(docker_user::TABLE);
                    if table.is_some_and(firewall::affects_gate) {
                        gate.wake();
                    }
                },
                // Notifications were lost, so anything may have changed.
                None => proxy_changed = true,
            },
            () = stop.cancelled() => return Ok(()),
        }

        if proxy_changed {
            notifications.discard_queued();
            // First, so that a reload of the firewall does not open the published ports for a moment. If it
            // fails, the gate's own task reports that.
            if gate.update().await.is_err() {
                gate.wake();
            }

            let proxy = proxy.clone();
            spawn_blocking(move || proxy.lock().request_resync()).await?;
            dirty.wake();
        }
        // The discarded notifications may have been about Docker's table.
        if docker_changed || proxy_changed {
            for rules in families.iter().map(ForwardRules::of) {
                spawn_blocking(move || rules.ensure_nft()).await??;
            }

            // The rules in DOCKER-USER decide whether IPVS may serve the published ports.
            let proxy = proxy.clone();
            if spawn_blocking(move || proxy.lock().request_ipvs_sync()).await? {
                dirty.wake();
            }
        }
    }
}

/// Lists the network resources that clusterd created on this host, one per line. Empty after
/// [`uninstall`].
pub fn inventory() -> anyhow::Result<Vec<String>> {
    on_new_thread(list_host_network_changes)
}

fn list_host_network_changes() -> anyhow::Result<Vec<String>> {
    let mut found = host::inventory(&mut Links::open()?)?;
    found.extend(proxy::inventory()?);
    found.extend(gate::inventory()?);
    found.extend(policy::inventory()?);
    found.extend(cni::inventory()?);
    found.extend(rehearsal::inventory()?);
    for (chain, rules) in docker_user::count_by_chain()? {
        found.push(format!("{rules} rules in {chain}"));
    }
    found.extend(ipvs::inventory()?);
    found.extend(floating::inventory()?);

    Ok(found)
}

/// Removes all of clusterd's network resources from this host. Running pods lose connectivity.
pub fn uninstall() -> anyhow::Result<()> {
    on_new_thread(uninstall_blocking)
}

fn uninstall_blocking() -> anyhow::Result<()> {
    floating::remove()?;
    ipvs::remove()?;
    docker_user::remove()?;
    host::remove(&mut Links::open()?)?;
    policy::remove()?;
    cni::remove()?;
    rehearsal::remove()?;
    proxy::remove_tables()?;
    gate::remove()?;
    Ok(())
}

/// Checks that this host can run the pod network. Returns one message per problem.
pub(crate) fn preflight_for(
    backend: PodNetworkBackend,
    cluster: DualStack<IpCidr>,
    service: DualStack<IpCidr>,
) -> Vec<String> {
    on_new_thread(move || preflight_blocking(backend, cluster, service))
}

/// Returns the name of the interface of the default route, in IPv4 or else in IPv6.
pub(crate) fn default_route_interface() -> anyhow::Result<Option<String>> {
    on_new_thread(|| {
        let mut links = Links::open()?;
        for family in Family::ALL {
            if let Some(link) = links.default_route_link(family)? {
                return Ok(Some(link.name));
            }
        }
        Ok(None)
    })
}

/// Returns whether a node on this host has set up the Service range `service`.
pub(crate) fn routes_service_range(service: IpCidr) -> anyhow::Result<bool> {
    on_new_thread(move || {
        let routes = Links::open()?.ip_routes(service.family())?;
        let protocol = podnet::links::ROUTE_PROTOCOL;
        Ok(routes.iter().any(|route| route.protocol == protocol && route.to == service))
    })
}

/// Returns `source`, or if that is a floating address, the host's own address in the same network.
pub(crate) fn own_address_for(source: IpAddr) -> Option<IpAddr> {
    on_new_thread(|| floating::own_address_for(source))
}

fn preflight_blocking(
    backend: PodNetworkBackend,
    cluster: DualStack<IpCidr>,
    service: DualStack<IpCidr>,
) -> Vec<String> {
    let mut problems = Vec::new();
    for (cluster, service) in cluster.iter().zip(service.iter()) {
        if let Err(error) = check_ranges(backend, cluster, service) {
            problems.push(format!("{error:#}"));
        }
    }

    if let Err(error) = Links::open().and_then(|mut links| links.probe_veth()) {
        problems.push(format!(
            "failed to create a veth pair ({error}): load the kernel module (modprobe veth) and \
             run clusterd as root"
        ));
    }

    let tables = Socket::open().and_then(|mut socket| nft::tables(&mut socket));
    if let Err(error) = tables {
        problems.push(format!(
            "nftables is unavailable ({error}): load the kernel module (modprobe nf_tables) and \
             run clusterd as root"
        ));
    }

    problems
}

/// Fails if the host cannot route the CIDRs of one family.
fn check_ranges(
    backend: PodNetworkBackend,
    cluster: IpCidr,
    service: IpCidr,
) -> anyhow::Result<()> {
    if cluster.family() == Family::V6 {
        ipv6::require_support()?;
    }

    let mut links = Links::open()?;
    // CNI plug-ins add routes of their own to the cluster CIDR.
    if backend != PodNetworkBackend::Cni {
        host::check_pod_route_overlap(&mut links, cluster)?;
    }
    host::check_service_route_overlap(&mut links, service)
}
