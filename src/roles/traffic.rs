//! The parts of a node that carry traffic: pod network, Service proxy, DNS and ingress.
//!
//! They only read the API, so a master can start them before it has a quorum.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::client::SharedClient;
use crate::config::cluster_settings::ClusterSettings;
use crate::config::{ServerOptions, disable};
use crate::ingress::options::IngressOptions;
use crate::net::floating::{Candidate, Hook};
use crate::net::options::{CniOptions, ConntrackOptions, IpvsScheduler, PodNetworkBackend};
use crate::reconcile::Informers;
use crate::stdx::clock::SharedClock;
use crate::stdx::net::ip::DualStack;
use crate::stdx::net::sockets::{self, Purpose};
use crate::stdx::tasks::Tasks;
use crate::{ingress, net};

/// How long the ports that the ingress has inherited wait for its first table.
const INGRESS_LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// A node's identity, network settings and API access, which is all that traffic needs.
pub(super) struct TrafficOptions {
    pub name: String,
    pub ips: DualStack<IpAddr>,
    /// The node stores its files in subdirectories of this directory.
    pub data_dir: PathBuf,
    /// The port published in the Node object; 0 if the kubelet does not listen.
    pub kubelet_port: u16,
    /// The port of the API server in this process, if any.
    pub api_port: Option<u16>,
    pub resolv_conf: Option<PathBuf>,
    /// The scheduler, if the Service proxy uses IPVS.
    pub ipvs: Option<IpvsScheduler>,
    pub cni: CniOptions,
    pub conntrack: ConntrackOptions,
    pub floating_hook: Option<PathBuf>,
    /// Whether `--disable network-policy` is set, which only servers know.
    pub disable_network_policy: bool,
    pub ingress: IngressOptions,
    pub cluster: ClusterSettings,
    /// The cluster's CAs, in PEM.
    pub ca_pem: String,
    /// A client with the node's identity.
    pub client: SharedClient,
    pub informers: Informers,
    pub clock: SharedClock,
}

impl TrafficOptions {
    /// Returns the options of a master's own node. `client_for` creates the client of a user.
    pub(super) fn of_master(
        options: &ServerOptions,
        cluster: &ClusterSettings,
        ca_pem: &str,
        client_for: impl FnOnce(&str) -> SharedClient,
        informers: Informers,
        clock: SharedClock,
    ) -> anyhow::Result<Self> {
        let name = options.node_name()?;

        Ok(Self {
            client: client_for(&format!("system:node:{name}")),
            name,
            ips: options.node_ips(),
            data_dir: options.data_dir.clone(),
            kubelet_port: options.kubelet_port,
            api_port: Some(options.https_port),
            resolv_conf: options.kubelet.resolv_conf.clone(),
            ipvs: options.proxy_mode.ipvs_scheduler(&options.network),
            cni: options.network.cni.clone(),
            conntrack: options.network.conntrack,
            floating_hook: options.network.floating_address_hook.clone(),
            disable_network_policy: options.disable.contains(disable::NETWORK_POLICY),
            ingress: options.ingress.clone(),
            cluster: cluster.clone(),
            ca_pem: ca_pem.to_owned(),
            informers,
            clock,
        })
    }
}

/// A node's running network and ingress.
pub(super) struct Traffic {
    pub network: net::Network,
    pub ingress: ingress::proxy::Proxy,
}

impl Traffic {
    pub(super) async fn start(options: &TrafficOptions, tasks: &Tasks) -> anyhow::Result<Self> {
        let network = start_network(options, tasks).await?;
        let ingress = start_ingress(options, &network, tasks);
        if sockets::has_unclaimed(Purpose::Ingress) {
            delay_takeover_until_listening(ingress.clone(), tasks);
        }

        let program = options.floating_hook.clone().filter(|_| !options.cluster.is_rehearsal);
        let candidate = Candidate {
            eligibility: super::floating::node_eligibility(&network, &ingress),
            hook: program.map(|program| Hook { program, node_name: options.name.clone() }),
        };
        let client = options.client.clone();
        net::floating::start_node(&options.name, client, &options.informers, candidate, tasks);
        Ok(Self { network, ingress })
    }
}

/// Fails a reload that would close a port of the ingress without opening its replacement.
fn delay_takeover_until_listening(ingress: ingress::proxy::Proxy, tasks: &Tasks) {
    let data_plane = tasks.data_plane();
    let delay = data_plane.delay_takeover();
    let stop = tasks.stop_token();

    tasks.spawn_once("ingress takeover", async move {
        let loaded = tokio::time::timeout(INGRESS_LOAD_TIMEOUT, ingress.loaded());
        let failure = match stop.run_until_cancelled(loaded).await {
            Some(Ok(unbound)) => unbound.map(|error| error.to_string()),
            Some(Err(_)) => Some("the ingress cannot load its routes".to_owned()),
            None => None,
        };

        let loses_port = data_plane.is_standing_by() && sockets::has_unclaimed(Purpose::Ingress);
        if let Some(reason) = failure.filter(|_| loses_port) {
            data_plane.tasks.fail(reason);
        }
        drop(delay);
    });
}

fn start_ingress(
    options: &TrafficOptions,
    network: &net::Network,
    tasks: &Tasks,
) -> ingress::proxy::Proxy {
    let context = ingress::node::NodeContext {
        node_name: options.name.clone(),
        node_ips: options.ips,
        families: options.cluster.stacks.families(),
        cluster_domain: options.cluster.cluster_domain.clone(),
        ca_pem: options.ca_pem.clone(),
        informers: options.informers.clone(),
        clock: options.clock.clone(),
    };

    let cluster = &options.cluster;
    let pods = network.pod_view(cluster.cluster_cidr(), cluster.service_cidr(), options.ips);
    ingress::node::start(context, options.ingress.clone(), pods, network.ipv6_ports.clone(), tasks)
}

async fn start_network(options: &TrafficOptions, tasks: &Tasks) -> anyhow::Result<net::Network> {
    let cluster = &options.cluster;
    if cluster.pod_network != PodNetworkBackend::Cni && options.cni != CniOptions::default() {
        tracing::warn!("the --cni flags have no effect without --pod-network cni on the masters");
    }

    let resolv_conf = options.resolv_conf.clone();
    let config = net::NetworkConfig {
        node_name: options.name.clone(),
        node_ips: Some(options.ips),
        stacks: cluster.stacks,
        masquerades_ipv6: cluster.masquerades_ipv6,
        cluster_domain: cluster.cluster_domain.clone(),
        directory: options.data_dir.join("network"),
        resolv_conf: resolv_conf.unwrap_or_else(|| net::RESOLV_CONF.into()),
        pod_network: cluster.pod_network,
        uses_external_ips: cluster.uses_external_ips
            && cluster.pod_network == PodNetworkBackend::Wireguard,
        cni: options.cni.clone(),
        cni_directory: options.data_dir.join(net::cni::DIRECTORY),
        conntrack: options.conntrack,
        has_proxy: cluster.has_proxy,
        has_dns: cluster.has_dns,
        is_rehearsal: cluster.is_rehearsal,
        has_floating_hook: options.floating_hook.is_some(),
        ipvs: options.ipvs,
        disable_network_policy: options.disable_network_policy,
        client: options.client.clone(),
        proxy_health_port: unless_configured(net::proxy::status::HEALTH_PORT, options),
        proxy_metrics_port: unless_configured(net::proxy::status::METRICS_PORT, options),
    };
    let network =
        net::Network::start(config, &options.informers, tasks, options.clock.clone()).await?;

    let firewall = net::firewall::Requirements {
        cluster_cidr: cluster.cluster_cidr(),
        service_cidr: cluster.service_cidr(),
        node_ip: Some(options.ips),
        api_port: options.api_port,
        pod_network: cluster.pod_network,
        ingress_ports: Vec::new(),
    };
    tasks.spawn_once("firewall check", net::firewall::log_findings(firewall));
    Ok(network)
}

/// Returns an optional port, unless a flag gives it to a server that the node cannot start without.
fn unless_configured(port: u16, options: &TrafficOptions) -> Option<u16> {
    (port != options.kubelet_port && Some(port) != options.api_port).then_some(port)
}
