//! Merges flags, environment variables and the configuration file into one validated configuration.
//!
//! `--https-port 6443`, `https-port: 6443` in the file and `CLUSTERD_HTTPS_PORT` share one parser, so
//! they have the same meaning and the same errors. The precedence is flag, environment, file, default.
//! Secrets come from files, standard input or the environment, never from arguments, which are visible to
//! every process on the machine.

pub(crate) mod address;
mod agent;
mod checks;
mod etcd;
mod file;
mod flags;
mod k3s;
mod machine;
pub(crate) mod merge;
mod paths;

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use clap::{Args, FromArgMatches, ValueEnum};

use crate::net::PodNetworkMode;
use crate::net::options::{IpvsScheduler, NetworkOptions};
use crate::object::schedule::Schedule;
use crate::stdx::cidr::Cidr;

pub use agent::Agent;
pub use etcd::EtcdListen;
pub(crate) use file::{files, read_entries, read_entries_with_text};
pub(crate) use flags::{Flags, cluster_domain};
pub(crate) use machine::MachineOptions;
pub use paths::LocalPaths;
pub(crate) use paths::admin_kubeconfig_path;

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::{LocalPaths as Places, default_config_file as usual_file};

/// The default configuration file.
pub const FILE: &str = "/etc/clusterd/config.yaml";
/// The default data directory.
pub const DATA_DIR: &str = "/var/lib/clusterd";
/// The default path of the administrator's kubeconfig.
pub const KUBECONFIG: &str = crate::client::kubeconfig::ADMIN_PATH;
/// The default port of the kubelet API.
pub const KUBELET_PORT: u16 = 10_250;
/// The default address of the cluster DNS, if the Service range contains it.
pub(crate) const DEFAULT_CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The implementation of the Service proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ProxyMode {
    /// nftables verdict and NAT maps.
    #[default]
    Nftables,
    /// The kernel's IP Virtual Server, with a choice of schedulers.
    Ipvs,
}

impl ProxyMode {
    /// Returns the scheduler if this is the IPVS mode.
    pub(crate) fn ipvs_scheduler(self, options: &NetworkOptions) -> Option<IpvsScheduler> {
        (self == Self::Ipvs).then(|| options.ipvs_scheduler.unwrap_or_default())
    }

    /// Fails if a flag is set that this mode does not use.
    pub(crate) fn validate(self, options: &NetworkOptions) -> Result<(), Error> {
        match self == Self::Ipvs || options.ipvs_scheduler.is_none() {
            true => Ok(()),
            false => Err(Error::Value("--ipvs-scheduler needs --proxy-mode ipvs".to_owned())),
        }
    }
}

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
    /// IP address at which other machines reach this server [default: the node's IP address]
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
    /// Do not run pods on this machine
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

/// An invalid configuration; the process exits with code 64.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration file cannot be read.
    #[error("cannot read the configuration file {path}")]
    Read {
        /// The path of the configuration file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: std::io::Error,
    },
    /// The configuration file has invalid syntax, an unknown key or an unsupported value.
    #[error("configuration file {path}: {what}")]
    File {
        /// The path of the configuration file.
        path: PathBuf,
        /// A description of the problem.
        what: String,
    },
    /// A setting is invalid or conflicts with another setting.
    #[error("{0}")]
    Value(String),
}

impl Server {
    /// Returns the configuration with no flags set: defaults and environment variables only.
    pub fn defaults() -> clap::error::Result<Self> {
        let command = Self::augment_args(clap::Command::new("server"));
        Self::from_arg_matches(&command.try_get_matches_from(["server"])?)
    }

    #[doc(hidden)]
    pub fn usual() -> clap::error::Result<Self> {
        Self::defaults()
    }

    #[doc(hidden)]
    pub fn snapshot_times(&self) -> Result<Option<Schedule>, Error> {
        self.parsed_snapshot_schedule()
    }

    /// Checks the constraints that the flag parser cannot, such as those between flags.
    pub fn validate(&self) -> Result<(), Error> {
        let invalid = |what: String| Err(Error::Value(what));
        checks::cluster_network(self).map_err(Error::Value)?;
        checks::server_endpoints(self).map_err(Error::Value)?;
        checks::data_dir(&self.data_dir).map_err(Error::Value)?;
        self.join.as_deref().map_or(Ok(()), checks::master_url).map_err(Error::Value)?;
        if !self.disable_agent {
            checks::docker_host(&self.docker_host).map_err(Error::Value)?;
        }
        if self.write_kubeconfig.is_dir() {
            let path = self.write_kubeconfig.display();
            return invalid(format!("--write-kubeconfig {path} is a directory: name a file in it"));
        }
        let is_unknown_url = |place: &&String| place.contains("://") && !place.starts_with("s3:");
        if self.snapshot_dir.as_ref().filter(is_unknown_url).is_some() {
            return invalid("--snapshot-dir: must be a directory or s3://BUCKET/PREFIX".to_owned());
        }
        self.parsed_snapshot_schedule()?;
        if self.snapshot_retention == 0 {
            return invalid("--snapshot-retention 0 would delete each snapshot at once".to_owned());
        }
        checks::node_name(&self.node_name()?, self.node_name.is_some()).map_err(Error::Value)
    }

    /// Parses `--snapshot-schedule`. Returns `None` if it is not set.
    pub fn parsed_snapshot_schedule(&self) -> Result<Option<Schedule>, Error> {
        let Some(text) = &self.snapshot_schedule else { return Ok(None) };
        let is_interval = !text.starts_with('@') && !text.contains(' ');
        let cron = if is_interval { format!("@every {text}") } else { text.clone() };
        let invalid =
            |problem: String| Error::Value(format!("--snapshot-schedule {text:?}: {problem}"));
        Schedule::parse(&cron).map(Some).map_err(invalid)
    }

    /// Returns `--node-name`, or the host name in lower case.
    pub fn node_name(&self) -> Result<String, Error> {
        if let Some(name) = &self.node_name {
            return Ok(name.clone());
        }
        host_name()
    }

    /// Returns the ClusterIP of the `kubernetes` Service, the first address of the Service CIDR.
    pub fn service_ip(&self) -> Ipv4Addr {
        self.service_cidr.nth(1).unwrap_or(self.service_cidr.base())
    }

    /// Returns `--node-ip`. Falls back to the source address of the route to `--join`, then to that of
    /// the default route, then to loopback.
    pub fn node_ip(&self) -> IpAddr {
        self.node_ip
            .or_else(|| address::toward_masters(self.join.as_slice()))
            .or_else(address::on_default_route)
            .unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
    }
}

/// Returns the host name in lower case.
fn host_name() -> Result<String, Error> {
    let name = rustix::system::uname().nodename().to_string_lossy().to_lowercase();
    if name.is_empty() {
        return Err(Error::Value("this host has no name: use --node-name".to_owned()));
    }
    Ok(name)
}

/// Expands `~` in the path of a configuration file, and makes it absolute.
pub(crate) fn absolute_path(path: &str) -> Result<PathBuf, Error> {
    flags::absolute(path).map(PathBuf::from).map_err(Error::Value)
}

/// Returns the configuration file to read without `--config`: `$CLUSTERD_CONFIG`, or [`FILE`] if it
/// exists.
pub fn default_config_file() -> Option<PathBuf> {
    let named = std::env::var_os("CLUSTERD_CONFIG").filter(|it| !it.is_empty()).map(PathBuf::from);
    named.or_else(|| Some(PathBuf::from(FILE)).filter(|path| path.exists()))
}

fn yaml_deserializer(text: &str) -> serde_yaml::Deserializer<'_> {
    serde_yaml::Deserializer::from_str(text)
}

/// Converts a configuration file into arguments, to be inserted before those of the command line.
///
/// `allowed` lists the command's long flags. Any other key is an error that names the key.
pub fn file_arguments(path: &Path, allowed: &[String]) -> Result<Vec<String>, Error> {
    let problem = |what: String| Error::File { path: path.to_owned(), what };
    let mut arguments = Vec::new();
    let mut entries = read_entries(path, true)?;
    entries.sort_by(|left, right| left.key.cmp(&right.key));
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
