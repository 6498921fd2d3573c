//! The kubelet's `dra_*` metrics. A node whose pods have never had a claim has none.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Instant;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

use super::checkpoint::Records;
use crate::runtime::grpc::RpcError;
use crate::stdx::metrics::{ScrapeTimeFamily, duration_histogram, write_metric};

type Durations = Family<Vec<(&'static str, String)>, Histogram>;

static OPERATIONS: OnceLock<Durations> = OnceLock::new();
static CALLS: OnceLock<Durations> = OnceLock::new();

/// Records the preparation or release of all claims of a pod.
pub(super) fn record_operation(name: &str, started: Instant, has_failed: bool) {
    let labels = vec![("is_error", has_failed.to_string()), ("operation_name", name.to_owned())];
    observe(&OPERATIONS, labels, started);
}

/// Records a call to a driver.
pub(super) fn record_call(
    driver: &str,
    path: &str,
    started: Instant,
    error: Option<&anyhow::Error>,
) {
    let code = match error.map(anyhow::Error::downcast_ref::<RpcError>) {
        None => "OK".to_owned(),
        Some(Some(status)) => status.code_name(),
        Some(None) => "Unavailable".to_owned(),
    };

    let labels = vec![
        ("driver_name", driver.to_owned()),
        ("grpc_status_code", code),
        ("method_name", format!("/{path}")),
    ];
    observe(&CALLS, labels, started);
}

fn observe(family: &OnceLock<Durations>, labels: Vec<(&'static str, String)>, started: Instant) {
    let family = family.get_or_init(|| Durations::new_with_constructor(duration_histogram));
    family.get_or_create(&labels).observe(started.elapsed().as_secs_f64());
}

pub(super) fn write(records: &Records, out: &mut String) {
    let Some(operations) = OPERATIONS.get() else { return };
    let help = "Time to prepare or unprepare all ResourceClaims of a pod.";
    write_metric(out, "dra_operations_duration_seconds", help, operations.clone());

    if let Some(calls) = CALLS.get() {
        let help = "Time of a call to a DRA driver.";
        write_metric(out, "dra_grpc_operations_duration_seconds", help, calls.clone());
    }

    // A claim can have devices of several drivers, so the total is not their sum.
    let mut counts = BTreeMap::from([("<any>", records.claims.len())]);
    for part in records.claims.iter().flat_map(|claim| &claim.parts) {
        *counts.entry(part.driver.as_str()).or_default() += 1;
    }

    let help = "Number of ResourceClaims that the node's pods use.";
    let mut in_use = ScrapeTimeFamily::new("dra_resource_claims_in_use", help);
    for (driver, count) in counts {
        in_use.add_sample(&[("driver_name", driver)], count as f64);
    }
    in_use.write(out);
}
