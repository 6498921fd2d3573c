//! The configuration of a node's network, and the ports that are the same in every cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use super::options::{CniOptions, IpvsScheduler, PodNetworkBackend};
use crate::client::SharedClient;
use crate::stdx::cidr::Cidr;

/// The port of the cluster DNS server.
pub const DNS_PORT: u16 = 53;
/// The port that the DNS server binds. The proxy translates [`DNS_PORT`] to it, which leaves port 53 to
/// other DNS servers on the host.
pub(crate) const DNS_SERVER_PORT: u16 = 10053;
/// The path of the host's resolver configuration.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Configuration of the node's network.
#[derive(Clone)]
pub(crate) struct NetworkConfig {
    /// The name of this node's Node object.
    pub(crate) node_name: String,
    pub(crate) node_ip: Option<IpAddr>,
    /// The CIDR that contains the pod CIDRs of all nodes.
    pub(crate) cluster_cidr: Cidr,
    /// The CIDR of Service cluster IPs.
    pub(crate) service_cidr: Cidr,
    /// The address of the cluster DNS server.
    pub(crate) cluster_dns: Ipv4Addr,
    /// The cluster domain, such as "cluster.local".
    pub(crate) cluster_domain: String,
    /// The directory for IPAM lease files, such as `DATA/network`.
    pub(crate) directory: PathBuf,
    /// The resolv.conf that lists the upstream name servers.
    pub(crate) resolv_conf: PathBuf,
    /// How pod traffic reaches other nodes. Must be the same on all nodes.
    pub(crate) pod_network: PodNetworkBackend,
    pub(crate) cni: CniOptions,
    /// The directory for the records of CNI attachments, such as `DATA/cni`.
    pub(crate) cni_directory: PathBuf,
    /// False if another program implements Services.
    pub(crate) has_proxy: bool,
    /// False if `cluster_dns` is the address of an ordinary Service.
    pub(crate) has_dns: bool,
    /// If set, Services are implemented with IPVS and this scheduler.
    pub(crate) ipvs: Option<IpvsScheduler>,
    /// Whether this node ignores NetworkPolicies.
    pub(crate) disable_network_policy: bool,
    /// The client for the node's API writes.
    pub(crate) client: SharedClient,
    /// The port of the Service proxy's health, on all addresses.
    pub(crate) proxy_health_port: Option<u16>,
    /// The port of the Service proxy's metrics, on loopback.
    pub(crate) proxy_metrics_port: Option<u16>,
}

impl NetworkConfig {
    pub(super) fn uses_cni(&self) -> bool {
        self.pod_network == PodNetworkBackend::Cni
    }

    /// Returns the address in the Service CIDR that every node has itself, and that the proxy leaves alone.
    /// IPVS mode needs one even without our DNS server. No Service gets the network address.
    pub(super) fn node_link_address(&self) -> Ipv4Addr {
        if self.has_dns { self.cluster_dns } else { self.service_cidr.base() }
    }

    pub(super) fn ranges(&self) -> ClusterCidrs {
        ClusterCidrs { cluster: self.cluster_cidr, service: self.service_cidr }
    }
}

/// The CIDRs that the static rules refer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterCidrs {
    /// The CIDR that contains the pod CIDRs of all nodes.
    pub cluster: Cidr,
    /// The CIDR of Service cluster IPs.
    pub service: Cidr,
}
