//! The view of an event.

use jiff::Timestamp;
use serde::Deserialize;

use super::common::{Metadata, timestamp};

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
    pub series: Series,
    #[serde(deserialize_with = "timestamp")]
    pub event_time: Option<Timestamp>,
    #[serde(deserialize_with = "timestamp")]
    pub first_timestamp: Option<Timestamp>,
    #[serde(deserialize_with = "timestamp")]
    pub last_timestamp: Option<Timestamp>,
}

impl Event {
    /// Returns when the event last occurred.
    pub(crate) fn last_seen(&self) -> Option<Timestamp> {
        let times = [self.series.last_observed_time, self.last_timestamp, self.event_time];
        times.into_iter().flatten().next().or(self.metadata.creation_timestamp)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EventSource {
    pub component: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct InvolvedObject {
    pub field_path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Series {
    #[serde(deserialize_with = "timestamp")]
    pub last_observed_time: Option<Timestamp>,
    pub count: Option<i64>,
}
