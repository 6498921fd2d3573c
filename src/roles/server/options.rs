//! The flags of `clusterd server` that are defined outside the public `config::Server` struct.

use clap::Args;

use super::audit::AuditOptions;
use super::disable::DisableOptions;
use super::oidc::OidcOptions;
use crate::ingress::acme::AcmeOptions;
use crate::ingress::options::IngressOptions;
use crate::logging::options::LoggingOptions;
use crate::monitoring::options::{MonitoringOptions, ServerMonitoringOptions};
use crate::net::options::{NetworkOptions, PodNetworkBackend};
use crate::runtime::options::KubeletOptions;

/// The server's flags that are not part of the public configuration type.
#[derive(Args, Clone, Debug)]
pub struct AdditionalOptions {
    #[command(flatten)]
    pub disable: DisableOptions,
    #[command(flatten)]
    pub machine: crate::config::MachineOptions,
    #[command(flatten)]
    pub kubelet: KubeletOptions,
    #[command(flatten)]
    pub network: NetworkOptions,
    /// The value of `--pod-network`, which `config::Server` declares but cannot always hold.
    #[arg(skip)]
    pub pod_network: PodNetworkBackend,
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
