//! The flags of a node's network.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::stdx::encoding::duration;

/// The network flags that servers and agents share.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct NetworkOptions {
    /// How --proxy-mode ipvs selects the endpoint of a new connection [default: rr]
    #[arg(long, value_name = "NAME", value_enum)]
    pub(crate) ipvs_scheduler: Option<IpvsScheduler>,
    /// Program that asks a provider to route a floating address to this host. It gets the address
    /// and the node's name as arguments. Set it on every host
    #[arg(long, value_name = "PROGRAM", value_parser = parse_program)]
    pub(crate) floating_address_hook: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) cni: CniOptions,
    #[command(flatten)]
    pub(crate) conntrack: ConntrackOptions,
}

/// Protects against a mistyped size, whose hash table the kernel would allocate at once.
const CONNTRACK_ENTRIES_MAX: i64 = 1 << 26;

/// The flags of the kernel's connection tracking table, under kube-proxy's names.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq)]
pub struct ConntrackOptions {
    /// Raise the host's limit of tracked connections to this number for each CPU core. 0 leaves the
    /// limit alone [default: 32768]
    #[arg(long, value_name = "NUMBER")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=CONNTRACK_ENTRIES_MAX))]
    pub(crate) conntrack_max_per_core: Option<u32>,
    /// Raise the host's limit of tracked connections to at least this number [default: 131072]
    #[arg(long, value_name = "NUMBER")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=CONNTRACK_ENTRIES_MAX))]
    pub(crate) conntrack_min: Option<u32>,
    /// Time for which the host tracks an idle TCP connection. 0 leaves it alone [default: 24h, unless
    /// the host has its own value]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    pub(crate) conntrack_tcp_timeout_established: Option<Duration>,
    /// Time for which the host tracks an idle, half-closed TCP connection. 0 leaves it alone [default:
    /// 1h, unless the host has its own value]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    pub(crate) conntrack_tcp_timeout_close_wait: Option<Duration>,
}

fn parse_program(text: &str) -> Result<PathBuf, &'static str> {
    let path = PathBuf::from(text);
    if path.is_absolute() { Ok(path) } else { Err("give the program's absolute path") }
}

/// The flags of `--pod-network cni`.
#[derive(Args, Clone, Debug, Default, PartialEq)]
pub struct CniOptions {
    /// Directory of the network configuration for --pod-network cni [default: /etc/cni/net.d]
    #[arg(long, value_name = "DIR")]
    pub(crate) cni_conf_dir: Option<PathBuf>,
    /// Directories of the CNI plug-ins [default: /opt/cni/bin, /usr/lib/cni, /usr/libexec/cni]
    #[arg(long, value_name = "DIR", value_delimiter = ',')]
    pub(crate) cni_bin_dir: Vec<PathBuf>,
    /// Time after which a CNI plug-in is killed [default: 2m]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    pub(crate) cni_timeout: Option<Duration>,
}

impl CniOptions {
    pub(super) fn conf_dir(&self) -> &Path {
        self.cni_conf_dir.as_deref().unwrap_or(Path::new("/etc/cni/net.d"))
    }

    /// The defaults are the places of upstream's archive, and of Debian's and Fedora's packages.
    pub(super) fn bin_dirs(&self) -> Vec<PathBuf> {
        if self.cni_bin_dir.is_empty() {
            return ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"].map(PathBuf::from).into();
        }

        // They are recorded for later DELs, which may run in another working directory.
        let directories = self.cni_bin_dir.iter();
        directories.map(|it| std::path::absolute(it).unwrap_or_else(|_| it.clone())).collect()
    }

    pub(super) fn timeout(&self) -> Duration {
        self.cni_timeout.unwrap_or(Duration::from_secs(120))
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration::parse_flag(text)?;
    if timeout < Duration::from_secs(1) { Err("use at least 1s".to_owned()) } else { Ok(timeout) }
}

/// The algorithm with which IPVS selects an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IpvsScheduler {
    /// Round robin
    #[default]
    Rr,
    /// Weighted round robin
    Wrr,
    /// Least connections
    Lc,
    /// Source address hashing
    Sh,
}

/// The values of `--pod-network`: how pod traffic is carried between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodNetworkBackend {
    /// VXLAN tunnel: works whenever the nodes can reach each other
    #[default]
    Vxlan,
    /// Direct routes: faster, but all nodes must be on the same L2 network
    HostGw,
    /// WireGuard tunnel: like vxlan, but encrypted and authenticated
    #[value(alias = "wireguard-native")]
    Wireguard,
    /// The CNI plug-ins of --cni-conf-dir connect the pods
    #[value(alias = "none")]
    Cni,
}
