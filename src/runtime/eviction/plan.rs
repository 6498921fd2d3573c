//! The eviction rules as pure functions: pressure conditions, the choice of a pod, and admission.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use super::options::{Signal, Threshold};
use crate::model::predicates::{amounts, pod_requests, tolerates};
use crate::object::annotations::STACK_LABEL;
use crate::object::quantity::Quantity;
use crate::object::well_known::taint;
use crate::reconcile::Object;
use crate::runtime::pod::model::PodModel;
use crate::runtime::pod::preemption::is_critical;
use crate::runtime::pod::resources;

/// Maximum interval between eviction threshold checks (upstream's fixed interval).
pub(super) const INTERVAL_MAX: Duration = Duration::from_secs(10);
const INTERVAL_MIN: Duration = Duration::from_millis(500);
/// The assumed maximum rate at which pods consume memory or disk space. The next eviction check runs
/// before that rate could reach a hard threshold.
const CONSUMED_BYTES_PER_MILLISECOND: i64 = 400_000;

/// A pod is evicted for disk pressure only if it holds this share of the threshold, or the amounts below.
const WORTH_EVICTING_DIVISOR: i64 = 100;
const WORTH_EVICTING_BYTES: i64 = 16 << 20;
const WORTH_EVICTING_INODES: i64 = 1000;
/// A pod that holds this share of the threshold is evicted even if that does not end the shortage.
const LARGE_USE_DIVISOR: i64 = 4;

/// A node condition that reports resource pressure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    Memory,
    Disk,
    Pid,
}

impl Pressure {
    pub fn condition_type(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk => "DiskPressure",
            Self::Pid => "PIDPressure",
        }
    }
}

impl Signal {
    pub fn pressure(self) -> Pressure {
        match self {
            Self::Memory | Self::PodsMemory => Pressure::Memory,
            Self::Pids => Pressure::Pid,
            _ => Pressure::Disk,
        }
    }

    /// Returns the name of the resource under pressure, as used in pod requests and eviction messages.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory | Self::PodsMemory => "memory",
            Self::NodeFs | Self::ImageFs | Self::ContainerFs => "ephemeral-storage",
            Self::NodeFsInodes | Self::ImageFsInodes | Self::ContainerFsInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    pub fn counts_bytes(self) -> bool {
        matches!(self, Self::Memory | Self::PodsMemory | Self::NodeFs | Self::ImageFs)
    }

    fn quantity(self, units: i64) -> Quantity {
        if self.counts_bytes() { Quantity::from_bytes(units) } else { Quantity::from_units(units) }
    }
}

/// The available amount and capacity measured for one eviction signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Observation {
    pub available: i64,
    pub capacity: i64,
}

pub(crate) type Observations = BTreeMap<Signal, Observation>;

/// An eviction threshold that has been met for its grace period, if any, and so requires an eviction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Shortage {
    pub threshold: Threshold,
    pub observed: Observation,
}

impl Shortage {
    /// Leaves the pods whose eviction would relieve the shortage. Persistent volumes, hostPath volumes and
    /// files of the host stay when a pod goes, and every pod has some log.
    ///
    /// A pod that holds little has not filled the disk, unless the pods together hold as much as the
    /// threshold. And a stack's pod would lose its own files for nothing.
    pub fn keep_worth_evicting(&self, pods: &mut Vec<PodUsage>) {
        let signal = self.threshold.signal;
        if signal.pressure() != Pressure::Disk {
            return;
        }

        let threshold = self.threshold.amount.resolve(self.observed.capacity);
        let enough =
            if signal.counts_bytes() { WORTH_EVICTING_BYTES } else { WORTH_EVICTING_INODES };
        let least = (threshold / WORTH_EVICTING_DIVISOR).clamp(1, enough);
        let together = pods.iter().map(|usage| usage.total).fold(0, i64::saturating_add);

        pods.retain(|usage| {
            let is_of_stack = usage.pod.label(STACK_LABEL).is_some();
            let needed = if is_of_stack { threshold } else { threshold - self.observed.available };
            usage.total >= least
                && (together >= needed || usage.total >= threshold / LARGE_USE_DIVISOR)
        });
    }
}

/// The result of checking all eviction thresholds once.
#[derive(Debug, PartialEq)]
pub(super) struct Assessment {
    pub conditions: BTreeSet<Pressure>,
    /// The highest-priority threshold that requires an eviction, if any.
    pub shortage: Option<Shortage>,
    /// The time until the eviction thresholds are checked again.
    pub interval: Duration,
}

/// Tracks how long each eviction threshold has been met, on the monotonic clock.
pub(super) struct PressureTracker {
    thresholds: Vec<TrackedThreshold>,
    transition_period: Duration,
    last_met: BTreeMap<Pressure, Duration>,
    /// Whether a pod has been evicted during the current disk pressure.
    has_evicted_for_disk: bool,
}

struct TrackedThreshold {
    threshold: Threshold,
    met_since: Option<Duration>,
    is_reclaiming: bool,
}

impl PressureTracker {
    pub fn new(thresholds: Vec<Threshold>, transition_period: Duration) -> Self {
        let track =
            |threshold| TrackedThreshold { threshold, met_since: None, is_reclaiming: false };
        let thresholds = thresholds.into_iter().map(track).collect();
        Self {
            thresholds,
            transition_period,
            last_met: BTreeMap::new(),
            has_evicted_for_disk: false,
        }
    }

    pub fn record_eviction(&mut self, signal: Signal) {
        self.has_evicted_for_disk |= signal.pressure() == Pressure::Disk;
    }

    /// Whether every disk signal is at least a quarter above its thresholds.
    fn has_ample_disk_space(&self, observations: &Observations) -> bool {
        let thresholds = self.thresholds.iter().map(|tracked| tracked.threshold);
        thresholds.filter(|threshold| threshold.signal.pressure() == Pressure::Disk).all(
            |threshold| {
                observations.get(&threshold.signal).is_none_or(|observed| {
                    let limit = threshold.amount.resolve(observed.capacity);
                    let limit =
                        limit.saturating_add(threshold.minimum_reclaim.resolve(observed.capacity));
                    observed.available >= limit.saturating_add(limit / 4)
                })
            },
        )
    }

    pub fn assess(&mut self, observations: &Observations, now: Duration) -> Assessment {
        let mut shortage = None;
        let mut interval = INTERVAL_MAX;
        for tracked in &mut self.thresholds {
            let threshold = tracked.threshold;
            let was_reclaiming = std::mem::take(&mut tracked.is_reclaiming);
            let met_since = tracked.met_since.take().unwrap_or(now);
            let Some(&observed) = observations.get(&threshold.signal) else { continue };

            let mut limit = threshold.amount.resolve(observed.capacity);
            if was_reclaiming {
                limit = limit.saturating_add(threshold.minimum_reclaim.resolve(observed.capacity));
            }
            if observed.available >= limit {
                if threshold.grace_period.is_none() && threshold.signal.counts_bytes() {
                    let millis = (observed.available - limit) / CONSUMED_BYTES_PER_MILLISECOND;
                    interval = interval.min(Duration::from_millis(millis.unsigned_abs()));
                }
                continue;
            }

            tracked.met_since = Some(met_since);
            self.last_met.insert(threshold.signal.pressure(), now);
            if now.saturating_sub(met_since) >= threshold.grace_period.unwrap_or_default() {
                tracked.is_reclaiming = true;
                shortage.get_or_insert(Shortage { threshold, observed });
            }
        }

        let period = self.transition_period;
        self.last_met.retain(|_, at| *at == now || now.saturating_sub(*at) < period);

        // The transition period keeps an evicted pod's replacement from filling the disk again at once.
        // Space that was freed in another way is there to be used.
        if !self.has_evicted_for_disk && self.has_ample_disk_space(observations) {
            self.last_met.remove(&Pressure::Disk);
        }
        self.has_evicted_for_disk &= self.last_met.contains_key(&Pressure::Disk);

        let conditions = self.last_met.keys().copied().collect();
        Assessment { conditions, shortage, interval: interval.max(INTERVAL_MIN) }
    }
}

fn priority(pod: &core::Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

/// A pod's use of one resource.
#[derive(Clone, Debug)]
pub(super) struct PodUsage {
    pub pod: Arc<core::Pod>,
    pub total: i64,
    /// Each container's share of the pod's total usage, by container name.
    pub containers: BTreeMap<String, i64>,
}

/// Returns the pod to evict first: one that uses more than it requests, then the one with the lowest
/// priority, then the one that is furthest above its request.
pub(super) fn select_victim(signal: Signal, pods: &[PodUsage]) -> Option<&PodUsage> {
    pods.iter().min_by_key(|usage| {
        let request = pod_requests(&usage.pod).get(signal.resource()).copied().unwrap_or(0);
        let excess = usage.total.saturating_sub(request);
        (excess <= 0, priority(&usage.pod), Reverse(excess))
    })
}

/// Returns upstream's message for a pod that is evicted under node pressure.
pub(super) fn eviction_message(shortage: &Shortage, usage: &PodUsage) -> String {
    let Shortage { threshold, observed } = shortage;
    let signal = threshold.signal;
    let resource = signal.resource();
    let mut message = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. ",
        signal.quantity(threshold.amount.resolve(observed.capacity)),
        signal.quantity(observed.available),
    );

    let model = PodModel::new(usage.pod.clone());
    for unit in model.units.iter().filter(|_| signal.counts_bytes()) {
        let requests = amounts(unit.spec.resources.as_ref().and_then(|all| all.requests.as_ref()));
        let request = requests.get(resource).copied().unwrap_or(0);
        if let Some(used) = usage.containers.get(unit.name()).filter(|used| **used > request) {
            message += &format!(
                "Container {} was using {}, request is {}, has larger consumption of {resource}. ",
                unit.name(),
                signal.quantity(*used),
                signal.quantity(request),
            );
        }
    }
    message
}

/// Returns upstream's message if the node's conditions forbid a new pod. Memory pressure alone keeps out
/// only BestEffort pods that do not tolerate it.
pub(super) fn rejection_message(
    conditions: &BTreeSet<Pressure>,
    pod: &core::Pod,
) -> Option<String> {
    if conditions.is_empty() || is_critical(pod) {
        return None;
    }

    if conditions.iter().all(|condition| *condition == Pressure::Memory) {
        let model = PodModel::new(Arc::new(pod.clone()));
        let taint = core::Taint {
            key: taint::MEMORY_PRESSURE.to_owned(),
            effect: "NoSchedule".to_owned(),
            ..core::Taint::default()
        };
        let mut tolerations = model.spec().tolerations.iter().flatten();
        if resources::qos(&model) != "BestEffort" || tolerations.any(|one| tolerates(one, &taint)) {
            return None;
        }
    }

    let names: Vec<&str> = conditions.iter().map(|one| one.condition_type()).collect();
    Some(format!("The node had condition: [{}]. ", names.join(" ")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::runtime::options::tests::parse_flags;
    use crate::runtime::pod::model::tests::pod_model_from_spec;

    const MIB: i64 = 1 << 20;

    fn tracker(flags: &str) -> PressureTracker {
        let options = parse_flags(flags).unwrap().eviction;
        PressureTracker::new(options.thresholds(), options.eviction_pressure_transition_period)
    }

    fn assess_memory(tracker: &mut PressureTracker, second: u64, mebibytes: i64) -> Assessment {
        let observed = Observation { available: mebibytes * MIB, capacity: 8192 * MIB };
        tracker.assess(&[(Signal::Memory, observed)].into(), Duration::from_secs(second))
    }

    fn memory_usage(priority: i32, request: &str, mebibytes: i64) -> PodUsage {
        let model = pod_model_from_spec(json!({"priority": priority, "containers": [
            {"name": "main", "resources": {"requests": {"memory": request}}}]}));
        let total = mebibytes * MIB;
        PodUsage { pod: model.pod, total, containers: [("main".to_owned(), total)].into() }
    }

    #[test]
    fn conditions_follow_grace_minimum_reclaim_and_transition_periods() {
        let mut tracker = tracker(
            "--eviction-hard= --eviction-soft memory.available<500Mi \
             --eviction-soft-grace-period memory.available=30s \
             --eviction-minimum-reclaim memory.available=100Mi \
             --eviction-pressure-transition-period 1m",
        );
        for (second, available, has_condition, evicts) in [
            (0, 500, false, false),
            (10, 499, true, false),
            (20, 550, true, false),
            (30, 499, true, false),
            (59, 499, true, false),
            (60, 499, true, true),
            (70, 550, true, true),
            (80, 600, true, false),
            (129, 550, true, false),
            (130, 550, false, false),
        ] {
            let found = assess_memory(&mut tracker, second, available);
            let found = (found.conditions.contains(&Pressure::Memory), found.shortage.is_some());
            assert_eq!(found, (has_condition, evicts), "at {second} s");
        }
    }

    fn has_disk_pressure(tracker: &mut PressureTracker, second: u64, available: i64) -> bool {
        let observations = [(Signal::NodeFs, Observation { available, capacity: 2000 })].into();
        tracker
            .assess(&observations, Duration::from_secs(second))
            .conditions
            .contains(&Pressure::Disk)
    }

    #[test]
    fn disk_pressure_ends_at_once_if_ample_space_is_freed_without_an_eviction() {
        let mut tracker = tracker("--eviction-hard nodefs.available<5%");
        assert!(has_disk_pressure(&mut tracker, 0, 99));
        tracker.record_eviction(Signal::NodeFs);
        assert!(has_disk_pressure(&mut tracker, 299, 1000));
        assert!(!has_disk_pressure(&mut tracker, 300, 1000));

        assert!(has_disk_pressure(&mut tracker, 400, 99));
        assert!(has_disk_pressure(&mut tracker, 410, 124));
        assert!(!has_disk_pressure(&mut tracker, 420, 125));
    }

    #[test]
    fn only_pods_that_have_filled_the_disk_are_worth_evicting() {
        let mut tracker = tracker("--eviction-hard nodefs.available<1000Mi");
        let mut worth_evicting = |available: i64, sizes: &[i64]| {
            let observed = Observation { available: available * MIB, capacity: 20_000 * MIB };
            let assessment = tracker.assess(&[(Signal::NodeFs, observed)].into(), Duration::ZERO);

            let mut pods = sizes.iter().map(|size| memory_usage(0, "0", *size)).collect();
            assessment.shortage.unwrap().keep_worth_evicting(&mut pods);
            Vec::from_iter(pods.iter().map(|usage| usage.total / MIB))
        };

        assert_eq!(worth_evicting(650, &[20, 100]), [0; 0]);
        assert_eq!(worth_evicting(900, &[9, 20, 100]), [20, 100]);
        assert_eq!(worth_evicting(0, &[20, 250]), [250]);
    }

    #[test]
    fn observations_are_more_frequent_near_a_hard_threshold() {
        let mut tracker = tracker("--eviction-hard memory.available<100Mi");
        let mut interval =
            |available| assess_memory(&mut tracker, 0, available).interval.as_millis();
        assert_eq!([8000, 1100, 110, 50].map(&mut interval), [10_000, 2621, 500, 10_000]);
    }

    #[test]
    fn memory_is_reclaimed_before_disk_space() {
        let mut tracker = tracker("--eviction-hard nodefs.available<5%,memory.available<5%");
        let low = Observation { available: 4, capacity: 100 };
        let observations = [(Signal::NodeFs, low), (Signal::PodsMemory, low)].into();
        let found = tracker.assess(&observations, Duration::ZERO);
        assert_eq!(found.conditions, [Pressure::Memory, Pressure::Disk].into());
        assert_eq!(found.shortage.unwrap().threshold.signal, Signal::PodsMemory);
    }

    #[test]
    fn pods_are_ranked_by_excess_then_priority_then_size_of_excess() {
        let mut pods = vec![
            memory_usage(0, "2Gi", 1000),
            memory_usage(9, "0", 900),
            memory_usage(1, "790Mi", 800),
            memory_usage(1, "0", 50),
        ];
        for expected in [50, 800, 900, 1000] {
            assert_eq!(select_victim(Signal::Memory, &pods).unwrap().total, expected * MIB);
            pods.pop();
        }
    }

    #[test]
    fn the_eviction_message_is_upstreams() {
        let mut tracker = tracker("--eviction-hard memory.available<100Mi");
        let shortage = assess_memory(&mut tracker, 0, 90).shortage.unwrap();
        assert_eq!(
            eviction_message(&shortage, &memory_usage(0, "0", 700)),
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 90Mi. \
             Container main was using 700Mi, request is 0, has larger consumption of memory. "
        );
    }

    #[test]
    fn admission_depends_on_the_condition_and_the_pod() {
        let tolerant = json!({"tolerations": [{"operator": "Exists"}], "containers": []});
        let pods = [
            memory_usage(0, "0", 0).pod,
            memory_usage(0, "1Mi", 0).pod,
            pod_model_from_spec(tolerant).pod,
            memory_usage(2_000_000_000, "0", 0).pod,
        ];
        let admitted = |condition: Pressure| {
            pods.each_ref().map(|pod| rejection_message(&[condition].into(), pod).is_none())
        };
        assert_eq!(admitted(Pressure::Memory), [false, true, true, true]);
        assert_eq!(admitted(Pressure::Pid), [false, false, false, true]);
        let message = rejection_message(&[Pressure::Disk, Pressure::Memory].into(), &pods[1]);
        assert_eq!(message.unwrap(), "The node had condition: [MemoryPressure DiskPressure]. ");
    }
}
