//! Node networking: pod interfaces, the service proxy and cluster DNS. Only this module uses netlink.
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
//! While the cluster has a NetworkPolicy, the table `ip clusterd-policy` filters pod traffic after DNAT
//! and before masquerading (`policy`).
//!
//! With `--pod-network cni`, plug-ins create the pods' interfaces and the routes between nodes (`cni`).
//!
//! # Control flow
//!
//! [`service_sync`] watches Services and EndpointSlices. For each changed Service, two pure functions
//! compute the desired state ([`proxy::plan::plan`], [`dns::records::plan`]). The difference is applied
//! to nftables in one transaction and to DNS as a new snapshot. Kernel state outlives the process: at
//! startup it is read back and only the difference is applied.
//!
//! # Host resources
//!
//! clusterd creates the links `clusterd0`, `clusterd1`, `clusterd-vxlan`, `clusterd-wg` and `cld…`, routes
//! with protocol 201,
//! the tables `ip clusterd` and `ip clusterd-policy`, and three labelled rules in iptables' DOCKER-USER or
//! FORWARD chain. Floating addresses (`floating`) are on the host's own interfaces, with a label.
//! [`inventory`] lists them and [`uninstall`] removes them. Other firewall rules are only read (`firewall`).

pub(crate) mod cni;
mod compat;
mod config;
mod conntrack;
pub mod dns;
mod external_address;
pub(crate) mod firewall;
pub(crate) mod floating;
mod host_files;
pub(crate) mod modules;
mod multiset;
pub mod netlink;
pub mod nft;
mod node_summary;
pub mod options;
pub mod peers;
pub mod podnet;
pub(crate) mod policy;
pub mod proxy;
mod service_cidrs;
pub mod service_sync;

pub use crate::stdx::cidr;
pub use compat::{Config, NodeSettings, PodNetworkMode};
pub use config::{DNS_PORT, RESOLV_CONF};
pub(crate) use config::{DNS_SERVER_PORT, NetworkConfig};

use std::net::SocketAddrV4;
use std::sync::Arc;

use anyhow::Context as _;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::client::node::SharedPodNetwork;
use crate::reconcile::Informers;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

use cidr::Cidr;
use cni::CniNetwork;
use config::ClusterCidrs;
use dns::forward::Forwarder;
use dns::pods::PodResolvers;
use dns::server::Server;
use dns::zone::{Zone, ZoneConfig};
use netlink::{Notifications, Socket};
use nft::NFTABLES_GROUP;
use options::PodNetworkBackend;
use podnet::links::Links;
use podnet::{PodSubnet, docker_user, host};
use proxy::health::HealthChecks;
use proxy::layout::Variant;
use proxy::plan::NodeInfo;
use proxy::status::ProxyStatus;
use proxy::{Proxy, ipvs};
use service_cidrs::RouteSource;
use service_sync::{DirtyServices, DnsRecords, ServiceSync};

/// A handle to this node's running network components.
pub struct Network {
    pods: podnet::Network,
    cni: Option<CniNetwork>,
    ready: watch::Receiver<bool>,
}

impl Network {
    /// Installs the base routes and rules, starts the DNS server and starts the sync loops. Returns once
    /// cluster traffic can no longer leak from the host. Use [`Network::ready`] to wait until Services
    /// are reachable.
    pub(crate) async fn start(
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
        let KernelState { pods, proxy, route_source } = tokio::task::spawn_blocking(move || {
            set_up_kernel_networking(&kernel_config, subnet_rx)
        })
        .await??;

        let resolvers = Arc::new(PodResolvers::new(config.cluster_dns));
        resolvers.clone().delay_takeover(&tasks.data_plane(), tasks);
        let pods = pods.with_resolvers(resolvers.clone());
        let pods = policy::start(policy::Settings::of(&config), pods, informers, tasks).await?;
        let cni = match config.uses_cni() {
            true => Some(
                cni::start(config.clone(), pods.clone(), informers, tasks, clock.clone()).await?,
            ),
            false => None,
        };

        let port = proxy.port()?;
        notifications.ignore_port(port);
        let notifications = Arc::new(tokio::sync::Mutex::new(notifications));
        let proxy = Arc::new(Mutex::new(proxy));
        let dns = config.has_dns.then(|| open_dns(&config, resolvers, informers, tasks, clock));

        let health = HealthChecks::new(tasks, node_info(&config));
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
        ));
        let dirty = sync.dirty_services();
        let ready = sync.ready();
        tasks.spawn("service rules", RESTART, move |stop| sync.clone().run(stop));
        tasks.spawn("nftables monitor", RESTART, move |stop| {
            restore_rules_on_change(notifications.clone(), port, proxy.clone(), dirty.clone(), stop)
        });

        service_cidrs::start(config.ranges(), route_source, informers, tasks);
        if cni.is_none() {
            let settings = peers::RouteSettings::of(&config);
            peers::start_route_sync(settings, config.client, informers, subnet_tx, tasks)?;
        }

        Ok(Self { pods, cni, ready })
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

fn node_info(config: &NetworkConfig) -> NodeInfo {
    NodeInfo { name: config.node_name.clone(), dns: config.node_link_address() }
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
        is_synced: health.healthy_flag(),
    };
    status.start(config.proxy_health_port, config.proxy_metrics_port, tasks);
}

/// What the kernel setup at startup has opened.
struct KernelState {
    pods: podnet::Network,
    proxy: Proxy,
    route_source: RouteSource,
}

/// Does all kernel setup needed at startup. Must run on a blocking thread.
fn set_up_kernel_networking(
    config: &NetworkConfig,
    subnet_rx: watch::Receiver<Option<PodSubnet>>,
) -> anyhow::Result<KernelState> {
    let ranges = config.ranges();
    let mut links = Links::open().context("failed to open netlink socket (are you root?)")?;
    let prepared = if config.uses_cni() {
        cni::prepare_host(&mut links, config).map(RouteSource::Fixed)
    } else {
        let prepared = host::prepare(&mut links, &ranges, config.node_link_address());
        prepared.map(|()| RouteSource::Gateway(subnet_rx.clone()))
    };
    let route_source = prepared.context("failed to set up the host network")?;

    let variant = Variant { has_cni: config.uses_cni(), has_other_proxy: !config.has_proxy };
    let scheduler = config.ipvs.filter(|_| config.has_proxy);
    let proxy = Proxy::open_variant(ranges, node_info(config), scheduler, variant)?;
    if config.uses_cni() {
        return Ok(KernelState { pods: podnet::Network::external(), proxy, route_source });
    }

    let pods = podnet::Network::open(&config.directory, &mut links, subnet_rx)?;
    if let Err(error) = docker_user::ensure() {
        tracing::warn!("failed to add iptables rules; pod traffic may be dropped: {error:#}");
    }

    Ok(KernelState { pods, proxy, route_source })
}

fn open_dns(
    config: &NetworkConfig,
    resolvers: Arc<PodResolvers>,
    informers: &Informers,
    tasks: &Tasks,
    clock: SharedClock,
) -> anyhow::Result<DnsRecords> {
    let zone = Zone::new(&ZoneConfig {
        domain: config.cluster_domain.clone(),
        address: config.cluster_dns,
        ranges: vec![config.cluster_cidr, config.service_cidr],
    })?;

    let server = Arc::new(Server {
        snapshot: ArcSwap::from_pointee(zone.snapshot()),
        forwarder: Forwarder::new(config.resolv_conf.clone(), config.cluster_dns.into(), clock)
            .with_pods(resolvers),
    });
    dns::overrides::start(config, server.clone(), informers, tasks);

    let address = SocketAddrV4::new(config.cluster_dns, DNS_SERVER_PORT);
    dns::server::start(server.clone(), address, tasks).with_context(|| {
        format!(
            "failed to serve DNS on {address}: stop the process that uses this port (ss -lntup)"
        )
    })?;

    Ok(DnsRecords::new(server, zone))
}

/// Restores clusterd's nftables rules after external changes, such as a ruleset flush or a recreated
/// DOCKER-USER chain.
async fn restore_rules_on_change(
    notifications: Arc<tokio::sync::Mutex<Notifications>>,
    own_port: u32,
    proxy: Arc<Mutex<Proxy>>,
    dirty: Arc<DirtyServices>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    // The socket's mutex is uncontended. It lets the socket outlive restarts of this task, so that no
    // nftables notification is lost.
    let mut notifications = notifications.lock().await;

    loop {
        let mut proxy_changed = false;
        let mut docker_changed = false;
        tokio::select! {
            batch = notifications.next() => match batch? {
                Some(batch) => for message in batch.filter(|message| message.port != own_port) {
                    let table = nft::table_of(message.payload);
                    proxy_changed |= table == Some(nft::TABLE);
                    docker_changed |= table == Some(docker_user::TABLE);
                },
                // Notifications were lost, so anything may have changed.
                None => proxy_changed = true,
            },
            () = stop.cancelled() => return Ok(()),
        }

        if proxy_changed {
            notifications.discard_queued();
            let proxy = proxy.clone();
            tokio::task::spawn_blocking(move || proxy.lock().request_resync()).await?;
            dirty.wake();
        }
        // The discarded notifications may have been about Docker's table.
        if docker_changed || proxy_changed {
            tokio::task::spawn_blocking(docker_user::ensure_nft).await??;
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
    if proxy::kernel::exists(&mut Socket::open()?)? {
        found.push(format!("nftables table ip {}", nft::TABLE));
    }

    found.extend(policy::inventory()?);
    found.extend(cni::inventory()?);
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
    proxy::kernel::remove()?;
    Ok(())
}

/// Checks that this host can run the pod network. Returns one message per problem.
pub fn preflight(cluster: Cidr, service: Cidr) -> Vec<String> {
    preflight_for(PodNetworkBackend::default(), cluster, service)
}

/// Like [`preflight`], for any pod network.
pub(crate) fn preflight_for(
    backend: PodNetworkBackend,
    cluster: Cidr,
    service: Cidr,
) -> Vec<String> {
    on_new_thread(move || preflight_blocking(backend, cluster, service))
}

/// Returns the name of the interface of the default route.
pub(crate) fn default_route_interface() -> anyhow::Result<Option<String>> {
    on_new_thread(|| Ok(Links::open()?.uplink()?.map(|link| link.name)))
}

/// Returns `source`, or if that is a floating address, the host's own address in the same network.
pub(crate) fn own_address_for(source: std::net::Ipv4Addr) -> Option<std::net::Ipv4Addr> {
    on_new_thread(|| floating::own_address_for(source))
}

/// Runs `work` on a new thread in the caller's network namespace. [`Links`] blocks on its own runtime,
/// which is not allowed on a thread that drives async tasks.
fn on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| match scope.spawn(work).join() {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

fn preflight_blocking(backend: PodNetworkBackend, cluster: Cidr, service: Cidr) -> Vec<String> {
    let mut problems = Vec::new();
    let ranges = ClusterCidrs { cluster, service };

    let overlap = Links::open().map_err(Into::into).and_then(|mut links| match backend {
        PodNetworkBackend::Cni => host::check_service_route_overlap(&mut links, service),
        _ => host::check_route_overlap(&mut links, &ranges),
    });
    if let Err(error) = overlap {
        problems.push(format!("{error:#}"));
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

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::service_sync as feed;
