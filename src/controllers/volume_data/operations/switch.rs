//! Switches a volume to a copy of its data, on the same node or on another.
//!
//! 1. [`Switch::stop_pods`] holds the volume, so that no pod mounts it, and stops the pods that have.
//! 2. [`Switch::promote`] puts the copy in place. The node remembers the token, so a repetition does nothing.
//! 3. [`Switch::commit`] names the new node and ends the hold, in one write.
//!
//! Until that write, the data on the former node is untouched, and a failure only needs to end the hold.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use tokio::time::timeout;

use super::run::Run;
use crate::client::{DeleteOptions, ListOptions, Target};
use crate::controllers::volume_data::error::{Error, Result, Unfit};
use crate::controllers::volume_data::state::State;
use crate::controllers::volume_data::volume::{
    FORMER_NODES, LocalVolume, STANDBY, Standby, former_nodes_value,
};
use crate::model::local_path::NODE_ATTRIBUTE;
use crate::model::storage::{affinity_for_node, is_ephemeral, pod_uses_claim};
use crate::model::volume_copies::{Candidate, KeepReason, Request};
use crate::model::volume_operations::{HELD_BY, OperationKind, RESTORE_FROM};
use crate::object::Value;
use crate::object::volume_usage::{ACCEPT_EMPTY, DATA_NODE, HAS_HELD_DATA, Usage};
use crate::reconcile::{CachedPod, Object};

/// The time that a pod gets to disappear after its grace period.
const STOP_MARGIN: Duration = Duration::from_secs(60);

pub(super) struct Switch<'a> {
    pub run: &'a Run,
    pub volume: LocalVolume,
    /// The node that has the copy.
    pub target: &'a str,
}

impl Switch<'_> {
    fn state(&self) -> &State {
        &self.run.state
    }

    fn changes_node(&self) -> bool {
        self.target != self.volume.node()
    }

    /// Whether the volume's node answers and has its data.
    pub async fn has_live_data(&self) -> Result<bool> {
        let node = self.volume.node();
        if !self.state().is_node_up(node) {
            return Ok(false);
        }

        Ok(self.state().nodes.inspect(node, &self.volume.origin).await?.is_present)
    }

    /// Whether an earlier attempt of this operation has promoted its copy.
    pub async fn is_promoted(&self) -> Result<bool> {
        let live = self.state().nodes.inspect(self.target, &self.volume.origin).await?;
        Ok(live.token.as_deref() == Some(self.run.uid()))
    }

    /// Refuses what would be refused only after a long copy.
    pub async fn check(&self) -> Result<()> {
        let claim = &self.volume.claim;
        if claim.is_deleting() {
            return Err(Error::Deleting(claim.name().to_owned()));
        }

        self.pods_to_stop().await.map(drop)
    }

    pub async fn hold(&self) -> Result<()> {
        let client = &self.state().client;
        let current = self.volume.refresh(client).await?;
        if current.object.annotation(HELD_BY).is_some_and(|holder| holder != self.run.uid()) {
            return Err(Error::Held(current.origin.claim));
        }

        // If the operation fails after its promotion, the target has data to retire. A promoted standby
        // stays, however, since it is all that the next failover has.
        let mut former = current.former_nodes();
        if self.changes_node() && self.run.spec().kind != OperationKind::Failover {
            former.entry(self.target.to_owned()).or_insert(KeepReason::Replaced);
        }

        let former = former_nodes_value(&former);
        current.annotate(client, json!({HELD_BY: self.run.uid(), FORMER_NODES: former})).await
    }

    pub async fn stop_pods(&self) -> Result<()> {
        // A pod that is bound after the following list finds the hold before it mounts.
        self.hold().await?;
        let pods = self.pods_to_stop().await?;

        for pod in &pods {
            self.run.step(format!("stopping pod {}", pod.name()));
            self.delete(pod).await?;
        }
        for pod in &pods {
            self.wait_until_stopped(pod).await?;
        }
        Ok(())
    }

    async fn pods_to_stop(&self) -> Result<Vec<CachedPod>> {
        let has_live_data = self.has_live_data().await?;
        let mut pods = self.scheduled_pods().await?;

        // Pods that wait for missing data start by themselves when it is back.
        if !has_live_data && !self.changes_node() {
            pods.retain(|pod| pod.status.phase != "Pending" && pod.controller().is_some());
        }

        let unmanaged = pods.iter().find(|pod| pod.controller().is_none() && !pod.is_deleting());
        if let Some(pod) = unmanaged.filter(|_| has_live_data) {
            return Err(Error::UnmanagedPod(pod.name().to_owned()));
        }
        if !pods.is_empty() && is_ephemeral(&self.volume.claim) {
            return Err(Error::Ephemeral(self.volume.origin.claim.clone()));
        }
        Ok(pods)
    }

    /// Lists the claim's unfinished pods that have a node, past the cache.
    async fn scheduled_pods(&self) -> Result<Vec<CachedPod>> {
        let target = Target::all(&Pod::gvr(), &self.volume.origin.namespace);
        let field_selector = format!("spec.nodeName={}", self.volume.node());
        let options = ListOptions { field_selector, ..ListOptions::default() };

        let mut pods = Vec::new();
        for json in self.state().client.list(&target, &options).await?.items {
            let pod = CachedPod::from_json(&json)?;
            if !pod.is_terminal() && pod_uses_claim(&pod, &self.volume.claim) {
                pods.push(pod);
            }
        }
        Ok(pods)
    }

    async fn delete(&self, pod: &CachedPod) -> Result<()> {
        // A lost node never confirms a deletion, and a StatefulSet would wait for that.
        let is_abandoned = self.changes_node() && !self.state().is_node_up(&pod.node_name);
        let options = DeleteOptions {
            uid: Some(pod.uid().to_owned()),
            grace_period_seconds: is_abandoned.then_some(0),
            ..DeleteOptions::default()
        };

        match self.state().client.delete(&pod.target(), &options).await {
            Err(status) if !status.is_not_found() && !status.is_conflict() => Err(status.into()),
            _ => Ok(()),
        }
    }

    /// The node checks again that the volume is not mounted, so a cache is enough here.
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

    pub async fn promote(&self, from: Candidate, token: &str) -> Result<()> {
        // The write also proves that this master still leads, and that nobody has cancelled the operation.
        self.run.step(format!("putting the data in place on node {}", self.target));
        self.run.save().await?;

        let volume = self.volume.refresh(&self.state().client).await?.origin;
        let reason = match self.changes_node() {
            true => self.volume.former_nodes().remove(self.target).unwrap_or(KeepReason::SetAside),
            false => KeepReason::Replaced,
        };

        let displaced = self.state().keep(&volume, reason);
        let request = Request::Promote { volume, from, token: token.to_owned(), displaced };
        self.state().nodes.run(self.target, &request).await
    }

    /// `reason` says what the data on the former node becomes.
    pub async fn commit(&self, reason: KeepReason) -> Result<()> {
        let client = &self.state().client;
        let current = self.volume.refresh(client).await?;

        if current.object.annotation(HELD_BY) != Some(self.run.uid()) {
            // On the same node, an earlier attempt has committed. On another, pods may have written since.
            return match self.changes_node() {
                true => Err(Error::Changed(current.origin.claim)),
                false => Ok(()),
            };
        }

        // The scheduler may have bound a pod to the former node before it saw the hold.
        if self.changes_node() {
            for pod in self.scheduled_pods().await? {
                self.delete(&pod).await?;
            }
        }

        current.patch(client, self.commit_patch(&current, reason)?).await
    }

    fn commit_patch(&self, current: &LocalVolume, reason: KeepReason) -> Result<Value> {
        let mut former = current.former_nodes();
        former.insert(current.node().to_owned(), reason);
        former.remove(self.target);

        // After a restore, the standby has the data that was just replaced.
        let standby = current.standby().filter(|standby| standby.node != self.target);
        let standby = standby.map(|Standby { node, time }| {
            json!(Standby { node, time: time.filter(|_| reason == KeepReason::Moved) }).to_string()
        });

        let mut patch = json!({"metadata": {"annotations": {
            HELD_BY: null,
            RESTORE_FROM: null,
            ACCEPT_EMPTY: null,
            FORMER_NODES: former_nodes_value(&former),
            STANDBY: standby,
            HAS_HELD_DATA: Usage::Used.as_str(),
            DATA_NODE: self.target,
        }}});

        if self.changes_node() {
            let absent = Error::UnfitNode { node: self.target.to_owned(), reason: Unfit::Absent };
            let node = self.state().caches.nodes.get("", self.target).ok_or(absent)?;
            patch["spec"] = json!({
                "csi": {"volumeAttributes": {NODE_ATTRIBUTE: self.target}},
                "nodeAffinity": affinity_for_node(&node),
            });
        }
        Ok(patch)
    }
}
