//! Request counters per route. A route gets them with its first request.
//!
//! Routes of an Ingress are also reported under ingress-nginx's names, for its dashboards and alerts.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;

use crate::ingress::table::{Action, Route};
use crate::stdx::budget::{Charge, Pool, Resource, Tenant};
use crate::stdx::metrics::{AtomicHistogram, HistogramSnapshot, ScrapeTimeFamily};

/// The upper bounds of the duration histogram, in seconds.
const BUCKETS: [f64; 9] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 2.5, 10.0];
/// The status codes that have their own counter. Others are counted by their class.
const STATUS_CODES: [u16; 28] = [
    200, 201, 202, 204, 206, 301, 302, 303, 304, 307, 308, 400, 401, 403, 404, 405, 408, 409, 413,
    422, 429, 499, 500, 501, 502, 503, 504, 101,
];
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
const DURATION_HELP: &str = "Time from the head of a request to the end of its response, by route.";
/// So many routes have series of their own. Further routes of a namespace share one set.
const NAMESPACE_ROUTES_MAX: usize = 6_000;
const TOTAL_ROUTES_MAX: usize = 32_000;
/// A scrape repeats a route's path in about 30 lines.
const PATH_CHARACTERS_MAX: usize = 256;

/// A route's reference to its counters.
#[derive(Debug)]
pub(crate) struct RouteMetrics(Arc<Counters>);

#[derive(Debug)]
struct Counters {
    by_status: [AtomicU64; STATUS_CODES.len()],
    others_by_class: [AtomicU64; CLASSES.len()],
    durations: AtomicHistogram<{ BUCKETS.len() }>,
    response_bytes: AtomicU64,
    /// The Service of the route's first backend.
    service: Mutex<String>,
    _charge: Option<Charge>,
}

/// The labels come from the route, never from the request, so clients cannot create series.
#[derive(Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct RouteLabels {
    kind: &'static str,
    namespace: Arc<str>,
    name: Arc<str>,
    host: String,
    path: String,
}

impl RouteMetrics {
    pub(super) fn observe(&self, status: u16, duration: Duration, response_bytes: u64) {
        let requests = match STATUS_CODES.iter().position(|code| *code == status) {
            Some(index) => &self.0.by_status[index],
            None => &self.0.others_by_class[class_index(status)],
        };
        requests.fetch_add(1, Ordering::Relaxed);
        self.0.durations.observe(duration, 1);
        self.0.response_bytes.fetch_add(response_bytes, Ordering::Relaxed);
    }
}

fn class_index(status: u16) -> usize {
    usize::from(status / 100).clamp(1, CLASSES.len()) - 1
}

fn load(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

impl Counters {
    fn new(charge: Option<Charge>) -> Arc<Self> {
        Arc::new(Self {
            by_status: Default::default(),
            others_by_class: Default::default(),
            durations: AtomicHistogram::new(&BUCKETS),
            response_bytes: AtomicU64::new(0),
            service: Mutex::default(),
            _charge: charge,
        })
    }
}

impl RouteLabels {
    fn new(route: &Route) -> Self {
        let (source, path) = (&route.source, route.path.as_str());
        Self {
            kind: source.kind,
            namespace: source.namespace.clone(),
            name: source.name.clone(),
            host: route.host.to_string(),
            path: format!("{:.PATH_CHARACTERS_MAX$}", if path.is_empty() { "/" } else { path }),
        }
    }
}

pub(super) struct Metrics {
    /// By their labels, so that the route of an edited object continues its predecessor's counters.
    counters: Mutex<HashMap<RouteLabels, Arc<Counters>>>,
    /// For requests that match no route.
    unmatched: OnceLock<RouteMetrics>,
    series: Pool,
}

impl Default for Metrics {
    fn default() -> Self {
        let resource = Resource::Count("routes with metrics");
        let series = Pool::new(resource, TOTAL_ROUTES_MAX, NAMESPACE_ROUTES_MAX);
        Self { counters: Mutex::default(), unmatched: OnceLock::new(), series }
    }
}

impl Metrics {
    pub(super) fn of_route<'a>(&'a self, route: Option<&'a Route>) -> &'a RouteMetrics {
        route.map_or(&self.unmatched, |route| &route.metrics).get_or_init(|| self.register(route))
    }

    fn register(&self, route: Option<&Route>) -> RouteMetrics {
        let mut all = self.counters.lock();
        // Without scrapes, this is what removes the counters of deleted routes.
        if all.len() == all.capacity() {
            all.retain(|_, counters| Arc::strong_count(counters) > 1);
            let in_use = all.len();
            all.reserve(in_use);
        }

        let labels = route.map(RouteLabels::new).unwrap_or_default();
        let counters = match all.entry(labels) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let RouteLabels { kind, namespace, .. } = entry.key().clone();
                let Ok(charge) = self.series.charge(&Tenant::Namespace(namespace.clone()), 1)
                else {
                    let shared = RouteLabels { kind, namespace, ..RouteLabels::default() };
                    return RouteMetrics(
                        all.entry(shared).or_insert_with(|| Counters::new(None)).clone(),
                    );
                };
                entry.insert(Counters::new(Some(charge)))
            }
        };

        *counters.service.lock() = route.and_then(first_service).unwrap_or_default().to_owned();
        RouteMetrics(counters.clone())
    }

    /// Appends all counters. Those of deleted routes are written for the last time.
    pub(super) fn write(&self, out: &mut String) {
        let mut routes: Vec<(RouteLabels, Arc<Counters>)> = Vec::new();
        self.counters.lock().retain(|labels, counters| {
            let is_in_use = Arc::strong_count(counters) > 1;
            routes.push((labels.clone(), counters.clone()));
            is_in_use
        });
        if routes.is_empty() {
            return;
        }
        routes.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        write_own_families(&routes, out);
        routes.retain(|(labels, _)| labels.kind == "Ingress");
        write_nginx_families(&routes, out);
    }
}

fn first_service(route: &Route) -> Option<&str> {
    let Action::Forward(backends) = &route.action else { return None };
    Some(&backends.first()?.backend.as_ref()?.service.name)
}

fn write_own_families(routes: &[(RouteLabels, Arc<Counters>)], out: &mut String) {
    let help = "Finished requests, by route and status class.";
    let mut requests = ScrapeTimeFamily::new("clusterd_ingress_requests_total", help);
    let help = "Bytes of response bodies, by route.";
    let mut bytes = ScrapeTimeFamily::new("clusterd_ingress_response_bytes_total", help);
    let mut durations =
        ScrapeTimeFamily::histogram("clusterd_ingress_request_duration_seconds", DURATION_HELP);
    for (route, counters) in routes {
        let labels = [
            ("kind", route.kind),
            ("namespace", &route.namespace),
            ("name", &route.name),
            ("host", &route.host),
            ("path", &route.path),
        ];
        let mut by_class = counters.others_by_class.each_ref().map(load);
        for (status, counter) in STATUS_CODES.into_iter().zip(&counters.by_status) {
            by_class[class_index(status)] += load(counter);
        }
        for (class, count) in CLASSES.into_iter().zip(by_class).filter(|(_, count)| *count > 0) {
            requests.add_extended_sample(&labels, &[("code", class)], count as f64);
        }
        bytes.add_sample(&labels, load(&counters.response_bytes) as f64);
        durations.add_histogram(&labels, counters.durations.snapshot());
    }
    [requests, bytes, durations].into_iter().for_each(|family| family.write(out));
}

fn write_nginx_families(routes: &[(RouteLabels, Arc<Counters>)], out: &mut String) {
    let help = "Finished requests, by route and status code.";
    let mut requests = ScrapeTimeFamily::untyped("nginx_ingress_controller_requests", help);
    let help = "Bytes of response bodies, by route.";
    let mut sizes = ScrapeTimeFamily::histogram("nginx_ingress_controller_response_size", help);
    let name = "nginx_ingress_controller_request_duration_seconds";
    let mut durations = ScrapeTimeFamily::histogram(name, DURATION_HELP);
    for (route, counters) in routes {
        let service = counters.service.lock().clone();
        let labels = [
            ("controller_class", "clusterd"),
            ("namespace", &route.namespace),
            ("ingress", &route.name),
            ("service", &service),
            ("host", &route.host),
            ("path", &route.path),
        ];
        let exact = STATUS_CODES.iter().map(u16::to_string).zip(&counters.by_status);
        let others = CLASSES.into_iter().map(str::to_owned).zip(&counters.others_by_class);
        for (status, counter) in exact.chain(others).filter(|(_, counter)| load(counter) > 0) {
            requests.add_extended_sample(&labels, &[("status", &status)], load(counter) as f64);
        }
        let snapshot = counters.durations.snapshot();
        let (sum, count) = (load(&counters.response_bytes) as f64, snapshot.count);
        sizes.add_histogram(&labels, HistogramSnapshot { sum, count, buckets: Vec::new() });
        durations.add_histogram(&labels, snapshot);
    }
    [requests, sizes, durations].into_iter().for_each(|family| family.write(out));
}
