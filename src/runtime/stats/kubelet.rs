//! The kubelet's metrics about itself: its process and tasks (`/metrics`) and its probes
//! (`/metrics/probes`). Resource usage of pods is in [`crate::runtime::stats`].

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::reconcile::Object;
use crate::runtime::worker::probes::{Outcome, ProbeKind, ProbeTarget};
use crate::runtime::{Host, stats};
use crate::stdx::metrics::ScrapeTimeFamily;

/// Clock ticks per second in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// The labels of a probe counter: container, probe kind and result.
type Series = (String, ProbeKind, &'static str);

/// Probe counts by pod uid.
#[derive(Default)]
pub(crate) struct ProbeCounts(Mutex<BTreeMap<String, BTreeMap<Series, u64>>>);

impl ProbeCounts {
    /// Increments the counter for one probe result.
    pub(in crate::runtime) fn record(
        &self,
        subject: &ProbeTarget,
        kind: ProbeKind,
        outcome: &Outcome,
    ) {
        let result = match outcome {
            Outcome::Success => "successful",
            Outcome::Failure(_) => "failed",
            Outcome::Error(_) => "unknown",
        };
        let mut pods = self.0.lock();
        let pod = pods.entry(subject.model.pod.uid().to_owned()).or_default();
        *pod.entry((subject.unit.name().to_owned(), kind, result)).or_default() += 1;
    }

    /// Drops the probe metrics of a pod that has left the node.
    pub(in crate::runtime) fn remove_pod_series(&self, uid: &str) {
        self.0.lock().remove(uid);
    }
}

/// Renders `/metrics/probes`.
pub(in crate::runtime) fn probe_metrics(host: &Host) -> String {
    let help = "Cumulative number of probes of a container by result.";
    let mut family = ScrapeTimeFamily::new("prober_probe_total", help);
    let pods = host.pods.list("");
    let counts = host.stats.probes.0.lock();
    for pod in pods {
        for ((container, kind, result), count) in counts.get(pod.uid()).into_iter().flatten() {
            let labels = [
                ("container", container.as_str()),
                ("namespace", pod.namespace()),
                ("pod", pod.name()),
                ("pod_uid", pod.uid()),
                ("probe_type", kind.display_name()),
                ("result", result),
            ];
            family.add_sample(&labels, *count as f64);
        }
    }
    let mut out = String::new();
    family.write(&mut out);
    out
}

/// The part of `/metrics` that describes the kubelet and its process.
pub(in crate::runtime) fn process_metrics(host: &Host) -> String {
    let mut out = String::new();
    let mut single = |name: &str, help: &str, labels: &[(&'static str, &str)], value: f64| {
        ScrapeTimeFamily::new(name, help).with_sample(labels, value).write(&mut out);
    };
    let help = "The node's name. The value is always 1.";
    single("kubelet_node_name", help, &[("node", &host.config.name)], 1.0);
    let help = "The Kubernetes version. The value is always 1.";
    single("kubernetes_build_info", help, &[("git_version", &host.config.version)], 1.0);
    let pods = host.pods.list("");
    let statuses = pods.iter().filter_map(|pod| pod.status.as_ref());
    let running = statuses
        .flat_map(|status| status.container_statuses.iter().chain(&status.init_container_statuses))
        .flatten()
        .filter(|status| status.state.as_ref().is_some_and(|state| state.running.is_some()));
    let (help, labels) = ("Number of running containers.", [("container_state", "running")]);
    single("kubelet_running_containers", help, &labels, running.count() as f64);
    let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    single("clusterd_tasks", "Number of live async tasks in the process.", &[], tasks as f64);
    for (name, help, value) in read_process_metrics() {
        if let Some(value) = value {
            single(name, help, &[], value);
        }
    }
    out
}

/// Prometheus' standard process metrics: name, help, value.
fn read_process_metrics() -> [(&'static str, &'static str, Option<f64>); 6] {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let (stat, status) = (read("/proc/self/stat"), read("/proc/self/status"));
    // Fields of `/proc/PID/stat` are numbered as in proc(5). Field 2 is the command, which may contain
    // spaces.
    let field = |number: usize| -> Option<f64> {
        stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
    };
    let cpu = field(14).zip(field(15)).map(|(user, system)| (user + system) / TICKS_PER_SECOND);
    let start =
        field(22).map(|ticks| stats::machine::boot_seconds() as f64 + ticks / TICKS_PER_SECOND);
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
