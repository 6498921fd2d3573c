//! The view of a federation's Cluster.

use serde::Deserialize;

use super::common::{Condition, View, condition};

pub(crate) type Cluster = View<ClusterSpec, ClusterStatus>;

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
