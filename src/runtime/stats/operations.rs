//! Counts and times what the kubelet does: requests to the container engine, pod starts, container
//! terminations and evictions.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Instant;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;

use crate::stdx::metrics::{
    Counters, Histograms, ScrapeTimeFamily, duration_histograms, write_metric,
};

struct OperationMetrics {
    requests: Counters,
    errors: Counters,
    durations: Histograms,
    pod_starts: Histogram,
    evictions: Mutex<BTreeMap<&'static str, u64>>,
    terminations: Mutex<BTreeMap<TerminationLabels, u64>>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TerminationLabels {
    container_type: &'static str,
    exit_code: i32,
    reason: String,
}

static METRICS: LazyLock<OperationMetrics> = LazyLock::new(|| OperationMetrics {
    requests: Counters::default(),
    errors: Counters::default(),
    durations: duration_histograms(),
    pod_starts: Histogram::new([0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0]),
    evictions: Mutex::default(),
    terminations: Mutex::default(),
});

/// A running request to the container engine.
pub(in crate::runtime) struct EngineRequest {
    operation: &'static str,
    started: Instant,
}

impl EngineRequest {
    /// `operation` is the name of the corresponding CRI call in upstream's metrics.
    pub(in crate::runtime) fn start(operation: &'static str) -> Self {
        Self { operation, started: Instant::now() }
    }

    /// Records the result and passes it on.
    pub(in crate::runtime) fn finish<T, E>(self, result: Result<T, E>) -> Result<T, E> {
        self.record(result.is_err());
        result
    }

    fn record(self, has_failed: bool) {
        let labels = [("operation_type", self.operation)];
        METRICS.requests.get_or_create(&labels).inc();
        METRICS.errors.get_or_create(&labels).inc_by(has_failed.into());
        METRICS.durations.get_or_create(&labels).observe(self.started.elapsed().as_secs_f64());
    }
}

/// Records a pod's start if it has just left the phase Pending. `age` is how long the kubelet has known it.
pub(in crate::runtime) fn record_if_started(old: &Pod, new: &Pod, age: SignedDuration) {
    let [old, new] = [old, new].map(|pod| pod.status.as_ref()?.phase.as_deref());
    if matches!((old, new), (None | Some("Pending"), Some("Running" | "Succeeded"))) {
        METRICS.pod_starts.observe(age.as_secs_f64().max(0.0));
    }
}

/// Counts the containers whose termination a pod's status shows for the first time.
pub(in crate::runtime) fn record_terminations(old: &Pod, new: &Pod) {
    for labels in new_terminations(old, new) {
        *METRICS.terminations.lock().entry(labels).or_default() += 1;
    }
}

fn new_terminations(old: &Pod, new: &Pod) -> Vec<TerminationLabels> {
    let mut found = Vec::new();
    for (container_type, container) in container_statuses(new) {
        let before = container_statuses(old).find(|(_, known)| known.name == container.name);
        for ended in terminations(container) {
            let mut known = before.iter().flat_map(|(_, known)| terminations(known));
            if !known.any(|known| known.container_id == ended.container_id) {
                let reason = ended.reason.clone().unwrap_or_default();
                found.push(TerminationLabels {
                    container_type,
                    exit_code: ended.exit_code,
                    reason,
                });
            }
        }
    }
    found
}

/// Returns a pod's container statuses, each with upstream's name of its type.
fn container_statuses(pod: &Pod) -> impl Iterator<Item = (&'static str, &ContainerStatus)> {
    let lists = pod.status.iter().flat_map(|status| {
        [
            ("init_container", &status.init_container_statuses),
            ("container", &status.container_statuses),
            ("ephemeral_container", &status.ephemeral_container_statuses),
        ]
    });
    lists.flat_map(|(kind, list)| list.iter().flatten().map(move |status| (kind, status)))
}

/// A container that restarts at once shows its termination only as its last state.
fn terminations(container: &ContainerStatus) -> impl Iterator<Item = &ContainerStateTerminated> {
    container
        .state
        .iter()
        .chain(&container.last_state)
        .filter_map(|state| state.terminated.as_ref())
}

pub(in crate::runtime) fn record_eviction(signal: &'static str) {
    *METRICS.evictions.lock().entry(signal).or_default() += 1;
}

pub(super) fn write(out: &mut String) {
    let name = |suffix: &str| format!("kubelet_runtime_operations_{suffix}");
    let help = "Number of requests to the container engine.";
    write_metric(out, &name("total"), help, METRICS.requests.clone());
    let help = "Number of failed requests to the container engine.";
    write_metric(out, &name("errors_total"), help, METRICS.errors.clone());
    let help = "Time of a request to the container engine.";
    write_metric(out, &name("duration_seconds"), help, METRICS.durations.clone());

    let help = "Time from seeing a pod to its phase Running.";
    write_metric(out, "kubelet_pod_start_duration_seconds", help, METRICS.pod_starts.clone());

    let help = "Number of pods that were evicted because of node pressure.";
    let mut evictions = ScrapeTimeFamily::untyped("kubelet_evictions", help);
    for (signal, count) in METRICS.evictions.lock().iter() {
        evictions.add_sample(&[("eviction_signal", signal)], *count as f64);
    }
    evictions.write(out);

    let help = "Number of container terminations.";
    let mut terminations = ScrapeTimeFamily::new("kubelet_terminated_containers_total", help);
    for (labels, count) in METRICS.terminations.lock().iter() {
        let exit_code = labels.exit_code.to_string();
        let labels = [
            ("container_type", labels.container_type),
            ("exit_code", exit_code.as_str()),
            ("reason", labels.reason.as_str()),
        ];
        terminations.add_sample(&labels, *count as f64);
    }
    terminations.write(out);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(state: &Value, last_state: &Value) -> Pod {
        let status = json!({"name": "a", "image": "", "imageID": "", "ready": false,
            "restartCount": 0, "state": state, "lastState": last_state});
        serde_json::from_value(json!({"status": {"containerStatuses": [status]}})).unwrap()
    }

    #[test]
    fn each_run_of_a_container_is_counted_once() {
        let running = json!({"running": {}});
        let first = json!({"terminated": {"containerID": "1", "exitCode": 1}});
        let second = json!({"terminated": {"containerID": "2", "exitCode": 2}});
        let history = [
            pod(&running, &json!({})),
            pod(&first, &json!({})),
            pod(&running, &first),
            pod(&running, &second),
            pod(&running, &second),
        ];

        let counted = history.windows(2).flat_map(|pair| new_terminations(&pair[0], &pair[1]));
        assert_eq!(counted.map(|labels| labels.exit_code).collect::<Vec<_>>(), [1, 2]);
    }
}
