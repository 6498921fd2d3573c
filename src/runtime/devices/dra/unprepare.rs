//! Has the drivers unprepare the claims whose last pod has stopped.

use std::time::{Duration, Instant};

use tracing::Instrument;

use super::checkpoint::Progress;
use super::error::ClaimError;
use super::manager::ClaimManager;
use super::messages::ResourceClaimId;
use super::metrics;
use super::plugin::Outcome;
use crate::reconcile::{EventType, Object};
use crate::runtime::engine::State;
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Kubelet, SharedKubelet, labels, orphan_span};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

const FAILED: &str = "FailedUnprepareDynamicResources";
const ORPHAN_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

/// Releases the claims of a pod whose containers have stopped for good.
pub(in crate::runtime) async fn unprepare_claims(
    kubelet: &Kubelet,
    model: &PodModel,
) -> Result<(), ClaimError> {
    if !kubelet.devices.claims.is_held_by(model.pod.uid()) {
        return Ok(());
    }

    let started = Instant::now();
    // Boxed, because few pods have claims and every teardown would carry this state.
    let result = Box::pin(unprepare(kubelet, model.pod.uid())).await;
    metrics::record_operation("UnprepareResources", started, result.is_err());

    result.inspect_err(|error| {
        let message = format!("Failed to unprepare dynamic resources: {error}");
        kubelet.pod_event(model, EventType::Warning, FAILED, message);
    })
}

/// Starts to release the claims of a pod that was deleted while the kubelet did not run.
pub(in crate::runtime) fn release_orphaned_claims(kubelet: &SharedKubelet, pod: String) {
    if !kubelet.devices.claims.orphans.lock().insert(pod.clone()) {
        return;
    }

    let shared = kubelet.clone();
    kubelet.tasks.spawn_once("orphaned claims", async move {
        let release = retry_orphan(&shared, &pod).instrument(orphan_span(&pod));
        shared.tasks.stop_token().run_until_cancelled(release).await;
        shared.devices.claims.orphans.lock().remove(&pod);
    });
}

/// Retries sooner than the next cleanup of orphans, because after a reboot the drivers start last.
async fn retry_orphan(kubelet: &Kubelet, pod: &str) {
    let mut retry = Retry::new(ORPHAN_RETRY);
    let mut added = kubelet.devices.claims.plugin_added.subscribe();

    while is_gone(kubelet, pod).await {
        let Err(error) = unprepare(kubelet, pod).await else { return };
        let message = format!("Failed to unprepare the claims of the deleted pod {pod}: {error}");
        kubelet.record_node_event(EventType::Warning, FAILED, &message);

        tokio::time::timeout(retry.next_delay(), added.changed()).await.ok();
    }
}

/// A container may have resisted its removal, and a restore of the cluster may bring a pod back.
async fn is_gone(kubelet: &Kubelet, pod: &str) -> bool {
    let Ok(containers) = kubelet.engine.list(labels::POD_UID, pod).await else { return false };

    !containers.iter().any(|container| matches!(container.state, State::Running { .. }))
        && kubelet.pods.list("").iter().all(|known| known.uid() != pod)
}

async fn unprepare(kubelet: &Kubelet, pod: &str) -> Result<(), ClaimError> {
    let manager = &kubelet.devices.claims;
    let claims: Vec<ResourceClaimId> =
        manager.records.lock().held_by(pod).map(|record| record.claim.clone()).collect();
    let _turns = manager.take_turns(&claims).await;

    for shared in manager.records.lock().claims.iter_mut().filter(|record| record.pods.len() > 1) {
        shared.pods.remove(pod);
    }

    // One driver's failure does not keep the devices of the others.
    let mut result = Ok(());
    let drivers = manager.records.lock().drivers_of(pod);
    for driver in drivers {
        result = result.and(call_driver(manager, pod, &driver).await);
    }

    manager.records.lock().claims.retain(|record| {
        !record.pods.contains(pod)
            || record.parts.iter().any(|part| part.progress != Progress::Unprepared)
    });

    // A full disk must not keep a pod from ending.
    manager.try_write_checkpoint(kubelet).await;
    result
}

async fn call_driver(manager: &ClaimManager, pod: &str, driver: &str) -> Result<(), ClaimError> {
    let claims = manager.records.lock().begin_call(pod, driver, Progress::Unprepared);
    if claims.is_empty() {
        return Ok(());
    }

    let plugin = manager.wait_for_plugin(driver).await?;
    let mut overall = Ok(());
    for Outcome { claim, result } in plugin.unprepare(claims).await? {
        if result.is_ok()
            && let Some(part) = manager.records.lock().part_mut(&claim, driver)
        {
            part.progress = Progress::Unprepared;
        }
        overall = overall.and(result);
    }
    overall
}
