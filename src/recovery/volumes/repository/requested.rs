//! Confirms the backups that a request has made or found, because whoever asks is about to rely on them.
//!
//! A recent backup on request stands for a new one if its volume has not changed. Each command of restic
//! takes half a second to derive the key from the password. So while the nodes compare the volumes with those
//! backups, one job confirms that the repository still has all of them. If it does not, the nodes make new
//! backups. A request without recent backups runs that job first.

use futures::future::{try_join, try_join_all};
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::sync::OnceCell;

use super::maintenance::rebuild_index;
use super::{access, has_lost_newest, read_settings, report_damage};
use crate::client::{ListOptions, Target};
use crate::model::stack::kind::Stack;
use crate::model::volume_operations::BACKUP_REUSE_MAX;
use crate::object::time;
use crate::reconcile::Object;
use crate::recovery::volumes::calls::{Work, run_here};
use crate::recovery::volumes::error::Result;
use crate::recovery::volumes::planner::copy::short_id;
use crate::recovery::volumes::state::State;
use crate::recovery::volumes::volume::LocalVolume;
use crate::stdx::ids;
use crate::volume_worker::job::{Backup, Job, Origin};

/// The name under which the leader's own jobs take turns. No node has it.
const LEADER: &str = "";

/// The backups that may answer one request. They are all of one namespace.
pub(in crate::recovery::volumes) struct RecentBackups {
    backups: Vec<Backup>,
    /// All volumes of the request.
    volumes: Vec<Origin>,
    finding: OnceCell<Finding>,
}

/// What the repository has been found to hold, since the request.
#[derive(Clone, Copy)]
enum Finding {
    Whole,
    /// It has all data that its index names, but not all recent backups.
    BackupGone,
    /// Data is lost, to which a new backup may refer too.
    Damaged,
}

impl RecentBackups {
    pub async fn of(state: &State, volumes: &[LocalVolume]) -> Self {
        let mut backups = Vec::from_iter(volumes.iter().filter_map(|one| find(state, &one.origin)));

        // `stack restore` takes the revision that ran at the time of the backup.
        if let Some(first) = backups.first() {
            let deployed = last_deployment(state, &first.origin.namespace).await;
            let deployed = deployed.unwrap_or_else(|error| {
                tracing::info!(%error, "failed to read the stacks, so no backup is reused");
                Timestamp::MAX
            });
            backups.retain(|backup| deployed <= backup.time);
        }

        let volumes = volumes.iter().map(|volume| volume.origin.clone()).collect();
        Self { backups, volumes, finding: OnceCell::new() }
    }

    /// Returns the backups with which a node can compare these volumes and their descriptions.
    pub(super) fn for_volumes(&self, volumes: &[Origin]) -> Vec<Backup> {
        let found = volumes.iter().map(|volume| {
            self.backups.iter().find(|backup| backup.origin.handle == volume.handle).cloned()
        });
        found.collect::<Option<_>>().unwrap_or_default()
    }

    /// Whether a full or short ID is that of one of these backups, and so not of a new one.
    pub fn contains(&self, id: &str) -> bool {
        self.backups.iter().any(|backup| short_id(&backup.id) == short_id(id))
    }

    /// Examines the repository before anybody needs the result. It never returns.
    pub async fn confirm_ahead<T>(&self, state: &State) -> T {
        if !self.backups.is_empty() {
            // Whoever needs the result repeats a check that has failed.
            self.examine(state).await.ok();
        }
        std::future::pending().await
    }

    /// Examines the repository once. If it has lost data, the request's later backups are read back.
    pub(super) async fn examine(&self, state: &State) -> Result<()> {
        self.finding(state).await.map(drop)
    }

    /// Whether the backups with which a node has answered can be relied on.
    pub(super) async fn accepts(&self, state: &State, answer: &[Backup]) -> Result<bool> {
        if answer.iter().all(|backup| backup.was_read_back) {
            return Ok(true);
        }

        Ok(match self.finding(state).await? {
            Finding::Whole => true,
            Finding::BackupGone => !answer.iter().any(|backup| self.contains(&backup.id)),
            Finding::Damaged => false,
        })
    }

    async fn finding(&self, state: &State) -> Result<Finding> {
        self.finding.get_or_try_init(|| self.confirm_or_mend(state)).await.copied()
    }

    async fn confirm_or_mend(&self, state: &State) -> Result<Finding> {
        let error = match self.confirm(state).await {
            Ok(true) => return Ok(Finding::Whole),
            Ok(false) => return Ok(Finding::BackupGone),
            Err(error) if error.shows_damage() => error,
            Err(error) => return Err(error),
        };
        tracing::warn!(%error, "the backup repository has lost data");

        // The report starts a verification, which would take a changing index for further damage.
        rebuild_index(state, || {}).await?;
        self.volumes.iter().for_each(|volume| report_damage(state, volume));
        Ok(Finding::Damaged)
    }

    async fn confirm(&self, state: &State) -> Result<bool> {
        let Some(first) = self.volumes.first() else { return Ok(false) };
        let _turn = state.nodes.turn(LEADER, Work::Backup, &first.namespace).await;
        let _shared = state.repository_use.read().await;

        let ids = Vec::from_iter(self.backups.iter().map(|backup| backup.id.clone()));
        let job = Job::Confirm { repository: access(state).await?, ids: ids.clone() };
        let (json, are_intact) = try_join(run_here(&job), has_snapshot_files(state, &ids)).await?;
        Ok(are_intact && serde_json::from_slice(&json)?)
    }
}

/// Returns a volume's newest backup on request, if it can stand for a new one. A scheduled backup cannot,
/// because it expires under other rules.
fn find(state: &State, volume: &Origin) -> Option<Backup> {
    let mut backups = state.catalog.backups_of(volume);
    backups.retain(|backup| backup.is_manual);
    let newest =
        backups.into_iter().max_by_key(|backup| (backup.origin.sequence(), backup.time))?;

    let is_usable = state.clock.now().duration_since(newest.time).unsigned_abs() < BACKUP_REUSE_MAX
        && newest.fingerprint.is_some()
        && !newest.is_damaged
        && state.damage.needs_read_back(volume).is_none()
        && !has_lost_newest(state, volume);
    is_usable.then_some(newest)
}

/// Returns the latest time of a revision of the namespace's stacks.
async fn last_deployment(state: &State, namespace: &str) -> Result<Timestamp> {
    let target = Target::all(&Stack::gvr(), namespace);
    let list = match state.client.list(&target, &ListOptions::default()).await {
        Err(status) if status.is_not_found() => return Ok(Timestamp::MIN),
        list => list?,
    };

    let mut latest = Timestamp::MIN;
    for item in &list.items {
        for revision in Stack::from_json(item)?.status.history {
            latest = latest.max(time::parse(&revision.time).unwrap_or_default());
        }
    }
    Ok(latest)
}

/// Reads the snapshots past restic's cache, which may have a file that the repository has lost.
async fn has_snapshot_files(state: &State, snapshots: &[String]) -> Result<bool> {
    let files = read_settings(state).await?.files;
    let names = Vec::from_iter(snapshots.iter().map(|id| format!("snapshots/{id}")));
    let reads = Vec::from_iter(names.iter().map(|name| files.read(name)));
    let contents = try_join_all(reads).await?;

    // restic names each file by its checksum.
    let mut found = contents.iter().zip(snapshots);
    Ok(found
        .all(|(bytes, id)| bytes.as_ref().is_some_and(|own| ids::hex(&Sha256::digest(own)) == *id)))
}
