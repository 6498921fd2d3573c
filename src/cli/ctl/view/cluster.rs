//! The view of a federation's Cluster.

use serde::Deserialize;

use super::common::{Condition, Metadata, condition};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Cluster {
    pub metadata: Metadata,
    pub spec: ClusterSpec,
    pub status: ClusterStatus,
}

impl Cluster {
    pub(crate) fn ready_condition(&self) -> Option<&Condition> {
        condition(&self.status.conditions, "Ready")
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ClusterSpec {
    pub hub: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ClusterStatus {
    pub id: String,
    pub server: String,
    pub conditions: Vec<Condition>,
}
