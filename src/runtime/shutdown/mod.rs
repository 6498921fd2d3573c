//! Graceful node shutdown: delays a reboot or power-off until the pods have stopped.
//!
//! Upstream fails every pod, so that controllers replace them on other nodes. On a single node that would
//! only leave failed pods behind and lose those without a controller. A pod that cannot move is therefore
//! stopped without being failed, and its containers restart after the boot.

mod logind;
mod options;
mod state;
mod systemd;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use self::options::PriorityPeriod;
use super::pod::model::PodModel;
use super::pod::preemption::is_critical;
use super::worker::Termination;
use super::{Host, Kubelet, static_pods};
use crate::model::stack::claims;
use crate::model::stack::pods::is_stopped;
use crate::object::annotations::STACK_LABEL;
use crate::reconcile::Object;

pub(crate) use logind::LOGIND_DROP_IN;
pub(super) use logind::start;
pub(crate) use options::ShutdownOptions;
pub(crate) use state::ShutdownState;

/// How long to wait for a pod to stop after its grace period has expired.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the last status updates of the stopped pods.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Marks the node as not ready and stops all pods within the shutdown grace period, critical pods last.
pub(super) async fn stop_pods(kubelet: &Kubelet, total: Duration) {
    kubelet.shutdown.begin();
    kubelet.request_node_status_update();

    let started = tokio::time::Instant::now();
    let pods = kubelet.workers.active_pods();
    tracing::info!(pods = pods.len(), "the host is shutting down; stopping pods");

    let has_other_node =
        kubelet.cluster_nodes.list("").iter().any(|node| accepts_pods(kubelet, node));
    let periods = kubelet.options.shutdown.priority_periods(total);
    if periods.is_empty() {
        let (critical, regular): (Vec<_>, Vec<_>) =
            pods.into_iter().partition(|pod| is_critical(pod));
        let period = kubelet.options.shutdown.regular_period(total);
        stop_pod_group(kubelet, &regular, period, has_other_node).await;

        // Critical pods also get the time that the others have not used.
        let period = total.saturating_sub(started.elapsed().min(period));
        stop_pod_group(kubelet, &critical, period, has_other_node).await;
    } else {
        for (index, entry) in periods.iter().enumerate() {
            let group: Vec<_> =
                pods.iter().filter(|pod| period_index(&periods, pod) == index).cloned().collect();
            stop_pod_group(kubelet, &group, entry.period, has_other_node).await;
        }
    }

    let mut changes = kubelet.pods.changes();
    let wait_for_statuses = async {
        while kubelet.pods.list("").iter().any(|pod| reports_running(pod)) {
            if changes.changed().await.is_err() {
                break;
            }
        }
    };
    tokio::time::timeout(STATUS_TIMEOUT, wait_for_statuses).await.ok();

    tracing::info!(elapsed = ?started.elapsed(), "pods stopped; resuming host shutdown");
}

/// Restarts the stopped pods after a shutdown was cancelled.
pub(super) fn resume_pods(kubelet: &Kubelet) {
    if kubelet.shutdown.cancel() {
        tracing::info!("the shutdown was cancelled; restarting pods");
        kubelet.pods.list("").iter().for_each(|pod| kubelet.workers.resume_pod(pod.uid()));
        kubelet.request_node_status_update();
    }
}

/// Finds a pod's entry in the sorted `periods`. The first also takes all lower priorities.
fn period_index(periods: &[PriorityPeriod], pod: &core::Pod) -> usize {
    // No admission gives a static pod its priority, and it is critical everywhere else.
    let default = if static_pods::is_static(pod) { i32::MAX } else { 0 };
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(default);

    periods.iter().rposition(|entry| entry.priority <= priority).unwrap_or(0)
}

async fn stop_pod_group(
    kubelet: &Kubelet,
    pods: &[Arc<core::Pod>],
    period: Duration,
    has_other_node: bool,
) {
    let grace = i64::try_from(period.as_secs()).unwrap_or(i64::MAX).max(1);

    let mut stops = Vec::new();
    for pod in pods {
        stops.push(async move {
            if restarts_after_boot(&PodModel::new(pod.clone()), has_other_node) {
                return kubelet.workers.suspend_pod(pod.uid(), grace).await;
            }

            let termination = Termination {
                reason: "Terminated".to_owned(),
                message: "Pod was terminated in response to imminent node shutdown.".to_owned(),
                disruption_reason: Some("TerminationByKubelet".to_owned()),
                grace_seconds: Some(grace),
            };
            kubelet.workers.terminate_pod(pod.uid(), termination).await;
        });
    }

    let stopped = futures::future::join_all(stops);
    if tokio::time::timeout(period + KILL_TIMEOUT, stopped).await.is_err() {
        tracing::warn!("some pods have not stopped within the shutdown grace period");
    }
}

/// Whether a pod stays on this node through a shutdown. A pod that runs to completion is always failed,
/// because its exit code after SIGTERM could be mistaken for success. A pod that is stopped on
/// request stays, because it has its container's files, and its exit counts for nothing.
fn restarts_after_boot(model: &PodModel, has_other_node: bool) -> bool {
    let can_move = model.pod.controller().is_some_and(|owner| owner.kind != "DaemonSet")
        && !is_stack_pod_with_data(model);
    static_pods::is_static(&model.pod)
        || is_stopped(&model.pod)
        || (model.restart_policy() == "Always" && !(can_move && has_other_node))
}

/// The successor of such a pod would wait for this node, and lack the files and the log of its container.
fn is_stack_pod_with_data(model: &PodModel) -> bool {
    let mut volumes = model.spec().volumes.iter().flatten();
    let has_data = volumes.any(|volume| volume.persistent_volume_claim.is_some());
    model.pod.label(STACK_LABEL).is_some()
        && (has_data || claims::of_pod(&model.pod).next().is_some())
}

/// Whether `node` is another node that is ready and schedulable.
fn accepts_pods(host: &Host, node: &core::Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    node.name() != host.config.name
        && node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true))
        && conditions.any(|one| one.type_ == "Ready" && one.status == "True")
}

fn reports_running(pod: &core::Pod) -> bool {
    let mut all = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    all.any(|one| one.state.as_ref().is_some_and(|state| state.running.is_some()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_pods_that_can_move_or_that_run_to_completion_are_failed() {
        for (owner, policy, alone, in_cluster) in [
            (None, "Always", true, true),
            (Some("DaemonSet"), "Always", true, true),
            (Some("ReplicaSet"), "Always", true, false),
            (Some("Job"), "OnFailure", false, false),
            (None, "Never", false, false),
        ] {
            let reference = |kind: &str| json!([{"apiVersion": "v1", "kind": kind, "name": "o", "uid": "u", "controller": true}]);
            let pod = json!({"metadata": {"ownerReferences": owner.map(reference)},
                "spec": {"restartPolicy": policy, "containers": []}});
            let model = PodModel::new(Arc::new(serde_json::from_value(pod).unwrap()));
            let found = [false, true].map(|other| restarts_after_boot(&model, other));
            assert_eq!(found, [alone, in_cluster], "{owner:?} {policy}");
        }
    }

    #[test]
    fn a_shorter_delay_shortens_both_periods() {
        let period = |total| ShutdownOptions::default().regular_period(Duration::from_secs(total));
        assert_eq!([150, 30].map(|total| period(total).as_secs_f64().round()), [120.0, 24.0]);
    }

    #[test]
    fn a_pod_gets_its_share_of_the_period_of_the_next_lower_priority() {
        let flags = "--shutdown-grace-period-by-pod-priority 1000=20s,-5=40s,10=1m";
        let options = crate::runtime::options::tests::parse_flags(flags).unwrap().shutdown;
        let periods = options.priority_periods(options.total_period() / 2);

        for (priority, seconds) in [(-9, 20), (9, 20), (10, 30), (999, 30), (i32::MAX, 10)] {
            let pod = json!({"metadata": {}, "spec": {"priority": priority, "containers": []}});
            let index = period_index(&periods, &serde_json::from_value(pod).unwrap());
            assert_eq!(periods[index].period.as_secs(), seconds, "{priority}");
        }
    }
}
