//! `clusterd reload`: asks the running server or agent to replace itself, and waits for the result.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use tokio::time::Instant;

use super::channel::{Channel, Message};
use super::control;
use crate::cli::commands::host;
use crate::cli::process::exit_code::EXIT_FAILURE;
use crate::cluster::membership::self_reload::PID_FILE;
use crate::config::LocalPaths;
use crate::stdx::tasks::retry::Retry;

/// How long a process that is starting may take to accept requests.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than all the steps of a reload that fails.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(600);

/// The flags of `clusterd reload`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ReloadOptions {
    /// Data directory of the server or agent [default: that of the configuration file]
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    data_dir: Option<PathBuf>,
    /// Configuration file that names the data directory [default: /etc/clusterd/config.yaml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Why there was no reload.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReloadError {
    #[error("no server or agent is running on {}", .0.display())]
    NotRunning(PathBuf),
    #[error("the process on {} takes no reload requests: it is still starting, or is of a release without reloads. Restart it instead", .0.display())]
    Unsupported(PathBuf),
    #[error("cannot reach the process on {}: {error}", .data_dir.display())]
    Unreachable { data_dir: PathBuf, error: io::Error },
    #[error("the process has stopped during the reload: see its log")]
    Stopped,
    #[error("the process has not answered for {} s: see its log", ANSWER_TIMEOUT.as_secs())]
    Timeout,
    /// The running process's explanation.
    #[error("{0}")]
    Failed(String),
}

impl ReloadError {
    /// Whether nothing was tried, because only a start or a restart can help.
    pub(crate) fn needs_restart(&self) -> bool {
        matches!(self, Self::NotRunning(_) | Self::Unsupported(_))
    }
}

/// Runs `clusterd reload` and returns the exit code.
pub(crate) async fn run(options: ReloadOptions) -> anyhow::Result<i32> {
    let data_dir = match (options.data_dir, options.config) {
        (Some(data_dir), _) => data_dir,
        (None, config) => find_data_dir(config.as_deref())?,
    };

    // If this is a child of the old process, nobody may read its output any more, and `println!` would panic.
    match reload(&data_dir).await {
        Ok(summary) => {
            let _ = writeln!(io::stdout(), "{summary}");
            Ok(0)
        }
        Err(error) => {
            let advice = crate::stdx::os::sudo::advice(&error.to_string());
            let _ = writeln!(io::stderr(), "error: {error}{advice}");
            Ok(EXIT_FAILURE)
        }
    }
}

/// A broken configuration is a reason for a reload to fail like any other, and not for exit code 64.
fn find_data_dir(config: Option<&Path>) -> anyhow::Result<PathBuf> {
    let paths = config.map_or_else(LocalPaths::find, LocalPaths::of_file);
    let paths = paths.map_err(|error| anyhow::anyhow!("{:#}", anyhow::Error::new(error)));
    Ok(paths.context("not reloaded, and nothing was stopped")?.data_dir)
}

/// Reloads the process that runs on `data_dir`, and returns a line that says so.
pub(crate) async fn reload(data_dir: &Path) -> Result<String, ReloadError> {
    let process = connect(data_dir).await?;
    process.send(&Message::Reload).await.map_err(|_| ReloadError::Stopped)?;

    loop {
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, process.receive()).await;
        match answer.map_err(|_| ReloadError::Timeout)?.map_err(|_| ReloadError::Stopped)?.message {
            Message::Reloaded { pid, version } => {
                return Ok(format!("Reloaded: clusterd {version} runs as process {pid}."));
            }
            Message::Failed { reason } => return Err(ReloadError::Failed(reason)),
            _ => {}
        }
    }
}

async fn connect(data_dir: &Path) -> Result<Channel, ReloadError> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut retry = Retry::every(CONNECT_INTERVAL);

    loop {
        match control::connect(data_dir) {
            Ok(process) => return Ok(process),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
                ) => {}
            Err(error) => {
                return Err(ReloadError::Unreachable { data_dir: data_dir.into(), error });
            }
        }

        if host::is_running(data_dir).is_ok_and(|is_running| !is_running) {
            return Err(ReloadError::NotRunning(data_dir.into()));
        }
        // Only the releases with reloads write that file.
        if !data_dir.join(PID_FILE).exists() || Instant::now() >= deadline {
            return Err(ReloadError::Unsupported(data_dir.into()));
        }
        retry.sleep().await;
    }
}
