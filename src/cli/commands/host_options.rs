//! The flags of `clusterd check` and `clusterd uninstall`, which describe what a role uses on this host.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;

use crate::config::cluster_settings::ClusterSettings;
use crate::config::{self, ProxyMode};
use crate::net::options::{IpvsScheduler, NetworkOptions, PodNetworkBackend};
use crate::stdx::net::ip::{DualStack, IpCidr};

/// The flags shared by `check` and `uninstall`.
#[derive(Args, Clone, Debug)]
pub struct HostOptions {
    /// Data directory
    #[arg(long, value_name = "DIR", env = "CLUSTERD_DATA_DIR", default_value = config::DATA_DIR)]
    pub data_dir: PathBuf,
    /// Address of the Docker daemon
    #[arg(
        long,
        value_name = "URL",
        env = "DOCKER_HOST",
        default_value = "unix:///var/run/docker.sock"
    )]
    pub docker_host: String,
    /// Port of the API server
    #[arg(long, value_name = "PORT", default_value_t = 6443)]
    pub https_port: u16,
    /// Port of the kubelet API
    #[arg(long, value_name = "PORT", default_value_t = config::KUBELET_PORT)]
    pub kubelet_port: u16,
    /// Port of the ingress for HTTP
    #[arg(long, value_name = "PORT", default_value_t = 80)]
    pub ingress_http_port: u16,
    /// Port of the ingress for HTTPS
    #[arg(long, value_name = "PORT", default_value_t = 443)]
    pub ingress_https_port: u16,
    /// CIDR range for pod IPs
    #[arg(long, value_name = "CIDR", default_value = "10.42.0.0/16")]
    pub cluster_cidr: DualStack<IpCidr>,
    /// CIDR range for Service IPs
    #[arg(long, value_name = "CIDR", default_value = "10.43.0.0/16")]
    pub service_cidr: DualStack<IpCidr>,
    /// Path of the administrator's kubeconfig
    #[arg(long, value_name = "PATH", env = "CLUSTERD_WRITE_KUBECONFIG",
          default_value = config::KUBECONFIG)]
    pub write_kubeconfig: PathBuf,
    /// Only include the containers of the node with this name, if several nodes share the Docker daemon
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub node_name: String,
    /// Pod network backend
    #[arg(long, value_enum, default_value = "vxlan")]
    pub pod_network: PodNetworkBackend,
    /// Service proxy implementation
    #[arg(long, value_enum, default_value = "nftables")]
    pub proxy_mode: ProxyMode,
    #[command(flatten)]
    pub network: NetworkOptions,
    /// IP address of the cluster DNS [default: the Service CIDR's tenth address]
    #[arg(long, value_name = "IP", default_value = "10.43.0.10")]
    #[arg(hide_default_value = true)]
    pub cluster_dns: DualStack<IpAddr>,
    /// IP address of this node
    #[arg(long, value_name = "IP", env = "CLUSTERD_NODE_IP")]
    pub node_ip: Option<DualStack<IpAddr>>,
    /// Configuration file of the server or agent; command-line flags override it [default:
    /// /etc/clusterd/config.yaml]
    #[arg(long, value_name = "FILE", env = "CLUSTERD_CONFIG")]
    pub config: Option<PathBuf>,
}

impl HostOptions {
    /// Takes the cluster's settings. A second family that only the flags have is about to be added.
    pub fn adopt(&mut self, cluster: &ClusterSettings) {
        for (own, theirs) in [
            (&mut self.cluster_cidr, cluster.cluster_cidr()),
            (&mut self.service_cidr, cluster.service_cidr()),
        ] {
            *own = DualStack::first_of_each(theirs.iter().chain(own.secondary())).unwrap_or(theirs);
        }

        self.cluster_dns = cluster.stacks.map(|stack| stack.dns);
        self.pod_network = cluster.pod_network;
    }

    /// Returns the scheduler if the Service proxy uses IPVS.
    pub fn ipvs_scheduler(&self) -> Option<IpvsScheduler> {
        self.proxy_mode.ipvs_scheduler(&self.network)
    }
}

/// The flags of `clusterd check`.
#[derive(Args, Clone, Debug)]
pub struct CheckOptions {
    /// Paths, ports and address ranges.
    #[command(flatten)]
    pub host: HostOptions,
    /// Check the prerequisites of an agent, which needs no listening ports
    #[arg(long)]
    pub agent: bool,
    /// Check the prerequisites of a master that runs no pods, which needs no Docker
    #[arg(long)]
    pub disable_agent: bool,
    /// Whether the host is a master that joins others.
    #[arg(skip)]
    pub(super) joins: bool,
}

/// The flags of `clusterd uninstall`.
#[derive(Args, Clone, Debug)]
pub struct UninstallOptions {
    /// Paths, ports and address ranges.
    #[command(flatten)]
    pub host: HostOptions,
    /// Also remove the snapshots in the data directory, which may be the cluster's only backups
    #[arg(long)]
    pub snapshots: bool,
    /// Also remove the data of local-path volumes
    #[arg(long)]
    pub volumes: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub yes: bool,
}
