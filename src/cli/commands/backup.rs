//! `clusterd backup`: turns backups on for the whole cluster, and writes and verifies the recovery kit.
//!
//! The masters do the work (see [`crate::config::cluster_settings::backups`]), so the command may be
//! interrupted.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use indicatif::HumanBytes;
use serde::de::DeserializeOwned;

use super::recovery_kit::{self, STANDARD_STREAM};
use super::shared_settings::{self, repeat_until_done, wait_for_masters};
use crate::cli::ctl::GlobalFlags;
use crate::cli::ctl::coverage::Coverage;
use crate::client::http::Http;
use crate::config::absolute_path;
use crate::config::cluster_settings::backups::endpoint::{Command, PATH};
use crate::config::cluster_settings::backups::kit::Kit;
use crate::config::cluster_settings::backups::settings::Destination;
use crate::object::Status;

const USER_AGENT: &str = concat!("clusterd-backup/", env!("CARGO_PKG_VERSION"));
const MEASURING_PATIENCE: Duration = Duration::from_secs(30);
/// The working directory would be no safe place, since it may be a Git repository or the context of a build.
const KIT_FILE: &str = "~/recovery-kit.json";

/// The arguments of `clusterd backup`.
#[derive(Args, Debug)]
pub(crate) struct BackupCommand {
    #[command(flatten)]
    global: GlobalFlags,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Have all masters store cluster snapshots and volume backups in one place, and write the recovery kit.
    /// Run it on a master
    Enable {
        /// A directory that all hosts share, or s3://BUCKET/PREFIX?endpoint=URL&region=NAME. The access key
        /// is taken from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from the parameter credentials=FILE
        url: String,
        /// Where to write the recovery kit, or - for standard output
        #[arg(long, value_name = "FILE", default_value = KIT_FILE)]
        file: PathBuf,
        /// Change the location of the volume backups. Copy the existing backups there first, or they are
        /// reported as missing
        #[arg(long)]
        relocate: bool,
    },
    /// Write the recovery kit again, or prove that a kit opens the backups
    Kit {
        /// Where to write the recovery kit, or - for standard output
        #[arg(long, value_name = "FILE", default_value = KIT_FILE)]
        file: PathBuf,
        /// Open the backups with this kit, or with the one on standard input for -
        #[arg(long, value_name = "FILE", conflicts_with = "file")]
        verify: Option<PathBuf>,
    },
}

/// Runs the subcommand and returns the exit code.
pub(crate) async fn run(command: BackupCommand) -> anyhow::Result<i32> {
    let client = command.global.client(USER_AGENT);
    match command.action {
        Action::Enable { url, file, relocate } => {
            enable(&client?, &url, &expand_default(file)?, relocate).await?;
        }
        Action::Kit { verify: Some(file), .. } => verify(client, &file).await?,
        Action::Kit { file, .. } => {
            let file = expand_default(file)?;
            let kit: Kit = send(&client?, &Command::Kit).await?;
            let has_backups = kit.backups.snapshots.is_some() || kit.backups.volumes.is_some();
            ensure!(
                has_backups,
                "this cluster has no backups outside its masters: run `clusterd backup enable URL`"
            );

            recovery_kit::write(&file, &kit)?;
            advise_on_kit(&file);
        }
    }
    Ok(0)
}

/// Expands the `~` in the default of `--file`, which no shell has seen.
fn expand_default(file: PathBuf) -> anyhow::Result<PathBuf> {
    if file != Path::new(KIT_FILE) {
        return Ok(file);
    }
    absolute_path(KIT_FILE).context("cannot find your home directory: pass --file")
}

async fn send<T: DeserializeOwned>(client: &Http, command: &Command) -> anyhow::Result<T> {
    shared_settings::send(client, PATH, command).await
}

async fn enable(client: &Http, url: &str, file: &Path, may_relocate: bool) -> anyhow::Result<()> {
    let destination = Destination::resolve(url)?;
    let earlier: Kit = send(client, &Command::Kit).await?;
    recovery_kit::check_replaceable(file, &earlier)?;

    eprintln!("Testing {}", destination.location);
    let kit: Kit = send(client, &Command::Enable { destination, may_relocate }).await?;
    recovery_kit::write(file, &kit).context("backups are being turned on, but there is no kit yet: repeat the command with another --file")?;

    if let (Some(old), Some(new)) = (&earlier.backups.snapshots, &kit.backups.snapshots)
        && old.location != new.location
    {
        eprintln!("The earlier cluster snapshots stay in {}, and no longer expire.", old.location);
    }

    wait_for_masters(async || send(client, &Command::Progress).await).await?;

    eprintln!("Waiting for the first cluster snapshot.");
    let opened = repeat_until_done(async || recovery_kit::open_backups(&kit).await).await;
    opened.context("the masters have the settings, but their backups cannot be read here: see `clusterd ctl status`")?;

    if recovery_kit::lacks_versioning(&kit).await.unwrap_or(false) {
        eprintln!(
            "warning: the bucket keeps no old versions, so whoever gets this server's access key can erase \
             all backups. Turn its versioning on, and have it keep old versions for 30 days."
        );
    }

    let coverage = Coverage::measure(client, None, MEASURING_PATIENCE).await?;
    eprint!("{}", coverage.describe(true));
    if coverage.covered_bytes() > 0 {
        eprintln!(
            "The backups of stacks hold {}, before compression.",
            HumanBytes(coverage.covered_bytes())
        );
    }

    if kit.backups.schedules.get("volume-backup-schedule").is_some_and(|schedule| schedule == "off")
    {
        eprintln!(
            "Cluster snapshots are on, but volumes are backed up only on request. Remove \
             `volume-backup-schedule: off` on every master, and run `clusterd reload` there."
        );
    } else if !coverage.is_complete() {
        eprintln!("Backups have started, but some data of the stacks above is in none.");
    } else {
        eprintln!("Backups are on.");
    }
    advise_on_kit(file);
    Ok(())
}

fn advise_on_kit(file: &Path) {
    if file != Path::new(STANDARD_STREAM) {
        eprintln!("The recovery kit is in {}.", file.display());
    }
    eprintln!(
        "Store the kit outside the cluster and the bucket. Without it nobody can read the backups, and with it \
         anybody can. Then test the stored copy:\n  clusterd backup kit --verify FILE"
    );
}

/// Opens the backups with the kit in `file`, and tells the cluster that the kit works. An unreachable cluster
/// causes only a warning, because a kit must also be verifiable after its cluster is lost.
async fn verify(client: anyhow::Result<Http>, file: &Path) -> anyhow::Result<()> {
    let kit = recovery_kit::read(file)?;
    print!("{}", recovery_kit::open_backups(&kit).await?);

    let unreachable = match client {
        Err(error) => error,
        Ok(client) => {
            match send(&client, &Command::Verified { fingerprint: kit.fingerprint() }).await {
                Err(error) if error.is::<Status>() => error,
                recorded => return recorded,
            }
        }
    };
    eprintln!(
        "warning: the cluster was not told, and the kit was not compared with its settings: {unreachable:#}"
    );
    Ok(())
}
