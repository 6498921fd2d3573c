//! Flags, file and environment become one validated configuration.
//!
//! Why one place: `--https-port 6443`, `https-port: 6443` in the file and `CLUSTERD_HTTPS_PORT` must
//! mean the same and be refused in the same words. A flag beats the environment, which beats the
//! file, which beats the default. Secrets come from files, standard input or the environment, never
//! from an argument: arguments are visible to every process of the machine.

mod agent;
mod etcd;
mod paths;

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};

use clap::{Args, FromArgMatches, ValueEnum};
use serde_json::{Map, Value};

use crate::net::PodNetworkMode;
use crate::object::schedule::Schedule;
use crate::stdx::cidr::Cidr;

pub use agent::Agent;
pub use etcd::EtcdListen;
pub use paths::Places;

/// Where the configuration file lies unless `--config` says otherwise.
pub const FILE: &str = "/etc/clusterd/config.yaml";
/// Where data lies unless `--data-dir` says otherwise.
pub const DATA_DIR: &str = "/var/lib/clusterd";
/// Where the administrator's kubeconfig is written.
pub const KUBECONFIG: &str = crate::client::kubeconfig::ADMIN_PATH;
/// The kubelet's port.
pub const KUBELET_PORT: u16 = 10_250;

/// How log lines look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// For programs.
    Json,
}

/// How Services reach their endpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ProxyMode {
    /// Verdict and NAT maps of nftables.
    #[default]
    Nftables,
    /// The kernel's virtual server; not built yet.
    Ipvs,
}

/// What `clusterd server` is started with. Every flag is also a key of the configuration file.
#[derive(Args, Clone, Debug)]
pub struct Server {
    /// Become another master of the cluster that answers here, as in https://10.0.0.1:6443. Needed
    /// once; later it helps to find the other masters when they have all moved
    #[arg(long, value_name = "URL", env = "CLUSTERD_JOIN")]
    pub join: Option<String>,
    /// File that holds a token for masters, - for standard input; or set $CLUSTERD_TOKEN
    #[arg(long, value_name = "FILE", env = "CLUSTERD_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// Directory of all data: store, certificates, pod volumes
    #[arg(long, value_name = "DIR", env = "CLUSTERD_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// Name of this node [default: the host's name]
    #[arg(long, value_name = "NAME", env = "CLUSTERD_NODE_NAME")]
    pub node_name: Option<String>,
    /// Address of this node [default: the address that the default route uses]
    #[arg(long, value_name = "IP", env = "CLUSTERD_NODE_IP")]
    pub node_ip: Option<IpAddr>,
    /// Address to listen on
    #[arg(long, value_name = "IP", env = "CLUSTERD_BIND_ADDRESS", default_value = "0.0.0.0")]
    pub bind_address: IpAddr,
    /// Address that others reach this server at [default: the node's]
    #[arg(long, value_name = "IP", env = "CLUSTERD_ADVERTISE_ADDRESS")]
    pub advertise_address: Option<IpAddr>,
    /// Port of the API
    #[arg(long, value_name = "PORT", env = "CLUSTERD_HTTPS_PORT", default_value_t = 6443)]
    pub https_port: u16,
    /// Port of the node's own server (metrics, logs, exec), as the Node object names it
    #[arg(long, value_name = "PORT", default_value_t = KUBELET_PORT)]
    pub kubelet_port: u16,
    /// Another name or address to put into the server's certificate (may be repeated)
    #[arg(long, value_name = "NAME")]
    pub tls_san: Vec<String>,
    /// Run no pods on this machine
    #[arg(long)]
    pub disable_agent: bool,
    /// Where to write the administrator's kubeconfig
    #[arg(long, value_name = "PATH", env = "CLUSTERD_WRITE_KUBECONFIG", default_value = KUBECONFIG)]
    pub write_kubeconfig: PathBuf,
    /// Range that pod addresses are taken from
    #[arg(long, value_name = "CIDR", default_value = "10.42.0.0/16")]
    pub cluster_cidr: Cidr,
    /// Range that Service addresses are taken from
    #[arg(long, value_name = "CIDR", default_value = "10.43.0.0/16")]
    pub service_cidr: Cidr,
    /// Address of the cluster's DNS, inside the Service range
    #[arg(long, value_name = "IP", default_value = "10.43.0.10")]
    pub cluster_dns: Ipv4Addr,
    /// Domain of the cluster's names
    #[arg(long, value_name = "DOMAIN", default_value = "cluster.local")]
    pub cluster_domain: String,
    /// The container engine
    #[arg(
        long,
        value_name = "URL",
        env = "DOCKER_HOST",
        default_value = "unix:///var/run/docker.sock"
    )]
    pub docker_host: String,
    /// How Services reach their endpoints
    #[arg(long, value_enum, default_value = "nftables")]
    pub proxy_mode: ProxyMode,
    /// How packets go between nodes: in a tunnel, or straight where all are on one link
    #[arg(long, value_enum, default_value = "vxlan")]
    pub pod_network: PodNetworkMode,
    /// Take snapshots by itself: a cron expression in UTC, or the time between two, as in 6h
    #[arg(long, value_name = "CRON|TIME")]
    pub snapshot_schedule: Option<String>,
    /// How many of them are kept
    #[arg(long, value_name = "N", default_value_t = 14)]
    pub snapshot_retention: usize,
    /// Where they are kept: a directory, or s3://BUCKET/PREFIX?endpoint=URL&region=NAME
    /// [default: snapshots in --data-dir]
    #[arg(long, value_name = "PLACE", env = "CLUSTERD_SNAPSHOT_DIR")]
    pub snapshot_dir: Option<String>,
    /// File with a passphrase, without which they cannot be read
    #[arg(long, value_name = "FILE")]
    pub snapshot_passphrase_file: Option<PathBuf>,
    /// Also speak etcd's v3 API here, on keys of its own: plain on loopback (127.0.0.1:2379), with
    /// the cluster's certificates elsewhere or with https:// before it [default: not at all]
    #[arg(long, value_name = "[SCHEME://]IP:PORT")]
    pub etcd_listen: Option<EtcdListen>,
    /// Configuration file: every flag by its name
    #[arg(long, value_name = "FILE", env = "CLUSTERD_CONFIG")]
    pub config: Option<PathBuf>,
    /// How log lines look
    #[arg(long, value_enum, default_value = "text")]
    pub log_format: LogFormat,
    /// Log more (twice: much more)
    #[arg(short, action = clap::ArgAction::Count)]
    pub verbose: u8,
}

/// A configuration that cannot be used; the process ends with code 64.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the configuration file {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// The file is not what it should be.
    #[error("configuration file {path}: {what}")]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong, and where.
        what: String,
    },
    /// A value does not go with another.
    #[error("{0}")]
    Value(String),
}

impl Server {
    /// What the flags say when nobody sets them.
    pub fn usual() -> clap::error::Result<Self> {
        let command = Self::augment_args(clap::Command::new("server"));
        Self::from_arg_matches(&command.try_get_matches_from(["server"])?)
    }

    /// Checks what no single flag can: that the values go together.
    pub fn validate(&self) -> Result<(), Error> {
        let wrong = |what: String| Err(Error::Value(what));
        if self.proxy_mode == ProxyMode::Ipvs {
            return wrong("--proxy-mode ipvs: not built yet; use --proxy-mode nftables".to_owned());
        }
        if !self.service_cidr.contains(self.cluster_dns) {
            return wrong(format!(
                "--cluster-dns {} lies outside --service-cidr {}",
                self.cluster_dns, self.service_cidr
            ));
        }
        let (pods, services) = (self.cluster_cidr, self.service_cidr);
        if pods.overlaps(services) {
            return wrong(format!("--cluster-cidr {pods} and --service-cidr {services} overlap"));
        }
        if !(8..=24).contains(&pods.length()) {
            return wrong(format!(
                "--cluster-cidr {pods}: must be between /8 and /24, each node takes a /24 of it"
            ));
        }
        if !(8..=28).contains(&services.length()) {
            return wrong(format!("--service-cidr {services} must be between /8 and /28"));
        }
        if self.bind_address.is_ipv6() || self.node_ip.is_some_and(|ip| ip.is_ipv6()) {
            return wrong("IPv6 addresses are not supported yet".to_owned());
        }
        if let Some(url) = self.join.as_ref().filter(|url| !is_master_url(url)) {
            return wrong(format!("--join {url:?}: must look like https://HOST:6443"));
        }
        self.snapshot_times()?;
        if self.snapshot_retention == 0 {
            return wrong("--snapshot-retention 0 would delete each snapshot at once".to_owned());
        }
        let name = self.node_name()?;
        if let Some(fault) = crate::api::kind::dns_subdomain_fault(&name) {
            return wrong(format!("--node-name {name:?}: {fault}"));
        }
        Ok(())
    }

    /// When to take snapshots, if at all.
    pub fn snapshot_times(&self) -> Result<Option<Schedule>, Error> {
        let Some(text) = &self.snapshot_schedule else { return Ok(None) };
        let is_time = !text.starts_with('@') && !text.contains(' ');
        let cron = if is_time { format!("@every {text}") } else { text.clone() };
        let wrong = |fault: String| Error::Value(format!("--snapshot-schedule {text:?}: {fault}"));
        Schedule::parse(&cron).map(Some).map_err(wrong)
    }

    /// The node's name: as given, or the host's in lower case.
    pub fn node_name(&self) -> Result<String, Error> {
        if let Some(name) = &self.node_name {
            return Ok(name.clone());
        }
        host_name()
    }

    /// The address of the Service `kubernetes`, the first of the range.
    pub fn service_ip(&self) -> Ipv4Addr {
        self.service_cidr.nth(1).unwrap_or(self.service_cidr.base())
    }

    /// The node's address: as given, or the one that packets to the master to join carry, or the one
    /// that the default route uses, or loopback.
    pub fn node_ip(&self) -> IpAddr {
        let towards = || {
            let master = self.join.as_ref()?.parse::<http::Uri>().ok()?;
            routed_address((master.host()?, master.port_u16().unwrap_or(443)))
        };
        let outside = || routed_address(("192.0.2.1", 9));
        self.node_ip.or_else(towards).or_else(outside).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
    }
}

/// Whether it says where a master answers.
fn is_master_url(url: &str) -> bool {
    url.parse::<http::Uri>().is_ok_and(|uri| uri.scheme_str() == Some("https"))
}

/// The host's name in lower case.
fn host_name() -> Result<String, Error> {
    let name = rustix::system::uname().nodename().to_string_lossy().to_lowercase();
    if name.is_empty() {
        return Err(Error::Value("this host has no name: use --node-name".to_owned()));
    }
    Ok(name)
}

/// The address that packets to `to` would carry. Connecting a UDP socket sends nothing.
fn routed_address(to: (&str, u16)) -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect(to).ok()?;
    let ip = socket.local_addr().ok()?.ip();
    (!ip.is_unspecified()).then_some(ip)
}

/// The configuration file that is read where no argument names one.
pub fn usual_file() -> Option<PathBuf> {
    let named = std::env::var_os("CLUSTERD_CONFIG").map(PathBuf::from);
    named.or_else(|| Some(PathBuf::from(FILE)).filter(|path| path.exists()))
}

/// What a configuration file says, by the names of the flags.
fn read_file(path: &Path) -> Result<Map<String, Value>, Error> {
    let text = std::fs::File::open(path)
        .and_then(crate::stdx::text::read)
        .map_err(|source| Error::Read { path: path.to_owned(), source })?;
    let fault = |what: String| Error::File { path: path.to_owned(), what };
    let parsed: Value =
        serde_yaml::from_str(&text).map_err(|error| fault(format!("no valid YAML: {error}")))?;
    match parsed {
        Value::Null => Ok(Map::new()),
        Value::Object(map) => Ok(map),
        _ => Err(fault("must be a map of flag names to values".to_owned())),
    }
}

/// The arguments that a configuration file stands for, to be put before those of the command line.
///
/// `allowed` are the long names of the command's flags: an unknown key is refused with its name.
pub fn file_arguments(path: &Path, allowed: &[String]) -> Result<Vec<String>, Error> {
    let fault = |what: String| Error::File { path: path.to_owned(), what };
    let mut arguments = Vec::new();
    for (key, value) in read_file(path)? {
        if !allowed.contains(&key) {
            return Err(fault(format!("unknown key {key:?}")));
        }
        let values = match value {
            Value::Array(items) => items,
            other => vec![other],
        };
        for value in values {
            match value {
                Value::Bool(true) => arguments.push(format!("--{key}")),
                Value::Bool(false) | Value::Null => {}
                Value::String(text) => arguments.push(format!("--{key}={text}")),
                Value::Number(number) => arguments.push(format!("--{key}={number}")),
                _ => return Err(fault(format!("{key}: must be a text, a number or a list"))),
            }
        }
    }
    Ok(arguments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        server: Server,
    }

    fn parse(arguments: &[&str]) -> Server {
        let all = ["clusterd", "--node-name", "n"].iter().chain(arguments);
        Line::try_parse_from(all).map_err(|error| error.to_string()).unwrap().server
    }

    #[test]
    fn values_must_go_together() {
        assert!(parse(&[]).validate().is_ok());
        for right in ["6h", "@daily", "0 3 * * *"] {
            let server = parse(&["--snapshot-schedule", right]);
            assert!(server.validate().is_ok() && server.snapshot_times().unwrap().is_some());
        }
        for wrong in [
            &["--cluster-dns", "10.44.0.10"][..],
            &["--cluster-cidr", "10.43.0.0/16"],
            &["--proxy-mode", "ipvs"],
            &["--snapshot-schedule", "often"],
            &["--snapshot-retention", "0"],
            &["--node-name", "Not_A_Name"],
        ] {
            assert!(
                Line::try_parse_from(["clusterd"].iter().chain(wrong))
                    .unwrap()
                    .server
                    .validate()
                    .is_err(),
                "{wrong:?}"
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
