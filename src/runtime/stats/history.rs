//! The samples that are kept between requests, and the CPU rates computed from them.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::cgroup::Cgroups;
use super::cgroup_details::DetailCgroups;
use super::interface::Interface;
use super::probe_counts::ProbeCounts;
use crate::runtime::engine::Usage;
use crate::runtime::hook_output::HookFailures;
use crate::stdx::metrics::health::HealthMetrics;

/// The window that frequent requests get. A shorter one would make the rates that autoscalers read noisy.
const WINDOW_PREFERRED: Duration = Duration::from_secs(10);

/// Minimum time between two samples that are kept as baselines.
const BASELINE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum age of an earlier sample that is used as the baseline for CPU usage rates.
const WINDOW_MAX: Duration = Duration::from_secs(60);

/// The resource usage of a running container.
#[derive(Clone, Debug)]
pub struct ContainerStats {
    /// The container's pod.
    pub pod: Arc<core::Pod>,
    /// The container's name.
    pub container: String,
    /// The container id.
    pub id: String,
    /// The image in the container's status.
    pub image: String,
    /// The container's start time.
    pub started: Timestamp,
    /// The container's memory limit in bytes, if it has one.
    pub memory_limit: Option<u64>,
    /// CPU, memory and process usage.
    pub usage: Usage,
    /// The interfaces of the pod's network namespace.
    pub(crate) interfaces: Vec<Interface>,
}

/// The usage of a node and its containers at one point in time.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The wall-clock time of the sample.
    pub at: Timestamp,
    /// The monotonic time of the sample, for computing CPU usage rates.
    pub moment: Duration,
    /// The usage of the whole machine.
    pub machine: Usage,
    /// The usage of each running container.
    pub containers: Vec<ContainerStats>,
}

/// A sample, with CPU rates since the previous one.
#[derive(Clone, Debug)]
pub struct SampleWithCpuRates {
    /// The later of the two samples from which the CPU usage rates were computed.
    pub sample: Sample,
    /// The time between the two samples.
    pub window: Duration,
    /// The machine's CPU usage in nanocores.
    pub machine: u64,
    /// Each container's CPU usage in nanocores, by container id.
    pub containers: HashMap<String, u64>,
}

/// Samples the resource usage of the node and its containers, and caches the last sample.
#[derive(Default)]
pub struct Sampler {
    /// The counters behind `/metrics/probes`.
    pub(crate) probes: ProbeCounts,
    /// The results behind `/metrics/slis`.
    pub(in crate::runtime) health: HealthMetrics,
    /// The failures behind `/hookOutput`.
    pub(in crate::runtime) hooks: HookFailures,
    pub(super) processes: parking_lot::Mutex<HashMap<String, ContainerProcess>>,
    /// It is locked while sampling, so that concurrent requests share one result.
    pub(super) history: tokio::sync::Mutex<SampleHistory>,
}

#[derive(Default)]
pub(super) struct SampleHistory {
    pub(super) last: Option<Arc<SampleWithCpuRates>>,
    /// The samples that CPU rates may be computed from, oldest first.
    pub(super) baselines: VecDeque<Sample>,
}

/// The pid and cgroups of a container, which do not change while it runs.
#[derive(Clone, Debug)]
pub(super) struct ContainerProcess {
    pub(super) pid: i64,
    pub(super) groups: Option<Cgroups>,
    pub(super) details: Option<DetailCgroups>,
}

impl SampleHistory {
    /// Leaves as the first baseline the newest one that gives the preferred window, or else the oldest.
    pub(super) fn discard_old_baselines(&mut self, now: Duration) {
        self.baselines.retain(|baseline| now <= baseline.moment + WINDOW_MAX);
        while self.baselines.get(1).is_some_and(|next| now >= next.moment + WINDOW_PREFERRED) {
            self.baselines.pop_front();
        }
    }

    /// Computes the rates of a new sample. There must be a baseline.
    pub(super) fn add(&mut self, sample: Sample) -> Arc<SampleWithCpuRates> {
        if self
            .baselines
            .back()
            .is_some_and(|last| sample.moment >= last.moment + BASELINE_INTERVAL)
        {
            self.baselines.push_back(sample.clone());
        }
        self.last.insert(Arc::new(compute_cpu_rates(&self.baselines[0], sample))).clone()
    }
}

/// Computes CPU usage rates between two samples. A container that started in between is measured from
/// zero CPU time.
pub(super) fn compute_cpu_rates(base: &Sample, sample: Sample) -> SampleWithCpuRates {
    let window = sample.moment.saturating_sub(base.moment);
    let before: HashMap<&str, u64> =
        base.containers.iter().map(|one| (one.id.as_str(), one.usage.cpu_nanos)).collect();

    let containers = sample.containers.iter().map(|one| {
        let rate = match before.get(one.id.as_str()) {
            Some(before) => to_nanocores(one.usage.cpu_nanos.saturating_sub(*before), window),
            None => {
                let age = Duration::try_from(sample.at.duration_since(one.started));
                to_nanocores(one.usage.cpu_nanos, age.unwrap_or(window).min(window))
            }
        };
        (one.id.clone(), rate)
    });

    SampleWithCpuRates {
        window,
        machine: to_nanocores(
            sample.machine.cpu_nanos.saturating_sub(base.machine.cpu_nanos),
            window,
        ),
        containers: containers.collect(),
        sample,
    }
}

/// Converts nanoseconds of CPU time in a window to nanocores.
fn to_nanocores(nanos: u64, window: Duration) -> u64 {
    let window = window.as_nanos().max(1);
    u64::try_from(u128::from(nanos) * 1_000_000_000 / window).unwrap_or(u64::MAX)
}
