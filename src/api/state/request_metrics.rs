//! Request counts and latencies for `/metrics`, under upstream's metric names.
//!
//! The filter chain records them, so that rejected requests are counted too.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

use super::Metrics;
use crate::api::kind::Subresource;
use crate::api::registry::Registry;
use crate::api::router::Route;

/// Upper bounds of the duration histogram's buckets in seconds (a subset of upstream's).
const BUCKETS: [f64; 12] = [0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 1.0, 2.0, 5.0, 15.0, 60.0];
/// The buckets of the SLI histogram. Upstream's objectives are 1, 5 and 30 seconds.
const SLI_BUCKETS: [f64; 6] = [0.05, 0.1, 0.4, 1.0, 5.0, 30.0];
/// Maximum number of request metric time series. Requests that would create more are counted without
/// resource labels.
const SERIES_MAX: usize = 2_000;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestMetricLabels {
    group: String,
    resource: String,
    scope: &'static str,
    subresource: &'static str,
    verb: String,
    version: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StatusCodeLabel {
    code: u16,
}

/// The metrics `apiserver_request_total` and `apiserver_request_{,sli_}duration_seconds`.
pub struct RequestMetrics {
    registry: prometheus_client::registry::Registry,
    totals: Family<(StatusCodeLabel, RequestMetricLabels), Counter>,
    durations: Family<RequestMetricLabels, Histogram, fn() -> Histogram>,
    sli_durations: Family<RequestMetricLabels, Histogram, fn() -> Histogram>,
    series_created: AtomicUsize,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        let mut registry = prometheus_client::registry::Registry::default();
        let totals = Family::default();
        let histogram: fn() -> Histogram = || Histogram::new(BUCKETS);
        let durations = Family::new_with_constructor(histogram);
        let help = "Number of requests, by verb, resource and response code";
        registry.register("apiserver_request", help, totals.clone());

        let help = "Latency of requests that are not long-running";
        registry.register("apiserver_request_duration_seconds", help, durations.clone());

        let histogram: fn() -> Histogram = || Histogram::new(SLI_BUCKETS);
        let sli_durations = Family::new_with_constructor(histogram);
        let help = "Latency of resource requests, with the buckets of the service level objectives";
        registry.register("apiserver_request_sli_duration_seconds", help, sli_durations.clone());

        Self { registry, totals, durations, sli_durations, series_created: AtomicUsize::new(0) }
    }
}

impl RequestMetrics {
    /// Records a completed request. `known` is its `subresource` label, or `None` if the resource is not
    /// served, so that arbitrary names from clients do not create time series.
    pub fn count(
        &self,
        route: &Route,
        known: Option<&'static str>,
        code: u16,
        latency: Option<Duration>,
    ) {
        let mut labels = (StatusCodeLabel { code }, labels_for_route(route, known));
        if self.totals.get(&labels).is_none()
            && self.series_created.fetch_add(1, Ordering::Relaxed) >= SERIES_MAX
        {
            labels.1 =
                labels_for_route(&Route { verb: route.verb.clone(), ..Route::default() }, None);
        }

        self.totals.get_or_create(&labels).inc();
        if let Some(latency) = latency {
            self.durations.get_or_create(&labels.1).observe(latency.as_secs_f64());
            if !labels.1.resource.is_empty() {
                self.sli_durations.get_or_create(&labels.1).observe(latency.as_secs_f64());
            }
        }
    }
}

/// Returns the `subresource` metric label: the requested subresource if the kind has it, otherwise "".
pub fn subresource(registry: &Registry, route: &Route) -> &'static str {
    let kind = route.gvr.as_ref().and_then(|gvr| registry.resource(gvr));
    kind.and_then(|kind| kind.subresource(&route.subresource)).map_or("", Subresource::name)
}

fn labels_for_route(route: &Route, known: Option<&'static str>) -> RequestMetricLabels {
    let gvr = route.gvr.as_ref().filter(|_| known.is_some());
    let scope = match (gvr, route.name.as_str(), route.namespace.as_str()) {
        (None, ..) => "",
        (Some(_), "", "") => "cluster",
        (Some(_), "", _) => "namespace",
        _ => "resource",
    };
    let method = match route.verb.as_str() {
        verb @ ("get" | "list" | "watch" | "delete" | "deletecollection" | "patch") => verb,
        "create" | "post" => "post",
        "update" | "put" => "put",
        _ => "other",
    };

    RequestMetricLabels {
        verb: method.to_uppercase(),
        group: gvr.map(|gvr| gvr.group.clone()).unwrap_or_default(),
        version: gvr.map(|gvr| gvr.version.clone()).unwrap_or_default(),
        resource: gvr.map(|gvr| gvr.resource.clone()).unwrap_or_default(),
        subresource: known.unwrap_or_default(),
        scope,
    }
}

impl Metrics for RequestMetrics {
    fn write(&self, out: &mut String) {
        crate::stdx::metrics::append_registry_metrics(&self.registry, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::Gvr;

    #[test]
    fn only_served_resources_become_labels() {
        let metrics = RequestMetrics::default();
        let route = |resource: &str| Route {
            verb: "list".to_owned(),
            gvr: Some(Gvr::new("", "v1", resource)),
            namespace: "a".to_owned(),
            ..Route::default()
        };
        metrics.count(&route("pods"), Some(""), 200, Some(Duration::from_millis(30)));
        metrics.count(&route("pods"), Some(""), 200, None);
        metrics.count(&route("a\"b"), Some("status"), 200, None);
        metrics.count(&route("x1"), None, 404, None);
        let mut out = String::new();
        metrics.write(&mut out);
        for line in [
            "apiserver_request_total{code=\"200\",group=\"\",resource=\"pods\",scope=\"namespace\",\
             subresource=\"\",verb=\"LIST\",version=\"v1\"} 2",
            "apiserver_request_total{code=\"200\",group=\"\",resource=\"a\\\"b\",\
             scope=\"namespace\",subresource=\"status\",verb=\"LIST\",version=\"v1\"} 1",
            "apiserver_request_total{code=\"404\",group=\"\",resource=\"\",scope=\"\",\
             subresource=\"\",verb=\"LIST\",version=\"\"} 1",
        ] {
            assert!(out.lines().any(|have| have == line), "{line}\n{out}");
        }
        assert!(out.contains("verb=\"LIST\",version=\"v1\",le=\"0.05\"} 1"), "{out}");
        assert!(out.contains("verb=\"LIST\",version=\"v1\",le=\"0.025\"} 0"), "{out}");
    }

    #[test]
    fn a_subresource_counts_only_where_it_is_served() {
        let registry = Registry::new(crate::api::resources::all());
        for (resource, requested, counted) in
            [("pods", "status", "status"), ("pods", "x\"y", ""), ("x1", "status", "")]
        {
            let gvr = Some(Gvr::new("", "v1", resource));
            let route = Route { gvr, subresource: requested.to_owned(), ..Route::default() };
            assert_eq!(subresource(&registry, &route), counted, "{resource}/{requested}");
        }
    }
}
