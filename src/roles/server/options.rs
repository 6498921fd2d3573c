//! The flags of `clusterd server` that are defined outside the public `config::Server` struct.

use clap::Args;

use super::audit::AuditOptions;
use super::disable::DisableOptions;
use super::oidc::OidcOptions;
use super::snapshots::SnapshotOptions;
use crate::controllers::DEFAULT_NODE_PREFIX_LENGTH;
use crate::ingress::acme::AcmeOptions;
use crate::ingress::options::IngressOptions;
use crate::logging::options::LoggingOptions;
use crate::monitoring::options::{MonitoringOptions, ServerMonitoringOptions};
use crate::net::options::{NetworkOptions, PodNetworkBackend};
use crate::runtime::options::KubeletOptions;
use crate::stdx::cidr::Cidr;

/// The server's flags that are not part of the public configuration type.
#[derive(Args, Clone, Debug)]
pub struct AdditionalOptions {
    #[command(flatten)]
    pub disable: DisableOptions,
    #[command(flatten)]
    pub snapshots: SnapshotOptions,
    #[command(flatten)]
    pub machine: crate::config::MachineOptions,
    #[command(flatten)]
    pub kubelet: KubeletOptions,
    #[command(flatten)]
    pub network: NetworkOptions,
    /// The value of `--pod-network`, which `config::Server` declares but cannot always hold.
    #[arg(skip)]
    pub pod_network: PodNetworkBackend,
    /// The prefix length of each node's part of --cluster-cidr, 16 to 28
    #[arg(long, value_name = "BITS", default_value_t = DEFAULT_NODE_PREFIX_LENGTH)]
    #[arg(value_parser = clap::value_parser!(u8).range(16..=28))]
    pub node_cidr_mask_size: u8,
    #[command(flatten)]
    pub ingress: IngressOptions,
    #[command(flatten)]
    pub monitoring: MonitoringOptions,
    #[command(flatten)]
    pub cluster_monitoring: ServerMonitoringOptions,
    #[command(flatten)]
    pub logging: LoggingOptions,
    #[command(flatten)]
    pub audit: AuditOptions,
    #[command(flatten)]
    pub oidc: OidcOptions,
    #[command(flatten)]
    pub acme: AcmeOptions,
}

impl AdditionalOptions {
    /// Checks that a node's pod CIDR fits into the cluster CIDR. Warns if it has too few addresses.
    pub(crate) fn check_node_cidr_mask_size(
        &self,
        cluster: Cidr,
        warnings: &mut Vec<String>,
    ) -> Result<(), String> {
        let (length, max_pods) = (self.node_cidr_mask_size, self.kubelet.max_pods);
        if length < cluster.length() {
            return Err(format!(
                "--node-cidr-mask-size {length}: must be at least the prefix length of \
                 --cluster-cidr {cluster}"
            ));
        }
        // The network address, the gateway and the broadcast address are not for pods.
        let addresses = Cidr::new(cluster.base(), length).size() - 3;
        if length > DEFAULT_NODE_PREFIX_LENGTH && addresses < u64::from(max_pods) {
            warnings.push(format!(
                "--node-cidr-mask-size {length} leaves addresses for {addresses} pods on a node, but \
                 --max-pods is {max_pods}: lower --max-pods on every node"
            ));
        }
        Ok(())
    }
}
