//! Counts the requests that this process makes to the API, under client-go's metric names.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use crate::stdx::metrics::{Histograms, duration_histograms, write_metric};

/// The requests of a master's components to their own API server.
pub(crate) static IN_PROCESS: LazyLock<ClientMetrics> = LazyLock::new(ClientMetrics::new);
/// The requests over the network, which an agent makes.
pub(crate) static OVER_HTTPS: LazyLock<ClientMetrics> = LazyLock::new(ClientMetrics::new);

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    code: u16,
    method: &'static str,
}

pub(crate) struct ClientMetrics {
    requests: Family<ResponseLabels, Counter>,
    durations: Histograms,
}

impl ClientMetrics {
    fn new() -> Self {
        Self { requests: Family::default(), durations: duration_histograms() }
    }

    /// Records a request. `method` is from [`method_label`].
    pub(crate) fn record(&self, method: &'static str, code: u16, duration: Duration) {
        self.requests.get_or_create(&ResponseLabels { code, method }).inc();
        self.durations.get_or_create(&[("verb", method)]).observe(duration.as_secs_f64());
    }

    /// Appends the metrics in the Prometheus text format.
    pub(crate) fn write(&self, out: &mut String) {
        let help = "Number of requests to the API, by status code and method.";
        write_metric(out, "rest_client_requests_total", help, self.requests.clone());
        let help = "Time until the API begins its response.";
        write_metric(out, "rest_client_request_duration_seconds", help, self.durations.clone());
    }
}

/// Returns the label for an HTTP method or an API verb.
pub(crate) fn method_label(method_or_verb: &str) -> &'static str {
    match method_or_verb {
        "GET" | "get" | "list" | "watch" => "GET",
        "POST" | "create" => "POST",
        "PUT" | "update" => "PUT",
        "PATCH" | "patch" => "PATCH",
        "DELETE" | "delete" | "deletecollection" => "DELETE",
        _ => "OTHER",
    }
}
