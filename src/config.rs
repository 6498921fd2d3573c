//! Merges flags, environment variables and the configuration file into one validated configuration.
//!
//! `--https-port 6443`, `https-port: 6443` in the file and `CLUSTERD_HTTPS_PORT` share one parser, so
//! they have the same meaning and the same errors. The precedence is flag, environment, file, default.
//! Secrets come from files, standard input or the environment, never from arguments, which are visible to
//! every process on the machine.
//!
//! The flags are in `server` and `agent`, which include each component's own options. `merge` applies the
//! precedence, `checks` validates, and `k3s` translates the settings of k3s.

pub(crate) mod address;
mod admission;
mod agent;
mod audit;
mod checks;
pub(crate) mod cluster_settings;
pub(crate) mod disable;
mod etcd;
mod file;
mod flags;
mod floating;
pub(crate) mod interfaces;
mod k3s;
mod keys;
pub(crate) mod last_address;
mod machine;
pub(crate) mod merge;
mod oidc;
mod paths;
pub(crate) mod ranges;
pub(crate) mod rehearsal;
mod server;
mod shown;
mod snapshots;
pub(crate) mod test_server;
pub(crate) mod volume_backups;

use std::net::Ipv4Addr;
use std::path::PathBuf;

use clap::ValueEnum;

use crate::net::options::{IpvsScheduler, NetworkOptions};

pub(crate) use agent::AgentOptions;
pub(crate) use etcd::EtcdListen;
pub(crate) use file::{
    BACKUP_SCHEDULE_KEYS, files, read_entries, read_entries_with_text, read_values,
};
pub(crate) use flags::{Flags, cluster_domain, is_dual_stack};
pub(crate) use k3s::arguments::K3sFlags;
pub(crate) use keys::merge_keys;
pub(crate) use paths::LocalPaths;
pub(crate) use paths::{admin_kubeconfig_path, snapshot_passphrase_path};
pub(crate) use server::ServerOptions;
pub(crate) use shown::shown_flags;
#[cfg(test)]
pub(crate) use snapshots::SnapshotSchedule;

/// The default configuration file.
pub(crate) const FILE: &str = "/etc/clusterd/config.yaml";
/// The default data directory.
pub(crate) const DATA_DIR: &str = "/var/lib/clusterd";
/// The default path of the administrator's kubeconfig.
pub(crate) const KUBECONFIG: &str = crate::client::kubeconfig::ADMIN_PATH;
/// The default port of the kubelet API.
pub(crate) const KUBELET_PORT: u16 = 10_250;
/// The default address of the cluster DNS, if the Service range contains it.
pub(crate) const DEFAULT_CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The implementation of the Service proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ProxyMode {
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

/// Returns the value of `--node-name`, or the host name in lower case.
fn node_name_or_host_name(node_name: Option<&str>) -> Result<String, Error> {
    if let Some(name) = node_name {
        return Ok(name.to_owned());
    }

    let name = rustix::system::uname().nodename().to_string_lossy().to_lowercase();
    if name.is_empty() {
        return Err(Error::Value("this host has no name: use --node-name".to_owned()));
    }
    Ok(name)
}

/// Expands `~` in the path of a configuration file, and makes it absolute.
pub(crate) fn absolute_path(path: &str) -> Result<PathBuf, Error> {
    flags::absolute(path).map(PathBuf::from).map_err(|error| Error::Value(error.to_string()))
}

/// Returns the configuration file to read without `--config`: `$CLUSTERD_CONFIG`, or [`FILE`] if it
/// exists.
pub(crate) fn default_config_file() -> Option<PathBuf> {
    let named = std::env::var_os("CLUSTERD_CONFIG").filter(|it| !it.is_empty()).map(PathBuf::from);
    named.or_else(|| Some(PathBuf::from(FILE)).filter(|path| path.exists()))
}

fn yaml_deserializer(text: &str) -> serde_yaml::Deserializer<'_> {
    serde_yaml::Deserializer::from_str(text)
}
