//! The eviction manager: protects the node when memory, disk space, inodes or process IDs run low.
//!
//! [`measure`] observes the node and its pods, [`plan`] decides, and this module acts. One pod is evicted
//! at a time, and the node is observed again before the next. [`limits`] enforces the storage limits of
//! single pods.

mod limits;
mod manager;
mod measure;
mod options;
mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use self::manager::REASON;
use self::plan::{Assessment, PressureTracker, Shortage};
use super::pod::model::PodModel;
use super::pod::preemption::is_critical;
use super::volumes::copies::space;
use super::worker::Termination;
use super::{Host, Kubelet, SharedKubelet, images, labels};
use crate::model::predicates::is_terminal;
use crate::reconcile::{EventType, Object};
use crate::stdx::tasks::RESTART;
use crate::volume_worker::launch;

pub(crate) use self::options::{EvictionOptions, Signal};
pub(crate) use self::plan::{Observations, Pressure};
pub(crate) use manager::EvictionManager;

#[cfg(test)]
pub(crate) use self::plan::Observation;

/// The grace period of a hard eviction (as upstream).
const HARD_GRACE_SECONDS: i64 = 1;
/// How long to wait for an evicted pod beyond its grace period (as upstream).
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after an eviction, in which the kernel and Docker release the pod's resources.
const RELEASE_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between attempts to reclaim disk space when there is no pod to evict.
const IDLE_RECLAIM_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the eviction manager's tasks.
pub(super) fn start(kubelet: &SharedKubelet) {
    let shared = kubelet.clone();
    kubelet
        .tasks
        .spawn_loop("eviction", RESTART, move || PressureMonitor::new(shared.clone()).run());

    let shared = kubelet.clone();
    kubelet.tasks.spawn_loop("storage limits", RESTART, move || {
        limits::enforce_storage_limits(shared.clone())
    });
}

/// Monitors the eviction signals, and reclaims resources or evicts pods under node pressure.
struct PressureMonitor {
    kubelet: SharedKubelet,
    tracker: PressureTracker,
    /// When disk space was last reclaimed without a pod to evict, on the monotonic clock.
    idle_since: Option<Duration>,
}

impl PressureMonitor {
    fn new(kubelet: SharedKubelet) -> Self {
        let options = &kubelet.options.eviction;
        let period = options.eviction_pressure_transition_period;
        let tracker = PressureTracker::new(options.thresholds(), period);
        Self { kubelet, tracker, idle_since: None }
    }

    async fn run(mut self) -> anyhow::Result<()> {
        loop {
            self.give_up_retained_data().await;

            let observations = self.observe_without_backups().await;
            let Assessment { shortage, mut interval, .. } = self.assess_observed(&observations);
            if let Some(shortage) = shortage
                && self.relieve(shortage).await
            {
                interval = RELEASE_DELAY;
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// Gives the removal of kept volume copies a head start, because disk pressure keeps new pods away for
    /// minutes. The wait is short, because memory may run out meanwhile.
    async fn give_up_retained_data(&self) {
        if space::is_short(&self.kubelet) {
            self.kubelet.volumes.changed.send_replace(());
            tokio::time::sleep(RELEASE_DELAY).await;
        }
    }

    /// Reads the signals. If memory is short, it stops the backups and reads them again: a backup must not
    /// evict the database that it copies, and then keep it away for the transition period.
    async fn observe_without_backups(&self) -> Observations {
        let observations = measure::observe_signals(&self.kubelet);
        let options = &self.kubelet.options.eviction;
        let is_short = observations.get(&Signal::Memory).is_some_and(|memory| {
            memory.available < options.hard_threshold(Signal::Memory, memory.capacity)
        });

        if is_short && launch::stop_backups() {
            tracing::warn!("stopped the volume backups, because the node is low on memory");
            tokio::time::sleep(RELEASE_DELAY).await;
            return measure::observe_signals(&self.kubelet);
        }
        observations
    }

    fn assess(&mut self) -> Assessment {
        let observations = measure::observe_signals(&self.kubelet);
        self.assess_observed(&observations)
    }

    /// Checks the eviction thresholds and publishes the node's pressure conditions.
    fn assess_observed(&mut self, observations: &Observations) -> Assessment {
        let kubelet = &self.kubelet;
        let assessment = self.tracker.assess(observations, kubelet.clock.monotonic());

        let new = assessment.conditions.clone();
        let old = std::mem::replace(&mut *kubelet.eviction.conditions.lock(), new);

        for condition in assessment.conditions.difference(&old) {
            let signals = observations.iter().filter(|(signal, _)| signal.pressure() == *condition);
            let signals: Vec<String> = signals
                .map(|(signal, it)| {
                    format!("{} {} of {}", signal.name(), it.available, it.capacity)
                })
                .collect();
            let signals = signals.join(", ");
            let condition = condition.condition_type();
            tracing::warn!(condition, %signals, "eviction threshold met");
        }

        if old != assessment.conditions {
            kubelet.request_node_status_update();
        }
        assessment
    }

    /// Reclaims a resource, if necessary by evicting a pod. Returns whether the node should be observed
    /// again soon.
    async fn relieve(&mut self, mut shortage: Shortage) -> bool {
        let kubelet = self.kubelet.clone();
        let signal = shortage.threshold.signal;
        let is_disk = signal.pressure() == Pressure::Disk;
        let mut pods = kubelet.workers.active_pods();
        pods.retain(|pod| !is_critical(pod) && kubelet.workers.has_worker(pod));

        let now = kubelet.clock.monotonic();
        let is_idle =
            self.idle_since.is_some_and(|at| now.saturating_sub(at) < IDLE_RECLAIM_INTERVAL);
        if pods.is_empty() && (!is_disk || is_idle) {
            return false;
        }
        if !is_disk || !is_idle {
            let message = format!("Attempting to reclaim {}", signal.resource());
            kubelet.record_node_event(EventType::Warning, "EvictionThresholdMet", &message);
        }
        if is_disk {
            space::relieve_shortage(&kubelet).await;
        }
        if is_disk && !is_idle {
            reclaim_disk_space(&kubelet, signal).await;
        }

        let mut usage = measure::measure_pods(&kubelet, signal, pods).await;
        // Check the thresholds again: node pressure may have ended while resources were reclaimed and
        // pods measured.
        match self.assess().shortage {
            Some(current) if current.threshold.signal == signal => shortage = current,
            _ => return true,
        }

        shortage.keep_worth_evicting(&mut usage);
        let Some(victim) = plan::select_victim(signal, &usage) else {
            if !is_idle {
                self.idle_since = Some(now);
                record_nothing_to_evict(&kubelet, signal);
            }
            return false;
        };
        self.idle_since = None;
        self.tracker.record_eviction(signal);

        let grace = match shortage.threshold.grace_period {
            None => Some(HARD_GRACE_SECONDS),
            Some(_) => {
                let limit = kubelet.options.eviction.eviction_max_pod_grace_period;
                limit.map(|limit| i64::try_from(limit.as_secs()).unwrap_or(i64::MAX).max(1))
            }
        };
        let message = plan::eviction_message(&shortage, victim);
        super::stats::operations::record_eviction(signal.name());
        tokio::select! {
            () = evict_pod(&kubelet, &victim.pod, message, grace, true) => {}
            () = self.wait_for_hard_shortage(), if shortage.threshold.grace_period.is_some() => {
                return true;
            }
        }
        if is_disk {
            remove_stopped_containers(&kubelet, &victim.pod).await;
        }
        true
    }

    /// Waits until a hard eviction threshold is met, so that a soft eviction in progress does not delay a
    /// hard one.
    async fn wait_for_hard_shortage(&mut self) {
        loop {
            tokio::time::sleep(RELEASE_DELAY).await;
            if self.assess().shortage.is_some_and(|one| one.threshold.grace_period.is_none()) {
                return;
            }
        }
    }
}

fn record_nothing_to_evict(host: &Host, signal: Signal) {
    let message = format!(
        "{} is below its threshold, and evicting a pod would not raise it: free space in persistent \
         volumes, hostPath volumes or the host's own files",
        signal.name()
    );
    host.record_node_event(EventType::Warning, "FreeDiskSpaceFailed", &message);
}

/// Evicts a pod and waits until it has stopped. `is_disruption` is false if the pod exceeded its own
/// storage limit.
async fn evict_pod(
    kubelet: &Kubelet,
    pod: &Arc<core::Pod>,
    message: String,
    grace_seconds: Option<i64>,
    is_disruption: bool,
) {
    let model = PodModel::new(pod.clone());
    tracing::warn!(pod = %pod.key(), "evicting pod: {}", message.trim_end());
    kubelet.pod_event(&model, EventType::Warning, REASON, message.clone());

    let termination = Termination {
        reason: REASON.to_owned(),
        message,
        disruption_reason: is_disruption.then(|| "TerminationByKubelet".to_owned()),
        grace_seconds,
    };

    let grace = model.grace_seconds().min(grace_seconds.unwrap_or(i64::MAX));
    let timeout = CLEANUP_TIMEOUT.saturating_add(Duration::from_secs(grace.unsigned_abs()));
    if tokio::time::timeout(timeout, kubelet.workers.terminate_pod(pod.uid(), termination))
        .await
        .is_err()
    {
        tracing::warn!(pod = %pod.key(), "the evicted pod has not stopped after {timeout:?}");
    }
}

/// Frees disk space by removing the containers of terminated pods, then unused images.
async fn reclaim_disk_space(kubelet: &SharedKubelet, signal: Signal) {
    let is_image_fs = matches!(signal, Signal::ImageFs | Signal::ImageFsInodes);
    if !is_image_fs && measure::has_separate_image_filesystem(kubelet) {
        return;
    }

    for pod in kubelet.pods.list("") {
        if is_terminal(&pod) {
            remove_stopped_containers(kubelet, &pod).await;
        }
    }
    images::gc::remove_unused_images(kubelet).await;
}

/// Removes the containers of a pod that has stopped, with their writable layers and logs.
async fn remove_stopped_containers(host: &Host, pod: &core::Pod) {
    let removal = async {
        let containers = host.engine.list(labels::POD_UID, pod.uid()).await?;
        if containers.iter().any(|one| super::worker::plan::is_running(Some(one))) {
            return Ok(());
        }
        for container in containers {
            host.engine.remove(&container.id).await?;
        }
        anyhow::Ok(())
    };
    if let Err(error) = removal.await {
        tracing::warn!(pod = %pod.key(), "failed to remove a stopped pod's containers: {error:#}");
    }
}
