//! The kubelet's metrics about itself: its process and tasks (`/metrics`) and its probes
//! (`/metrics/probes`). Resource usage of pods is in [`super::stats`].

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use parking_lot::Mutex;

use super::probes::{Outcome, ProbeKind, Subject};
use super::{Host, stats};
use crate::reconcile::Object;

/// Clock ticks per second in `/proc`.
const TICKS: f64 = 100.0;

/// Container, kind of probe, result.
type Series = (String, ProbeKind, &'static str);

/// Probe counts by pod uid.
#[derive(Default)]
pub(crate) struct ProbeCounts(Mutex<BTreeMap<String, BTreeMap<Series, u64>>>);

impl ProbeCounts {
    /// Counts one probe.
    pub(super) fn record(&self, subject: &Subject, kind: ProbeKind, outcome: &Outcome) {
        let result = match outcome {
            Outcome::Success => "successful",
            Outcome::Failure(_) => "failed",
            Outcome::Error(_) => "unknown",
        };
        let mut pods = self.0.lock();
        let pod = pods.entry(subject.model.pod.uid().to_owned()).or_default();
        *pod.entry((subject.unit.name().to_owned(), kind, result)).or_default() += 1;
    }

    /// Drops the series of a pod that has left the node.
    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }
}

/// Writes the header of a metric. Writing to a string cannot fail.
fn header(out: &mut String, name: &str, help: &str) {
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}").ok();
}

/// Writes a metric with one series. `series` is its name, with labels if it has any.
fn single(out: &mut String, series: &str, help: &str, value: impl Display) {
    header(out, series.split('{').next().unwrap_or(series), help);
    writeln!(out, "{series} {value}").ok();
}

/// `/metrics/probes`.
pub(super) fn probes(host: &Host) -> String {
    let mut out = String::new();
    header(&mut out, "prober_probe_total", "Cumulative number of probes of a container by result.");
    let pods = host.pods.list("");
    let counts = host.stats.probes.0.lock();
    for pod in pods {
        let (namespace, name, uid) = (pod.namespace(), pod.name(), pod.uid());
        for ((container, kind, result), count) in counts.get(uid).into_iter().flatten() {
            writeln!(
                out,
                "prober_probe_total{{container={container:?},namespace={namespace:?},\
                 pod={name:?},pod_uid={uid:?},probe_type={:?},result={result:?}}} {count}",
                kind.title()
            )
            .ok();
        }
    }
    out
}

/// The part of `/metrics` that describes the kubelet and its process.
pub(super) fn kubelet(host: &Host) -> String {
    let mut out = String::new();
    let series = format!("kubelet_node_name{{node={:?}}}", host.config.name);
    single(&mut out, &series, "The node's name. The value is always 1.", 1);
    let series = format!("kubernetes_build_info{{git_version={:?}}}", host.config.version);
    single(&mut out, &series, "The Kubernetes version. The value is always 1.", 1);
    let pods = host.pods.list("");
    let statuses = pods.iter().filter_map(|pod| pod.status.as_ref());
    let running = statuses
        .flat_map(|status| status.container_statuses.iter().chain(&status.init_container_statuses))
        .flatten()
        .filter(|status| status.state.as_ref().is_some_and(|state| state.running.is_some()));
    let series = "kubelet_running_containers{container_state=\"running\"}";
    single(&mut out, series, "Number of running containers.", running.count());
    let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    single(&mut out, "clusterd_tasks", "Number of live async tasks in the process.", tasks);
    for (name, help, value) in process() {
        if let Some(value) = value {
            single(&mut out, name, help, value);
        }
    }
    out
}

/// Prometheus' standard process metrics: name, help, value.
fn process() -> [(&'static str, &'static str, Option<f64>); 6] {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let (stat, status) = (read("/proc/self/stat"), read("/proc/self/status"));
    // Numbered as in proc(5). Field 2 is the command, which may contain spaces.
    let field = |number: usize| -> Option<f64> {
        stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
    };
    let cpu = field(14).zip(field(15)).map(|(user, system)| (user + system) / TICKS);
    let start = field(22).map(|ticks| stats::machine::boot_seconds() as f64 + ticks / TICKS);
    let resident = status.lines().find_map(|line| {
        let kib: f64 = line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok()?;
        Some(kib * 1024.0)
    });
    let open = std::fs::read_dir("/proc/self/fd").ok().map(|all| all.count() as f64);
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    [
        ("process_cpu_seconds_total", "User and system CPU time in seconds.", cpu),
        ("process_start_time_seconds", "Start time in seconds since the Unix epoch.", start),
        ("process_resident_memory_bytes", "Resident memory in bytes.", resident),
        ("process_threads", "Number of threads.", field(20)),
        ("process_open_fds", "Number of open file descriptors.", open),
        ("process_max_fds", "Limit of open file descriptors.", limit.map(|limit| limit as f64)),
    ]
}
