//! A master's part in a CA rotation: it reloads with each stage's keys when the leader says so.

use std::sync::Arc;
use std::time::Duration;

use tracing::Instrument as _;

use super::pods::{Expected, LocalPods, note_for_stale};
use super::{Error, RETRY, StateChanges};
use crate::api::masters::ca_rotation::{self as state, HostId, HostReport, Rotation};
use crate::certificates::Pki;
use crate::certificates::replacement::Stage;
use crate::cluster::membership::self_reload;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::store::Store;

const ELECTION_PAUSE: Duration = Duration::from_millis(500);

pub(crate) struct MasterFollower {
    pub(crate) store: Store,
    pub(crate) pki: Arc<Pki>,
    pub(crate) pods: LocalPods,
}

impl MasterFollower {
    /// Call this once the master has started, because the next master reloads when this one reports.
    pub(crate) fn spawn(self, tasks: &Tasks) {
        let this = Arc::new(self);
        let job = BackgroundJob::new(JobKind::CA_ROTATION);
        tasks.spawn_loop("CA rotation of this master", RETRY, move || {
            let this = this.clone();
            let job = job.clone();
            async move { Ok(this.run(&job).await?) }
        });
    }

    async fn run(&self, job: &BackgroundJob) -> Result<(), Error> {
        let mut changes = StateChanges::watch(&self.store)?;
        loop {
            let Some(rotation) = state::read_running(&self.store)? else {
                job.clear_failure();
                changes.next().await?;
                continue;
            };

            let span = tracing::info_span!("CA rotation", id = %rotation.id);
            match self.follow(&rotation).instrument(span).await {
                Ok(()) => {
                    job.succeeded();
                    changes.next().await?;
                }
                Err(error) if error.is_interruption() => tokio::time::sleep(ELECTION_PAUSE).await,
                Err(error) => {
                    job.failed(&error);
                    self.report(|report| report.error = Some(error.to_string())).await?;
                    return Err(error);
                }
            }
        }
    }

    async fn follow(&self, rotation: &Rotation) -> Result<(), Error> {
        let stage = rotation.stage;
        if self.pki.stage_in(&rotation.id) < stage {
            return self.reload_in_turn(rotation).await;
        }

        let is_running = |report: &mut HostReport| {
            report.running = Some(stage);
            report.error = None;
        };
        let report = self.report(is_running).await?;

        // Pods get their CAs from the leader, which may be the last master to reload.
        let is_due = rotation.are_masters_done || stage == Stage::Check;
        if !is_due || report.confirmed == Some(stage) {
            return Ok(());
        }

        let stale = self.pods.wait_until_refreshed(stage, &Expected::of(&self.pki)).await?;
        if let Some(note) = note_for_stale(&self.pods.node_name, &stale) {
            state::update(&self.store, &rotation.id, |it| it.note(note.clone())).await?;
        }

        self.report(|report| report.confirm(stage)).await?;
        tracing::info!(stage = stage.as_str(), "this host has confirmed the stage");
        Ok(())
    }

    async fn reload_in_turn(&self, rotation: &Rotation) -> Result<(), Error> {
        let keys = rotation.keys.as_ref().and_then(|keys| keys.keys_of(rotation.stage));
        let is_own_turn = rotation.reloading == Some(self.store.member_id());
        let Some(keys) = keys.filter(|_| is_own_turn) else { return Ok(()) };

        tracing::info!(stage = rotation.stage.as_str(), "reloading for the CA rotation");
        self.pki.install_at_next_start(keys)?;
        Ok(self_reload::reload(&self.pods.data_dir).await?)
    }

    async fn report(&self, change: impl Fn(&mut HostReport)) -> Result<HostReport, Error> {
        let host = HostId::Master(self.store.member_id());
        Ok(state::update_report(&self.store, &host, change).await?)
    }
}
