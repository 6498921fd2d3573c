//! Looks whether the scheduled snapshots are still in their storage, and whether the last one is whole.
//!
//! No retention removes the last snapshot, so its absence is always a loss. The storage is listed at the
//! leader's start and then every hour. The snapshot is downloaded at the first look, and then once a week.

use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use super::format::Reader;
use super::ledger::Ledger;
use super::storage::{Name, Storage};
use crate::object::time;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;

const LIST_INTERVAL: Duration = Duration::from_secs(3600);
/// The time until the next look, after one that could not run.
const RETRY_INTERVAL: Duration = Duration::from_secs(5 * 60);
const READ_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// The time limit of a verification. The next snapshot waits for it, so storage that hangs must be given up.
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
    #[error(
        "{0} of the older cluster snapshots disappeared, such as {1}. Unless you have deleted them, look for \
         a lifecycle rule or a program that deletes snapshots"
    )]
    Older(usize, Name),
}

pub(super) struct Verification {
    storage: Storage,
    /// The job that reports the result. After a loss it fails until the next look, so that an alert fires
    /// although the snapshot is replaced.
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
    pub(super) async fn finds_loss(&mut self, ledger: &Ledger, taken_at: Timestamp) -> bool {
        if Instant::now() < self.next_list {
            return false;
        }
        self.next_list = Instant::now() + LIST_INTERVAL;

        let result = tokio::time::timeout(TIMEOUT, self.examine(ledger, taken_at)).await;
        match result.map_err(anyhow::Error::from).and_then(|result| result) {
            Ok(None) => self.job.succeeded(),
            Ok(Some(loss @ Loss::Older(..))) => self.job.failed(loss),
            Ok(Some(loss)) => {
                self.job.failed(loss);
                return true;
            }
            Err(error) => {
                tracing::warn!(storage = %self.storage, "failed to verify the last snapshot: {error:#}");
                self.job.failed(error.context("the cluster snapshots cannot be checked"));
                self.next_list = Instant::now() + RETRY_INTERVAL;
            }
        }
        false
    }

    async fn examine(
        &mut self,
        ledger: &Ledger,
        taken_at: Timestamp,
    ) -> anyhow::Result<Option<Loss>> {
        let listing = self.storage.list().await?;
        let listed = ledger.scheduled(&listing);
        let other_branch = ledger.other_branch(&listed).await?;
        let mut missing = ledger.take_missing(&listed).await;

        let cluster = ledger.store.cluster_id();
        let mut names: Vec<Name> = listing.into_iter().map(|(name, _)| name).collect();

        // `snapshot prune` may have kept only a later snapshot on request.
        names.retain(|name| {
            name.belongs_to_cluster(cluster) && name.taken_at.as_second() >= taken_at.as_second()
        });

        // After a rollback, the other branch's retention may have deleted the running branch's last snapshot.
        names.sort_by_key(|name| !other_branch.contains(name));
        let Some(name) = names.pop() else { return Ok(Some(Loss::Missing(taken_at))) };

        let count = missing.len();
        if let Some(lost) = missing.pop_last() {
            return Ok(Some(Loss::Older(count, lost)));
        }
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
    use crate::stdx::tasks::Tasks;
    use crate::store::{Config, Store};

    #[tokio::test]
    async fn a_missing_or_damaged_snapshot_fails_the_job_until_the_next_look() {
        let directory = tempfile::tempdir().unwrap();
        let storage = Storage::Directory(directory.path().to_owned());
        let tasks = Tasks::new();
        let config = Config {
            disk_free_bytes_min: 0,
            ballast_bytes: 0,
            ..Config::new(directory.path().join("store"))
        };
        let store = Store::open(config, &tasks).await.unwrap();
        let name = Name::new(store.cluster_id(), Timestamp::UNIX_EPOCH, 0);
        let term = store.leadership().borrow().term;
        let ledger = Ledger { store, term, expected_key: "expected".to_owned(), retained_min: 1 };

        for expected in ["has disappeared", "cannot be read back"] {
            let mut verification = Verification::new(&storage);
            assert!(verification.finds_loss(&ledger, name.taken_at).await);
            assert!(!verification.finds_loss(&ledger, name.taken_at).await);
            assert!(verification.job.current_error().unwrap().contains(expected));

            std::fs::write(directory.path().join(name.to_string()), "cut").unwrap();
        }

        // A look that cannot run says so, but replaces nothing.
        let unreadable = Storage::Directory(directory.path().join(name.to_string()));
        let mut verification = Verification::new(&unreadable);
        assert!(!verification.finds_loss(&ledger, name.taken_at).await);
        assert!(verification.job.current_error().unwrap().contains("cannot be checked"));
        tasks.shutdown().await;
    }
}
