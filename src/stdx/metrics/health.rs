//! `/metrics/slis`: the results of the health checks that clients have requested.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{ScrapeTimeFamily, process};

/// Every open tab of the dashboard runs the checks every few seconds, which must not flood the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The results so far. The server defines all checks and routes, so their number is bounded.
#[derive(Default)]
pub(crate) struct HealthMetrics(Mutex<BTreeMap<Probe, Results>>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Probe {
    check: String,
    /// healthz, livez or readyz.
    route: String,
}

#[derive(Default)]
struct Results {
    is_healthy: bool,
    successes: u64,
    errors: u64,
    last_warning: Option<Instant>,
}

impl HealthMetrics {
    pub(crate) fn record(&self, route: &str, check: &str, is_healthy: bool) {
        let probe = Probe { check: check.to_owned(), route: route.to_owned() };
        let mut all = self.0.lock();

        let results = all.entry(probe).or_default();
        results.is_healthy = is_healthy;
        match is_healthy {
            true => results.successes += 1,
            false => results.errors += 1,
        }
    }

    /// Returns whether the log should warn of a failed check now. If so, it should not for a while.
    pub(crate) fn take_warning(&self, route: &str, check: &str, now: Instant) -> bool {
        let probe = Probe { check: check.to_owned(), route: route.to_owned() };
        let mut all = self.0.lock();

        let last = &mut all.entry(probe).or_default().last_warning;
        let is_due = last.is_none_or(|at| now.duration_since(at) >= WARNING_INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }

    pub(crate) fn render(&self) -> String {
        let mut latest =
            ScrapeTimeFamily::new("kubernetes_healthcheck", "1 if the check last succeeded.");
        let mut totals =
            ScrapeTimeFamily::new("kubernetes_healthchecks_total", "Number of check results.");

        for (probe, results) in self.0.lock().iter() {
            let name = ("name", probe.check.as_str());
            let route = ("type", probe.route.as_str());
            latest.add_sample(&[name, route], f64::from(u8::from(results.is_healthy)));

            for (status, count) in [("success", results.successes), ("error", results.errors)] {
                totals.add_sample(&[name, ("status", status), route], count as f64);
            }
        }

        let mut out = String::new();
        latest.write(&mut out);
        totals.write(&mut out);
        // Scrapers need the start time to interpret the counters.
        process::write(&mut out);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::metrics::assert_lines;

    #[test]
    fn a_failing_check_is_logged_once_a_minute() {
        let metrics = HealthMetrics::default();
        let start = Instant::now();
        let is_logged = |check, second| {
            metrics.take_warning("readyz", check, start + Duration::from_secs(second))
        };

        let logged = (0..150).step_by(3).filter(|second| is_logged("etcd", *second));
        assert_eq!(Vec::from_iter(logged), [0, 60, 120]);
        assert!(is_logged("disk", 150));
    }

    #[test]
    fn the_last_result_and_the_totals_are_reported() {
        let metrics = HealthMetrics::default();
        for is_healthy in [true, true, false] {
            metrics.record("readyz", "etcd", is_healthy);
        }

        assert_lines(
            &metrics.render(),
            &[
                r#"kubernetes_healthcheck{name="etcd",type="readyz"} 0"#,
                r#"kubernetes_healthchecks_total{name="etcd",status="success",type="readyz"} 2"#,
                r#"kubernetes_healthchecks_total{name="etcd",status="error",type="readyz"} 1"#,
            ],
        );
    }
}
