//! Request counters per route. A route gets them with its first request, and keeps them through edits.
//!
//! Routes of an Ingress are also reported under ingress-nginx's names, for its dashboards and alerts.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;

use super::counters::{CLASSES, Counters, RouteMetrics, STATUS_CODES, class_index};
use super::error_streak::ErrorStreak;
use super::failure::Failure;
use crate::ingress::table::{Action, Route, Router, Source};
use crate::interfaces::service::Namespaces;
use crate::model::request_path::{FailingRule, FailureKind, RouteId, rule_name};
use crate::stdx::budget::{Pool, Resource, Tenant};
use crate::stdx::metrics::{HistogramSnapshot, ScrapeTimeFamily};

const DURATION_HELP: &str = "Time from the head of a request to the end of its response, by route.";
/// So many routes have series of their own. Further routes of a namespace share one set.
const NAMESPACE_ROUTES_MAX: usize = 6_000;
const TOTAL_ROUTES_MAX: usize = 32_000;
/// A scrape repeats a route's path in about 30 lines.
const PATH_CHARACTERS_MAX: usize = 256;

/// The labels come from the route, never from the request, so clients cannot create series.
#[derive(Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct RouteLabels {
    kind: &'static str,
    namespace: Arc<str>,
    name: Arc<str>,
    host: String,
    path: String,
}

fn load(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

impl RouteLabels {
    fn route_id(&self) -> RouteId {
        RouteId {
            kind: self.kind.to_owned(),
            namespace: self.namespace.to_string(),
            name: self.name.to_string(),
        }
    }

    fn source(&self) -> Source {
        Source::new(self.kind, &self.namespace, &self.name)
    }

    fn new(route: &Route) -> Self {
        let source = &route.source;
        let path = route.path.as_str();
        Self {
            kind: source.kind,
            namespace: source.namespace.clone(),
            name: source.name.clone(),
            host: route.host.to_string(),
            path: format!("{:.PATH_CHARACTERS_MAX$}", if path.is_empty() { "/" } else { path }),
        }
    }
}

type CountersByLabels = HashMap<RouteLabels, Arc<Counters>>;

pub(super) struct Metrics {
    router: Arc<Router>,
    /// By their labels, so that the route of an edited object continues its predecessor's counters.
    counters: Mutex<CountersByLabels>,
    /// For requests that match no route.
    unmatched: OnceLock<RouteMetrics>,
    series: Pool,
    started: Instant,
}

impl Metrics {
    pub(super) fn new(router: Arc<Router>) -> Self {
        let resource = Resource::Count("routes with metrics");
        let series = Pool::new(resource, TOTAL_ROUTES_MAX, NAMESPACE_ROUTES_MAX);
        let started = Instant::now();
        Self { router, counters: Mutex::default(), unmatched: OnceLock::new(), series, started }
    }

    pub(super) fn of_route<'a>(&'a self, route: Option<&'a Route>) -> &'a RouteMetrics {
        route.map_or(&self.unmatched, |route| &route.metrics).get_or_init(|| self.register(route))
    }

    fn register(&self, route: Option<&Route>) -> RouteMetrics {
        let mut all = self.counters.lock();
        // Without scrapes, this is what removes the counters of deleted routes.
        if all.len() == all.capacity() {
            self.remove_deleted(&mut all);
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

        counters.set_service(route.and_then(first_service).unwrap_or_default());
        RouteMetrics(counters.clone())
    }

    /// Removes and returns the counters of deleted routes.
    fn remove_deleted(&self, all: &mut CountersByLabels) -> Vec<(RouteLabels, Arc<Counters>)> {
        self.deleted(all).iter().filter_map(|labels| all.remove_entry(labels)).collect()
    }

    /// Returns the labels of deleted routes. An edited route holds no reference to its counters until its
    /// next request, so only the router can tell the two apart.
    fn deleted(&self, all: &CountersByLabels) -> HashSet<RouteLabels> {
        let unreferenced = all.iter().filter(|(_, counters)| Arc::strong_count(counters) == 1);
        let mut deleted: HashSet<_> = unreferenced.map(|(labels, _)| labels.clone()).collect();

        let sources: BTreeSet<_> = deleted.iter().map(RouteLabels::source).collect();
        for route in sources.iter().flat_map(|source| self.router.routes_of(source)) {
            deleted.remove(&RouteLabels::new(&route));
        }
        deleted
    }

    pub(super) fn failing_rules(&self, namespaces: &Namespaces) -> Vec<FailingRule> {
        self.rules(namespaces, failing_rule)
    }

    pub(super) fn looping_rules(&self, namespaces: &Namespaces) -> Vec<FailingRule> {
        self.rules(namespaces, looping_rule)
    }

    pub(super) fn not_found_rules(&self, namespaces: &Namespaces) -> Vec<FailingRule> {
        self.rules(namespaces, not_found_rule)
    }

    fn rules(
        &self,
        namespaces: &Namespaces,
        select: fn(&RouteLabels, &Counters) -> Option<FailingRule>,
    ) -> Vec<FailingRule> {
        let all = self.counters.lock();
        let deleted = self.deleted(&all);
        let visible = all.iter().filter(|(labels, _)| {
            !deleted.contains(labels) && namespaces.contains(&labels.namespace)
        });
        visible.filter_map(|(labels, counters)| select(labels, counters)).collect()
    }

    /// Appends the time since all counters were zero. With it, monitoring counts the requests that come
    /// before its first scrape.
    pub(super) fn write_uptime(&self, out: &mut String) {
        let help = "Time since the ingress started to count.";
        ScrapeTimeFamily::new("clusterd_ingress_uptime_seconds", help)
            .with_sample(&[], self.started.elapsed().as_millis() as f64 / 1000.0)
            .write(out);
    }

    /// Appends all counters. Those of deleted routes are written for the last time.
    pub(super) fn write(&self, out: &mut String) {
        let mut all = self.counters.lock();
        let mut routes = self.remove_deleted(&mut all);
        routes.extend(all.iter().map(|(labels, counters)| (labels.clone(), counters.clone())));
        drop(all);

        if routes.is_empty() {
            return;
        }

        routes.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        write_own_families(&routes, out);
        routes.retain(|(labels, _)| labels.kind == "Ingress");
        write_nginx_families(&routes, out);
    }
}

fn failing_rule(labels: &RouteLabels, counters: &Counters) -> Option<FailingRule> {
    let streak = counters.streak.lock();
    // The Service tells better why it has no endpoint, and whether that is intended.
    let streak = streak.as_ref().filter(|it| it.last.failure != Some(Failure::NoEndpoint))?;

    let percent = streak.failing_percent(Instant::now(), counters.answered_count())?;
    let is_one_path = streak.is_one_path(&labels.path);
    Some(FailingRule { is_one_path, ..describe_streak(labels, streak, percent) })
}

/// A browser gives up on a loop within a second, so this streak counts at once.
fn looping_rule(labels: &RouteLabels, counters: &Counters) -> Option<FailingRule> {
    let streak = counters.redirect_loops.lock();
    let streak = streak.as_ref()?;

    let percent = streak.current_percent(Instant::now(), counters.answered_count())?;
    Some(describe_streak(labels, streak, percent))
}

fn describe_streak(labels: &RouteLabels, streak: &ErrorStreak, percent: u64) -> FailingRule {
    FailingRule {
        percent,
        first_error_age: Some(streak.began.elapsed().as_secs()),
        last_error_age: Some(streak.last.at.elapsed().as_secs()),
        route: labels.route_id(),
        rule: rule_name(&labels.host, &labels.path),
        is_one_path: false,
        status: streak.last.status,
        endpoint: streak.last.endpoint,
        failure: streak.last.failure.map(|failure| failure.to_string()),
        failure_kind: streak.last.failure.map_or(FailureKind::Other, Failure::kind),
    }
}

fn not_found_rule(labels: &RouteLabels, counters: &Counters) -> Option<FailingRule> {
    // Server errors, as while the first pod starts, say nothing about the path.
    let mut not_found = 0;
    let mut others: u64 = counters.others_by_class[..class_index(500)].iter().map(load).sum();
    for (status, counter) in STATUS_CODES.into_iter().zip(&counters.by_status) {
        if status == 404 {
            not_found = load(counter);
        } else if status < 500 {
            others += load(counter);
        }
    }

    (not_found > 0 && others == 0).then(|| FailingRule {
        route: labels.route_id(),
        rule: rule_name(&labels.host, &labels.path),
        percent: 100,
        status: 404,
        ..FailingRule::default()
    })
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
    let help = "The first Service of a route. The value is always 1.";
    let mut services = ScrapeTimeFamily::new("clusterd_ingress_route_service", help);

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
        for (class, count) in CLASSES.into_iter().zip(by_class) {
            // Without a zero before it, alerts would miss a quiet site's first failure or success.
            if count > 0 || matches!(class, "2xx" | "5xx") {
                requests.add_extended_sample(&labels, &[("code", class)], count as f64);
            }
        }

        bytes.add_sample(&labels, load(&counters.response_bytes) as f64);
        durations.add_histogram(&labels, counters.durations.snapshot());

        let service = counters.service_name();
        if !service.is_empty() {
            services.add_extended_sample(&labels, &[("service", &service)], 1.0);
        }
    }

    [requests, bytes, durations, services].into_iter().for_each(|family| family.write(out));
}

fn write_nginx_families(routes: &[(RouteLabels, Arc<Counters>)], out: &mut String) {
    let help = "Finished requests, by route and status code.";
    let mut requests = ScrapeTimeFamily::untyped("nginx_ingress_controller_requests", help);
    let help = "Bytes of response bodies, by route.";
    let mut sizes = ScrapeTimeFamily::histogram("nginx_ingress_controller_response_size", help);
    let name = "nginx_ingress_controller_request_duration_seconds";
    let mut durations = ScrapeTimeFamily::histogram(name, DURATION_HELP);

    for (route, counters) in routes {
        let (service, totals) = counters.service_totals();
        let labels = [
            ("controller_class", "clusterd"),
            ("namespace", &route.namespace),
            ("ingress", &route.name),
            ("service", &service),
            ("host", &route.host),
            ("path", &route.path),
        ];

        let exact = STATUS_CODES.iter().map(u16::to_string).zip(totals.by_status);
        let others = CLASSES.into_iter().map(str::to_owned).zip(totals.others_by_class);
        for (status, count) in exact.chain(others).filter(|(_, count)| *count > 0) {
            requests.add_extended_sample(&labels, &[("status", &status)], count as f64);
        }

        let sum = totals.response_bytes as f64;
        let count = totals.durations.count;
        sizes.add_histogram(&labels, HistogramSnapshot { sum, count, buckets: Vec::new() });
        durations.add_histogram(&labels, totals.durations);
    }

    [requests, sizes, durations].into_iter().for_each(|family| family.write(out));
}
