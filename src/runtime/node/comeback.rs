//! The kubelet's part in ending the condition `HostUnreachable`.
//!
//! The leader ends it when the Lease is renewed, and the node's ready pods then get traffic again.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use crate::client::{ListOptions, PatchKind, Target, WriteOptions};
use crate::model::host_reachability::is_unreachable;
use crate::object::status::Result;
use crate::object::{Status, time};
use crate::reconcile::Object;
use crate::runtime::engine::State;
use crate::runtime::{Host, labels};

const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);
/// The leader ignores a renewal until its next round of probes after it has set the condition.
const RENEWAL_DELAY: Duration = Duration::from_millis(1500);

/// Returns when the Node gets the condition, so that the Lease need not wait for its turn.
pub(super) async fn renewal_is_wanted(host: &Host) {
    let mut changes = host.nodes.changes();
    changes.mark_unchanged();

    while changes.changed().await.is_ok() {
        if host.nodes.get("", &host.config.name).is_some_and(|node| is_unreachable(&node)) {
            return tokio::time::sleep(RENEWAL_DELAY).await;
        }
    }
    std::future::pending().await
}

/// Marks the pods as not ready whose containers have ended with the host.
///
/// Their workers would do so too, but only after the first Lease, and not before the engine has started.
pub(super) async fn mark_lost_pods_not_ready(host: &Host, options: &WriteOptions) -> Result<()> {
    // An agent's cache may be from before the reboot.
    let field_selector = format!("spec.nodeName={}", host.config.name);
    let on_this_node = ListOptions { field_selector, ..ListOptions::default() };
    let pods = host.client.list(&Target::all(&Pod::gvr(), ""), &on_this_node).await?;
    let running = running_containers(host).await;

    let now = time::seconds(host.clock.now());
    let condition = json!({"type": "Ready", "status": "False", "lastTransitionTime": now});
    for pod in pods.items {
        let pod: Pod = serde_json::from_slice(&pod).map_err(Status::internal)?;
        if !is_wrongly_ready(&pod, &running) {
            continue;
        }

        let target = pod.target().sub("status");
        let body = json!({"metadata": {"resourceVersion": pod.metadata.resource_version},
            "status": {"conditions": [condition]}});
        // After a conflict, the pod's worker has been faster. No error may cost the node its Lease.
        if let Err(error) = host.client.patch(&target, PatchKind::Strategic, body, options).await {
            tracing::debug!(pod = pod.name(), %error, "failed to mark a lost pod as not ready");
        }
    }
    Ok(())
}

/// Returns their ids as a pod's status has them. An engine that does not answer is still booting.
async fn running_containers(host: &Host) -> BTreeSet<String> {
    let list = host.engine.list(labels::NODE, &host.config.name);
    let Ok(Ok(containers)) = tokio::time::timeout(ENGINE_TIMEOUT, list).await else {
        tracing::debug!("the engine does not answer, so no pod counts as running");
        return BTreeSet::new();
    };

    let running = containers.iter().filter(|one| matches!(one.state, State::Running { .. }));
    running.map(|container| format!("docker://{}", container.id)).collect()
}

fn is_wrongly_ready(pod: &Pod, running: &BTreeSet<String>) -> bool {
    let Some(status) = &pod.status else { return false };
    let mut conditions = status.conditions.iter().flatten();
    let containers = status.container_statuses.iter().flatten();

    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
        && containers.filter_map(|one| one.container_id.as_ref()).any(|id| !running.contains(id))
}
