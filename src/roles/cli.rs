//! The command-line definition. clap derives help, usage errors (exit code 2) and completion from it.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, CommandFactory, Parser, Subcommand};

use super::commands::{certificate, encryption, install, member, snapshot, support_bundle, token};
use super::ctl;
use crate::config::{self, Agent, Server};
use crate::stdx::cidr::Cidr;

/// Kubernetes in one executable.
#[derive(Debug, Parser)]
#[command(name = "clusterd", version, about, disable_help_subcommand = true)]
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
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

/// The flags of `clusterd agent`.
#[derive(Args, Clone, Debug)]
pub struct AgentOptions {
    /// The flags that are part of the public configuration type.
    #[command(flatten)]
    pub options: Agent,
    /// Port on which collectors scrape this node's metrics; 0 opens none
    #[arg(long, value_name = "PORT", default_value_t = config::KUBELET_PORT)]
    pub kubelet_port: u16,
    #[command(flatten)]
    pub kubelet: crate::runtime::options::KubeletOptions,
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
    /// Consider only this node's containers, if several nodes share the Docker daemon
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub node_name: String,
}

/// The flags of `clusterd server`.
#[derive(Args, Clone, Debug)]
pub struct ServerOptions {
    /// The flags that are part of the public configuration type.
    #[command(flatten)]
    pub options: Server,
    #[command(flatten)]
    pub additional: super::server::options::AdditionalOptions,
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

/// Returns the value of `--config` in the unparsed arguments.
pub fn config_argument(arguments: &[OsString]) -> Option<OsString> {
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        match argument.to_str() {
            Some("--config") => return rest.next().cloned(),
            Some(text) => {
                if let Some(value) = text.strip_prefix("--config=") {
                    return Some(value.into());
                }
            }
            None => {}
        }
    }
    None
}

/// Returns the long flags of a subcommand that a configuration file may set.
pub fn flag_names(role: &str) -> Vec<String> {
    let command = Cli::command();
    let role = command.find_subcommand(role);
    let flags = role.into_iter().flat_map(clap::Command::get_arguments);
    let names = flags.filter_map(|flag| flag.get_long()).map(str::to_owned);
    names.filter(|name| name != "config" && name != "help").collect()
}

/// Drops the configuration file's flags that are also set on the command line or in the environment.
pub fn drop_overridden_flags(
    role: &str,
    from_file: Vec<String>,
    given: &[OsString],
) -> Vec<String> {
    let command = Cli::command();
    let role = command.find_subcommand(role);
    let in_environment = |name: &str| {
        let flag =
            role.and_then(|role| role.get_arguments().find(|flag| flag.get_long() == Some(name)));
        flag.and_then(clap::Arg::get_env).is_some_and(|name| std::env::var_os(name).is_some())
    };
    let on_line = |name: &str| {
        given.iter().filter_map(|argument| argument.to_str()).any(|argument| {
            let flag = argument.split('=').next().unwrap_or("");
            flag.strip_prefix("--") == Some(name)
        })
    };
    let name_of = |argument: &str| {
        argument.trim_start_matches('-').split('=').next().unwrap_or("").to_owned()
    };
    from_file
        .into_iter()
        .filter(|argument| !on_line(&name_of(argument)) && !in_environment(&name_of(argument)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_command_line_overrides_the_file() {
        let file = vec!["--https-port=1".to_owned(), "--tls-san=a".to_owned()];
        let given = [OsString::from("--https-port"), OsString::from("2")];
        assert_eq!(drop_overridden_flags("server", file, &given), ["--tls-san=a"]);
        assert!(flag_names("server").contains(&"cluster-dns".to_owned()));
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
