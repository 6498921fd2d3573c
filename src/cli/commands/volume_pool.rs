//! `clusterd volume-pool`: creates and enlarges this host's [`pool`].

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};

use super::host::Role;
use super::uninstall::ensure_stopped;
use crate::config;
use crate::object::quantity::Quantity;
use crate::runtime::volumes::STORAGE;
use crate::runtime::volumes::pool::{self, FORMER_STORAGE, Size, creation};

#[derive(Args, Debug)]
pub struct VolumePoolCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create the pool and copy this host's volumes into it, while their pods and clusterd are stopped
    Create(Options),
    /// Enlarge the pool, while pods run
    Grow(Options),
}

#[derive(Args, Debug)]
struct Options {
    /// Size of the pool, such as 60Gi, which is taken from the disk at once
    #[arg(value_parser = parse_size)]
    size: u64,
    /// Share of the disk that must stay free, so that the node evicts no pods
    #[arg(long, value_name = "PERCENT", default_value_t = 15)]
    keep_free: u8,
    /// Data directory
    #[arg(long, value_name = "DIR", env = "CLUSTERD_DATA_DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
}

fn parse_size(text: &str) -> Result<u64> {
    let bytes = Quantity::parse(text).ok().and_then(|size| u64::try_from(size.units()).ok());
    Ok(bytes.context("expected a size such as 60Gi")?.next_multiple_of(1 << 20))
}

pub(crate) async fn run(command: VolumePoolCommand) -> Result<i32> {
    let (Action::Create(options) | Action::Grow(options)) = &command.action;
    let data_dir = std::path::absolute(&options.data_dir)?;
    let size = Size { bytes: options.size, keep_free_percent: options.keep_free };

    ensure!(rustix::process::geteuid().is_root(), "this command needs root: run it with sudo");
    ensure!(
        Role::from_data_dir(&data_dir).is_some(),
        "no server or agent has run on {}: name its directory with --data-dir",
        data_dir.display()
    );

    if matches!(command.action, Action::Grow(_)) {
        pool::grow(&data_dir, size).await?;
        println!("The pool has {}Mi.", size.bytes >> 20);
        return Ok(0);
    }

    let has_former_data = creation::create(&data_dir, size, ensure_stopped).await?;
    println!("{} is now a pool. Start clusterd.", data_dir.join(STORAGE).display());

    if has_former_data {
        let former = data_dir.join(FORMER_STORAGE);
        println!("Once your pods work, remove the former files: sudo rm -r {}", former.display());
    }
    Ok(0)
}
