//! Keeps a host of a release that is too old from installing this executable with `clusterd upgrade`.
//!
//! Such an upgrade would replace one master at a time, and the new master would refuse the others. The old
//! host knows no rule against that. But it runs the staged executable once before it changes anything, and
//! stops the upgrade with the first line of the error if that run fails.

use std::process::Stdio;

use anyhow::Context as _;

use super::executable::STAGED_SUFFIX;
use crate::object::oldest_release;

/// Fails if this executable is staged, and the host that has started it is too old.
pub(crate) async fn check() -> anyhow::Result<()> {
    let own_path = std::env::current_exe().context("cannot find this executable")?;
    if !own_path.to_string_lossy().ends_with(STAGED_SUFFIX) {
        return Ok(());
    }

    // The installed file may have been replaced since the host started, so ask the one that runs.
    let host = format!("/proc/{}/exe", std::os::unix::process::parent_id());
    let mut command = tokio::process::Command::new(host);
    let output = command.arg("--version").stdin(Stdio::null()).output().await;
    let output = output.context("cannot ask the running clusterd for its release")?;

    let version = String::from_utf8_lossy(&output.stdout);
    Ok(oldest_release::check(version.trim_start_matches("clusterd "))?)
}
