//! Snapshots that a master takes by itself, so that an upgrade can be undone: at the first start of a new
//! executable, and before the cluster version is raised.
//!
//! They are always local, so that an upgrade does not depend on a bucket. They are always encrypted,
//! because nobody asked for a copy of the Secrets on this disk.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;

use super::format::{Passphrase, read_passphrase_file};
use super::passphrase;
use super::source::Source;
use super::storage::Storage;
use crate::certificates::{read_secret, write_secret};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};

/// The subdirectory of the data directory that holds pre-upgrade snapshots.
const DIR: &str = "upgrade-snapshots";
/// The path of the generated snapshot passphrase, relative to the data directory. It is used if no
/// passphrase is configured.
const GENERATED_PASSPHRASE: &str = "pki/snapshot-passphrase";
/// The file in the data directory that identifies the executable that last ran on it.
const LAST_EXECUTABLE: &str = "last-executable";
/// The number of snapshots to keep.
const RETAINED: usize = 5;
/// How long a failure at the start is reported. No retry can end it, because the state has changed since.
const FAILURE_DURATION: Duration = Duration::from_secs(3600);

/// Identifies the running executable by its size and the time at which it was installed. The version
/// number is not enough, because builds from source share it.
fn executable_id() -> anyhow::Result<String> {
    let file = std::fs::metadata("/proc/self/exe").context("cannot inspect /proc/self/exe")?;
    Ok(format!("{} {} {}\n", env!("CARGO_PKG_VERSION"), file.len(), file.ctime()))
}

/// Records that the running executable wrote the data in the directory `data`.
pub(crate) fn record_executable(data: &Path) -> anyhow::Result<()> {
    Ok(write_secret(&data.join(LAST_EXECUTABLE), &executable_id()?)?)
}

/// Raises the event and the alert for a snapshot that could not be saved at the start.
pub(crate) fn report_failure(error: &anyhow::Error, tasks: &Tasks) {
    let job = BackgroundJob::new(JobKind::UPGRADE_SNAPSHOT);
    job.failed(error);

    let stop = tasks.stop_token();
    tasks.spawn_once("upgrade snapshot failure", async move {
        stop.run_until_cancelled(tokio::time::sleep(FAILURE_DURATION)).await;
        drop(job);
    });
}

/// Takes the upgrade snapshots of one master.
#[derive(Clone)]
pub(crate) struct UpgradeSnapshots {
    pub(crate) source: Source,
    pub(crate) data_dir: PathBuf,
    /// The value of `--snapshot-passphrase-file`.
    pub(crate) passphrase_file: Option<PathBuf>,
}

impl UpgradeSnapshots {
    /// Takes a snapshot of this master's local state if the clusterd executable has changed since the
    /// last start. Needs no quorum. Must be called before any write to the store.
    pub(crate) async fn save_if_executable_changed(&self) -> anyhow::Result<()> {
        if read_secret(&self.data_dir.join(LAST_EXECUTABLE))? == Some(executable_id()?) {
            return Ok(());
        }

        if self.source.store.wait_for_log_replay().await? {
            self.save(true).await?;
        }
        record_executable(&self.data_dir)
    }

    /// Saves a snapshot that includes every acknowledged write, and returns its path.
    pub(crate) async fn save_latest_state(&self) -> anyhow::Result<PathBuf> {
        self.save(false).await
    }

    async fn save(&self, stale: bool) -> anyhow::Result<PathBuf> {
        let (passphrase_file, passphrase) = self.passphrase()?;
        let snapshot = self.source.take(stale).await?;

        let name = snapshot.name.clone();
        let dir = self.data_dir.join(DIR);
        let path = dir.join(name.to_string());
        let storage = Storage::Directory(dir);
        let write = move |out: &mut dyn Write| snapshot.write(out, Some(&passphrase));
        storage.save(&name, Box::new(write)).await?;

        let passphrase_file = passphrase_file.display();
        tracing::info!(path = %path.display(), %passphrase_file, "saved an upgrade snapshot");
        if let Err(error) = storage.prune(RETAINED, Some(&name)).await {
            tracing::warn!("failed to prune old upgrade snapshots: {error:#}");
        }
        Ok(path)
    }

    /// Returns the configured passphrase or else the generated one, with the path of its file.
    fn passphrase(&self) -> anyhow::Result<(PathBuf, Passphrase)> {
        let Some(file) = self.passphrase_file.clone() else {
            let file = self.data_dir.join(GENERATED_PASSPHRASE);
            let passphrase = passphrase::read_or_generate(&file)?;
            return Ok((file, passphrase));
        };

        let passphrase = read_passphrase_file(Some(&file))?.context("no passphrase")?;
        Ok((file, passphrase))
    }
}
