//! `clusterd upgrade`: gives a release to the masters, starts the upgrade, and follows it.
//!
//! The leader does the work (see [`crate::cluster::upgrades`]), so the command may be interrupted.

mod check;
mod client;
pub(crate) mod closings;
mod old_nodes;
mod source;
mod status;

use std::time::Duration;

use clap::{Args, Subcommand};

use self::client::UpgradeClient;
use self::source::Source;
use super::output::Output;
use crate::cli::ctl::GlobalFlags;
use crate::cluster::upgrades::endpoint::{Checked, Command};
use crate::cluster::upgrades::installer::Installer;
use crate::cluster::upgrades::installing_host;
use crate::cluster::upgrades::protocol::Description;
use crate::cluster::upgrades::release::{Trust, parse_key};
use crate::cluster::upgrades::state::{Phase, Policy, Upgrade};
use crate::stdx::encoding::duration;

/// The arguments of `clusterd upgrade`.
#[derive(Args, Debug)]
#[command(subcommand_negates_reqs = true)]
pub(crate) struct UpgradeCommand {
    /// The release: its directory, its URL, or a file in it. With --unsigned, also a single executable
    #[arg(value_name = "FILE|URL", required = true)]
    source: Option<String>,
    /// Minisign key that signed the release; a host with --upgrade-public-key trusts only that
    #[arg(long, value_name = "KEY", env = "CLUSTERD_PUBLIC_KEY", value_parser = parse_key)]
    public_key: Option<String>,
    /// Check only the checksums, as for a release that you built yourself
    #[arg(long)]
    unsigned: bool,
    #[command(flatten)]
    policy: PolicyFlags,
    #[command(flatten)]
    global: GlobalFlags,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    action: Option<UpgradeSubcommand>,
}

#[derive(Args, Debug)]
struct PolicyFlags {
    /// Leave out agents that are offline, instead of stopping
    #[arg(long)]
    skip_unavailable: bool,
    /// How long each new process must stay up before the next host's turn
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration::parse_flag)]
    min_ready: Duration,
    /// How long to wait for one host before stopping
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_timeout)]
    host_timeout: Duration,
    /// Return as soon as the cluster has started the work, without following its progress
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Subcommand)]
enum UpgradeSubcommand {
    /// List what an upgrade to this executable will close, and how to keep each thing open
    Check,
    /// Show the latest upgrade or rollback, host by host
    Status,
    /// Return each host to the executable that it ran before the latest upgrade
    Rollback {
        #[command(flatten)]
        flags: PolicyFlags,
        /// Go on although the earlier release would hide the anonymous volumes of stacks
        #[arg(long)]
        allow_hidden_data: bool,
    },
    /// Print what another release must know to install this executable
    #[command(hide = true)]
    Describe,
    /// Install the staged executable; servers and agents run this
    #[command(hide = true)]
    Install(Installer),
}

fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = duration::parse_flag(text).ok().filter(|timeout| timeout.as_secs() > 0);
    timeout.ok_or("must be at least one second, in a form like 90s or 5m")
}

impl PolicyFlags {
    fn policy(&self) -> Policy {
        Policy {
            timeout_seconds: self.host_timeout.as_secs(),
            min_ready_seconds: self.min_ready.as_secs_f64().ceil() as u64,
            skip_unavailable: self.skip_unavailable,
        }
    }
}

/// Runs the subcommand and returns the exit code.
pub(crate) async fn run(mut command: UpgradeCommand) -> anyhow::Result<i32> {
    anyhow::ensure!(
        command.source.is_none() || command.action.is_none(),
        "give either a release or a subcommand"
    );

    match command.action.take() {
        Some(UpgradeSubcommand::Describe) => {
            installing_host::check().await?;
            println!("{}", serde_json::to_string(&Description::of_this_executable())?);
        }
        Some(UpgradeSubcommand::Install(installer)) => installer.run().await?,
        Some(UpgradeSubcommand::Check) => check::run(&command.global, command.output).await?,
        Some(UpgradeSubcommand::Status) => {
            let latest = UpgradeClient::new(&command.global)?.latest().await?;
            status::print(latest.as_ref(), command.output)?;
        }
        Some(UpgradeSubcommand::Rollback { flags, allow_hidden_data }) => {
            let client = UpgradeClient::new(&command.global)?;
            let rollback = client
                .send(&Command::Rollback { policy: flags.policy(), allow_hidden_data })
                .await?;
            finish(&client, rollback, &flags, command.output).await?;
        }
        None => {
            let client = UpgradeClient::new(&command.global)?;
            let upgrade = start(&client, &command).await?;
            finish(&client, upgrade, &command.policy, command.output).await?;
        }
    }
    Ok(0)
}

async fn start(client: &UpgradeClient, command: &UpgradeCommand) -> anyhow::Result<Upgrade> {
    client.check_releases(command.policy.skip_unavailable).await?;

    let trust = match &command.public_key {
        _ if command.unsigned => Trust::Unsigned,
        Some(key) => Trust::PublicKey(key.clone()),
        None => Trust::HostKeys,
    };
    let source = Source::open(command.source.as_deref().unwrap_or_default(), trust).await?;

    let release = source.release.clone();
    let policy = command.policy.policy();
    let checked: Checked =
        client.send(&Command::Check { release: release.clone(), policy }).await?;
    for warning in &checked.warnings {
        eprintln!("warning: {warning}");
    }

    for architecture in checked.architectures {
        let archive = release.archive(architecture)?;
        eprintln!("Sending {} to the masters", archive.name);
        client.upload(&archive, &source.read(&archive).await?).await?;
    }

    let upgrade: Upgrade = client.send(&Command::Start { release, policy }).await?;
    let snapshot = &upgrade.plan.snapshot;
    eprintln!("The snapshot from before the upgrade is {} on {}", snapshot.path, snapshot.master);
    Ok(upgrade)
}

/// Follows an upgrade or a rollback unless told not to, prints its state, and fails if it has.
async fn finish(
    client: &UpgradeClient,
    mut upgrade: Upgrade,
    flags: &PolicyFlags,
    output: Output,
) -> anyhow::Result<()> {
    if !flags.no_wait {
        upgrade = status::follow(client, upgrade).await?;
    }

    status::print(Some(&upgrade), output)?;
    anyhow::ensure!(upgrade.plan.phase != Phase::Failed, status::describe_failure(&upgrade));
    Ok(())
}
