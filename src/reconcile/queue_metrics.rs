//! The metrics of the process's named work queues, under client-go's names.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;

use crate::stdx::metrics::{Histograms, ScrapeTimeFamily, write_metric};

/// The counters and the state of a queue.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct QueueStats {
    pub(super) adds: u64,
    pub(super) retries: u64,
    pub(super) depth: usize,
    /// The summed age of the work in progress.
    pub(super) unfinished: Duration,
    /// The age of the oldest work in progress.
    pub(super) longest_running: Duration,
}

/// A queue, independent of its key type.
pub(super) trait QueueStatsSource: Send + Sync {
    fn stats(&self) -> QueueStats;
}

static QUEUES: Mutex<BTreeMap<&str, Weak<dyn QueueStatsSource>>> = Mutex::new(BTreeMap::new());
static QUEUE_DURATIONS: LazyLock<Histograms> = LazyLock::new(new_histograms);
static WORK_DURATIONS: LazyLock<Histograms> = LazyLock::new(new_histograms);

fn new_histograms() -> Histograms {
    Histograms::new_with_constructor(|| Histogram::new([0.001, 0.01, 0.1, 1.0, 10.0]))
}

/// Reports a queue until it is dropped, or until another queue takes its name.
pub(super) fn register(name: &'static str, queue: Weak<dyn QueueStatsSource>) {
    QUEUES.lock().insert(name, queue);
}

pub(super) fn record_wait(name: &'static str, duration: Duration) {
    QUEUE_DURATIONS.get_or_create(&[("name", name)]).observe(duration.as_secs_f64());
}

pub(super) fn record_work(name: &'static str, duration: Duration) {
    WORK_DURATIONS.get_or_create(&[("name", name)]).observe(duration.as_secs_f64());
}

const FAMILIES: [(&str, &str, fn(&QueueStats) -> f64); 5] = [
    ("workqueue_adds_total", "Number of keys added.", |stats| stats.adds as f64),
    ("workqueue_retries_total", "Number of retries after a failure.", |stats| stats.retries as f64),
    ("workqueue_depth", "Number of keys that wait for a worker.", |stats| stats.depth as f64),
    ("workqueue_unfinished_work_seconds", "Summed age of the work in progress.", |stats| {
        stats.unfinished.as_secs_f64()
    }),
    (
        "workqueue_longest_running_processor_seconds",
        "Age of the oldest work in progress.",
        |stats| stats.longest_running.as_secs_f64(),
    ),
];

/// Appends the metrics of all named queues in the Prometheus text format.
pub(crate) fn write(out: &mut String) {
    let queues = QUEUES.lock().clone().into_iter();
    let queues: Vec<_> =
        queues.filter_map(|(name, queue)| Some((name, queue.upgrade()?.stats()))).collect();

    for (name, help, value) in FAMILIES {
        let mut family = ScrapeTimeFamily::new(name, help);
        for (queue, stats) in &queues {
            family.add_sample(&[("name", queue)], value(stats));
        }
        family.write(out);
    }

    let help = "Time that a key waits for a worker.";
    write_metric(out, "workqueue_queue_duration_seconds", help, QUEUE_DURATIONS.clone());
    let help = "Time to process a key.";
    write_metric(out, "workqueue_work_duration_seconds", help, WORK_DURATIONS.clone());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::Queue;
    use crate::stdx::metrics::assert_lines;

    fn render() -> String {
        let mut text = String::new();
        write(&mut text);
        text
    }

    #[tokio::test(start_paused = true)]
    async fn a_named_queue_is_reported_until_it_is_dropped() {
        let queue = Queue::named("measured");
        ["a", "a", "b", "c"].into_iter().for_each(|key| queue.add(key));
        tokio::time::advance(Duration::from_secs(2)).await;
        let (first, _second) = (queue.next().await, queue.next().await);
        tokio::time::advance(Duration::from_secs(3)).await;
        queue.retry(first);
        queue.done(&first);
        let lines = [
            r#"workqueue_adds_total{name="measured"} 3"#,
            r#"workqueue_retries_total{name="measured"} 1"#,
            r#"workqueue_depth{name="measured"} 1"#,
            r#"workqueue_unfinished_work_seconds{name="measured"} 3"#,
            r#"workqueue_queue_duration_seconds_bucket{name="measured",le="0.1"} 0"#,
            r#"workqueue_queue_duration_seconds_count{name="measured"} 2"#,
            r#"workqueue_work_duration_seconds_count{name="measured"} 1"#,
        ];
        assert_lines(&render(), &lines);
        drop(queue);
        assert!(!render().contains(r#"workqueue_depth{name="measured"}"#));
    }
}
