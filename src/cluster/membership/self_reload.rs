//! Runs `clusterd reload` for this host from a child process.
//!
//! A reload stops every component of the process, including the one that asked for it, so a process that
//! outlives them has to see it through.

use std::io;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

use crate::stdx::os::files::RUNNING_EXECUTABLE;

/// The file in the data directory that holds the ID of the serving process.
pub(crate) const PID_FILE: &str = "clusterd.pid";

/// Why a reload did not happen. The running version goes on serving.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReloadError {
    #[error("cannot run `clusterd reload`: {0}")]
    Spawn(#[from] io::Error),
    /// The command's own explanation.
    #[error("{0}")]
    Failed(String),
}

/// Returns a command that runs this process's executable, and that its signals do not reach.
pub(crate) fn child_command() -> Command {
    let mut command = Command::new(RUNNING_EXECUTABLE);
    command.arg0("clusterd").process_group(0);
    command.stdin(Stdio::null()).env_remove("NOTIFY_SOCKET");
    command
}

/// Reloads the server or agent that runs on `data_dir`, and waits until the new process is ready.
///
/// The reload goes on if the future is dropped. A component of the reloaded process therefore sees only a
/// refusal, and is stopped before a success.
pub(crate) async fn reload(data_dir: &Path) -> Result<(), ReloadError> {
    let output = child_command().arg("reload").arg("--data-dir").arg(data_dir).output().await?;
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    let reason = match stderr.trim().trim_start_matches("error: ") {
        "" => format!("`clusterd reload` ended with {}", output.status),
        reason => reason.to_owned(),
    };
    Err(ReloadError::Failed(reason))
}
