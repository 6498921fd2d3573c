//! The configuration of `clusterd agent`.
//!
//! It has few flags, because an agent reads the cluster settings (CIDRs, DNS, domain) from a master.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use k8s_openapi::api::core::v1::Taint;

use super::{DATA_DIR, Error, KUBELET_PORT, LogFormat, ProxyMode, checks, node_name_or_host_name};
use crate::api::admission::is_forbidden_label;
use crate::cluster::membership::node_name;
use crate::ingress::options::IngressOptions;
use crate::net::options::NetworkOptions;
use crate::object::selector::{is_label_value, is_qualified_name};
use crate::object::well_known::TAINT_EFFECTS;
use crate::observability::logging::options::LoggingOptions;
use crate::observability::monitoring::options::MonitoringOptions;
use crate::runtime::options::KubeletOptions;
use crate::stdx::net::ip::DualStack;

/// The flags of `clusterd agent`. Every flag is also a key of the configuration file.
#[derive(Args, Clone, Debug)]
pub(crate) struct AgentOptions {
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
    /// Name of this node [default: its previous name, or the host name]
    #[arg(long, value_name = "NAME", env = "CLUSTERD_NODE_NAME")]
    pub node_name: Option<String>,
    /// IP address of this node, or one of each family [default: the source address of the route to the
    /// master]
    #[arg(long, value_name = "IP", env = "CLUSTERD_NODE_IP")]
    pub node_ip: Option<DualStack<IpAddr>>,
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
    /// Port of the kubelet API, for scraping this node's metrics; 0 disables the port
    #[arg(long, value_name = "PORT", default_value_t = KUBELET_PORT)]
    pub kubelet_port: u16,
    #[command(flatten)]
    pub kubelet: KubeletOptions,
    #[command(flatten)]
    pub network: NetworkOptions,
    #[command(flatten)]
    pub ingress: IngressOptions,
    #[command(flatten)]
    pub monitoring: MonitoringOptions,
    #[command(flatten)]
    pub logging: LoggingOptions,
    #[command(flatten)]
    pub upgrade: crate::cluster::upgrades::release::UpgradeOptions,
}

impl AgentOptions {
    /// Checks the constraints that the flag parser cannot, such as those between flags.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        checks::node_ips(self.node_ip)?;
        self.join.iter().try_for_each(|url| checks::master_url(url))?;
        checks::node_name(&self.node_name()?, self.node_name.is_some())?;
        checks::docker_host(&self.docker_host)?;
        checks::data_dir(&self.data_dir)?;
        self.labels()?;
        self.taints()?;

        self.proxy_mode.validate(&self.network)?;
        checks::ingress_ports(&self.ingress, self.kubelet_port)?;
        self.kubelet.validate().map_err(Error::Value)
    }

    /// Returns `--node-name`, else the name in the data directory, else the host name in lower case.
    pub(crate) fn node_name(&self) -> Result<String, Error> {
        let name = self.node_name.clone().or_else(|| node_name::of_agent(&self.data_dir));
        node_name_or_host_name(name.as_deref())
    }

    /// Parses and validates `--node-label`.
    pub(crate) fn labels(&self) -> Result<BTreeMap<String, String>, Error> {
        parse_labels(&self.node_label)
    }

    /// Parses and validates `--node-taint`.
    pub(crate) fn taints(&self) -> Result<Vec<Taint>, Error> {
        parse_taints(&self.node_taint)
    }
}

/// Parses the values of `--node-label`.
pub(super) fn parse_labels(values: &[String]) -> Result<BTreeMap<String, String>, Error> {
    values.iter().map(|text| parse_label(text)).collect()
}

fn parse_label(text: &str) -> Result<(String, String), Error> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));

    let reason = if !is_qualified_name(key) || !is_label_value(value) {
        "must look like key=value"
    } else if is_forbidden_label(key) {
        "a node may not set this label on itself; use `clusterd ctl label node`"
    } else {
        return Ok((key.to_owned(), value.to_owned()));
    };
    Err(Error::Value(format!("--node-label {text:?}: {reason}")))
}

/// Parses the values of `--node-taint`.
pub(super) fn parse_taints(values: &[String]) -> Result<Vec<Taint>, Error> {
    let taints = values.iter().map(|text| {
        parse_taint(text).ok_or_else(|| {
            let reason =
                format!("must look like key=value:effect, effect one of {TAINT_EFFECTS:?}");
            Error::Value(format!("--node-taint {text:?}: {reason}"))
        })
    });
    taints.collect()
}

fn parse_taint(text: &str) -> Option<Taint> {
    let (pair, effect) = text.rsplit_once(':')?;
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));

    let is_valid =
        is_qualified_name(key) && is_label_value(value) && TAINT_EFFECTS.contains(&effect);
    is_valid.then(|| Taint {
        key: key.to_owned(),
        value: (!value.is_empty()).then(|| value.to_owned()),
        effect: effect.to_owned(),
        time_added: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        agent: AgentOptions,
    }

    fn parse(arguments: &[&str]) -> AgentOptions {
        let all = ["clusterd", "--join=https://a:1", "--node-name=n"].iter().chain(arguments);
        TestCli::try_parse_from(all).map_err(|error| error.to_string()).unwrap().agent
    }

    #[test]
    fn join_accepts_commas_and_repetition() {
        let agent =
            parse(&["--join=https://b,https://c:7443", "--join", "https://[2001:db8::1]:1"]);
        agent.validate().unwrap();
        let all = ["https://a:1", "https://b", "https://c:7443", "https://[2001:db8::1]:1"];
        assert_eq!(agent.join, all);
        let problem = parse(&["--join=b:6443"]).validate().unwrap_err().to_string();
        assert!(problem.contains("--join") && problem.contains("https://HOST:6443"), "{problem}");
    }

    #[test]
    fn labels_and_taints_are_parsed_and_errors_name_the_flag() {
        let agent = parse(&["--node-label=rack=4", "--node-taint=gpu:NoSchedule"]);
        agent.validate().unwrap();
        assert_eq!(agent.labels().unwrap()["rack"], "4");
        assert_eq!(agent.taints().unwrap()[0].key, "gpu");
        for invalid in [
            "--node-label=node-role.kubernetes.io/control-plane=",
            "--node-label=a b",
            "--node-taint=gpu",
            "--node-taint=gpu:Never",
            "--node-ip=fe80::1",
        ] {
            let problem = parse(&[invalid]).validate().unwrap_err().to_string();
            assert!(problem.contains("--node-"), "{problem}");
        }
    }
}
