//! Lists the repository, verifies it, and removes the backups that have expired.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::{NAMESPACE, access, read_settings};
use crate::client::{PatchKind, Target, WriteOptions};
use crate::controllers::volume_data::calls::run_here;
use crate::controllers::volume_data::error::{Error, Result};
use crate::controllers::volume_data::settings::{BackupSettings, time_between};
use crate::controllers::volume_data::state::State;
use crate::controllers::volume_data::volume::fetch_optional;
use crate::model::volume_copies::origin_of;
use crate::reconcile::{Object, ObjectKey};
use crate::stdx::background_job::{BackgroundJob, JobKind};
use crate::stdx::backoff::Backoff;
use crate::stdx::retry::Retry;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::volume_data::creation;
use crate::volume_data::job::{Job, Location, Repository, Seed};

/// The ConfigMap with the [`Record`], and its key.
const RECORD: &str = "volume-backup-repository";
const RECORD_KEY: &str = "v1";

/// Each verification reads one of this many parts of the data.
const PARTS: u32 = 7;
/// The longest time between two rounds, and between two attempts at a verification that fails.
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Freeing space rewrites data, so it is done less often than backups are removed.
const PRUNE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// How long a removal waits for running backups. New backups and restores wait behind it meanwhile.
const EXCLUSIVE_WAIT: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(120));

/// What the next leader needs to know about the repository.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct Record {
    /// A repository has existed here. If it is missing later, as on a disk that is not mounted, it must not
    /// be replaced by an empty one.
    location: String,
    /// The repository's first files, until they are all stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    seed: Option<Seed>,
    verified_at: Timestamp,
    passed_verifications: u32,
    verification_error: Option<String>,
    pruned_at: Timestamp,
}

struct Maintenance {
    state: Arc<State>,
    settings: BackupSettings,
    upkeep: BackgroundJob,
    verification: BackgroundJob,
    /// When no expired backup was last waiting for its removal.
    tidy_at: Instant,
}

pub(in crate::controllers::volume_data) fn start(state: Arc<State>, tasks: &Tasks) {
    let Some(settings) = state.backups.clone() else { return };

    tasks.spawn_loop("volume backup repository", RESTART, move || {
        let maintenance = Maintenance {
            state: state.clone(),
            settings: settings.clone(),
            upkeep: BackgroundJob::new(JobKind::VOLUME_REPOSITORY),
            verification: BackgroundJob::new(JobKind::VOLUME_VERIFICATION),
            tidy_at: Instant::now(),
        };
        maintenance.run()
    });
}

impl Maintenance {
    async fn run(mut self) -> anyhow::Result<()> {
        let mut retry = Retry::new(RETRY);
        loop {
            let result = self.round().await;
            self.upkeep.record(&result);

            match result {
                Ok(pause) => {
                    retry.reset();
                    sleep(pause).await;
                }
                Err(error) => {
                    self.state.catalog.fail_listing(&error);
                    self.wake_claims();
                    retry.sleep().await;
                }
            }
        }
    }

    /// Returns the time until the next round.
    async fn round(&mut self) -> Result<Duration> {
        let repository = access(&self.state).await?;
        let mut record = self.open(&repository).await?;

        if self.time_to_verification(&record).is_zero() {
            self.verify(&repository, &mut record).await?;
        }
        match &record.verification_error {
            // In a damaged repository, an expired backup may be the last good one.
            Some(error) => self.verification.failed(error),
            None => {
                self.verification.succeeded_at(record.verified_at);
                self.remove_expired(&repository, &mut record).await?;
            }
        }

        let period = self.settings.schedule.period(self.state.clock.now());
        let pause = period.unwrap_or(Duration::MAX).min(ROUND_INTERVAL_MAX);
        Ok(pause.min(self.time_to_verification(&record)))
    }

    /// Lists the repository, after creating it if the cluster has never used it.
    async fn open(&self, repository: &Repository) -> Result<Record> {
        let location = match &repository.location {
            Location::Directory(path) => path.display().to_string(),
            Location::S3(bucket) => bucket.url.clone(),
        };
        let mut record = match self.load().await?.filter(|record| record.location == location) {
            Some(record) => record,
            None => self.begin_record(repository, location).await?,
        };

        if let Some(seed) = record.seed.take() {
            creation::plant(&*read_settings(&self.state).await?.files, &seed).await?;
            self.save(&record).await?;
        }

        self.list(repository).await?;
        Ok(record)
    }

    /// The seed is saved before it is used, so the next leader can complete a creation.
    async fn begin_record(&self, repository: &Repository, location: String) -> Result<Record> {
        let now = self.state.clock.now();
        let mut record = Record { location, verified_at: now, pruned_at: now, ..Record::default() };

        if creation::is_vacant(&*read_settings(&self.state).await?.files).await? {
            let seed = run_here(&Job::Seed { repository: repository.clone() }).await?;
            record.seed = Some(serde_json::from_slice(&seed)?);
        }

        self.save(&record).await?;
        Ok(record)
    }

    async fn list(&self, repository: &Repository) -> Result<()> {
        self.state.catalog.begin_listing();
        let backups = run_here(&Job::List { repository: repository.clone() }).await?;
        self.state.catalog.finish_listing(serde_json::from_slice(&backups)?);

        self.wake_claims();
        Ok(())
    }

    fn wake_claims(&self) {
        for claim in self.state.caches.claims.keys() {
            self.state.lanes.wake(&claim, Duration::ZERO);
        }
    }

    fn time_to_verification(&self, record: &Record) -> Duration {
        let now = self.state.clock.now();
        let scheduled = match self.settings.verify_schedule.next(record.verified_at) {
            // The clock has been set back since.
            Some(_) if record.verified_at > now => Duration::ZERO,
            Some(due) => time_between(now, due),
            None => Duration::MAX,
        };

        let retry = ROUND_INTERVAL_MAX.saturating_sub(time_between(record.verified_at, now));
        if record.verification_error.is_some() { scheduled.min(retry) } else { scheduled }
    }

    /// Checks the next part of the data. A part that fails stays the next, so the alert lasts until its
    /// repair.
    async fn verify(&self, repository: &Repository, record: &mut Record) -> Result<()> {
        let part = record.passed_verifications % PARTS + 1;
        let result =
            run_here(&Job::Check { repository: repository.clone(), part, parts: PARTS }).await;

        record.verified_at = self.state.clock.now();
        record.passed_verifications += u32::from(result.is_ok());
        record.verification_error = result.err().as_ref().map(Error::to_string);
        self.save(record).await
    }

    async fn remove_expired(&mut self, repository: &Repository, record: &mut Record) -> Result<()> {
        let now = self.state.clock.now();
        let ids = self.expired(now);
        let prune = now.duration_since(record.pruned_at).unsigned_abs() >= PRUNE_INTERVAL;
        if ids.is_empty() && !prune {
            self.tidy_at = Instant::now();
            return Ok(());
        }

        // A repository that is never idle must not grow forever.
        let is_overdue = self.tidy_at.elapsed() >= PRUNE_INTERVAL;
        let patience = if is_overdue { PRUNE_INTERVAL } else { EXCLUSIVE_WAIT };
        let Ok(exclusive) = timeout(patience, self.state.repository_use.write()).await else {
            return Ok(());
        };

        run_here(&Job::Forget { repository: repository.clone(), ids, prune }).await?;
        drop(exclusive);
        self.tidy_at = Instant::now();

        if prune {
            record.pruned_at = now;
            self.save(record).await?;
        }
        self.list(repository).await
    }

    /// Only the backups of existing volumes expire, so a new cluster removes nothing of a lost one.
    fn expired(&self, now: Timestamp) -> Vec<String> {
        let volumes = self.state.caches.volumes.list("");
        let origins = volumes.iter().filter_map(|volume| origin_of(volume));
        let backups = origins.map(|origin| self.state.catalog.backups_of(&origin));

        backups.flat_map(|backups| self.settings.retention.expired(backups, now)).collect()
    }

    async fn load(&self) -> Result<Option<Record>> {
        let key = ObjectKey::new(NAMESPACE, RECORD);
        let map: Option<ConfigMap> = fetch_optional(&self.state.client, &key).await?;

        let text = map.and_then(|map| map.data?.remove(RECORD_KEY));
        Ok(text.map(|text| serde_json::from_str(&text)).transpose()?)
    }

    async fn save(&self, record: &Record) -> Result<()> {
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"namespace": NAMESPACE, "name": RECORD},
            "data": {RECORD_KEY: serde_json::to_string(record)?},
        });

        let target = Target::object(&ConfigMap::gvr(), NAMESPACE, RECORD);
        let field_manager = "clusterd".to_owned();
        let options = WriteOptions { field_manager, force: true, ..WriteOptions::default() };
        self.state.client.patch(&target, PatchKind::Apply, map, &options).await?;
        Ok(())
    }
}
