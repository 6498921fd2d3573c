//! The views of the Prometheus API's answers about alerts and instant queries.

use serde::Deserialize;

use super::common::Strings;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Answer {
    pub status: String,
    pub error: String,
    pub data: Data,
}

/// The data of `/alerts` or of `/query`. The fields of the other are empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Data {
    pub alerts: Vec<Alert>,
    pub truncated_namespaces: Vec<String>,
    pub result: Vec<Series>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Alert {
    pub state: String,
    pub active_at: String,
    pub silenced_until: Option<String>,
    pub labels: Strings,
    pub annotations: AlertTexts,
}

impl Alert {
    /// Returns the value of a label, or "".
    pub(crate) fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AlertTexts {
    pub summary: String,
    pub description: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Series {
    pub metric: JobLabels,
}

/// The labels of a background job's series.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct JobLabels {
    pub node: String,
    pub target: String,
}
