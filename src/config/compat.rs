//! Released items that clusterd itself no longer uses, as adapters to their successors.
//!
//! [`Server`] and [`Agent`] cannot gain fields. A new flag belongs in `ServerOptions` or `AgentOptions`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use clap::{Args, FromArgMatches};
use k8s_openapi::api::core::v1::Taint;

use super::agent::{parse_labels, parse_taints};
use super::snapshots::parse_schedule;
use super::{
    DATA_DIR, DEFAULT_CLUSTER_DNS, Error, EtcdListen, KUBECONFIG, KUBELET_PORT, LogFormat,
    ProxyMode, ServerOptions, SnapshotSchedule, address, checks, file, node_name_or_host_name,
    read_entries,
};
use crate::net::PodNetworkMode;
use crate::object::schedule::Schedule;
use crate::stdx::net::cidr::Cidr;
use crate::stdx::net::ip::{DualStack, Family};

pub use super::{LocalPaths as Places, default_config_file as usual_file};

/// The configuration of `clusterd server`. Every flag is also a key of the configuration file.
#[derive(Args, Clone, Debug)]
pub struct Server {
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
    /// Name of this node [default: the host name]
    #[arg(long, value_name = "NAME", env = "CLUSTERD_NODE_NAME")]
    pub node_name: Option<String>,
    /// IP address of this node [default: the source address of the default route]
    #[arg(long, value_name = "IP", env = "CLUSTERD_NODE_IP")]
    pub node_ip: Option<IpAddr>,
    /// Address to listen on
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
    /// CIDR range for pod IPs
    #[arg(long, value_name = "CIDR", default_value = "10.42.0.0/16")]
    pub cluster_cidr: Cidr,
    /// CIDR range for Service IPs
    #[arg(long, value_name = "CIDR", default_value = "10.43.0.0/16")]
    pub service_cidr: Cidr,
    /// IP address of the cluster DNS, within the Service CIDR [default: the CIDR's tenth address]
    #[arg(long, value_name = "IP", default_value_t = DEFAULT_CLUSTER_DNS, hide_default_value = true)]
    pub cluster_dns: Ipv4Addr,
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
    /// Pod network backend: a VXLAN overlay, or direct routes if all nodes share one link
    #[arg(long, value_enum, default_value = "vxlan")]
    pub pod_network: PodNetworkMode,
    /// When to take snapshots: a cron expression in UTC, an interval such as 6h, or off [default: 12h]
    #[arg(long, value_name = "CRON|TIME")]
    pub snapshot_schedule: Option<String>,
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
}

impl Server {
    /// Returns the configuration with no flags set: defaults and environment variables only.
    pub fn defaults() -> clap::error::Result<Self> {
        let command = Self::augment_args(clap::Command::new("server"));
        Self::from_arg_matches(&command.try_get_matches_from(["server"])?)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `defaults`")]
    pub fn usual() -> clap::error::Result<Self> {
        Self::defaults()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `parsed_snapshot_schedule`")]
    pub fn snapshot_times(&self) -> Result<Option<Schedule>, Error> {
        self.parsed_snapshot_schedule()
    }

    /// Checks the constraints that the flag parser cannot, such as those between flags.
    pub fn validate(&self) -> Result<(), Error> {
        self.clone().into_options()?.check_addresses_and_paths()
    }

    /// Parses `--snapshot-schedule`. Returns `None` if it is not set.
    pub fn parsed_snapshot_schedule(&self) -> Result<Option<Schedule>, Error> {
        self.snapshot_schedule.as_deref().map(parse_schedule).transpose()
    }

    /// Returns `--node-name`, or the host name in lower case.
    pub fn node_name(&self) -> Result<String, Error> {
        node_name_or_host_name(self.node_name.as_deref())
    }

    /// Returns the ClusterIP of the `kubernetes` Service, the first address of the Service CIDR.
    pub fn service_ip(&self) -> Ipv4Addr {
        self.service_cidr.nth(1).unwrap_or(self.service_cidr.base())
    }

    /// Returns `--node-ip`. Falls back to the source address of the route to `--join`, then to that of
    /// the default route, then to loopback.
    pub fn node_ip(&self) -> IpAddr {
        self.node_ip
            .unwrap_or_else(|| address::default_server_address(self.join.as_slice(), Family::V4))
    }

    fn into_options(self) -> Result<ServerOptions, Error> {
        let defaults =
            ServerOptions::defaults().map_err(|error| Error::Value(error.to_string()))?;

        Ok(ServerOptions {
            join: self.join,
            token_file: self.token_file,
            data_dir: self.data_dir,
            node_name: self.node_name,
            node_ip: self.node_ip.map(DualStack::single),
            bind_address: self.bind_address,
            advertise_address: self.advertise_address,
            https_port: self.https_port,
            kubelet_port: self.kubelet_port,
            tls_san: self.tls_san,
            disable_agent: self.disable_agent,
            write_kubeconfig: self.write_kubeconfig,
            cluster_cidr: DualStack::single(self.cluster_cidr.into()),
            service_cidr: DualStack::single(self.service_cidr.into()),
            cluster_dns: DualStack::single(self.cluster_dns.into()),
            cluster_domain: self.cluster_domain,
            docker_host: self.docker_host,
            proxy_mode: self.proxy_mode,
            snapshot_retention: self.snapshot_retention,
            snapshot_dir: self.snapshot_dir,
            snapshot_passphrase_file: self.snapshot_passphrase_file,
            etcd_listen: self.etcd_listen,
            config: self.config,
            log_format: self.log_format,
            verbose: self.verbose,
            pod_network: self.pod_network.backend(),
            snapshot_schedule: self.snapshot_schedule.map(SnapshotSchedule::At),
            ..defaults
        })
    }
}

/// The configuration of `clusterd agent`. Every flag is also a key of the configuration file.
#[derive(Args, Clone, Debug)]
pub struct Agent {
    /// URL of a master, such as https://10.0.0.1:6443 (comma-separated or repeated). One is enough: the
    /// others are discovered
    #[arg(long, value_name = "URL", env = "CLUSTERD_JOIN", value_delimiter = ',', required = true)]
    pub join: Vec<String>,
    /// File with the join token, or - for standard input; alternatively set $CLUSTERD_TOKEN. Required
    /// only once: afterwards the agent uses its client certificate
    #[arg(long, value_name = "FILE", env = "CLUSTERD_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// Data directory for certificates and pod volumes
    #[arg(long, value_name = "DIR", env = "CLUSTERD_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// Name of this node [default: the host name]
    #[arg(long, value_name = "NAME", env = "CLUSTERD_NODE_NAME")]
    pub node_name: Option<String>,
    /// IP address of this node [default: the source address of the route to the master]
    #[arg(long, value_name = "IP", env = "CLUSTERD_NODE_IP")]
    pub node_ip: Option<IpAddr>,
    /// Label for this node (comma-separated or repeated)
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    pub node_label: Vec<String>,
    /// Taint to register this node with (comma-separated or repeated)
    #[arg(long, value_name = "KEY=VALUE:EFFECT", value_delimiter = ',')]
    pub node_taint: Vec<String>,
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
    /// YAML configuration file whose keys are flag names
    #[arg(long, value_name = "FILE", env = "CLUSTERD_CONFIG")]
    pub config: Option<PathBuf>,
    /// Log format
    #[arg(long, value_enum, default_value = "text")]
    pub log_format: LogFormat,
    /// Increase log verbosity (-v debug, -vv trace)
    #[arg(short, action = clap::ArgAction::Count)]
    pub verbose: u8,
}

impl Agent {
    /// Checks the constraints on the agent's flags that the flag parser cannot enforce.
    pub fn validate(&self) -> Result<(), Error> {
        checks::unicast_address("--node-ip", self.node_ip)?;
        self.join.iter().try_for_each(|url| checks::master_url(url))?;
        checks::node_name(&self.node_name()?, self.node_name.is_some())?;
        checks::docker_host(&self.docker_host)?;
        checks::data_dir(&self.data_dir)?;
        self.labels()?;
        self.taints()?;
        Ok(())
    }

    /// Returns `--node-name`, or the host name in lower case.
    pub fn node_name(&self) -> Result<String, Error> {
        node_name_or_host_name(self.node_name.as_deref())
    }

    /// Returns `--node-ip`, or the source address of the route to a master, or loopback.
    pub fn node_ip(&self) -> IpAddr {
        let route_to_master = || address::toward_masters(&self.join, Family::V4);
        self.node_ip.or_else(route_to_master).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
    }

    /// Parses and validates `--node-label`.
    pub fn labels(&self) -> Result<BTreeMap<String, String>, Error> {
        parse_labels(&self.node_label)
    }

    /// Parses and validates `--node-taint`.
    pub fn taints(&self) -> Result<Vec<Taint>, Error> {
        parse_taints(&self.node_taint)
    }
}

/// Converts a configuration file into arguments, to be inserted before those of the command line.
///
/// `allowed` lists the command's long flags. Any other key is an error that names the key.
pub fn file_arguments(path: &Path, allowed: &[String]) -> Result<Vec<String>, Error> {
    let problem = |what: String| Error::File { path: path.to_owned(), what };
    let mut entries = read_entries(path, true)?;
    entries.sort_by(|left, right| left.key.cmp(&right.key));

    let mut arguments = Vec::new();
    for file::Entry { key, items, form, .. } in entries {
        match form {
            _ if !allowed.contains(&key) => return Err(problem(format!("unknown key {key:?}"))),
            file::Form::Boolean if items == ["true"] => arguments.push(format!("--{key}")),
            file::Form::Boolean => {}
            file::Form::Scalars => arguments.extend(items.iter().map(|it| format!("--{key}={it}"))),
            _ => return Err(problem(format!("{key}: must be a string, a number or a list"))),
        }
    }
    Ok(arguments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        server: Server,
    }

    fn parse(arguments: &[&str]) -> Server {
        let all = ["clusterd", "--node-name", "n"].iter().chain(arguments);
        TestCli::try_parse_from(all).map_err(|error| error.to_string()).unwrap().server
    }

    #[test]
    fn invalid_and_conflicting_values_are_rejected() {
        assert!(parse(&[]).validate().is_ok());
        for valid in ["6h", "@daily", "0 3 * * *"] {
            let server = parse(&["--snapshot-schedule", valid]);
            assert!(
                server.validate().is_ok() && server.parsed_snapshot_schedule().unwrap().is_some()
            );
        }
        for invalid in [
            &["--cluster-dns", "10.44.0.10"][..],
            &["--cluster-cidr", "10.43.0.0/16"],
            &["--snapshot-schedule", "often"],
            &["--snapshot-retention", "0"],
            &["--node-name", "Not_A_Name"],
        ] {
            assert!(
                TestCli::try_parse_from(["clusterd"].iter().chain(invalid))
                    .unwrap()
                    .server
                    .validate()
                    .is_err(),
                "{invalid:?}"
            );
        }
    }

    #[test]
    fn a_file_is_read_as_flags_and_unknown_keys_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        let text = "https-port: 7443\ntls-san: [a, b]\ndisable-agent: true\n";
        std::fs::write(&path, text).unwrap();
        let allowed = ["https-port", "tls-san", "disable-agent"].map(str::to_owned);
        let arguments = file_arguments(&path, &allowed).unwrap();
        assert_eq!(
            arguments,
            ["--disable-agent", "--https-port=7443", "--tls-san=a", "--tls-san=b"]
        );
        std::fs::write(&path, "htps-port: 1\n").unwrap();
        let error = file_arguments(&path, &allowed).unwrap_err();
        assert!(error.to_string().contains("unknown key \"htps-port\""));
    }
}
