//! The view of a core Event.

use serde::Deserialize;

use super::common::Metadata;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Event {
    pub metadata: Metadata,
    #[serde(rename = "type")]
    pub kind: String,
    pub reason: String,
    pub message: String,
    pub involved_object: InvolvedObject,
    pub source: EventSource,
    pub reporting_component: String,
    pub count: i64,
    pub series: EventSeries,
    pub event_time: String,
    pub first_timestamp: String,
    pub last_timestamp: String,
}

impl Event {
    /// Returns the timestamp of the most recent occurrence.
    pub(crate) fn last_seen(&self) -> &str {
        let times = [
            &self.series.last_observed_time,
            &self.last_timestamp,
            &self.event_time,
            &self.metadata.creation_timestamp,
        ];
        times.into_iter().find(|time| !time.is_empty()).map_or("", String::as_str)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct InvolvedObject {
    pub field_path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EventSource {
    pub component: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EventSeries {
    pub count: Option<i64>,
    pub last_observed_time: String,
}
