//! Checks that Docker answers. While it does not, a pod stays ready exactly as long as its processes run.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::client::{PatchKind, WriteOptions};
use crate::model::health_checks::{CONTAINERS_ENDED, Check, Fault, RUNTIME_DOWN};
use crate::reconcile::Object;
use crate::runtime::engine::State;
use crate::runtime::engine_outage::{self, NoAnswer};
use crate::runtime::worker::status;
use crate::runtime::{Kubelet, SharedKubelet, static_pods};
use crate::stdx::tasks::blocking::spawn_blocking;

/// How often Docker is checked while it works. Only a Docker that hangs is noticed this late. One that stops
/// is noticed by its events.
const INTERVAL_AT_REST: Duration = Duration::from_secs(15);
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The number of missed checks in a row that count as a fault. A busy Docker may miss a few.
const MISSES_FOR_FAULT: u32 = 4;
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_WRITES_MAX: usize = 16;

/// Runs the health check of Docker in a loop. `health` is the state of the engine watcher.
pub(super) async fn run(
    kubelet: SharedKubelet,
    health: watch::Receiver<Result<(), String>>,
) -> anyhow::Result<()> {
    let mut failures = 0_u32;
    let mut watcher_failures = 0_u32;

    loop {
        let mut answer = engine_outage::ask(&*kubelet.engine).await;

        // A Docker that answers is of no use if the watcher keeps failing, as it does on a full disk.
        let watcher = health.borrow().clone();
        let fails_alone = answer.is_ok() && watcher.is_err();
        watcher_failures = if fails_alone { watcher_failures.saturating_add(1) } else { 0 };
        if watcher_failures >= MISSES_FOR_FAULT {
            answer = watcher.map_err(NoAnswer::Unreachable);
        }

        match answer {
            Ok(()) => {
                failures = 0;
                kubelet.host_health().report(Check::Docker, None);
                forget_settled_containers(&kubelet).await;
            }
            Err(error) => {
                failures = failures.saturating_add(1);
                let reason = find_ended_containers(&kubelet).await?;
                if failures >= MISSES_FOR_FAULT || !matches!(error, NoAnswer::Timeout) {
                    let message = format!("{error}; see `systemctl status docker`");
                    kubelet.host_health().report(Check::Docker, Some(Fault { reason, message }));
                }

                // The next check repeats the writes that are left.
                timeout(WRITE_TIMEOUT, mark_pods(&kubelet)).await.ok();
            }
        }

        sleep(INTERVAL_MIN).await;
        if failures == 0 {
            timeout(INTERVAL_AT_REST, kubelet.engine_in_doubt.notified()).await.ok();
        }
    }
}

fn running_ids(kubelet: &Kubelet) -> BTreeSet<String> {
    let pods = kubelet.pods.list("");
    let statuses = pods.iter().filter_map(|pod| pod.status.as_ref());
    statuses.flat_map(engine_outage::running_ids).map(str::to_owned).collect()
}

/// Finds the containers that have ended while Docker does not answer. Returns the reason for the Node's
/// conditions.
async fn find_ended_containers(kubelet: &Kubelet) -> anyhow::Result<&'static str> {
    // First, so that a container that starts during the search is not taken for an ended one.
    let expected = running_ids(kubelet);
    if expected.is_empty() {
        return Ok(RUNTIME_DOWN);
    }

    let search = spawn_blocking(|| engine_outage::containers_with_processes(Path::new("/proc")));
    let alive = search.await?.context("cannot read the cgroups of the host's processes")?;

    set_ended(kubelet, &expected - &alive);
    Ok(if expected.is_disjoint(&alive) { CONTAINERS_ENDED } else { RUNTIME_DOWN })
}

/// Forgets the ended containers whose workers have heard of their end. If they were forgotten earlier, their
/// pods would be ready again for a moment.
async fn forget_settled_containers(kubelet: &Kubelet) {
    let known = kubelet.ended_containers.lock().clone();
    if known.is_empty() {
        return;
    }

    let mut ended = BTreeSet::new();
    for id in &known & &running_ids(kubelet) {
        let found = kubelet.engine.inspect(&id).await;
        if !found.is_ok_and(|container| matches!(container.state, State::Running { .. })) {
            ended.insert(id);
        }
    }
    set_ended(kubelet, ended);
}

fn set_ended(kubelet: &Kubelet, ended: BTreeSet<String>) {
    let before = std::mem::replace(&mut *kubelet.ended_containers.lock(), ended.clone());
    if before != ended {
        kubelet.pods.list("").iter().for_each(|pod| kubelet.workers.wake_pod(pod.uid()));
    }
}

/// Marks the ended containers in the status of each pod. The workers write the same status, but they may be
/// waiting for Docker, and no worker starts without Docker.
async fn mark_pods(kubelet: &Kubelet) {
    let writes = futures::stream::iter(kubelet.pods.list(""));
    let mark = |pod: Arc<Pod>| async move { mark_pod(kubelet, &pod).await };
    writes.for_each_concurrent(CONCURRENT_WRITES_MAX, mark).await;
}

async fn mark_pod(kubelet: &Kubelet, pod: &Pod) {
    let Some(old) = pod.status.as_ref().filter(|_| !static_pods::is_static(pod)) else { return };

    let mut new = old.clone();
    engine_outage::mark_ended(&mut new, old, &kubelet.ended_containers.lock(), kubelet.clock.now());
    let Some(mut patch) = status::patch(pod.uid(), old, &new) else { return };
    patch["metadata"]["resourceVersion"] = json!(pod.metadata.resource_version);

    let target = pod.target().sub("status");
    let options = WriteOptions { field_manager: "kubelet".to_owned(), ..WriteOptions::default() };
    if let Err(error) = kubelet.client.patch(&target, PatchKind::Strategic, patch, &options).await {
        tracing::debug!(pod = pod.name(), %error, "failed to mark an ended pod as not ready");
    }
}
