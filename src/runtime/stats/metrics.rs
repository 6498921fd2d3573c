//! Resource usage in the Prometheus text format: `/metrics/resource`, `/metrics/cadvisor`, `/metrics`.
//!
//! The names are the kubelet's and cAdvisor's, so that existing dashboards and alerts work.

use tokio::task::JoinError;

use super::history::{ContainerStats, Sample};
use super::{group_by_pod, total_usage};
use crate::reconcile::Object;
use crate::runtime::{Host, SharedHost};
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::tasks::blocking::spawn_blocking;

/// Nanoseconds per second.
pub(super) const NANOS_PER_SECOND: f64 = 1e9;

pub(super) fn container_labels(one: &ContainerStats) -> [(&'static str, &str); 3] {
    let [namespace, pod] = pod_labels(one);
    [("container", &one.container), namespace, pod]
}

pub(super) fn pod_labels(one: &ContainerStats) -> [(&'static str, &str); 2] {
    [("namespace", one.pod.namespace()), ("pod", one.pod.name())]
}

/// `/metrics/resource`, which metrics-server scrapes.
pub async fn resource(host: &SharedHost) -> String {
    let sample = host.stats.sample(host).await;
    let at = sample.at.as_millisecond();
    let mut out = String::new();
    write_container_metrics(&mut out, &sample);
    write_pod_metrics(&mut out, &sample);

    let help = "[STABLE] Cumulative cpu time consumed by the node in core-seconds";
    ScrapeTimeFamily::new("node_cpu_usage_seconds_total", help)
        .with_sample(&[], sample.machine.cpu_nanos as f64 / NANOS_PER_SECOND)
        .write_with_timestamp(&mut out, at);

    let help = "[STABLE] Current working set of the node in bytes";
    ScrapeTimeFamily::new("node_memory_working_set_bytes", help)
        .with_sample(&[], sample.machine.working_set as f64)
        .write_with_timestamp(&mut out, at);

    let help = "[STABLE] 1 if there was an error while getting container metrics, 0 otherwise";
    ScrapeTimeFamily::new("resource_scrape_error", help).with_sample(&[], 0.0).write(&mut out);
    out
}

fn write_container_metrics(out: &mut String, sample: &Sample) {
    let help = "[STABLE] Cumulative cpu time consumed by the container in core-seconds";
    let mut cpu = ScrapeTimeFamily::new("container_cpu_usage_seconds_total", help);
    let help = "[STABLE] Current working set of the container in bytes";
    let mut memory = ScrapeTimeFamily::new("container_memory_working_set_bytes", help);
    let help = "[STABLE] Start time of the container since unix epoch in seconds";
    let mut started = ScrapeTimeFamily::new("container_start_time_seconds", help);

    for one in &sample.containers {
        let labels = container_labels(one);
        cpu.add_sample(&labels, one.usage.cpu_nanos as f64 / NANOS_PER_SECOND);
        memory.add_sample(&labels, one.usage.working_set as f64);
        started.add_sample(&labels, one.started.as_nanosecond() as f64 / NANOS_PER_SECOND);
    }

    cpu.write_with_timestamp(out, sample.at.as_millisecond());
    memory.write_with_timestamp(out, sample.at.as_millisecond());
    // Write container start times without a sample timestamp, because they do not change between scrapes.
    started.write(out);
}

fn write_pod_metrics(out: &mut String, sample: &Sample) {
    let help = "[STABLE] Cumulative cpu time consumed by the pod in core-seconds";
    let mut cpu = ScrapeTimeFamily::new("pod_cpu_usage_seconds_total", help);
    let help = "[STABLE] Current working set of the pod in bytes";
    let mut memory = ScrapeTimeFamily::new("pod_memory_working_set_bytes", help);

    for all in group_by_pod(&sample.containers).values() {
        let labels = pod_labels(all[0]);
        let usage = total_usage(all);
        cpu.add_sample(&labels, usage.cpu_nanos as f64 / NANOS_PER_SECOND);
        memory.add_sample(&labels, usage.working_set as f64);
    }

    cpu.write_with_timestamp(out, sample.at.as_millisecond());
    memory.write_with_timestamp(out, sample.at.as_millisecond());
}

/// Renders `/metrics/cadvisor`.
pub async fn cadvisor(host: &SharedHost) -> String {
    let sample = host.stats.sample(host).await;
    let cgroups = host.stats.detail_cgroups();
    let machine = host.machine.clone();
    render_on_blocking_thread(move || super::cadvisor::render(&sample, &cgroups, &machine)).await
}

/// Renders `/metrics/node`.
pub(in crate::runtime) async fn node_exporter() -> String {
    render_on_blocking_thread(super::node_exporter::render).await
}

async fn render_on_blocking_thread(render: impl FnOnce() -> String + Send + 'static) -> String {
    match spawn_blocking(render).await.map_err(JoinError::try_into_panic) {
        Ok(text) => text,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => String::new(),
    }
}

/// The part of `/metrics` that counts pods.
pub fn running_pod_metrics(host: &Host) -> String {
    let pods = host.pods.list("");
    let running = pods.iter().filter(|pod| {
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        phase == Some("Running")
    });

    let mut out = String::new();
    ScrapeTimeFamily::new(
        "kubelet_running_pods",
        "[ALPHA] Number of pods that have a running pod sandbox",
    )
    .with_sample(&[], running.count() as f64)
    .write(&mut out);
    out
}
