//! One view for Deployments, ReplicaSets, StatefulSets, DaemonSets and Jobs, which each fill part of it.

use serde::Deserialize;

use super::common::{Condition, LabelSelector, Metadata, Scalar};
use crate::object::Value;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Workload {
    pub kind: String,
    pub metadata: Metadata,
    pub spec: WorkloadSpec,
    pub status: WorkloadStatus,
}

/// The pod template stays JSON, because it is compared and written back as a whole.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct WorkloadSpec {
    pub replicas: Option<i64>,
    pub completions: Option<i64>,
    pub backoff_limit: Option<i64>,
    pub paused: bool,
    pub min_ready_seconds: i64,
    pub selector: LabelSelector,
    pub strategy: Strategy,
    pub update_strategy: Strategy,
    pub template: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Strategy {
    #[serde(rename = "type")]
    pub kind: String,
    pub rolling_update: Option<RollingUpdate>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RollingUpdate {
    pub max_unavailable: Scalar,
    pub max_surge: Scalar,
    pub partition: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct WorkloadStatus {
    pub observed_generation: Option<i64>,
    pub conditions: Vec<Condition>,
    pub replicas: i64,
    pub ready_replicas: i64,
    pub current_replicas: i64,
    pub updated_replicas: i64,
    pub available_replicas: i64,
    pub unavailable_replicas: i64,
    pub current_revision: String,
    pub update_revision: String,
    pub desired_number_scheduled: i64,
    pub updated_number_scheduled: i64,
    pub number_available: i64,
    pub ready: i64,
    pub succeeded: i64,
}
