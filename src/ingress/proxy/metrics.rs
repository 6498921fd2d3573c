//! Request counters per route. A route gets them with its first request.

use std::collections::HashMap;
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;

use crate::ingress::table::Route;

/// The upper bounds of the duration histogram, in microseconds.
const BUCKETS: [u64; 9] =
    [5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000, 2_500_000, 10_000_000];
const REQUESTS: &str = "clusterd_ingress_requests_total";
const RESPONSE_BYTES: &str = "clusterd_ingress_response_bytes_total";
const DURATION: &str = "clusterd_ingress_request_duration_seconds";

/// A route's reference to its counters.
#[derive(Debug)]
pub(crate) struct RouteMetrics(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    /// For 1xx to 5xx.
    requests_by_class: [AtomicU64; 5],
    /// Not cumulative. The last is for longer requests.
    requests_by_duration: [AtomicU64; BUCKETS.len() + 1],
    microseconds: AtomicU64,
    response_bytes: AtomicU64,
}

impl RouteMetrics {
    pub(super) fn observe(&self, status: u16, duration: Duration, response_bytes: u64) {
        let microseconds = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let class = usize::from(status / 100).clamp(1, 5);
        let bucket = BUCKETS.iter().take_while(|bound| microseconds > **bound).count();
        self.0.requests_by_class[class - 1].fetch_add(1, Ordering::Relaxed);
        self.0.requests_by_duration[bucket].fetch_add(1, Ordering::Relaxed);
        self.0.microseconds.fetch_add(microseconds, Ordering::Relaxed);
        self.0.response_bytes.fetch_add(response_bytes, Ordering::Relaxed);
    }
}

#[derive(Default)]
pub(super) struct Metrics {
    /// By their labels, so that the route of an edited object continues its predecessor's counters.
    counters: Mutex<HashMap<Arc<str>, Arc<Counters>>>,
    /// For requests that match no route.
    unmatched: OnceLock<RouteMetrics>,
}

impl Metrics {
    pub(super) fn of_route<'a>(&'a self, route: Option<&'a Route>) -> &'a RouteMetrics {
        route.map_or(&self.unmatched, |route| &route.metrics).get_or_init(|| self.register(route))
    }

    fn register(&self, route: Option<&Route>) -> RouteMetrics {
        let mut counters = self.counters.lock();
        // Without scrapes, this is what removes the counters of deleted routes.
        if counters.len() == counters.capacity() {
            counters.retain(|_, counters| Arc::strong_count(counters) > 1);
            let in_use = counters.len();
            counters.reserve(in_use);
        }
        RouteMetrics(counters.entry(labels(route).into()).or_default().clone())
    }

    /// Appends all counters. Those of deleted routes are written for the last time.
    pub(super) fn write(&self, out: &mut String) {
        let mut routes: Vec<(Arc<str>, Arc<Counters>)> = Vec::new();
        self.counters.lock().retain(|labels, counters| {
            let is_in_use = Arc::strong_count(counters) > 1;
            routes.push((labels.clone(), counters.clone()));
            is_in_use
        });
        if routes.is_empty() {
            return;
        }
        routes.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        write_description(
            out,
            REQUESTS,
            "counter",
            "Finished requests, by route and status class.",
        );
        for (labels, counters) in &routes {
            for (class, count) in (1..).zip(&counters.requests_by_class) {
                let count = count.load(Ordering::Relaxed);
                if count > 0 {
                    let _ = writeln!(out, "{REQUESTS}{{{labels},code=\"{class}xx\"}} {count}");
                }
            }
        }
        write_description(out, RESPONSE_BYTES, "counter", "Bytes of response bodies, by route.");
        for (labels, counters) in &routes {
            let bytes = counters.response_bytes.load(Ordering::Relaxed);
            let _ = writeln!(out, "{RESPONSE_BYTES}{{{labels}}} {bytes}");
        }
        let help = "Time from the head of a request to the end of its response, by route.";
        write_description(out, DURATION, "histogram", help);
        for (labels, counters) in &routes {
            write_histogram(out, labels, counters);
        }
    }
}

fn write_description(out: &mut String, name: &str, kind: &str, help: &str) {
    let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

fn write_histogram(out: &mut String, labels: &str, counters: &Counters) {
    let seconds = |microseconds: u64| microseconds as f64 / 1e6;
    let mut total = 0;
    for (index, count) in counters.requests_by_duration.iter().enumerate() {
        total += count.load(Ordering::Relaxed);
        let bound =
            BUCKETS.get(index).map_or("+Inf".to_owned(), |bound| seconds(*bound).to_string());
        let _ = writeln!(out, "{DURATION}_bucket{{{labels},le=\"{bound}\"}} {total}");
    }
    let sum = seconds(counters.microseconds.load(Ordering::Relaxed));
    let _ = writeln!(out, "{DURATION}_sum{{{labels}}} {sum}\n{DURATION}_count{{{labels}}} {total}");
}

/// The labels come from the route, never from the request, so clients cannot create series.
fn labels(route: Option<&Route>) -> String {
    let host = route.map(|route| route.host.to_string()).unwrap_or_default();
    let values = route.map_or([""; 5], |route| {
        let (source, path) = (&route.source, route.path.as_str());
        [
            source.kind,
            &source.namespace,
            &source.name,
            &host,
            if path.is_empty() { "/" } else { path },
        ]
    });
    let pairs = ["kind", "namespace", "name", "host", "path"].into_iter().zip(values);
    let escape = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    pairs.map(|(name, value)| format!("{name}=\"{}\"", escape(value))).collect::<Vec<_>>().join(",")
}
