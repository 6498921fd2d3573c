//! The configuration of a node's network, and the ports that are the same in every cluster.

use std::net::IpAddr;
use std::path::PathBuf;

use super::options::{CniOptions, ConntrackOptions, IpvsScheduler, PodNetworkBackend};
use crate::client::SharedClient;
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr};

/// The port of the cluster DNS server.
pub const DNS_PORT: u16 = crate::stdx::net::DNS_PORT;
/// The port that the DNS server binds. The proxy translates [`DNS_PORT`] to it, which leaves port 53 to
/// other DNS servers on the host.
pub(crate) const DNS_SERVER_PORT: u16 = 10053;
/// The path of the host's resolver configuration.
pub const RESOLV_CONF: &str = crate::stdx::net::RESOLV_CONF;

/// Configuration of the node's network.
#[derive(Clone)]
pub struct NetworkConfig {
    /// The name of this node's Node object.
    pub node_name: String,
    /// The node's addresses. They need not cover all of the cluster's families.
    pub node_ips: Option<DualStack<IpAddr>>,
    /// The cluster's addresses in each of its families.
    pub stacks: DualStack<IpStack>,
    /// Whether IPv6 traffic that leaves the cluster gets the node's address, as IPv4 traffic does.
    pub masquerades_ipv6: bool,
    /// The cluster domain, such as "cluster.local".
    pub cluster_domain: String,
    /// The directory for IPAM lease files, such as `DATA/network`.
    pub directory: PathBuf,
    /// The resolv.conf that lists the upstream name servers.
    pub resolv_conf: PathBuf,
    /// How pod traffic reaches other nodes. Must be the same on all nodes.
    pub pod_network: PodNetworkBackend,
    /// Whether WireGuard sends to the other nodes' external addresses.
    pub uses_external_ips: bool,
    /// The flags for another network plug-in.
    pub cni: CniOptions,
    /// The directory for the records of CNI attachments, such as `DATA/cni`.
    pub cni_directory: PathBuf,
    /// The flags for the kernel's connection tracking.
    pub conntrack: ConntrackOptions,
    /// False if another program implements Services.
    pub has_proxy: bool,
    /// False if the DNS address is the address of an ordinary Service.
    pub has_dns: bool,
    /// If set, Services are implemented with IPVS and this scheduler.
    pub ipvs: Option<IpvsScheduler>,
    /// Whether this node ignores NetworkPolicies.
    pub disable_network_policy: bool,
    /// Whether pods are kept from reaching anything outside the cluster.
    pub is_rehearsal: bool,
    /// Whether the elections of floating addresses use UDP ports.
    pub has_floating_hook: bool,
    /// The client for the node's API writes.
    pub client: SharedClient,
    /// The port of the Service proxy's health, on all addresses.
    pub proxy_health_port: Option<u16>,
    /// The port of the Service proxy's metrics, on loopback.
    pub proxy_metrics_port: Option<u16>,
}

impl NetworkConfig {
    pub(super) fn uses_cni(&self) -> bool {
        self.pod_network == PodNetworkBackend::Cni
    }

    /// Returns the address in the Service CIDR that every node has itself, and that the proxy leaves alone.
    /// IPVS mode needs one even without our DNS server. No Service gets the network address.
    pub(super) fn node_link_address(&self, stack: IpStack) -> IpAddr {
        if self.has_dns { stack.dns } else { stack.service.base() }
    }

    /// Returns the stacks with [`Self::node_link_address`] in place of the DNS address.
    pub(super) fn node_link_stacks(&self) -> DualStack<IpStack> {
        self.stacks.map(|stack| IpStack { dns: self.node_link_address(stack), ..stack })
    }

    /// Returns the source of the host's connections to Services in a CNI network. Every plug-in lets pods
    /// answer the node's address, but a host behind NAT does not have that address.
    pub(super) fn cni_source(&self, stack: IpStack, is_local: &dyn Fn(IpAddr) -> bool) -> IpAddr {
        let node_ip = self.node_ip(stack.family()).filter(|&ip| is_local(ip) && !ip.is_loopback());
        node_ip.unwrap_or(self.node_link_address(stack))
    }

    pub(super) fn node_ip(&self, family: Family) -> Option<IpAddr> {
        self.node_ips?.get(family)
    }
}

/// The cluster's addresses in one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpStack {
    /// The CIDR that contains the pod CIDRs of all nodes.
    pub cluster: IpCidr,
    /// The CIDR of Service cluster IPs.
    pub service: IpCidr,
    /// The address of the cluster DNS server.
    pub dns: IpAddr,
}

impl HasFamily for IpStack {
    fn family(&self) -> Family {
        self.cluster.family()
    }
}
