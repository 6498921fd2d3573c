//! Tells a master's diagnosis the risks of this host: of its settings, its disks and its Docker.
//!
//! It runs only on request and changes nothing. If a disk or Docker hangs, the rest is still reported.

mod machine;
mod settings;
mod stray_data;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::cli::commands::check::running;
use crate::cli::commands::configuration::RoleOptions;
use crate::config::cluster_settings::backups::kit;
use crate::interfaces::fan_out::{NodeService, NodeServices};
use crate::interfaces::node::{NodeBody, full_body};
use crate::model::risk::{HostReport, NODE_SERVICE, Observation, Risk};
use crate::object::status::{Result, Status};
use crate::object::{time, time_zone};
use crate::stdx::tasks::background_job::{JobKind, Registry};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::store::Store;

/// The time limit for an examination. It is shorter than the time for which a master waits.
const PATIENCE: Duration = Duration::from_secs(2);
/// The age from which the last cluster snapshot is a risk. It leaves room for a weekly schedule.
const SNAPSHOT_AGE_MAX: SignedDuration = SignedDuration::from_hours(8 * 24);

struct HostRisks {
    role: Arc<RoleOptions>,
    store: Option<Store>,
    /// Held by the thread that reads the disks, so that a mount that hangs holds only one.
    turn: Arc<Mutex<()>>,
    /// The same for the thread that looks into the containers.
    containers_turn: Arc<Mutex<()>>,
}

/// Registers the service that reports this host's risks. Only a master has a `store`.
pub(crate) fn serve(services: &NodeServices, role: RoleOptions, store: Option<Store>) {
    let service = HostRisks {
        role: Arc::new(role),
        store,
        turn: Arc::default(),
        containers_turn: Arc::default(),
    };
    services.insert(NODE_SERVICE, Arc::new(service));
}

#[async_trait]
impl NodeService for HostRisks {
    async fn handle(&self, _path: &str, _body: Bytes) -> Result<NodeBody> {
        let mut observations = settings::examine(&self.role);
        observations.extend(self.store.as_ref().and_then(too_few_masters));
        observations.extend(failing_job(JobKind::SNAPSHOT, Risk::SnapshotFailing));
        observations.extend(failing_job(JobKind::VOLUME_VERIFICATION, Risk::VolumeBackupFailing));
        observations.extend(failing_job(JobKind::SNAPSHOT_VERIFICATION, Risk::BackupsMissing));
        observations.extend(failing_job(JobKind::BACKUP_SETTINGS, Risk::VolumeBackupFailing));
        observations.extend(failing_job(JobKind::MASTER_PROMOTION, Risk::MasterStaysLearner));
        observations.extend(outdated_snapshot());
        if self.store.is_some() {
            observations.extend(local_time_zone());
        }

        let (machine, containers, docker) = tokio::join!(
            timeout(PATIENCE, self.examine_machine()),
            timeout(PATIENCE, examine_in_turn(&self.containers_turn, || Ok(stray_data::examine()))),
            timeout(PATIENCE, running::examine_docker(&self.role)),
        );

        let mut not_checked = Vec::new();
        for (part, result) in [
            ("disks and kernel", machine),
            ("data outside PVCs", containers),
            ("Docker", docker.map(Ok)),
        ] {
            match result {
                Ok(Ok(seen)) => observations.extend(seen),
                Ok(Err(error)) => not_checked.push(format!("{part}: {error:#}")),
                Err(_) => not_checked.push(format!("{part}: no answer in time")),
            }
        }

        let report = HostReport { observations, not_checked, confines_namespaces: true };
        Ok(full_body(serde_json::to_vec(&report).map_err(Status::internal)?))
    }
}

impl HostRisks {
    async fn examine_machine(&self) -> anyhow::Result<Vec<Observation>> {
        let role = self.role.clone();
        let store = self.store.clone();

        let examine = move || {
            let mut seen = machine::examine(&role)?;
            if let (RoleOptions::Server(options), Some(store)) = (&*role, &store) {
                seen.extend(kit::unverified(options, store));
            }
            Ok(seen)
        };
        examine_in_turn(&self.turn, examine).await
    }
}

/// Runs a blocking examination. Its thread keeps the turn even if the caller has stopped waiting.
async fn examine_in_turn(
    turn: &Arc<Mutex<()>>,
    examine: impl FnOnce() -> anyhow::Result<Vec<Observation>> + Send + 'static,
) -> anyhow::Result<Vec<Observation>> {
    let turn = turn.clone().lock_owned().await;
    spawn_blocking(move || {
        let _turn = turn;
        examine()
    })
    .await?
}

fn too_few_masters(store: &Store) -> Option<Observation> {
    match store.members().voters.len() {
        1 => Some(Risk::OneMaster.seen("the store has one voter")),
        2 => Some(Risk::TwoMasters.seen("the store has two voters, and a quorum needs both")),
        _ => None,
    }
}

fn failing_job(kind: JobKind, risk: Risk) -> Option<Observation> {
    let error = Registry::of_process().find(kind)?.current_error()?;
    Some(risk.seen(format!("the job {} fails: {error}", kind.name)))
}

fn outdated_snapshot() -> Option<Observation> {
    let taken = Registry::of_process().find(JobKind::SNAPSHOT)?.last_success()?;
    let detail = format!("the last scheduled snapshot is from {}", time::seconds(taken));

    let is_outdated = Timestamp::now().duration_since(taken) > SNAPSHOT_AGE_MAX;
    is_outdated.then(|| Risk::SnapshotFailing.seen(detail))
}

/// Reports a master's time zone. The diagnosis drops the risk unless CronJobs run in UTC by default.
fn local_time_zone() -> Option<Observation> {
    let zone = TimeZone::system();
    if time_zone::is_like_utc(&zone, Timestamp::now()) {
        return None;
    }

    let name = time_zone::portable_name(&zone).unwrap_or("not UTC, and has no name");
    Some(Risk::CronJobsInUtc.seen(format!("the host's time zone is {name}")))
}
