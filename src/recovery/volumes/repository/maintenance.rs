//! Lists the repository, verifies it, and removes the backups that have expired.
//!
//! A backup expires in two steps. It leaves the catalog at once. restic removes it as soon as
//! no job uses the repository, so nothing ever queues behind a slow backup.
//!
//! In a damaged repository, nothing expires and nothing is pruned. Only its index is rebuilt.
//!
//! A rehearsal only lists. A restored cluster neither prunes nor rebuilds the index until it has taken over,
//! because that would lock its original out for long.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::RwLockWriteGuard;
use tokio::time::{Instant, sleep, timeout_at};

use super::repaired::{Repaired, is_expected};
use super::{access, read_settings, report_damage};
use crate::client::{PatchKind, Target, WriteOptions};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{Object, ObjectKey};
use crate::recovery::volumes::calls::run_here;
use crate::recovery::volumes::damage::Reports;
use crate::recovery::volumes::error::Result;
use crate::recovery::volumes::lanes::Lane;
use crate::recovery::volumes::settings::{BackupSettings, time_between};
use crate::recovery::volumes::state::State;
use crate::recovery::volumes::volume::fetch_optional;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::volume_worker::creation;
use crate::volume_worker::job::{Backup, Job, Location, Owner, Repository, Seed};

/// The ConfigMap with the [`Record`], and its key.
const RECORD: &str = "volume-backup-repository";
const RECORD_KEY: &str = "v1";

/// Each verification reads one of this many parts of the data.
pub(super) const PARTS: u32 = 7;
/// The longest time between two rounds, and between two attempts at a verification that fails.
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Freeing space rewrites data, so it is done less often than backups are removed.
const PRUNE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// For how long the index waits for running jobs. After that, it is rebuilt at the next verification.
const REBUILD_PATIENCE: Duration = Duration::from_secs(120);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(120));

#[derive(Debug, thiserror::Error)]
#[error(
    "the repository has not been idle for a day, so expired backups still take space; back up less \
     often, or end the program that `restic list locks` shows"
)]
struct NeverIdle;

/// What the next leader needs to know about the repository.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct Record {
    /// The location at which a repository has existed. If the repository is missing later, as on a disk that
    /// is not mounted, it must not be replaced by an empty one.
    location: String,
    /// The repository's first files, until they are all stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    seed: Option<Seed>,
    verified_at: Timestamp,
    passed_verifications: u32,
    verification_error: Option<String>,
    /// When a scheduled verification last found damage, unless a later one has passed.
    #[serde(skip_serializing_if = "Option::is_none")]
    damaged_at: Option<Timestamp>,
    pruned_at: Timestamp,
    repaired: Repaired,
    /// The damage that restores have met. Every save writes the current reports here.
    suspicions: Reports,
}

/// The result of verifying one part of the repository.
enum Verification {
    Passed,
    Damaged(String),
    /// The part could not be read, which shows neither that it is sound nor that it is damaged.
    Failed(String),
}

struct Maintenance {
    state: Arc<State>,
    settings: BackupSettings,
    upkeep: BackgroundJob,
    verification: BackgroundJob,
    /// Fails while the repository has backups of volumes that a rollback has made the cluster forget.
    unknown_volumes: Option<BackgroundJob>,
    /// The IDs of the backups that have left the catalog, but not yet the repository.
    expired: HashSet<String>,
    /// Those backups, as of the last listing.
    hidden: Vec<Backup>,
    /// The last time at which no expired backup was waiting for its removal.
    tidy_at: Instant,
    /// `None` until the record has been read.
    repaired: Option<Repaired>,
    /// The record's `damaged_at` as the other controllers know it.
    announced_damage: Option<Timestamp>,
}

pub(in crate::recovery::volumes) fn start(state: Arc<State>, tasks: &Tasks) {
    let Some(settings) = state.backups.clone() else { return };

    tasks.spawn_loop("volume backup repository", RESTART, move || {
        let maintenance = Maintenance {
            state: state.clone(),
            settings: settings.clone(),
            upkeep: BackgroundJob::new(JobKind::VOLUME_REPOSITORY),
            verification: BackgroundJob::new(JobKind::VOLUME_VERIFICATION),
            unknown_volumes: None,
            expired: HashSet::new(),
            hidden: Vec::new(),
            tidy_at: Instant::now(),
            announced_damage: None,
            repaired: None,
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
                Ok(next_round) => {
                    retry.reset();
                    _ = timeout_at(next_round, self.state.damage.next_report()).await;
                }
                Err(error) => {
                    self.state.catalog.fail_listing(&error);
                    self.wake_claims();
                    retry.sleep().await;
                }
            }
        }
    }

    /// Runs one round of maintenance, and returns the time of the next.
    async fn round(&mut self) -> Result<Instant> {
        let period = self.settings.schedule.period(self.state.clock.now());
        let pause = period.unwrap_or(Duration::MAX).min(ROUND_INTERVAL_MAX);

        let repository = access(&self.state).await?;
        if (self.state.identity)().is_rehearsal {
            self.list(&repository).await?;
            return Ok(Instant::now() + pause);
        }

        let mut record = self.open(&repository).await?;
        let is_early = record.damaged_at.is_none() && self.state.damage.take_early_check();
        if is_early || self.time_to_verification(&record).is_zero() {
            self.verify(&repository, &mut record).await?;
        }

        let next_round = Instant::now() + pause.min(self.time_to_verification(&record));
        if let Some(error) = &record.verification_error {
            // In a damaged repository, an expired backup may be the last good one.
            self.expired.clear();
            self.verification.failed(error);
            return Ok(next_round);
        }

        if is_early {
            // The reported damage may be in a part that has not been read yet.
            self.expired.clear();
            return Ok(next_round);
        }

        self.verification.succeeded_at(record.verified_at);
        self.expire(&repository).await?;
        if self.remove_expired(&mut record, next_round).await? {
            self.expired.clear();
            self.tidy_at = Instant::now();
        } else if self.tidy_at.elapsed() >= PRUNE_INTERVAL {
            return Err(std::io::Error::other(NeverIdle).into());
        }
        Ok(next_round)
    }

    /// Lists the repository, after creating it if the cluster has never used it.
    async fn open(&mut self, repository: &Repository) -> Result<Record> {
        let location = match &repository.location {
            Location::Directory(path) => path.display().to_string(),
            Location::S3(bucket) => bucket.url.clone(),
        };
        let mut record = match self.load().await?.filter(|record| record.location == location) {
            Some(record) => record,
            None => self.begin_record(repository, location).await?,
        };

        // Backups wait for the first listing, so none of them misses an earlier leader's reports of damage.
        if self.repaired.is_none() {
            self.state.damage.add_saved_reports(record.suspicions.clone());
        }
        if record.suspicions != self.state.damage.reports() {
            self.save(&record).await?;
        }

        if let Some(seed) = record.seed.take() {
            creation::plant(&*read_settings(&self.state).await?.files, &seed).await?;
            self.save(&record).await?;
        }

        self.announce_damage(&record);
        self.repaired.get_or_insert_with(|| record.repaired.clone());
        self.list(repository).await?;

        if let Some(repaired) = self.repaired.as_ref().filter(|found| **found != record.repaired) {
            record.repaired = repaired.clone();
            self.save(&record).await?;
        }
        Ok(record)
    }

    /// Starts the record for a repository location. A new repository's seed is saved before it is used, so
    /// that the next leader can complete the creation.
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

    async fn list(&mut self, repository: &Repository) -> Result<()> {
        let mut vanished = self.state.catalog.begin_listing();
        let backups = run_here(&Job::List { repository: repository.clone() }).await?;
        let mut backups: Vec<Backup> = serde_json::from_slice(&backups)?;

        self.state.caches.volumes.synced().await;
        let repaired = self.repaired.get_or_insert_default();
        for volume in repaired.mark(&mut backups, |volume, id| is_expected(&self.state, volume, id))
        {
            // The repair shows damage, and may have left lost data in the index.
            report_damage(&self.state, &volume);
        }

        // Backups have expired because others exist. If one of those is gone, the planner must decide again.
        backups.iter().for_each(|backup| _ = vanished.remove(&backup.id));
        if !vanished.is_empty() {
            self.expired.clear();
        }

        self.hidden = backups.extract_if(.., |backup| self.expired.contains(&backup.id)).collect();
        self.state.catalog.finish_listing(backups);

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
    async fn verify(&mut self, repository: &Repository, record: &mut Record) -> Result<()> {
        let part = record.passed_verifications % PARTS + 1;
        let result =
            run_here(&Job::Check { repository: repository.clone(), part, parts: PARTS }).await;
        let result = result.and_then(|json| Ok(serde_json::from_slice::<Option<String>>(&json)?));
        let outcome = match result {
            Ok(None) => Verification::Passed,
            Ok(Some(damage)) => Verification::Damaged(damage),
            Err(error) => Verification::Failed(error.to_string()),
        };

        let now = self.state.clock.now();
        record.verified_at = now;
        match &outcome {
            Verification::Passed => {
                record.verification_error = None;
                record.passed_verifications += 1;
                record.damaged_at = None;
            }
            Verification::Damaged(damage) => {
                record.verification_error = Some(damage.clone());
                if record.damaged_at.is_none_or(|last| self.is_due_since(last, now)) {
                    record.damaged_at = Some(now);
                }
            }
            Verification::Failed(error) => record.verification_error = Some(error.clone()),
        }
        self.save(record).await?;

        if let Verification::Damaged(damage) = &outcome {
            self.verification.failed(damage);

            // The announcement starts backups, which must wait for the new index.
            let state = self.state.clone();
            rebuild_index(&state, || {
                self.announce_damage(record);
                self.wake_claims();
            })
            .await?;
        }
        self.announce_damage(record);
        self.wake_claims();
        Ok(())
    }

    /// Whether the schedule has had a verification since `last`. Known damage can hide new damage, so each
    /// such verification has all volumes read back again. The hourly repetitions do not, because downloads
    /// cost money.
    fn is_due_since(&self, last: Timestamp, now: Timestamp) -> bool {
        last > now || self.settings.verify_schedule.next(last).is_some_and(|due| due <= now)
    }

    fn announce_damage(&mut self, record: &Record) {
        if std::mem::replace(&mut self.announced_damage, record.damaged_at) == record.damaged_at {
            return;
        }

        match record.damaged_at {
            Some(_) => self.state.damage.mark_repository_damaged(),
            None => self.state.damage.mark_repository_sound(),
        }

        // After a new index or a repair, the backups that failed need not wait for their long backoff.
        for claim in self.state.caches.claims.keys() {
            self.state.lanes.clear_history(&claim, Lane::Backup);
        }
    }

    /// Asks the planner which backups may go. None may while damage is suspected.
    async fn decide_expiry(&mut self) -> Result<HashSet<String>> {
        if self.state.damage.awaits_check() {
            return Ok(HashSet::new());
        }

        let Self { state, settings, hidden, unknown_volumes, .. } = self;
        let ids =
            super::expiry::expired(state, &settings.retention, hidden, unknown_volumes).await?;
        Ok(ids.into_iter().collect())
    }

    async fn expire(&mut self, repository: &Repository) -> Result<()> {
        let ids = self.decide_expiry().await?;
        if ids == self.expired {
            return Ok(());
        }

        tracing::debug!(count = ids.len(), "volume backups have expired");
        self.expired = ids;
        self.list(repository).await
    }

    /// Removes the expired backups. Returns false if the repository was not idle before `deadline`, if
    /// another cluster was using it, or if one of those backups is needed after all.
    async fn remove_expired(&mut self, record: &mut Record, deadline: Instant) -> Result<bool> {
        let identity = (self.state.identity)();
        let is_copy = identity.is_copy();

        let now = self.state.clock.now();
        let prune =
            !is_copy && now.duration_since(record.pruned_at).unsigned_abs() >= PRUNE_INTERVAL;
        if self.expired.is_empty() && !prune {
            return Ok(true);
        }

        let state = self.state.clone();
        let Some(exclusive) = wait_until_idle(&state, deadline).await else { return Ok(false) };

        // The wait may have been long. For example, a deleted PVC may have been brought back meanwhile.
        let repository = access(&state).await?;
        self.list(&repository).await?;
        let confirmed = self.decide_expiry().await?;
        if !self.expired.is_subset(&confirmed) || state.damage.awaits_check() {
            self.expired.clear();
            self.list(&repository).await?;
            return Ok(false);
        }

        // This removes the backups for good. The planner has just confirmed each of them from a new listing,
        // and no backup or restore of this cluster can begin while the lock is held.
        let predecessors = if is_copy { Vec::new() } else { identity.ancestors };
        let job = Job::Forget {
            repository,
            owner: Owner { cluster: identity.id, predecessors },
            ids: self.expired.iter().cloned().collect(),
            prune,
        };
        let is_done: bool = serde_json::from_slice(&run_here(&job).await?)?;
        drop(exclusive);

        if !is_done {
            tracing::info!("the backup repository is locked, so expired backups are removed later");
            return Ok(false);
        }

        self.hidden.iter().for_each(|backup| super::expiry::log_removal(&state, backup));
        if prune {
            tracing::info!("pruned the data that no volume backup needs");
            record.pruned_at = now;
            self.save(record).await?;
        }
        Ok(true)
    }

    async fn load(&self) -> Result<Option<Record>> {
        let key = ObjectKey::new(SYSTEM_NAMESPACE, RECORD);
        let map: Option<ConfigMap> = fetch_optional(&self.state.client, &key).await?;

        let text = map.and_then(|map| map.data?.remove(RECORD_KEY));
        Ok(text.map(|text| serde_json::from_str(&text)).transpose()?)
    }

    async fn save(&self, record: &Record) -> Result<()> {
        let record = Record { suspicions: self.state.damage.reports(), ..record.clone() };
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"namespace": SYSTEM_NAMESPACE, "name": RECORD},
            "data": {RECORD_KEY: serde_json::to_string(&record)?},
        });

        let target = Target::object(&ConfigMap::gvr(), SYSTEM_NAMESPACE, RECORD);
        let field_manager = "clusterd".to_owned();
        let options = WriteOptions { field_manager, force: true, ..WriteOptions::default() };
        self.state.client.patch(&target, PatchKind::Apply, map, &options).await?;
        Ok(())
    }
}

/// Rebuilds the index, so that the next backups store lost data again. If that fails, those backups fail when
/// they are read back. `on_turn` is called when the wait for other jobs has ended.
pub(super) async fn rebuild_index(state: &State, on_turn: impl FnOnce() + Send) -> Result<()> {
    let identity = (state.identity)();
    if identity.is_copy() {
        return Ok(());
    }

    let exclusive = wait_until_idle(state, Instant::now() + REBUILD_PATIENCE).await;
    on_turn();

    if exclusive.is_some() {
        let job = Job::RebuildIndex { repository: access(state).await?, cluster: identity.id };
        match run_here(&job).await {
            Ok(_) => tracing::info!("rebuilt the index of the damaged backup repository"),
            Err(error) => tracing::warn!(%error, "failed to rebuild the backup repository's index"),
        }
    }
    Ok(())
}

/// Takes the repository for this task alone, unless jobs use it until `deadline`.
///
/// It polls, because new backups and restores would queue behind a waiting writer.
async fn wait_until_idle(state: &State, deadline: Instant) -> Option<RwLockWriteGuard<'_, ()>> {
    loop {
        let exclusive = state.repository_use.try_write().ok();
        if exclusive.is_some() || Instant::now() >= deadline {
            return exclusive;
        }
        sleep(IDLE_CHECK_INTERVAL).await;
    }
}
