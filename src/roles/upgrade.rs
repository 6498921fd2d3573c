//! Wires upgrades into a server or an agent, and undoes one that a crash has interrupted.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::sync::OnceLock;

use anyhow::Context as _;

use crate::cli::reload::started_executable;
use crate::cluster::upgrades::executable::{Executable, Trial};
use crate::cluster::upgrades::host::{HostConfig, HostService};
use crate::cluster::upgrades::protocol::NODE_SERVICE;
use crate::cluster::upgrades::release::UpgradeOptions;
use crate::interfaces::fan_out::NodeServices;
use crate::stdx::tasks::Tasks;

/// The file that a reload starts. After a failed reload, the kernel no longer knows it as this process's.
static EXECUTABLE: OnceLock<Executable> = OnceLock::new();

/// Sets the file that upgrades replace, for the rest of the process.
pub(super) fn set_executable(path: &Path) {
    EXECUTABLE.get_or_init(|| Executable { path: path.to_owned() });
}

/// Lets the masters upgrade this host. `member` is its member ID, if it is a master.
pub(super) fn serve(
    services: &NodeServices,
    options: &UpgradeOptions,
    data_dir: &Path,
    member: Option<u64>,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let config = HostConfig {
        executable: EXECUTABLE.get().context("the executable's path is unknown")?.clone(),
        data_dir: data_dir.to_owned(),
        member,
        trusted_keys: options.upgrade_public_key.clone(),
    };

    services.insert(NODE_SERVICE, HostService::new(config, tasks));
    Ok(())
}

/// Turns a starting server or agent into the old executable, if the host crashed while this one was on trial.
///
/// It runs before the configuration is read, because a new release may refuse that.
pub(super) fn undo_interrupted_trial(arguments: &[OsString]) {
    let is_service = arguments.get(1).is_some_and(|name| name == "server" || name == "agent");

    if is_service && let Err(error) = start_fallback(arguments) {
        eprintln!("warning: cannot undo an interrupted upgrade: {error:#}");
    }
}

fn start_fallback(arguments: &[OsString]) -> anyhow::Result<()> {
    let executable = Executable { path: started_executable(&arguments[0]) };
    if executable.trial()? != Trial::Interrupted {
        return Ok(());
    }

    executable.revert()?;
    eprintln!("An upgrade of this host was interrupted; starting the executable from before it");

    let mut command = std::process::Command::new(&executable.path);
    Err(command.arg0(&arguments[0]).args(&arguments[1..]).exec().into())
}
