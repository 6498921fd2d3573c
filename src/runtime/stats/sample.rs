//! Samples of what containers and the machine use, and the rates between two of them.
//!
//! Why taken when asked for: an idle node does no work for figures that nobody reads. A rate needs
//! two samples; the last one serves as the first of the next answer while it is young enough, and
//! only who asks after a long silence waits a moment for a second one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::cgroup::Groups;
use super::machine::{self, Interface};
use crate::runtime::SharedHost;
use crate::runtime::engine::{State, Usage};
use crate::runtime::pod::model::{Model, Unit};

/// Containers that are asked about at the same time.
const ASKED_AT_ONCE: usize = 8;
/// The shortest time between two samples that a rate is made of.
const WINDOW_MIN: Duration = Duration::from_secs(1);
/// An older sample says nothing about now.
const WINDOW_MAX: Duration = Duration::from_secs(60);

/// A running container and what it uses.
#[derive(Clone, Debug)]
pub struct Measured {
    /// The pod.
    pub pod: Arc<core::Pod>,
    /// The container's name.
    pub container: String,
    /// The engine's id.
    pub id: String,
    /// The image, as the status has it.
    pub image: String,
    /// When it started.
    pub started: Timestamp,
    /// Its memory limit in bytes, if it has one.
    pub memory_limit: Option<u64>,
    /// What it uses.
    pub usage: Usage,
    /// The interfaces that it sees, which are its pod's.
    pub interfaces: Vec<Interface>,
}

/// All of a node at one moment.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The wall time.
    pub at: Timestamp,
    /// The same for differences.
    pub moment: Duration,
    /// The machine.
    pub machine: Usage,
    /// The running containers.
    pub containers: Vec<Measured>,
}

/// A sample with the rates that lead up to it.
#[derive(Clone, Debug)]
pub struct Rated {
    /// The sample.
    pub sample: Sample,
    /// The time that the rates are averages of.
    pub window: Duration,
    /// Billionths of a processor that the machine uses.
    pub machine: u64,
    /// The same of containers, by the engine's id.
    pub containers: HashMap<String, u64>,
}

/// Takes samples and remembers the last one.
#[derive(Default)]
pub struct Sampler {
    /// The counters behind `/metrics/probes`.
    pub(crate) probes: super::kubelet::ProbeCounts,
    known: parking_lot::Mutex<HashMap<String, Known>>,
    /// Whoever asks while another measures gets the same answer.
    last: tokio::sync::Mutex<Option<Arc<Rated>>>,
}

/// What does not change while a container runs.
#[derive(Clone, Debug)]
struct Known {
    pid: i64,
    groups: Option<Groups>,
}

/// A container that its pod's status says is running.
struct Running {
    pod: Arc<core::Pod>,
    unit: Unit,
    status: core::ContainerStatus,
    started: Timestamp,
    id: String,
}

fn running(host: &SharedHost) -> Vec<Running> {
    let mut running = Vec::new();
    for pod in host.pods.list("") {
        let model = Model::new(pod.clone());
        for unit in &model.units {
            let Some(status) = model.old_status(unit.name()) else { continue };
            let state = status.state.as_ref().and_then(|state| state.running.as_ref());
            let (Some(state), Some(id)) = (state, status.container_id.as_deref()) else { continue };
            running.push(Running {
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
    /// Measures all that runs.
    pub async fn sample(&self, host: &SharedHost) -> Sample {
        let running = running(host);
        {
            let mut known = self.known.lock();
            known.retain(|id, _| running.iter().any(|one| one.id == *id));
        }
        let asked = futures::stream::iter(running).map(|one| self.measure(host, one));
        let containers = asked.buffered(ASKED_AT_ONCE).filter_map(std::future::ready);
        let containers = containers.collect().await;
        Sample {
            at: host.clock.now(),
            moment: host.clock.monotonic(),
            machine: machine::usage(host),
            containers,
        }
    }

    async fn measure(&self, host: &SharedHost, one: Running) -> Option<Measured> {
        let known = self.known(host, &one.id).await;
        let read = known.as_ref().and_then(|known| known.groups.as_ref()).and_then(Groups::usage);
        let usage = match read {
            Some(usage) => usage,
            None => host.engine.usage(&one.id).await.ok()?,
        };
        let limits = one.unit.spec.resources.as_ref().and_then(|all| all.limits.as_ref());
        let limit = limits.and_then(|limits| limits.get("memory"));
        let limit = limit.and_then(|text| crate::object::quantity::Quantity::parse(&text.0).ok());
        Some(Measured {
            container: one.unit.name().to_owned(),
            image: one.status.image.clone(),
            started: one.started,
            memory_limit: limit.and_then(|limit| u64::try_from(limit.units()).ok()),
            usage,
            interfaces: known.map(|known| machine::interfaces(known.pid)).unwrap_or_default(),
            id: one.id,
            pod: one.pod,
        })
    }

    async fn known(&self, host: &SharedHost, id: &str) -> Option<Known> {
        if let Some(known) = self.known.lock().get(id) {
            return Some(known.clone());
        }
        let State::Running { pid, .. } = host.engine.inspect(id).await.ok()?.state else {
            return None;
        };
        let known = Known { pid, groups: Groups::of(pid) };
        self.known.lock().insert(id.to_owned(), known.clone());
        Some(known)
    }

    /// A sample with rates; takes a moment when nobody asked lately.
    pub async fn rated(&self, host: &SharedHost) -> Arc<Rated> {
        let mut last = self.last.lock().await;
        let age = |rated: &Rated| host.clock.monotonic().saturating_sub(rated.sample.moment);
        if let Some(rated) = last.as_ref().filter(|rated| age(rated) < WINDOW_MIN) {
            return rated.clone();
        }
        let base = match last.as_ref().filter(|rated| age(rated) <= WINDOW_MAX) {
            Some(rated) => rated.sample.clone(),
            None => {
                let base = self.sample(host).await;
                tokio::time::sleep(WINDOW_MIN).await;
                base
            }
        };
        let rated = Arc::new(rates(&base, self.sample(host).await));
        *last = Some(rated.clone());
        rated
    }
}

/// The rates between two samples. A container that came in between began at nothing.
fn rates(base: &Sample, sample: Sample) -> Rated {
    let window = sample.moment.saturating_sub(base.moment);
    let before: HashMap<&str, u64> =
        base.containers.iter().map(|one| (one.id.as_str(), one.usage.cpu_nanos)).collect();
    let containers = sample.containers.iter().map(|one| {
        let rate = match before.get(one.id.as_str()) {
            Some(before) => rate(one.usage.cpu_nanos.saturating_sub(*before), window),
            None => {
                let lived = Duration::try_from(sample.at.duration_since(one.started));
                rate(one.usage.cpu_nanos, lived.unwrap_or(window).min(window))
            }
        };
        (one.id.clone(), rate)
    });
    Rated {
        window,
        machine: rate(sample.machine.cpu_nanos.saturating_sub(base.machine.cpu_nanos), window),
        containers: containers.collect(),
        sample,
    }
}

/// Nanoseconds of CPU time in a window, as billionths of a processor.
fn rate(nanos: u64, window: Duration) -> u64 {
    let window = window.as_nanos().max(1);
    u64::try_from(u128::from(nanos) * 1_000_000_000 / window).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(second: u64, used: &[(&str, u64)]) -> Sample {
        let start = Timestamp::from_second(1_000).unwrap();
        let container = |(id, seconds): &(&str, u64)| Measured {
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
    fn rates_are_differences_over_the_window() {
        let rated = rates(&sample(10, &[("a", 100)]), sample(20, &[("a", 105), ("new", 5)]));
        assert_eq!(rated.window, Duration::from_secs(10));
        assert_eq!(rated.machine, 500_000_000);
        assert_eq!(rated.containers["a"], 500_000_000);
        assert_eq!(rated.containers["new"], 1_000_000_000, "it lived for half of the window");
    }
}
