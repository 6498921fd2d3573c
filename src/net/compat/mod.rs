//! Released items that the network itself no longer uses, as adapters to their successors.
//!
//! `dns`, `nft`, `peers`, `podnet` and `proxy` each have their own, for their IPv4-only types.

pub(super) mod names;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;

use super::Network;
use super::cni::CniNetwork;
use super::config::{IpStack, NetworkConfig};
use super::netlink::Result;
use super::nft::Expr;
use super::options::{CniOptions, IpvsScheduler, PodNetworkBackend};
use super::peers::PodNetworkMode;
use super::podnet;
use super::podnet::links::{Link, Links};
use super::podnet::tunnel::Mac;
use super::proxy::Proxy;
use super::proxy::kernel::Kernel;
use super::service_sync::{DirtyServices, ServiceSync};
use crate::client::SharedClient;
use crate::interfaces::compat::impl_released_network;
use crate::reconcile::Informers;
use crate::stdx::clock::SharedClock;
use crate::stdx::net::cidr::Cidr;
use crate::stdx::net::ip::{DualStack, IpCidr};
use crate::stdx::tasks::Tasks;

impl_released_network!(podnet::Network);
impl_released_network!(CniNetwork);

/// Checks that this host can run the pod network. Returns one message per problem.
pub fn preflight(cluster: Cidr, service: Cidr) -> Vec<String> {
    let cluster = DualStack::single(cluster.into());
    let service = DualStack::single(service.into());
    super::preflight_for(PodNetworkBackend::default(), cluster, service)
}

/// Configuration of the node's network.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of this node's Node object.
    pub node_name: String,
    /// The CIDR that contains the pod CIDRs of all nodes.
    pub cluster_cidr: Cidr,
    /// The CIDR of Service cluster IPs.
    pub service_cidr: Cidr,
    /// The address of the cluster DNS server.
    pub cluster_dns: Ipv4Addr,
    /// The cluster domain, such as "cluster.local".
    pub cluster_domain: String,
    /// The directory for IPAM lease files, such as `DATA/network`.
    pub directory: PathBuf,
    /// The resolv.conf that lists the upstream name servers.
    pub resolv_conf: PathBuf,
    /// How pod traffic reaches other nodes. Must be the same on all nodes.
    pub pod_network: PodNetworkMode,
}

/// The settings of the node's network that [`Config`] lacks.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct NodeSettings {
    /// If set, Services are implemented with IPVS and this scheduler.
    pub ipvs: Option<IpvsScheduler>,
    /// Whether pod traffic between nodes uses WireGuard, in place of [`Config::pod_network`].
    pub wireguard: bool,
    /// Whether this node ignores NetworkPolicies.
    pub disable_network_policy: bool,
    /// The client for the node's API writes. The default is that of the informers.
    pub client: Option<SharedClient>,
    /// Whether IPv6 traffic that leaves the cluster keeps the pod's address.
    pub disable_ipv6_masquerade: bool,
    stacks: Option<DualStack<IpStack>>,
}

impl NodeSettings {
    /// Replaces the IPv4 ranges of [`Config`] by values of `--cluster-cidr` and `--service-cidr`, which may
    /// have either family or both. DNS gets the tenth address of each Service CIDR.
    pub fn set_cidrs(&mut self, cluster: &str, service: &str) -> anyhow::Result<()> {
        let clusters: DualStack<IpCidr> = cluster.parse()?;
        let services: DualStack<IpCidr> = service.parse()?;
        anyhow::ensure!(
            clusters.families() == services.families(),
            "{clusters} and {services} must have the same families in the same order"
        );

        let mut stacks = Vec::new();
        for (cluster, service) in clusters.iter().zip(services.iter()) {
            let dns = service.nth(10).with_context(|| format!("{service} is too small"))?;
            stacks.push(IpStack { cluster, service, dns });
        }

        self.stacks = DualStack::first_of_each(stacks);
        Ok(())
    }
}

impl Config {
    fn with_settings(self, settings: NodeSettings, informers: &Informers) -> NetworkConfig {
        let pod_network = if settings.wireguard {
            PodNetworkBackend::Wireguard
        } else {
            self.pod_network.backend()
        };

        let ipv4 = IpStack {
            cluster: self.cluster_cidr.into(),
            service: self.service_cidr.into(),
            dns: self.cluster_dns.into(),
        };

        NetworkConfig {
            is_rehearsal: false,
            has_floating_hook: false,
            node_name: self.node_name,
            stacks: settings.stacks.unwrap_or(DualStack::single(ipv4)),
            masquerades_ipv6: !settings.disable_ipv6_masquerade,
            cluster_domain: self.cluster_domain,
            node_ips: None,
            cni: CniOptions::default(),
            cni_directory: self.directory.join(super::cni::DIRECTORY),
            conntrack: super::options::ConntrackOptions::default(),
            has_proxy: true,
            has_dns: true,
            directory: self.directory,
            resolv_conf: self.resolv_conf,
            pod_network,
            uses_external_ips: false,
            ipvs: settings.ipvs,
            disable_network_policy: settings.disable_network_policy,
            client: settings.client.unwrap_or_else(|| informers.client()),
            proxy_health_port: None,
            proxy_metrics_port: None,
        }
    }
}

impl Network {
    /// Installs the base routes and rules, starts the DNS server and starts the sync loops. Returns once
    /// cluster traffic can no longer leak from the host. Use [`Network::ready`] to wait until Services
    /// are reachable.
    pub async fn build(
        config: Config,
        informers: &Informers,
        tasks: &Tasks,
        clock: SharedClock,
    ) -> anyhow::Result<Self> {
        Self::build_with(config, NodeSettings::default(), informers, tasks, clock).await
    }

    /// Like [`Network::build`], with further settings.
    pub async fn build_with(
        config: Config,
        settings: NodeSettings,
        informers: &Informers,
        tasks: &Tasks,
        clock: SharedClock,
    ) -> anyhow::Result<Self> {
        Self::start(config.with_settings(settings, informers), informers, tasks, clock).await
    }
}

impl ServiceSync {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `dirty_services`")]
    pub fn marks(&self) -> Arc<DirtyServices> {
        self.dirty_services()
    }
}

impl Expr<'_> {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `has_local_socket`")]
    pub fn is_heard(&mut self) -> &mut Self {
        self.has_local_socket()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `update_map`")]
    pub fn remember(&mut self, map: &str, key: u32, value: u32, milliseconds: u64) -> &mut Self {
        self.update_map(map, key, value, milliseconds)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `delete_from_map`")]
    pub fn forget(&mut self, map: &str, key: u32, value: u32) -> &mut Self {
        self.delete_from_map(map, key, value)
    }
}

impl Links {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `add_unreachable_route`")]
    pub fn add_guard(&mut self, range: Cidr) -> Result<()> {
        self.add_unreachable_route(range)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `set_addresses`")]
    pub fn keep_addresses(&mut self, link: u32, wanted: &[Ipv4Addr]) -> Result<()> {
        self.set_addresses(link, wanted)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `probe_veth`")]
    pub fn try_pair(&mut self) -> Result<()> {
        self.probe_veth()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `fdb_entries`")]
    pub fn forwards(&mut self, link: &Link) -> Result<BTreeMap<Mac, Ipv4Addr>> {
        self.fdb_entries(link)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `add_fdb_entry`")]
    pub fn add_forward(&mut self, link: u32, mac: Mac, to: Ipv4Addr) -> Result<()> {
        self.add_fdb_entry(link, mac, to)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `remove_fdb_entry`")]
    pub fn remove_forward(&mut self, link: u32, mac: Mac) -> Result<()> {
        self.remove_fdb_entry(link, mac)
    }
}

impl Proxy {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `request_resync`")]
    pub fn distrust(&mut self) {
        self.request_resync();
    }
}

impl Kernel {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `supports_socket_match`")]
    pub fn can_ask_listeners(&mut self) -> bool {
        self.supports_socket_match()
    }
}
