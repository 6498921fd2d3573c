//! The views of the objects that create pods, and of those that scale or protect them.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::common::{Condition, LabelSelector, Metadata, Named, Present, Scalar, View, timestamp};
use super::pods::PodSpec;

/// A Deployment, ReplicaSet, StatefulSet, DaemonSet, Job or CronJob. The fields of the other kinds are empty.
pub(crate) type Workload = View<WorkloadSpec, WorkloadStatus>;
/// A [`Workload`] without its metadata.
pub(crate) type WorkloadBody = View<WorkloadSpec, WorkloadStatus, Present>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct WorkloadSpec {
    pub template: PodTemplate,
    pub replicas: Option<i64>,
    pub paused: bool,
    pub selector: LabelSelector,
    pub min_ready_seconds: i64,
    pub strategy: UpdateStrategy,
    pub update_strategy: UpdateStrategy,
    pub service_name: String,
    pub volume_claim_templates: Vec<ClaimTemplate>,
    pub suspend: bool,
    pub completions: Option<i64>,
    pub parallelism: i64,
    pub job_template: Option<Box<JobTemplate>>,
    pub schedule: String,
    pub time_zone: Option<String>,
    pub concurrency_policy: String,
}

impl WorkloadSpec {
    /// Returns the template of the workload's pods, which a CronJob has inside that of its Jobs.
    pub(crate) fn pod_template(&self) -> &PodTemplate {
        self.job_template.as_ref().map_or(&self.template, |job| &job.spec.template)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodTemplate {
    pub metadata: Metadata,
    pub spec: PodSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimTemplate {
    pub metadata: Named,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct JobTemplate {
    pub spec: JobTemplateSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct JobTemplateSpec {
    pub template: PodTemplate,
}

/// A workload's update strategy. It has all fields of the API's type, because a finding quotes it as JSON.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct UpdateStrategy {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rolling_update: Option<RollingUpdate>,
    #[serde(rename = "type")]
    pub kind: String,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RollingUpdate {
    #[serde(skip_serializing_if = "Scalar::is_unset")]
    pub max_surge: Scalar,
    #[serde(skip_serializing_if = "Scalar::is_unset")]
    pub max_unavailable: Scalar,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<i64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct WorkloadStatus {
    pub observed_generation: i64,
    pub replicas: i64,
    pub ready_replicas: i64,
    pub updated_replicas: i64,
    pub current_replicas: i64,
    pub available_replicas: i64,
    pub unavailable_replicas: i64,
    pub conditions: Vec<Condition>,
    pub current_revision: String,
    pub update_revision: String,
    pub desired_number_scheduled: i64,
    pub number_ready: i64,
    pub number_available: i64,
    pub updated_number_scheduled: i64,
    pub succeeded: i64,
    #[serde(deserialize_with = "timestamp")]
    pub last_schedule_time: Option<Timestamp>,
    /// The running Jobs of a CronJob. It is empty for a Job, which has a number here.
    pub active: Vec<Named>,
}

/// A ControllerRevision, whose data is the part of its workload that has the pod template.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RevisionView {
    pub revision: i64,
    pub data: WorkloadBody,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AutoscalerView {
    pub spec: AutoscalerSpec,
    pub status: AutoscalerStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AutoscalerSpec {
    pub scale_target_ref: ScaleTarget,
    pub min_replicas: i64,
    pub max_replicas: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ScaleTarget {
    pub kind: String,
    pub name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AutoscalerStatus {
    pub desired_replicas: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DisruptionBudgetView {
    pub status: DisruptionBudgetStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DisruptionBudgetStatus {
    pub expected_pods: i64,
    pub desired_healthy: i64,
}
