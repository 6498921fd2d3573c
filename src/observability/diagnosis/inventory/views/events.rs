//! The view of an event.

use jiff::Timestamp;
use serde::Deserialize;

use super::common::timestamp;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EventView {
    pub reason: String,
    pub message: String,
    pub count: i64,
    pub involved_object: InvolvedObject,
    pub series: Series,
    #[serde(deserialize_with = "timestamp")]
    pub last_timestamp: Option<Timestamp>,
    #[serde(deserialize_with = "timestamp")]
    pub event_time: Option<Timestamp>,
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
}
