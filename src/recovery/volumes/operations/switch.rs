//! Switches a pod's volumes to copies of their data, on the same node or on another.
//!
//! 1. [`Switch::stop_pods`] holds the volumes, so that no pod mounts them, and stops the pods that have.
//! 2. [`Switch::promote`] puts the copies in place. The node remembers the token, so it can be repeated.
//! 3. [`Switch::commit`] names the new node and ends the hold.
//! 4. [`Switch::begin_generations`] records where the data came from.
//!
//! Until the commit, the data on a former node is untouched, and a failure only needs to end the hold.

use std::time::Duration;

use serde_json::json;
use tokio::time::timeout;

use super::run::Run;
use crate::model::storage::is_ephemeral;
use crate::model::volume_copies::{Candidate, KeepReason, Promotion, Request};
use crate::model::volume_operations::{CHECKPOINT_LIFETIME, HELD_BY, OperationKind, is_held};
use crate::reconcile::{CachedPod, Object};
use crate::recovery::volumes::commit::{Decision, PodDeletion, delete_pod, scheduled_pods};
use crate::recovery::volumes::error::{Error, Result};
use crate::recovery::volumes::planner::copy::Place;
use crate::recovery::volumes::planner::live::Arrival;
use crate::recovery::volumes::state::State;
use crate::recovery::volumes::volume::{FORMER_NODES, LocalVolume, former_nodes_value};
use crate::recovery::volumes::{generations, survey};

/// The time that a pod gets to disappear after its grace period.
const STOP_MARGIN: Duration = Duration::from_secs(60);

pub(super) struct Switch<'a> {
    pub run: &'a Run,
    /// The volumes to switch, in the order of their PVCs' names.
    pub volumes: Vec<LocalVolume>,
    /// The node that has the copies.
    pub target: String,
}

impl<'a> Switch<'a> {
    /// Returns the switch that an earlier attempt of the operation has chosen.
    pub async fn chosen(run: &'a Run) -> Result<Option<Self>> {
        let status = run.status();
        let Some(target) = status.node else { return Ok(None) };

        // A status that release 0.2.0 has stored lists the PVCs only for a move.
        let claims = if status.claims.is_empty() { vec![run.claim().name] } else { status.claims };
        let volumes = LocalVolume::fetch_all(&run.state.client, &run.keys(&claims)).await?;
        Ok(Some(Self { run, volumes, target }))
    }

    fn state(&self) -> &State {
        &self.run.state
    }

    /// Records the target node and the PVCs in the operation's status, so that a later attempt uses the same.
    pub async fn save(&self) -> Result<()> {
        self.run.update(|status| {
            status.node = Some(self.target.clone());
            status.claims = self.volumes.iter().map(|it| it.origin.claim.clone()).collect();
        });
        self.run.save().await
    }

    /// Whether only the commit, or a part of it, is left to do.
    pub async fn is_promoted(&self, token: &str) -> Result<bool> {
        if Decision::find(&self.volumes, self.run.uid()).is_some() {
            return Ok(true);
        }

        let answers = survey::ask(self.state(), &self.target, &self.volumes).await?;
        Ok(answers.iter().all(|live| live.token.as_deref() == Some(token)))
    }

    /// Fails early for problems that would otherwise end the operation only after the data has been copied.
    pub async fn check(&self) -> Result<()> {
        for volume in &self.volumes {
            if volume.claim.is_deleting() {
                return Err(Error::Deleting(volume.origin.claim.clone()));
            }
            if volume.is_bound_path() && self.run.spec().kind == OperationKind::Move {
                return Err(Error::BoundPath(volume.origin.claim.clone()));
            }
            self.pods_to_stop(volume).await?;
        }

        Ok(())
    }

    pub async fn hold(&self) -> Result<()> {
        let client = &self.state().client;
        let planner = survey::cached(self.state(), &self.volumes);

        for volume in &self.volumes {
            let current = volume.refresh(client).await?;
            if current.object.annotation(HELD_BY).is_some_and(|holder| holder != self.run.uid()) {
                return Err(Error::Held(current.origin.claim));
            }

            // If the operation fails after its promotion, the target has data to retire. Data that was there
            // before stays, however, and so does a promoted standby, which is all that the next failover has.
            let mut former = current.former_nodes();
            let has_data =
                planner.find(&volume.origin.handle, &Place::Directory, &self.target).is_some();
            if volume.node() != self.target
                && !has_data
                && self.run.spec().kind != OperationKind::Failover
            {
                // A restore may have used up the only copy.
                let is_move = self.run.spec().kind == OperationKind::Move;
                let reason = if is_move { KeepReason::Moved } else { KeepReason::SetAside };
                former.entry(self.target.clone()).or_insert(reason);
            }

            let former = former_nodes_value(&former);
            current
                .annotate(client, json!({HELD_BY: self.run.uid(), FORMER_NODES: former}))
                .await?;
        }

        Ok(())
    }

    pub async fn stop_pods(&self) -> Result<()> {
        // A pod that is bound after the following lists finds the hold before it mounts.
        self.hold().await?;
        let mut pods = Vec::new();
        for volume in &self.volumes {
            pods.extend(self.pods_to_stop(volume).await?);
        }

        for pod in &pods {
            self.run.step(format!("stopping pod {}", pod.name()));
            let is_lost = pod.node_name != self.target && !self.state().is_node_up(&pod.node_name);
            let deletion = if is_lost { PodDeletion::Unconfirmed } else { PodDeletion::Graceful };
            delete_pod(self.state(), pod, deletion).await?;
        }
        for pod in &pods {
            self.wait_until_stopped(pod).await?;
        }
        Ok(())
    }

    async fn pods_to_stop(&self, volume: &LocalVolume) -> Result<Vec<CachedPod>> {
        let state = self.state();
        let has_live_data = state.is_node_up(volume.node())
            && state.nodes.inspect(volume.node(), &volume.origin).await?.is_present;
        let mut pods = scheduled_pods(state, volume).await?;

        // Pods that wait for missing data start by themselves when it is back.
        if !has_live_data && volume.node() == self.target {
            pods.retain(|pod| pod.status.phase != "Pending" && pod.controller().is_some());
        }

        let unmanaged = pods.iter().find(|pod| pod.controller().is_none() && !pod.is_deleting());
        if let Some(pod) = unmanaged.filter(|_| has_live_data) {
            return Err(Error::UnmanagedPod(pod.name().to_owned()));
        }
        if !pods.is_empty() && is_ephemeral(&volume.claim) {
            return Err(Error::Ephemeral(volume.origin.claim.clone()));
        }
        Ok(pods)
    }

    /// Waits until a pod has stopped. The cache is enough here, because the node checks again that the volume
    /// is not mounted.
    async fn wait_until_stopped(&self, pod: &CachedPod) -> Result<()> {
        let pods = &self.state().caches.pods;
        let mut changes = pods.changes();
        let stopped = async {
            while pods
                .get_by_key(&pod.key())
                .is_some_and(|it| it.uid() == pod.uid() && !it.is_terminal())
                && changes.changed().await.is_ok()
            {}
        };

        let grace = pod.shared().spec.as_ref().and_then(|it| it.termination_grace_period_seconds);
        let patience = Duration::from_secs(grace.unwrap_or_default().unsigned_abs()) + STOP_MARGIN;
        timeout(patience, stopped).await.map_err(|_| Error::PodNotStopped(pod.name().to_owned()))
    }

    /// Makes a candidate the live data of each volume. Any earlier live data on the target is retained under
    /// the reason `replaced`.
    pub async fn promote(
        &self,
        candidates: Vec<Candidate>,
        replaced: KeepReason,
        token: &str,
    ) -> Result<()> {
        let state = self.state();

        // The write also proves that this master still leads, and that nobody has cancelled the operation.
        self.run.step(format!("putting the data in place on node {}", self.target));
        self.run.save().await?;

        // A promotion erases no data. What it displaces on a node other than the volume's own may have writes
        // that exist nowhere else, and so is retained without a time limit.
        let mut members = Vec::new();
        for (volume, from) in self.volumes.iter().zip(candidates) {
            let reason = if volume.node() == self.target { replaced } else { KeepReason::SetAside };
            let volume = volume.refresh(&state.client).await?.origin;
            let mut displaced = state.keep(&volume, reason);
            if self.run.spec().consume {
                displaced.seconds =
                    displaced.seconds.map(|seconds| seconds.max(CHECKPOINT_LIFETIME.as_secs()));
            }
            members.push(Promotion { displaced, volume, from });
        }

        // The copies of a move are final, so they may differ in time, and no pod sees them before the commit.
        let token = token.to_owned();
        if members.len() > 1 && self.run.spec().kind != OperationKind::Move {
            return state.nodes.run(&self.target, &Request::PromoteSet { members, token }).await;
        }

        for Promotion { volume, from, displaced } in members {
            let request = Request::Promote { volume, from, token: token.clone(), displaced };
            state.nodes.run(&self.target, &request).await?;
        }
        Ok(())
    }

    /// Points the volumes at the target node, and ends their hold. The data on the former node is retained
    /// under `reason`.
    pub async fn commit(&self, reason: KeepReason) -> Result<()> {
        let spec = self.run.spec();
        let decision = Decision::find(&self.volumes, self.run.uid()).unwrap_or_else(|| Decision {
            holder: self.run.uid().to_owned(),
            node: self.target.clone(),
            reason,
            is_forced: spec.force && spec.kind == OperationKind::Failover,
        });

        decision.commit(self.state(), &self.volumes).await
    }

    /// Begins a generation for each volume, which records where its data came from. If this step is missed,
    /// the PVC controller begins generations that lack that information.
    pub async fn begin_generations(&self, arrivals: Vec<Arrival<'_>>) -> Result<()> {
        survey::read_inventory(self.state(), &self.target).await?;
        for (volume, arrival) in self.volumes.iter().zip(arrivals) {
            generations::begin(self.state(), volume, arrival).await?;
        }

        Ok(())
    }

    /// Lets the volumes go on with their directories on the target, which need no copy.
    pub async fn adopt(&self, arrivals: Vec<Arrival<'_>>) -> Result<()> {
        self.run.step(format!("going on with the data on node {}", self.target));
        if self.volumes.iter().any(|it| it.node() != self.target || is_held(&it.object)) {
            self.stop_pods().await?;
            self.commit(KeepReason::SetAside).await?;
        }

        self.begin_generations(arrivals).await
    }
}
