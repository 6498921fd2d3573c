//! Moves a CA rotation forward, on the leader. Every step can be repeated by the next leader.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use tracing::Instrument as _;

use super::hosts::{self, signal_for};
use super::plan::{Step, next_step};
use super::{Error, StateChanges, credentials};
use crate::api::masters::ca_rotation::{self as state, Outcome, Rotation};
use crate::api::objects::SharedObjects;
use crate::certificates::Pki;
use crate::certificates::member::id_text;
use crate::certificates::replacement::Stage;
use crate::client::{Client, PatchKind, SharedClient, Target, WriteOptions};
use crate::cluster::membership::restart_safety;
use crate::object::node_identity::CA_ROTATION;
use crate::object::{Gvr, Status};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::Store;

/// How often a running rotation is looked at, and what each host adds to that.
const INTERVAL: Duration = Duration::from_millis(250);
const INTERVAL_PER_HOST: Duration = Duration::from_millis(1);
const CONCURRENT_SIGNALS_MAX: usize = 16;

pub(crate) struct Coordinator {
    pub(crate) store: Store,
    pub(crate) objects: SharedObjects,
    pub(crate) pki: Arc<Pki>,
    /// The leader's client, with the API server's identity.
    pub(crate) client: SharedClient,
    pub(crate) clock: SharedClock,
}

/// Sets or removes the annotation that asks an agent to catch up.
pub(super) async fn set_signal(
    client: &dyn Client,
    node: &str,
    signal: Option<&str>,
) -> Result<(), Status> {
    let target = Target::object(&Gvr::new("", "v1", "nodes"), "", node);
    let patch = json!({"metadata": {"annotations": {CA_ROTATION: signal}}});
    match client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await {
        Err(status) if !status.is_not_found() => Err(status),
        _ => Ok(()),
    }
}

impl Coordinator {
    pub(crate) fn spawn(self, tasks: &Tasks) {
        let this = Arc::new(self);
        tasks.spawn_loop("CA rotation", RESTART, move || {
            let this = this.clone();
            async move { Ok(this.run().await?) }
        });
    }

    async fn run(&self) -> Result<(), Error> {
        let mut changes = StateChanges::watch(&self.store)?;
        loop {
            let Some(rotation) = state::read_running(&self.store)? else {
                changes.next().await?;
                continue;
            };

            let hosts = hosts::list(&self.store, &*self.objects)?;
            let step = next_step(&rotation, &hosts, self.store.member_id(), self.clock.now());
            let span = tracing::info_span!("CA rotation", id = %rotation.id);
            match self.execute(&rotation, step).instrument(span).await {
                Err(error) if error.is_interruption() => {
                    tracing::debug!(%error, "a step of the CA rotation was interrupted");
                }
                executed => executed?,
            }

            let count = u32::try_from(hosts.len()).unwrap_or(u32::MAX);
            tokio::select! {
                changed = changes.next() => changed?,
                () = tokio::time::sleep(INTERVAL + INTERVAL_PER_HOST * count) => {}
            }
        }
    }

    async fn execute(&self, rotation: &Rotation, step: Step) -> Result<(), Error> {
        let mut next = rotation.clone();
        match step {
            Step::Wait => return Ok(()),
            Step::Signal(agents) => return self.signal(rotation, agents).await,
            Step::Refuse(silent) => {
                tracing::warn!(?silent, "refusing the CA rotation: hosts have not answered");
                next.outcome = Some(Outcome::Refused(silent));
            }
            Step::ReloadMaster(member) => match restart_safety::check(&self.store) {
                Ok(()) => {
                    tracing::info!(member = %id_text(member), "a master may reload");
                    next.reloading = Some(member);
                    next.obstacle = None;
                }
                Err(reason) => next.obstacle = Some(describe(&reason)),
            },
            Step::FinishMasters => self.finish_masters(&mut next).await?,
            Step::SetConfirmedAt(time) => next.confirmed_at = time,
            Step::Enter(stage) => self.enter(&mut next, stage).await?,
            Step::Complete => {
                tracing::info!("the CAs and the service account key have been replaced");
                next.outcome = Some(Outcome::Complete);
                next.keys = None;
            }
        }

        if next == *rotation {
            return Ok(());
        }

        if let Some(obstacle) = &next.obstacle {
            tracing::info!("the next master has to wait: {obstacle}");
        }

        // The step was planned for this state. If a node has been contested since, it is planned again.
        let replace_if_unchanged = |stored: &mut Rotation| {
            if stored == rotation {
                stored.clone_from(&next);
            }
        };
        Ok(state::update(&self.store, &rotation.id, replace_if_unchanged).await?)
    }

    async fn signal(&self, rotation: &Rotation, agents: Vec<String>) -> Result<(), Error> {
        let signal = &signal_for(rotation);
        let patches = stream::iter(agents)
            .map(|agent| async move { set_signal(&*self.client, &agent, Some(signal)).await });
        Ok(patches.buffer_unordered(CONCURRENT_SIGNALS_MAX).try_collect().await?)
    }

    async fn finish_masters(&self, rotation: &mut Rotation) -> Result<(), Error> {
        // Only now can no old credential read the tokens that replace these.
        if rotation.stage == Stage::DropOld && !rotation.are_masters_done {
            credentials::delete_join_tokens(&*self.client, &*self.objects).await?;
            credentials::delete_open_requests(&*self.client, &*self.objects).await?;
            credentials::renew_token_secrets(&*self.client, &*self.objects, &self.pki, rotation)
                .await?;
        }

        tracing::info!(stage = rotation.stage.as_str(), "all masters have reached the stage");
        rotation.are_masters_done = true;
        rotation.reloading = None;
        rotation.obstacle = None;
        Ok(())
    }

    async fn enter(&self, rotation: &mut Rotation, stage: Stage) -> Result<(), Error> {
        if stage == Stage::TrustBoth {
            // A stolen token must not join a host that then receives new credentials.
            credentials::delete_join_tokens(&*self.client, &*self.objects).await?;
            rotation.keys = Some(self.pki.generate_replacement(&rotation.id)?);
        }

        tracing::info!(stage = stage.as_str(), "the CA rotation enters its next stage");
        rotation.stage = stage;
        rotation.stage_began_at = self.clock.now();
        rotation.are_masters_done = false;
        rotation.confirmed_at = None;
        Ok(())
    }
}

/// Says why a master cannot restart safely. The text leaves out the number of entries, so that a lagging
/// master does not cause a write in every round.
fn describe(reason: &restart_safety::UnsafeRestart) -> String {
    match reason {
        restart_safety::UnsafeRestart::Lagging { master, .. } => {
            format!("master {master} is behind the leader")
        }
        other => other.to_string(),
    }
}
