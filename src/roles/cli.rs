//! The command-line definition. clap derives help, usage errors (exit code 2) and completion from it.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use clap::builder::{EnumValueParser, TypedValueParser as _};
use clap::{Arg, Args, Parser, Subcommand};

use super::commands::{certificate, encryption, install, member, snapshot, support_bundle, token};
use super::ctl;
use crate::config::{self, Agent, ProxyMode, Server};
use crate::ingress::options::IngressOptions;
use crate::net::options::{IpvsScheduler, NetworkOptions, PodNetworkBackend};
use crate::stdx::build_info;
use crate::stdx::cidr::Cidr;

/// Kubernetes in one executable.
#[derive(Debug, Parser)]
#[command(name = "clusterd", version = build_info::description(), about, disable_help_subcommand = true)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The top-level subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a master: store, API server, scheduler, controllers and a local node
    Server(Box<ServerOptions>),
    /// Run a worker node that connects to existing masters
    Agent(Box<AgentOptions>),
    /// Install a server or an agent as a systemd service, and start it
    Install(Box<install::InstallOptions>),
    /// Check and rotate this machine's certificates
    Certificate(Box<certificate::CertificateOptions>),
    /// Collect logs and state for a bug report, without secrets
    SupportBundle(Box<support_bundle::SupportBundleOptions>),
    /// Manage join tokens
    Token(Box<token::TokenCommand>),
    /// Manage the masters of a cluster
    Member(Box<member::Member>),
    /// Back up and restore a cluster
    Snapshot(Box<snapshot::Snapshot>),
    /// Manage the keys for encryption at rest
    Encryption(Box<encryption::Command>),
    /// Manage cluster resources like kubectl: get, describe, apply, logs, exec, rollout …
    Ctl(Box<ctl::Ctl>),
    /// Check this host's prerequisites and list what clusterd has created on it
    Check(CheckOptions),
    /// Remove everything that clusterd has created on this host, except snapshots and volumes
    Uninstall(UninstallOptions),
    /// Print the manifest of a sample application that needs no registry
    Sample,
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

/// The flags of `clusterd agent`.
#[derive(Args, Clone, Debug)]
pub struct AgentOptions {
    /// The agent flags that are defined in the public [`Agent`] struct.
    #[command(flatten)]
    pub options: Agent,
    /// Port of the kubelet API, for scraping this node's metrics; 0 disables the port
    #[arg(long, value_name = "PORT", default_value_t = config::KUBELET_PORT)]
    pub kubelet_port: u16,
    #[command(flatten)]
    pub kubelet: crate::runtime::options::KubeletOptions,
    #[command(flatten)]
    pub network: NetworkOptions,
    #[command(flatten)]
    pub ingress: IngressOptions,
    #[command(flatten)]
    pub monitoring: crate::monitoring::options::MonitoringOptions,
    #[command(flatten)]
    pub logging: crate::logging::options::LoggingOptions,
}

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
    pub cluster_cidr: Cidr,
    /// CIDR range for Service IPs
    #[arg(long, value_name = "CIDR", default_value = "10.43.0.0/16")]
    pub service_cidr: Cidr,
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
    #[arg(long, value_name = "IP", default_value_t = config::DEFAULT_CLUSTER_DNS, hide_default_value = true)]
    pub cluster_dns: Ipv4Addr,
    /// IP address of this node
    #[arg(long, value_name = "IP", env = "CLUSTERD_NODE_IP")]
    pub node_ip: Option<IpAddr>,
    /// Configuration file of the server or agent; command-line flags override it [default:
    /// /etc/clusterd/config.yaml]
    #[arg(long, value_name = "FILE", env = "CLUSTERD_CONFIG")]
    pub config: Option<PathBuf>,
}

impl HostOptions {
    /// Returns the scheduler if the Service proxy uses IPVS.
    pub fn ipvs_scheduler(&self) -> Option<IpvsScheduler> {
        self.proxy_mode.ipvs_scheduler(&self.network)
    }
}

/// The flags of `clusterd server`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("pod_network", accept_all_pod_networks))]
pub struct ServerOptions {
    /// The server flags that are defined in the public [`Server`] struct.
    #[command(flatten)]
    pub options: Server,
    #[command(flatten)]
    pub additional: super::server::options::AdditionalOptions,
}

/// Makes `--pod-network` accept the values that the type of its field in [`Server`] lacks. The exact value
/// is in `AdditionalOptions::pod_network`.
fn accept_all_pod_networks(flag: Arg) -> Arg {
    let parser = EnumValueParser::<PodNetworkBackend>::new().map(PodNetworkBackend::mode);
    flag.value_parser(parser).help("How pod traffic reaches other nodes")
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

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn administrative_commands_accept_an_output_format() {
        for line in
            ["member list", "member recover", "token create", "snapshot ls", "encryption status"]
        {
            let parse =
                |format| Cli::try_parse_from(format!("clusterd {line} -o {format}").split(' '));
            for format in ["json", "table", "text"] {
                assert!(parse(format).is_ok(), "{line} -o {format}");
            }
            assert!(parse("xml").is_err(), "{line}");
        }
    }
}
