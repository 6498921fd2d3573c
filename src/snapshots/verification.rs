//! Looks whether the last scheduled snapshot is still in its storage, and whole.
//!
//! No retention removes the last snapshot, so its absence is always a loss. The storage is listed at the
//! leader's start and then every hour. The snapshot is downloaded at the first look, and then once a week.

use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use super::format::Reader;
use super::storage::{Name, Storage};
use crate::object::time;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;

const LIST_INTERVAL: Duration = Duration::from_secs(3600);
const READ_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// The next snapshot waits for a verification, so storage that hangs is given up.
const TIMEOUT: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, thiserror::Error)]
enum Loss {
    #[error(
        "the cluster snapshot of {} has disappeared, so a new one is taken. Look for a lifecycle rule or a \
         program that deletes snapshots",
        time::seconds(*.0)
    )]
    Missing(Timestamp),
    #[error("{0} cannot be read back, so a new cluster snapshot is taken: {1:#}")]
    Damaged(Name, anyhow::Error),
}

pub(super) struct Verification {
    storage: Storage,
    /// After a loss it fails until the next look, so that an alert fires although the snapshot is replaced.
    job: BackgroundJob,
    next_list: Instant,
    next_read: Instant,
}

impl Verification {
    pub(super) fn new(storage: &Storage) -> Self {
        let job = BackgroundJob::with_target(JobKind::SNAPSHOT_VERIFICATION, storage);
        Self { storage: storage.clone(), job, next_list: Instant::now(), next_read: Instant::now() }
    }

    /// Looks for the cluster's snapshot of `taken_at`, if a look is due. Returns whether it must be replaced.
    pub(super) async fn finds_loss(&mut self, cluster: &str, taken_at: Timestamp) -> bool {
        if Instant::now() < self.next_list {
            return false;
        }
        self.next_list = Instant::now() + LIST_INTERVAL;

        let result = tokio::time::timeout(TIMEOUT, self.examine(cluster, taken_at)).await;
        match result.map_err(anyhow::Error::from).and_then(|result| result) {
            Ok(None) => self.job.succeeded(),
            Ok(Some(loss)) => {
                self.job.failed(loss);
                return true;
            }
            // The credentials may only be allowed to write, and an outage fails the next snapshot anyway.
            Err(error) => {
                tracing::warn!(storage = %self.storage, "failed to verify the last snapshot: {error:#}")
            }
        }
        false
    }

    async fn examine(
        &mut self,
        cluster: &str,
        taken_at: Timestamp,
    ) -> anyhow::Result<Option<Loss>> {
        let mut names = self.storage.list().await?.into_iter().map(|(name, _)| name);

        // `snapshot prune` may have kept only a later snapshot on request.
        let found = names.rfind(|name| {
            name.belongs_to_cluster(cluster) && name.taken_at.as_second() >= taken_at.as_second()
        });
        let Some(name) = found else { return Ok(Some(Loss::Missing(taken_at))) };
        if Instant::now() < self.next_read {
            return Ok(None);
        }

        // A download can also break off. During an outage, the second attempt fails to open the snapshot.
        if self.read(&name).await?.is_some()
            && let Some(loss) = self.read(&name).await?
        {
            return Ok(Some(loss));
        }

        self.next_read = Instant::now() + READ_INTERVAL;
        Ok(None)
    }

    async fn read(&self, name: &Name) -> anyhow::Result<Option<Loss>> {
        let input = self.storage.open(name).await?;
        let verified = spawn_blocking(move || Reader::open(input.reader)?.verify()).await?;
        Ok(verified.err().map(|error| Loss::Damaged(name.clone(), error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_or_damaged_snapshot_fails_the_job_until_the_next_look() {
        let directory = tempfile::tempdir().unwrap();
        let storage = Storage::Directory(directory.path().to_owned());
        let name = Name::new("01234567", Timestamp::UNIX_EPOCH, 1);

        for expected in ["has disappeared", "cannot be read back"] {
            let mut verification = Verification::new(&storage);
            assert!(verification.finds_loss(&name.cluster, name.taken_at).await);
            assert!(!verification.finds_loss(&name.cluster, name.taken_at).await);
            assert!(verification.job.current_error().unwrap().contains(expected));

            std::fs::write(directory.path().join(name.to_string()), "cut").unwrap();
        }
    }
}
