//! The command-line definition. clap derives help, usage errors (exit code 2) and completion from it.

use clap::{Parser, Subcommand};

use super::host_options::{CheckOptions, UninstallOptions};
use super::{certificate, encryption, install, member, snapshot, support_bundle, token};
use crate::cli::ctl;
use crate::cli::reload;
use crate::config::test_server::TestServerOptions;
use crate::config::{AgentOptions, ServerOptions};
use crate::stdx::build_info;

/// Kubernetes in one executable.
#[derive(Debug, Parser)]
#[command(name = "clusterd", version = build_info::description(), about, disable_help_subcommand = true)]
#[command(after_help = build_info::development_notice())]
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
    /// Run a disposable control plane for tests, without root or Docker
    TestServer(TestServerOptions),
    /// Replace the running server or agent with the executable and configuration on disk, without a gap
    Reload(reload::command::ReloadOptions),
    /// Install a server or an agent as a systemd service, and start it
    Install(Box<install::InstallOptions>),
    /// Check and rotate this host's certificates
    Certificate(Box<certificate::CertificateOptions>),
    /// Collect logs and state for a bug report, without secrets
    SupportBundle(Box<support_bundle::SupportBundleOptions>),
    /// Manage join tokens
    Token(Box<token::TokenCommand>),
    /// Manage the masters of a cluster
    Member(Box<member::Member>),
    /// Upgrade every host of a cluster to a release, or roll that back
    Upgrade(Box<super::upgrade::UpgradeCommand>),
    /// Turn on backups of the cluster and its volumes, and manage the recovery kit
    Backup(Box<super::backup::BackupCommand>),
    /// Turn on automatic certificates for sites, from Let's Encrypt or another ACME server
    Acme(Box<super::acme::AcmeCommand>),
    /// Save and restore cluster snapshots
    Snapshot(Box<snapshot::Snapshot>),
    /// Keep this host's volumes in a pool, in which backups pause large databases only briefly
    VolumePool(super::volume_pool::VolumePoolCommand),
    /// Move in from k3s
    Migration(Box<super::migration::MigrationCommand>),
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
    /// Print the version of this executable
    Version,
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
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
