//! Samples the resource usage of containers and the machine on request, and computes CPU rates.
//!
//! A rate needs two samples. An earlier request's sample is the baseline if it is recent enough;
//! otherwise the request takes a baseline and waits briefly for a second sample.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::cgroup::Cgroups;
use super::cgroup_details::DetailCgroups;
use super::history::ContainerProcess;
use super::machine;
use crate::runtime::SharedHost;
use crate::runtime::engine::State;
use crate::runtime::pod::model::{PodContainer, PodModel};

pub(crate) use super::history::{ContainerStats, Sample, SampleWithCpuRates, Sampler};

/// Maximum number of containers that are measured concurrently.
const CONCURRENT_MEASUREMENTS_MAX: usize = 8;
/// Minimum time between the two samples from which a CPU usage rate is computed.
const WINDOW_MIN: Duration = Duration::from_secs(1);

/// A container that is running according to its pod's status.
struct RunningContainer {
    pod: Arc<core::Pod>,
    unit: PodContainer,
    status: core::ContainerStatus,
    started: Timestamp,
    id: String,
}

fn running_containers(host: &SharedHost) -> Vec<RunningContainer> {
    let mut running = Vec::new();
    for pod in host.pods.list("") {
        let model = PodModel::new(pod.clone());
        for unit in &model.units {
            let Some(status) = model.old_status(unit.name()) else { continue };
            let state = status.state.as_ref().and_then(|state| state.running.as_ref());
            let (Some(state), Some(id)) = (state, status.container_id.as_deref()) else { continue };
            running.push(RunningContainer {
                pod: pod.clone(),
                unit: unit.clone(),
                status: status.clone(),
                started: state.started_at.as_ref().map(|at| at.0).unwrap_or_default(),
                id: id.trim_start_matches("docker://").to_owned(),
            });
        }
    }
    running
}

impl Sampler {
    /// Measures the machine and all running containers.
    pub async fn sample(&self, host: &SharedHost) -> Sample {
        let running = running_containers(host);
        {
            let mut process = self.processes.lock();
            process.retain(|id, _| running.iter().any(|one| one.id == *id));
        }

        let measurements =
            futures::stream::iter(running).map(|one| self.measure_container(host, one));
        let containers =
            measurements.buffered(CONCURRENT_MEASUREMENTS_MAX).filter_map(std::future::ready);
        let containers = containers.collect().await;

        Sample {
            at: host.clock.now(),
            moment: host.clock.monotonic(),
            machine: machine::usage(host),
            containers,
        }
    }

    async fn measure_container(
        &self,
        host: &SharedHost,
        one: RunningContainer,
    ) -> Option<ContainerStats> {
        let process = self.find_process(host, &one.id).await;
        let read =
            process.as_ref().and_then(|process| process.groups.as_ref()).and_then(Cgroups::usage);
        let usage = match read {
            Some(usage) => usage,
            None => host.engine.usage(&one.id).await.ok()?,
        };

        let limits = one.unit.spec.resources.as_ref().and_then(|all| all.limits.as_ref());
        let limit = limits.and_then(|limits| limits.get("memory"));
        let limit = limit.and_then(|text| crate::object::quantity::Quantity::parse(&text.0).ok());
        Some(ContainerStats {
            container: one.unit.name().to_owned(),
            image: one.status.image.clone(),
            started: one.started,
            memory_limit: limit.and_then(|limit| u64::try_from(limit.units()).ok()),
            usage,
            interfaces: process.map(|process| machine::interfaces(process.pid)).unwrap_or_default(),
            id: one.id,
            pod: one.pod,
        })
    }

    pub(super) async fn find_process(
        &self,
        host: &SharedHost,
        id: &str,
    ) -> Option<ContainerProcess> {
        if let Some(process) = self.processes.lock().get(id) {
            return Some(process.clone());
        }

        let State::Running { pid, .. } = host.engine.inspect(id).await.ok()?.state else {
            return None;
        };
        let groups = Cgroups::of(pid);
        let details = groups.as_ref().map(|groups| DetailCgroups::new(pid, groups));
        let process = ContainerProcess { pid, groups, details };
        self.processes.lock().insert(id.to_owned(), process.clone());
        Some(process)
    }

    /// Returns a sample with CPU rates. Takes about a second if there is no recent baseline.
    pub(crate) async fn sample_with_rates(&self, host: &SharedHost) -> Arc<SampleWithCpuRates> {
        let mut history = self.history.lock().await;
        let now = host.clock.monotonic();
        let is_fresh = |rated: &&Arc<SampleWithCpuRates>| now < rated.sample.moment + WINDOW_MIN;
        if let Some(rated) = history.last.as_ref().filter(is_fresh) {
            return rated.clone();
        }

        history.discard_old_baselines(now);
        if history.baselines.is_empty() {
            let baseline = self.sample(host).await;
            tokio::time::sleep(WINDOW_MIN).await;
            history.baselines.push_back(baseline);
        }

        let sample = self.sample(host).await;
        history.add(sample)
    }

    /// Returns the cgroups of the containers in the last sample, by container id.
    pub(super) fn detail_cgroups(&self) -> HashMap<String, DetailCgroups> {
        let processes = self.processes.lock();
        processes.iter().filter_map(|(id, it)| Some((id.clone(), it.details.clone()?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::engine::Usage;
    use crate::runtime::stats::history::SampleHistory;
    use crate::runtime::stats::history::compute_cpu_rates;

    fn sample_with_cpu_usage(second: u64, used: &[(&str, u64)]) -> Sample {
        let start = Timestamp::from_second(1_000).unwrap();
        let container = |(id, seconds): &(&str, u64)| ContainerStats {
            pod: Arc::default(),
            container: (*id).to_owned(),
            id: (*id).to_owned(),
            image: String::new(),
            started: start + Duration::from_secs(15),
            memory_limit: None,
            usage: Usage { cpu_nanos: seconds * 1_000_000_000, ..Usage::default() },
            interfaces: Vec::new(),
        };
        Sample {
            at: start + Duration::from_secs(second),
            moment: Duration::from_secs(second),
            machine: Usage { cpu_nanos: second * 500_000_000, ..Usage::default() },
            containers: used.iter().map(container).collect(),
        }
    }

    #[test]
    fn frequent_requests_do_not_shorten_the_window() {
        let baselines = [sample_with_cpu_usage(0, &[])].into();
        let mut history = SampleHistory { last: None, baselines };
        for second in 1..100 {
            history.discard_old_baselines(Duration::from_secs(second));
            let window = history.add(sample_with_cpu_usage(second, &[])).window.as_secs();
            assert!((second.min(10)..15).contains(&window), "{window} s at {second} s");
            assert!(history.baselines.len() <= 4);
        }
        history.discard_old_baselines(Duration::from_secs(200));
        assert!(history.baselines.is_empty());
    }

    #[test]
    fn rates_are_differences_over_the_window() {
        let rated = compute_cpu_rates(
            &sample_with_cpu_usage(10, &[("a", 100)]),
            sample_with_cpu_usage(20, &[("a", 105), ("new", 5)]),
        );
        assert_eq!(rated.window, Duration::from_secs(10));
        assert_eq!(rated.machine, 500_000_000);
        assert_eq!(rated.containers["a"], 500_000_000);
        assert_eq!(
            rated.containers["new"], 1_000_000_000,
            "the container ran for half of the window"
        );
    }
}
