//! Reads the Prometheus HTTP API of a test cluster.

use serde_json::Value;

use super::cluster::Cluster;
use super::wait::eventually;

/// The base path of the API.
pub const API: &str = "/clusterd/v1/prometheus/api/v1";
/// The flag that makes new series appear quickly.
pub const FAST_SCRAPES: &str = "--monitoring-scrape-interval=1s";

/// Percent-encodes the value of a parameter.
pub fn encode(text: &str) -> String {
    percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string()
}

/// Returns the response to a GET of `path`, such as "targets". Further flags of `ctl` may follow it.
pub fn get(cluster: &Cluster, path: &str) -> Result<Value, String> {
    let text = cluster.try_ctl(&format!("get --raw {API}/{path}"))?;
    serde_json::from_str(&text).map_err(|error| format!("{error}: {text}"))
}

/// Returns the labels and the value of each series in the response to an instant query.
pub fn vector(response: &Value) -> Vec<(Value, f64)> {
    let value = |series: &Value| series["value"][1].as_str().unwrap().parse::<f64>().unwrap();
    let result = response["data"]["result"].as_array().into_iter().flatten();
    result.map(|series| (series["metric"].clone(), value(series))).collect()
}

/// Runs an instant query as the administrator.
pub fn query(cluster: &Cluster, expression: &str) -> Vec<(Value, f64)> {
    let response = get(cluster, &format!("query?query={}", encode(expression)));
    vector(&response.unwrap_or_else(|error| panic!("{expression}: {error}")))
}

/// Waits until an instant query has a result, and returns it.
pub fn wait_for_series(cluster: &Cluster, expression: &str) -> Vec<(Value, f64)> {
    eventually(&format!("{expression} has a result"), || {
        Some(query(cluster, expression)).filter(|series| !series.is_empty())
    })
}
