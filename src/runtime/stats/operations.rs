//! Counts and times what the kubelet does: requests to the container engine, pod starts and evictions.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Instant;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Pod;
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
}

static METRICS: LazyLock<OperationMetrics> = LazyLock::new(|| OperationMetrics {
    requests: Counters::default(),
    errors: Counters::default(),
    durations: duration_histograms(),
    pod_starts: Histogram::new([0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0]),
    evictions: Mutex::default(),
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
}
