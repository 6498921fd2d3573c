//! The configuration of `clusterd server`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::{Args, FromArgMatches};

use super::admission::AdmissionOptions;
use super::audit::AuditOptions;
use super::checks::{self, refuse};
use super::disable::DisableOptions;
use super::floating::{self, FloatingOptions};
use super::machine::MachineOptions;
use super::oidc::OidcOptions;
use super::ranges::{self, NodeMaskOptions};
use super::snapshots::{SnapshotSchedule, parse_schedule};
use super::volume_backups::VolumeBackupOptions;
use super::{
    DATA_DIR, Error, EtcdListen, KUBECONFIG, KUBELET_PORT, LogFormat, ProxyMode, address,
    node_name_or_host_name,
};
use crate::api::masters::files::{CLUSTER, SETTINGS};
use crate::cluster::membership::hosts::options::FailoverOptions;
use crate::cluster::membership::node_name;
use crate::controllers::ControllerOptions;
use crate::ingress::acme::AcmeOptions;
use crate::ingress::options::IngressOptions;
use crate::net::options::{NetworkOptions, PodNetworkBackend};
use crate::object::node_ports::PortRange;
use crate::observability::logging::options::LoggingOptions;
use crate::observability::monitoring::options::{
    MonitoringOptions, ServerMonitoringOptions, parse_size,
};
use crate::recovery::snapshots::format::read_passphrase_file;
use crate::recovery::snapshots::storage::Storage;
use crate::runtime::options::KubeletOptions;
use crate::scheduler::options::SchedulerOptions;
use crate::stdx::encoding::text::shell_word;
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr};

/// The flags of `clusterd server`. Every flag is also a key of the configuration file.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServerOptions {
    /// URL of an existing master, such as https://10.0.0.1:6443, to join its cluster as an additional
    /// master. Required only on the first start; later it is a fallback if all known master addresses
    /// have changed
    #[arg(long, value_name = "URL", env = "CLUSTERD_JOIN")]
    pub join: Option<String>,
    /// File with a master join token, or - for standard input; alternatively set $CLUSTERD_TOKEN
    #[arg(long, value_name = "FILE", env = "CLUSTERD_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// Data directory for the store, certificates and pod volumes
    #[arg(long, value_name = "DIR", env = "CLUSTERD_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// Name of this node [default: its previous name, or the host name]
    #[arg(long, value_name = "NAME", env = "CLUSTERD_NODE_NAME")]
    pub node_name: Option<String>,
    /// IP address of this node, or one of each family [default: the source address of the default route]
    #[arg(long, value_name = "IP", env = "CLUSTERD_NODE_IP")]
    pub node_ip: Option<DualStack<IpAddr>>,
    /// The node's addresses, once they are chosen at startup.
    #[arg(skip)]
    pub chosen_ips: Option<DualStack<IpAddr>>,
    /// Whether the cluster was restored with `--rehearsal`, once the data directory is open.
    #[arg(skip)]
    pub is_rehearsal: bool,
    /// The flags as `/flagz` shows them, once all their sources are merged.
    #[arg(skip)]
    pub shown_flags: BTreeMap<String, String>,
    /// Address to listen on; 0.0.0.0 includes IPv6 if the cluster or the node has it
    #[arg(long, value_name = "IP", env = "CLUSTERD_BIND_ADDRESS", default_value = "0.0.0.0")]
    pub bind_address: IpAddr,
    /// IP address at which other hosts reach this server [default: the node's IP address]
    #[arg(long, value_name = "IP", env = "CLUSTERD_ADVERTISE_ADDRESS")]
    pub advertise_address: Option<IpAddr>,
    /// Port of the API server
    #[arg(long, value_name = "PORT", env = "CLUSTERD_HTTPS_PORT", default_value_t = 6443)]
    pub https_port: u16,
    /// Port of the kubelet API (metrics, logs, exec), published in the Node object; 0 disables the port
    #[arg(long, value_name = "PORT", default_value_t = KUBELET_PORT)]
    pub kubelet_port: u16,
    /// Additional host name or IP address for the serving certificate (comma-separated or repeated)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub tls_san: Vec<String>,
    /// Do not run pods on this host
    #[arg(long)]
    pub disable_agent: bool,
    /// Where to write the administrator's kubeconfig
    #[arg(long, value_name = "PATH", env = "CLUSTERD_WRITE_KUBECONFIG", default_value = KUBECONFIG)]
    pub write_kubeconfig: PathBuf,
    /// CIDR range for pod IPs: IPv4, IPv6, or both with the primary family first
    #[arg(long, value_name = "CIDR", default_value = "10.42.0.0/16")]
    pub cluster_cidr: DualStack<IpCidr>,
    /// CIDR range for Service IPs, with the same families as --cluster-cidr
    #[arg(long, value_name = "CIDR", default_value = "10.43.0.0/16")]
    pub service_cidr: DualStack<IpCidr>,
    /// Range of the node ports of Services; use the same on every master [default: that of the other
    /// masters, or 30000-32767]
    #[arg(long, value_name = "FIRST-LAST")]
    pub service_node_port_range: Option<PortRange>,
    /// IP address of the cluster DNS, within each Service CIDR [default: the CIDR's tenth address]
    #[arg(long, value_name = "IP", default_value = "10.43.0.10", hide_default_value = true)]
    pub cluster_dns: DualStack<IpAddr>,
    /// DNS domain of the cluster
    #[arg(long, value_name = "DOMAIN", default_value = "cluster.local")]
    pub cluster_domain: String,
    /// Address of the Docker daemon
    #[arg(
        long,
        value_name = "URL",
        env = "DOCKER_HOST",
        default_value = "unix:///var/run/docker.sock"
    )]
    pub docker_host: String,
    /// Service proxy implementation
    #[arg(long, value_enum, default_value = "nftables")]
    pub proxy_mode: ProxyMode,
    /// How pod traffic reaches other nodes
    #[arg(long, value_enum, default_value = "vxlan")]
    pub pod_network: PodNetworkBackend,
    /// With --pod-network wireguard, send pod traffic to each node's --node-external-ip, for nodes behind
    /// NAT [default: what the cluster has, at first false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub wireguard_external_ip: Option<bool>,
    /// Whether IPv6 traffic that leaves the cluster gets the node's address [default: what the cluster
    /// has, at first true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub flannel_ipv6_masq: Option<bool>,
    /// When to take snapshots: a cron expression in UTC, an interval such as 6h, or off [default: 12h]
    #[arg(long, value_name = "CRON|TIME")]
    pub snapshot_schedule: Option<SnapshotSchedule>,
    /// Number of automatic snapshots to keep
    #[arg(long, value_name = "N", default_value_t = 14)]
    pub snapshot_retention: usize,
    /// Snapshot location: a directory, or s3://BUCKET/PREFIX?endpoint=URL&region=NAME
    /// [default: snapshots in --data-dir]
    #[arg(long, value_name = "PLACE", env = "CLUSTERD_SNAPSHOT_DIR")]
    pub snapshot_dir: Option<String>,
    /// Encrypt automatic snapshots with the passphrase in this file
    #[arg(long, value_name = "FILE")]
    pub snapshot_passphrase_file: Option<PathBuf>,
    /// Serve the etcd v3 API on a separate keyspace at this address. Loopback (127.0.0.1:2379) uses plain
    /// HTTP; other addresses and https:// require the cluster's certificates [default: disabled]
    #[arg(long, value_name = "[SCHEME://]IP:PORT")]
    pub etcd_listen: Option<EtcdListen>,
    /// YAML configuration file whose keys are flag names
    #[arg(long, value_name = "FILE", env = "CLUSTERD_CONFIG")]
    pub config: Option<PathBuf>,
    /// Log format
    #[arg(long, value_enum, default_value = "text")]
    pub log_format: LogFormat,
    /// Increase log verbosity (-v debug, -vv trace)
    #[arg(short, action = clap::ArgAction::Count)]
    pub verbose: u8,
    #[command(flatten)]
    pub disable: DisableOptions,
    /// Total size of the automatic snapshots to keep; the newest is always kept [default: 1Gi, or no limit
    /// with --snapshot-schedule]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub snapshot_max_size: Option<u64>,
    #[command(flatten)]
    pub machine: MachineOptions,
    #[command(flatten)]
    pub kubelet: KubeletOptions,
    #[command(flatten)]
    pub network: NetworkOptions,
    #[command(flatten)]
    pub node_masks: NodeMaskOptions,
    #[command(flatten)]
    pub scheduler: SchedulerOptions,
    #[command(flatten)]
    pub controllers: ControllerOptions,
    #[command(flatten)]
    pub failover: FailoverOptions,
    #[command(flatten)]
    pub floating: FloatingOptions,
    #[command(flatten)]
    pub volume_backups: VolumeBackupOptions,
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
    pub admission: AdmissionOptions,
    #[command(flatten)]
    pub acme: AcmeOptions,
    #[command(flatten)]
    pub upgrade: crate::cluster::upgrades::release::UpgradeOptions,
}

impl ServerOptions {
    /// Returns the options of a server without flags, configuration file and environment variables.
    pub(crate) fn defaults() -> clap::error::Result<Self> {
        let command = Self::augment_args(clap::Command::new("server"));
        let command = command.mut_args(|flag| flag.env(None::<&str>));
        Self::from_arg_matches(&command.try_get_matches_from(["server"])?)
    }

    /// Returns `--node-name`, else the name in the data directory, else the host name in lower case.
    pub(crate) fn node_name(&self) -> Result<String, Error> {
        let name = self.node_name.clone().or_else(|| node_name::of_master(&self.data_dir));
        node_name_or_host_name(name.as_deref())
    }

    /// Returns the family of the first Service range.
    pub(crate) fn primary_family(&self) -> Family {
        self.service_cidr.primary().family()
    }

    /// Returns `--node-ip`, or the addresses that the routes suggest.
    pub(crate) fn node_ips(&self) -> DualStack<IpAddr> {
        self.chosen_ips.or(self.node_ip).unwrap_or_else(|| {
            let family = self.primary_family();
            DualStack::single(address::default_server_address(self.join.as_slice(), family))
        })
    }

    /// Returns the address at which other machines reach this server.
    pub(crate) fn advertised_ip(&self) -> IpAddr {
        let is_reachable = |ip: &IpAddr| !ip.is_unspecified() && !ip.is_loopback();
        let bound = Some(self.bind_address).filter(|ip| self.node_ip.is_none() && is_reachable(ip));

        self.advertise_address.or(bound).unwrap_or_else(|| {
            let own = self.node_ips();
            own.get(self.primary_family()).unwrap_or(own.primary())
        })
    }

    /// Returns the URL of the API for clients on this machine. Loopback survives network changes.
    pub(crate) fn local_url(&self) -> String {
        let bound = self.bind_address;
        let is_default = bound.is_unspecified() || (bound.is_ipv4() && bound.is_loopback());
        self.url_at(if is_default { Family::V4.loopback() } else { bound })
    }

    fn url_at(&self, ip: IpAddr) -> String {
        format!("https://{}", SocketAddr::new(ip, self.https_port))
    }

    /// Returns the URL at which other machines reach this server.
    pub(crate) fn advertised_url(&self) -> String {
        self.url_at(self.advertised_ip())
    }

    /// Returns the URL of the API at `--api-vip`.
    pub(crate) fn floating_url(&self) -> Option<String> {
        self.floating.api_vip.map(|ips| self.url_at(ips.primary()))
    }

    /// Returns the URL that other machines should join, for a command line.
    pub(crate) fn quoted_join_url(&self) -> String {
        shell_word(&self.floating_url().unwrap_or_else(|| self.advertised_url()))
    }

    /// Returns the ClusterIP of the `kubernetes` Service.
    pub(crate) fn service_ip(&self) -> IpAddr {
        let range = self.service_cidr.primary();
        range.nth(1).unwrap_or(range.base())
    }

    /// Whether the ranges come from other masters or from a snapshot, so that the flags may omit them.
    pub(super) fn inherits_settings(&self) -> bool {
        self.join.is_some() || self.data_dir.join(SETTINGS).exists()
    }

    /// Checks the constraints that the flag parser cannot, such as those between flags.
    pub(crate) fn validate(&self, warnings: &mut Vec<String>) -> Result<(), Error> {
        self.check_addresses_and_paths()?;
        // A master that joins takes its pod network from the cluster, and is checked then.
        if self.join.is_none() {
            self.check_external_ips()?;
        }

        self.proxy_mode.validate(&self.network)?;
        ranges::check_node_masks(self, warnings)?;
        self.kubelet.validate().map_err(Error::Value)?;
        warnings.extend(self.kubelet.eviction.warning());
        checks::ingress_ports(&self.ingress, self.kubelet_port)?;
        self.acme.load().map_err(|error| Error::Value(error.to_string()))?;
        self.scheduler.load().map_err(|error| Error::Value(error.to_string()))?;
        self.oidc.load(&self.cluster_domain)?;
        self.admission.load()?;
        let rules = self.cluster_monitoring.rules.validate();
        rules.map_err(|error| Error::Value(format!("{error:#}")))?;
        self.machine.validate(!self.disable_agent)?;
        self.volume_backups.validate(&self.data_dir)?;

        if let Some(location) = &self.snapshot_dir {
            Storage::parse(location)
                .map_err(|error| Error::Value(format!("--snapshot-dir: {error:#}")))?;
        }
        if self.given_snapshot_schedule().is_some() {
            read_passphrase_file(self.snapshot_passphrase_file.as_deref())
                .map_err(|error| Error::Value(format!("--snapshot-passphrase-file: {error:#}")))?;
        }

        let is_new = !self.data_dir.join(CLUSTER).exists();
        if is_new && self.token_file.is_some() && self.join.is_none() {
            warnings
                .push("the join token is not used: without --join, this is a new cluster".into());
        }
        Ok(())
    }

    /// Checks the server's addresses, paths and name, and when it takes snapshots. It opens no file.
    pub(super) fn check_addresses_and_paths(&self) -> Result<(), Error> {
        ranges::check(self)?;
        checks::cluster_domain(&self.cluster_domain)?;
        checks::server_endpoints(self)?;
        floating::check(self)?;
        checks::data_dir(&self.data_dir)?;
        self.join.as_deref().map_or(Ok(()), checks::master_url)?;
        if !self.disable_agent {
            checks::docker_host(&self.docker_host)?;
        }

        if self.write_kubeconfig.is_dir() {
            let path = self.write_kubeconfig.display();
            return refuse(format!("--write-kubeconfig {path} is a directory: name a file in it"));
        }

        let location = self.snapshot_dir.as_deref().unwrap_or_default();
        if location.contains("://") && !location.starts_with("s3:") {
            return refuse("--snapshot-dir: must be a directory or s3://BUCKET/PREFIX");
        }
        self.given_snapshot_schedule().map(parse_schedule).transpose()?;
        if self.snapshot_retention == 0 {
            return refuse("--snapshot-retention 0 would delete each snapshot at once");
        }

        checks::node_name(&self.node_name()?, self.node_name.is_some())
    }

    /// Refuses to send unauthenticated pod traffic across the internet.
    pub(crate) fn check_external_ips(&self) -> Result<(), Error> {
        let is_encrypted = self.pod_network == PodNetworkBackend::Wireguard;
        if self.wireguard_external_ip == Some(true) && !is_encrypted {
            return refuse("--wireguard-external-ip needs --pod-network wireguard");
        }
        Ok(())
    }
}
