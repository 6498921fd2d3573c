//! Prepares the devices and volumes of an assumed pod, and then binds it (upstream's PreBind).
//!
//! That can take minutes. Meanwhile the pod's `status.nominatedNodeName` names its node, so that a cluster
//! autoscaler keeps the node and a new leader tries it first. The binding clears the field, and so does a
//! failed preparation. A pod that is preempted meanwhile has started nothing yet, so it goes back to the
//! queue and is not deleted.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::device_binding::ClaimError;
use super::devices;
use super::devices::claims::ClaimChoice;
use super::pod::PodInfo;
use super::run::Scheduler;
use super::volumes::{BINDING, BindError, Reservation};

/// Why an assumed pod is not bound to its node.
#[derive(Debug, thiserror::Error)]
enum PreBindError {
    #[error("running PreBind plugin {name:?}: {0}", name = devices::NAME)]
    Devices(#[from] ClaimError),
    #[error("running PreBind plugin {name:?}: binding volumes: {0}", name = BINDING)]
    Volumes(#[from] BindError),
    #[error("preempted by DefaultPreemption")]
    Preempted,
}

impl Scheduler {
    /// Returns whether the pod is bound. If not, it is back in the queue.
    pub(super) async fn prepare_and_bind(
        &self,
        mut pod: Arc<PodInfo>,
        node: String,
        claims: &[ClaimChoice],
        volumes: Option<&Reservation>,
    ) -> bool {
        self.state.lock().preparing.insert(pod.uid.clone());
        if !claims.is_empty() || volumes.is_some_and(|volumes| !volumes.choices.is_empty()) {
            pod = self.nominate_for_binding(pod, &node).await;
        }

        let prepared = self.prepare(&pod, &node, claims, volumes).await;
        self.volumes.unreserve(&pod);
        let is_preempted = !self.state.lock().preparing.remove(&pod.uid);
        let prepared = if is_preempted { Err(PreBindError::Preempted) } else { prepared };

        let Err(error) = prepared else {
            let _permit = self.volumes.writes.acquire().await;
            return self.bind(pod, node).await;
        };

        if self.is_assumed(&pod) {
            self.report_error(&pod, error.to_string()).await;
        }
        self.forget_assumed(&pod, false);
        if is_preempted {
            self.state.lock().cluster.doomed.remove(&pod.uid);
        }
        if volumes.is_some() {
            self.requeue_rejected_by(BINDING);
        }
        false
    }

    async fn prepare(
        &self,
        pod: &PodInfo,
        node: &str,
        claims: &[ClaimChoice],
        volumes: Option<&Reservation>,
    ) -> Result<(), PreBindError> {
        if !claims.is_empty() {
            self.bind_devices(pod, node, claims).await?;
        }
        if let Some(volumes) = volumes {
            self.bind_claims(pod, volumes).await?;
        }
        Ok(())
    }

    /// Writes `status.nominatedNodeName`, and returns the pod with it. A failure does not stop the binding.
    async fn nominate_for_binding(&self, pod: Arc<PodInfo>, node: &str) -> Arc<PodInfo> {
        if pod.nominated_node() == node {
            return pod;
        }

        let _permit = self.volumes.writes.acquire().await;
        let written = self.patch_status(&pod, json!({"nominatedNodeName": node})).await;
        self.log_patch_error(&pod, written);

        let mut nominated = Pod::clone(&pod.pod);
        nominated.status.get_or_insert_default().nominated_node_name = Some(node.to_owned());
        Arc::new(PodInfo { pod: Arc::new(nominated), ..PodInfo::clone(&pod) })
    }

    fn is_assumed(&self, pod: &PodInfo) -> bool {
        self.state.lock().cluster.table.is_assumed(&pod.uid)
    }

    /// Returns whether a pod still waits for its node. It stops when it is deleted, bound or preempted.
    pub(super) fn is_preparing(&self, pod: &PodInfo) -> bool {
        let state = self.state.lock();
        state.preparing.contains(&pod.uid) && state.cluster.table.is_assumed(&pod.uid)
    }

    /// Makes a pod give up its node, if it is still being prepared. Returns whether it was.
    pub(super) fn cancel_preparation(&self, pod: &PodInfo) -> bool {
        let was_preparing = self.state.lock().preparing.remove(&pod.uid);
        self.volumes.wake_waiting_pod(&pod.uid);
        was_preparing
    }
}
