//! The Service proxy's metrics, under kube-proxy's names.

use std::sync::LazyLock;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use crate::object::time;
use crate::object::well_known::annotation::LAST_CHANGE_TRIGGER_TIME;
use crate::reconcile::{InformerEvent, Object};
use crate::stdx::metrics::{duration_histogram, write_metric};

/// Maximum number of trigger times that wait for a sync.
const TRIGGER_TIMES_MAX: usize = 10_000;

struct ProxyMetrics {
    syncs: Histogram,
    programming: Histogram,
    last_sync: Gauge,
    failures: Counter,
    service_changes: Counter,
    endpoint_changes: Counter,
    trigger_times: Mutex<Vec<Timestamp>>,
    /// Older changes were made while no proxy ran, and say nothing about its latency.
    started: Timestamp,
}

static METRICS: LazyLock<ProxyMetrics> = LazyLock::new(|| ProxyMetrics {
    syncs: duration_histogram(),
    programming: duration_histogram(),
    last_sync: Gauge::default(),
    failures: Counter::default(),
    service_changes: Counter::default(),
    endpoint_changes: Counter::default(),
    trigger_times: Mutex::default(),
    started: Timestamp::now(),
});

pub(in crate::net) fn record_service_change() {
    METRICS.service_changes.inc();
}

pub(in crate::net) fn record_slice_change(event: InformerEvent<'_, EndpointSlice>) {
    METRICS.endpoint_changes.inc();

    let [old, new] =
        [event.old, event.new].map(|slice| slice?.annotation(LAST_CHANGE_TRIGGER_TIME));
    if let Some(trigger) = new.filter(|_| new != old).and_then(time::parse) {
        let mut times = METRICS.trigger_times.lock();
        if trigger > METRICS.started && times.len() < TRIGGER_TIMES_MAX {
            times.push(trigger);
        }
    }
}

/// Takes the trigger times of the changes that the next sync applies.
pub(in crate::net) fn take_trigger_times() -> Vec<Timestamp> {
    std::mem::take(&mut *METRICS.trigger_times.lock())
}

pub(in crate::net) fn record_sync(is_ok: bool, duration: Duration, trigger_times: &[Timestamp]) {
    METRICS.syncs.observe(duration.as_secs_f64());
    if !is_ok {
        METRICS.failures.inc();
        return;
    }

    let now = Timestamp::now();
    METRICS.last_sync.set(now.as_second());
    for trigger in trigger_times {
        METRICS.programming.observe(now.duration_since(*trigger).as_secs_f64().max(0.0));
    }
}

/// Returns the time of the last successful sync, or the Unix epoch.
pub(super) fn last_sync() -> Timestamp {
    Timestamp::from_second(METRICS.last_sync.get()).unwrap_or_default()
}

/// Appends the Service proxy's metrics in the Prometheus text format.
pub(crate) fn write(out: &mut String) {
    let name = |suffix: &str| format!("kubeproxy_sync_proxy_rules_{suffix}");
    let help = "Time of one sync of the Service rules.";
    write_metric(out, &name("duration_seconds"), help, METRICS.syncs.clone());

    let help = "Unix time of the last successful sync.";
    write_metric(out, &name("last_timestamp_seconds"), help, METRICS.last_sync.clone());

    for (suffix, help, counter) in [
        ("nftables_sync_failures_total", "Number of failed syncs.", &METRICS.failures),
        ("service_changes_total", "Number of Service changes.", &METRICS.service_changes),
        ("endpoint_changes_total", "Number of EndpointSlice changes.", &METRICS.endpoint_changes),
    ] {
        write_metric(out, &name(suffix), help, counter.clone());
    }

    let name = "kubeproxy_network_programming_duration_seconds";
    let help = "Time from a change of a pod or Service to the update of this node's rules.";
    write_metric(out, name, help, METRICS.programming.clone());
}
