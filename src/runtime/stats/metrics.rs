//! Resource usage in the Prometheus text format: `/metrics/resource`, `/metrics/cadvisor`, `/metrics`.
//!
//! The names are the kubelet's and cAdvisor's, so that existing dashboards and alerts work.

use super::machine::Interface;
use super::sample::{ContainerStats, Sample};
use super::{group_by_pod, total_usage};
use crate::reconcile::Object;
use crate::runtime::{Host, SharedHost};
use crate::stdx::metrics::ScrapeTimeFamily;

/// Nanoseconds per second.
const NANOS_PER_SECOND: f64 = 1e9;

fn container_labels(one: &ContainerStats) -> [(&'static str, &str); 3] {
    let [namespace, pod] = pod_labels(one);
    [("container", &one.container), namespace, pod]
}

fn pod_labels(one: &ContainerStats) -> [(&'static str, &str); 2] {
    [("namespace", one.pod.namespace()), ("pod", one.pod.name())]
}

/// `/metrics/resource`, which metrics-server scrapes.
pub async fn resource(host: &SharedHost) -> String {
    let sample = host.stats.sample(host).await;
    let (mut out, at) = (String::new(), sample.at.as_millisecond());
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
        let (labels, usage) = (pod_labels(all[0]), total_usage(all));
        cpu.add_sample(&labels, usage.cpu_nanos as f64 / NANOS_PER_SECOND);
        memory.add_sample(&labels, usage.working_set as f64);
    }
    cpu.write_with_timestamp(out, sample.at.as_millisecond());
    memory.write_with_timestamp(out, sample.at.as_millisecond());
}

/// A cAdvisor container metric: name, help and value.
type ContainerMetric = (&'static str, &'static str, fn(&ContainerStats) -> f64);

const CONTAINER_METRICS: [ContainerMetric; 7] = [
    ("container_cpu_usage_seconds_total", "Cumulative cpu time consumed", |one| {
        one.usage.cpu_nanos as f64 / NANOS_PER_SECOND
    }),
    ("container_memory_usage_bytes", "Current memory usage in bytes", |one| {
        one.usage.memory as f64
    }),
    ("container_memory_working_set_bytes", "Current working set in bytes", |one| {
        one.usage.working_set as f64
    }),
    ("container_memory_rss", "Size of RSS in bytes", |one| one.usage.rss as f64),
    ("container_processes", "Number of processes in the container", |one| one.usage.pids as f64),
    ("container_spec_memory_limit_bytes", "Memory limit, 0 for none", |one| {
        one.memory_limit.unwrap_or(0) as f64
    }),
    ("container_start_time_seconds", "Start time since unix epoch", |one| {
        one.started.as_nanosecond() as f64 / NANOS_PER_SECOND
    }),
];

/// A cAdvisor network metric: name suffix, help and value.
type NetworkMetric = (&'static str, &'static str, fn(&Interface) -> u64);

const NETWORK_METRICS: [NetworkMetric; 8] = [
    ("receive_bytes_total", "bytes received", |one| one.received[0]),
    ("receive_packets_total", "packets received", |one| one.received[1]),
    ("receive_errors_total", "errors while receiving", |one| one.received[2]),
    ("receive_packets_dropped_total", "packets dropped while receiving", |one| one.received[3]),
    ("transmit_bytes_total", "bytes transmitted", |one| one.sent[0]),
    ("transmit_packets_total", "packets transmitted", |one| one.sent[1]),
    ("transmit_errors_total", "errors while transmitting", |one| one.sent[2]),
    ("transmit_packets_dropped_total", "packets dropped while transmitting", |one| one.sent[3]),
];

/// Renders `/metrics/cadvisor`.
pub async fn cadvisor(host: &SharedHost) -> String {
    let sample = host.stats.sample(host).await;
    let (mut out, at) = (String::new(), sample.at.as_millisecond());
    for (name, help, value) in CONTAINER_METRICS {
        let mut family = ScrapeTimeFamily::new(name, help);
        for one in &sample.containers {
            let [container, namespace, pod] = container_labels(one);
            let id = format!("/{}", one.id);
            let labels =
                [container, namespace, pod, ("id", &id), ("image", &one.image), ("name", &one.id)];
            family.add_sample(&labels, value(one));
        }
        family.write_with_timestamp(&mut out, at);
    }
    let pods = group_by_pod(&sample.containers);
    for (name, help, value) in NETWORK_METRICS {
        let mut family = ScrapeTimeFamily::new(
            format!("container_network_{name}"),
            format!("Cumulative count of {help}"),
        );
        for all in pods.values() {
            let [namespace, pod] = pod_labels(all[0]);
            for interface in &all[0].interfaces {
                let labels = [("interface", interface.name.as_str()), namespace, pod];
                family.add_sample(&labels, value(interface) as f64);
            }
        }
        family.write_with_timestamp(&mut out, at);
    }
    ScrapeTimeFamily::new("machine_cpu_cores", "Number of logical CPU cores.")
        .with_sample(&[], host.machine.cpus as f64)
        .write_with_timestamp(&mut out, at);
    ScrapeTimeFamily::new("machine_memory_bytes", "Amount of memory installed on the machine.")
        .with_sample(&[], host.machine.memory as f64)
        .write_with_timestamp(&mut out, at);
    out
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

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::running_pod_metrics as own;
