//! The process that installs a staged executable: `clusterd upgrade install`.
//!
//! It is a child of the server or agent and runs the old executable, so it outlives the reload and does not
//! depend on the new release. Its standard input is the locked fallback (see [`super::executable`]).

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use tokio::time::Instant;

use super::archives::DIRECTORY;
use super::executable::Executable;
use super::protocol::Failure;
use crate::cluster::membership::self_reload::{self, PID_FILE, ReloadError};
use crate::stdx::os::files::{self, is_same_file};

/// The file in [`DIRECTORY`] that holds the latest [`Failure`].
const FAILURE_FILE: &str = "failure.json";
/// How often the new process is looked at. It is shorter than systemd's delay before a restart.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Why a new executable did not pass its trial.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    #[error("cannot replace the executable: {0}")]
    Files(#[from] io::Error),
    #[error(transparent)]
    Reload(#[from] ReloadError),
    #[error("cannot read {PID_FILE}: {0}")]
    PidFile(io::Error),
    #[error("the new process exited {0} s after it became ready")]
    Exited(u64),
    #[error("{reason}; the old executable could not be put back: {source}")]
    Revert { reason: Box<Self>, source: io::Error },
}

/// The arguments of the installer. Both ends run one executable, so they may change between releases.
#[derive(Args, Debug)]
pub(crate) struct Installer {
    pub(super) executable: PathBuf,
    pub(super) data_dir: PathBuf,
    pub(super) attempt: String,
    pub(super) min_ready_seconds: u64,
}

impl Installer {
    /// Starts the installer, which takes over the trial's lock. It goes on if the child is dropped.
    pub(super) fn spawn(&self, lock: File) -> io::Result<tokio::process::Child> {
        let mut command = self_reload::child_command();
        command.args(["upgrade", "install", "--"]).arg(&self.executable).arg(&self.data_dir);
        command.arg(&self.attempt).arg(self.min_ready_seconds.to_string());
        command.stdin(lock).stdout(Stdio::null()).spawn()
    }

    /// Installs the staged executable. If that fails, puts the old one back and records why.
    pub(crate) async fn run(self) -> Result<(), InstallError> {
        let executable = Executable { path: self.executable.clone() };
        let Err(reason) = self.try_out(&executable).await else { return Ok(()) };

        // The record comes first, because a trial that ends without one is tried again.
        if let Err(error) = self.record_failure(&reason) {
            eprintln!("warning: cannot record that the upgrade failed: {error}");
        }
        if let Err(source) = executable.revert() {
            let error = InstallError::Revert { reason: Box::new(reason), source };
            let _ = self.record_failure(&error);
            return Err(error);
        }

        // A supervisor may have restarted the new executable already.
        if self
            .serving_executable()
            .is_ok_and(|it| it.exists() && !is_same_file(&it, &executable.path))
        {
            self_reload::reload(&self.data_dir).await?;
        }
        Err(reason)
    }

    async fn try_out(&self, executable: &Executable) -> Result<(), InstallError> {
        executable.swap()?;
        self_reload::reload(&self.data_dir).await?;

        let serving = self.serving_executable().map_err(InstallError::PidFile)?;
        let ready_at = Instant::now();
        loop {
            let seconds = ready_at.elapsed().as_secs();
            if !serving.exists() {
                return Err(InstallError::Exited(seconds));
            }
            if seconds >= self.min_ready_seconds {
                return Ok(executable.commit()?);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the link to the executable of the serving process, which dangles once that has exited.
    fn serving_executable(&self) -> io::Result<PathBuf> {
        let text = fs::read_to_string(self.data_dir.join(PID_FILE))?;
        let pid: u32 = text.trim().parse().map_err(io::Error::other)?;
        Ok(format!("/proc/{pid}/exe").into())
    }

    fn record_failure(&self, reason: &InstallError) -> io::Result<()> {
        let failure = Failure { attempt: self.attempt.clone(), reason: reason.to_string() };
        files::replace(&failure_path(&self.data_dir), &serde_json::to_vec(&failure)?)
    }
}

fn failure_path(data_dir: &Path) -> PathBuf {
    data_dir.join(DIRECTORY).join(FAILURE_FILE)
}

/// Reads the record of the latest installation that failed on this host.
pub(super) fn last_failure(data_dir: &Path) -> io::Result<Option<Failure>> {
    match fs::read(failure_path(data_dir)) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
