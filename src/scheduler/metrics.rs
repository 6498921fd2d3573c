//! The scheduler's metrics, under kube-scheduler's names. They belong to the process, so they continue
//! when a master becomes the leader again.

use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

use super::queue::AttemptHistory;
use super::run::Scheduler;
use crate::stdx::metrics::{
    Histograms, ScrapeTimeFamily, duration_histogram, duration_histograms, write_metric,
};

/// The labels `profile` and `result`.
type ResultLabels = [(&'static str, &'static str); 2];

/// The values of the label `attempts`. Larger numbers share the last one.
const ATTEMPT_LABELS: [&str; 5] = ["1", "2", "3", "4", "5+"];

struct SchedulerMetrics {
    attempts: Family<ResultLabels, Counter>,
    attempt_durations: Family<ResultLabels, Histogram>,
    algorithm_durations: Histogram,
    pod_durations: Histograms,
    preemption_attempts: Counter,
    preemption_victims: Histogram,
    running: Mutex<Weak<Scheduler>>,
}

static METRICS: LazyLock<SchedulerMetrics> = LazyLock::new(|| SchedulerMetrics {
    attempts: Family::default(),
    attempt_durations: Family::new_with_constructor(duration_histogram),
    algorithm_durations: duration_histogram(),
    pod_durations: duration_histograms(),
    preemption_attempts: Counter::default(),
    preemption_victims: Histogram::new([1.0, 2.0, 4.0, 16.0, 64.0]),
    running: Mutex::default(),
});

/// Sets the scheduler whose queue is reported.
pub(super) fn set_running(scheduler: &Arc<Scheduler>) {
    *METRICS.running.lock() = Arc::downgrade(scheduler);
}

/// One attempt to schedule a pod. Times are monotonic clock readings.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) profile: &'static str,
    pub(super) started: Duration,
    pub(super) history: AttemptHistory,
}

impl Attempt {
    /// Records that filtering and scoring have ended.
    pub(super) fn record_decision(self, now: Duration) {
        METRICS.algorithm_durations.observe(now.saturating_sub(self.started).as_secs_f64());
    }

    pub(super) fn record_unschedulable(self, victims: usize, now: Duration) {
        self.record_result("unschedulable", now);
        if victims > 0 {
            METRICS.preemption_attempts.inc();
            METRICS.preemption_victims.observe(victims as f64);
        }
    }

    pub(super) fn record_binding(self, is_bound: bool, now: Duration) {
        self.record_result(if is_bound { "scheduled" } else { "error" }, now);
        if is_bound {
            let index = (self.history.failures as usize).min(ATTEMPT_LABELS.len() - 1);
            let seconds = now.saturating_sub(self.history.first_attempt).as_secs_f64();
            let labels = [("attempts", ATTEMPT_LABELS[index])];
            METRICS.pod_durations.get_or_create(&labels).observe(seconds);
        }
    }

    fn record_result(self, result: &'static str, now: Duration) {
        let labels = [("profile", self.profile), ("result", result)];
        METRICS.attempts.get_or_create(&labels).inc();
        let seconds = now.saturating_sub(self.started).as_secs_f64();
        METRICS.attempt_durations.get_or_create(&labels).observe(seconds);
    }
}

/// Appends the scheduler's metrics in the Prometheus text format.
pub(crate) fn write(out: &mut String) {
    let metrics = &*METRICS;
    let help = "Number of attempts to schedule pods, by result.";
    write_metric(out, "scheduler_schedule_attempts_total", help, metrics.attempts.clone());

    let name = "scheduler_scheduling_attempt_duration_seconds";
    let help = "Time of a scheduling attempt, including the binding.";
    write_metric(out, name, help, metrics.attempt_durations.clone());

    let name = "scheduler_scheduling_algorithm_duration_seconds";
    let help = "Time to filter and score the nodes for a pod.";
    write_metric(out, name, help, metrics.algorithm_durations.clone());

    let name = "scheduler_pod_scheduling_sli_duration_seconds";
    let help = "Time from a pod's first scheduling attempt to its binding.";
    write_metric(out, name, help, metrics.pod_durations.clone());

    let name = "scheduler_preemption_attempts_total";
    let help = "Number of scheduling attempts that preempted pods.";
    write_metric(out, name, help, metrics.preemption_attempts.clone());

    let help = "Number of victims of a preemption.";
    write_metric(out, "scheduler_preemption_victims", help, metrics.preemption_victims.clone());

    let running = metrics.running.lock().upgrade();
    let mut pending = ScrapeTimeFamily::new("scheduler_pending_pods", "Number of queued pods.");
    if let Some(scheduler) = running {
        for (queue, count) in scheduler.state.lock().queue.count_by_state() {
            pending.add_sample(&[("queue", queue)], count as f64);
        }
    }
    pending.write(out);
}
