//! Starts the binding or provisioning of a pod's claims, and binds the pod once they are bound.
//!
//! The pod stays assumed on the node meanwhile. If a provisioner gives up by removing the selected node
//! from a claim, the pod is rescheduled.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::sync::Notify;

use super::needs::{Choice, check_volume_reachable};
use super::{BINDING, VolumePluginState};
use crate::client::{PatchKind, WriteOptions};
use crate::model::storage::{SELECTED_NODE, claim_uid, pod_claim_keys, with_claim_ref};
use crate::object::meta;
use crate::object::status::Result as ApiResult;
use crate::reconcile::change::reference_to;
use crate::reconcile::{EventType, Object};
use crate::scheduler::pod::PodInfo;
use crate::scheduler::run::Scheduler;

/// How long a pod waits for its volumes before it is rescheduled (upstream's default).
const BIND_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a pod waits before an event reports its unbound PVC. Also the interval for rechecking the
/// selected node.
const CHECK_PERIOD: Duration = Duration::from_secs(10);

/// The volumes chosen for an assumed pod.
pub(in crate::scheduler) struct Reservation {
    pub(super) node: String,
    pub(super) choices: Vec<Choice>,
    changed: Notify,
}

impl VolumePluginState {
    /// Chooses PersistentVolumes for a pod's PVCs on the selected node; returns `None` if the pod has no
    /// PVCs.
    pub(in crate::scheduler) fn reserve(
        &self,
        pod: &PodInfo,
        node: &str,
    ) -> Option<Arc<Reservation>> {
        if pod_claim_keys(&pod.pod).is_empty() {
            return None;
        }
        // If the informer caches have changed since the filters ran and no volumes fit now,
        // `find_unbound_claim` reports the error later.
        let choices =
            self.caches.nodes.get("", node).and_then(|node| {
                self.volume_requirements(&pod.pod).ok()?.choose_volumes(&node).ok()
            });
        let choices = choices.unwrap_or_default();
        let reservation =
            Arc::new(Reservation { node: node.to_owned(), choices, changed: Notify::new() });
        self.reservations.lock().insert(pod.uid.clone(), reservation.clone());
        Some(reservation)
    }

    /// Drops the reservation of a pod whose binding has not started.
    pub(in crate::scheduler) fn unreserve(&self, pod: &PodInfo) {
        self.reservations.lock().remove(&pod.uid);
    }

    /// Wakes a pod that waits for volumes, so that it checks its claims again.
    pub(in crate::scheduler) fn wake_waiting_pod(&self, pod: &str) {
        if let Some(reservation) = self.reservations.lock().get(pod) {
            reservation.changed.notify_one();
        }
    }

    /// Returns the name of a PVC that is still unbound, or an error if binding can no longer succeed.
    /// `written` holds the revision of the API write that started each PVC's binding.
    fn find_unbound_claim(
        &self,
        pod: &PodInfo,
        reservation: &Reservation,
        written: &[u64],
    ) -> Result<Option<String>, String> {
        let node = self.caches.nodes.get("", &reservation.node).ok_or("the node was deleted")?;
        let claims = self.get_pod_claims(&pod.pod)?;
        claims.bound.iter().try_for_each(|volume| check_volume_reachable(&node, volume))?;
        for (claim, _) in &claims.unbound {
            let mut choices = reservation.choices.iter().zip(written);
            let in_progress = match choices.find(|((chosen, _), _)| chosen.uid() == claim.uid()) {
                Some(((_, Some(volume)), written)) => {
                    (self.caches.volumes.get_by_key(&volume.key()))
                        .is_some_and(|it| it.revision() < *written || claim_uid(&it) == claim.uid())
                }
                Some(((_, None), written)) => {
                    claim.revision() < *written
                        || claim.annotation(SELECTED_NODE) == Some(node.name())
                }
                None => false,
            };
            if !in_progress {
                return Err(format!("provisioning failed for PVC {:?}", claim.name()));
            }
        }
        Ok(claims.unbound.first().map(|(claim, _)| claim.name().to_owned()))
    }
}

impl Scheduler {
    /// Binds the claims of an assumed pod, then the pod. Returns whether the pod is bound.
    pub(in crate::scheduler) async fn bind_with_volumes(
        &self,
        pod: Arc<PodInfo>,
        reservation: &Reservation,
    ) -> bool {
        let bound = self.bind_claims(&pod, reservation).await;
        self.volumes.reservations.lock().remove(&pod.uid);
        let Err(error) = bound else {
            let _permit = self.volumes.writes.acquire().await;
            return self.bind(pod, reservation.node.clone()).await;
        };
        if self.is_assumed(&pod) {
            let message = format!("running PreBind plugin {BINDING:?}: binding volumes: {error}");
            self.recorder.event(
                &reference_to(&*pod.pod),
                EventType::Warning,
                "FailedScheduling",
                message,
            );
        }
        self.forget_assumed(&pod, false);
        self.requeue_rejected_by(BINDING);
        false
    }

    fn is_assumed(&self, pod: &PodInfo) -> bool {
        self.state.lock().cluster.table.is_assumed(&pod.uid)
    }

    async fn bind_claims(&self, pod: &PodInfo, reservation: &Reservation) -> Result<(), String> {
        let (node, mut written) = (&reservation.node, Vec::new());
        for choice in &reservation.choices {
            written.push(
                self.write_volume_binding(choice, node).await.map_err(|status| status.message)?,
            );
        }
        let (start, mut reported) = (self.context.clock.monotonic(), false);
        while self.is_assumed(pod) {
            let Some(claim) = self.volumes.find_unbound_claim(pod, reservation, &written)? else {
                return Ok(());
            };
            let waited = self.context.clock.monotonic().saturating_sub(start);
            if waited >= BIND_TIMEOUT {
                return Err(format!("timed out waiting for persistentvolumeclaim {claim:?}"));
            }
            if waited >= CHECK_PERIOD && !std::mem::replace(&mut reported, true) {
                let message = format!(
                    "persistentvolumeclaim {claim:?} has no volume on node {node} yet: see the \
                     events of the claim"
                );
                self.recorder.event(
                    &reference_to(&*pod.pod),
                    EventType::Normal,
                    "WaitingForVolume",
                    message,
                );
            }
            let _ = tokio::time::timeout(CHECK_PERIOD, reservation.changed.notified()).await;
        }
        Err("the pod was deleted or is already bound".to_owned())
    }

    /// Pre-binds the chosen PersistentVolume to the PVC, or sets the PVC's selected-node annotation for
    /// the provisioner. Returns the revision of the write.
    async fn write_volume_binding(&self, (claim, volume): &Choice, node: &str) -> ApiResult<u64> {
        let _permit = self.volumes.writes.acquire().await;
        let (client, options) = (&self.context.client, WriteOptions::default());
        let written = match volume {
            Some(volume) if claim_uid(volume) == claim.uid() => return Ok(0),
            Some(volume) => {
                client
                    .update(&volume.target(), with_claim_ref(volume, claim).to_value(), &options)
                    .await?
            }
            None => {
                let body =
                    json!({"metadata": {"uid": claim.uid(), "annotations": {SELECTED_NODE: node}}});
                client.patch(&claim.target(), PatchKind::Merge, body, &options).await?
            }
        };
        Ok(meta::resource_version(&written).parse().unwrap_or(0))
    }
}
