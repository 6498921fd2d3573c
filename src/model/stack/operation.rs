//! A request to stop, start or restart services, and its progress.
//!
//! An operation makes no revision. Whether a service is stopped is a mark on its workload, which outlasts the
//! operation.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use super::kind::{ServiceProgress, is_default};
use super::schedule::is_scheduled;
use crate::object::compose_hooks::{HOOKS, Hooks};
use crate::object::lifecycle::{HOOK_TIME_MAX, STOPPED};
use crate::object::stack::Submission;
use crate::object::{Value, meta};
use crate::reconcile::Object;

/// The state of a stack that has stopped services, and none that runs.
pub(crate) const STOPPED_STATE: &str = "Stopped";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Action {
    Stop,
    #[default]
    Start,
    Restart,
}

impl Action {
    pub(crate) fn verb(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Start => "start",
            Self::Restart => "restart",
        }
    }
}

/// What `stack stop`, `start` or `restart` asks for.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Operation {
    pub action: Action,
    /// The names in the Compose file. Without any, it applies to all services.
    #[serde(skip_serializing_if = "is_default")]
    pub services: Vec<String>,
    /// Replaces the services' `stop_grace_period`.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_seconds: Option<u32>,
    /// Whether a start leaves out the services' dependencies, and a restart their dependents.
    #[serde(skip_serializing_if = "is_default")]
    pub no_deps: bool,
    /// Whether a start leaves out `services` themselves, and ends once their `depends_on` is met.
    #[serde(skip_serializing_if = "is_default")]
    pub only_deps: bool,
    /// Whether a start or a restart ends only once the services are healthy.
    #[serde(skip_serializing_if = "is_default")]
    pub wait: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OperationOutcome {
    #[default]
    InProgress,
    Succeeded,
    Failed,
}

/// An operation, and how far it has come.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct OperationProgress {
    /// The generation of the Stack that asked for it.
    pub generation: i64,
    pub action: Action,
    pub author: Submission,
    pub outcome: OperationOutcome,
    pub message: String,
    /// By the labels of the services.
    pub services: BTreeMap<String, ServiceProgress>,
}

impl OperationProgress {
    pub(crate) fn is_in_progress(&self) -> bool {
        self.outcome == OperationOutcome::InProgress
    }

    pub(crate) fn fail(&mut self, message: String) {
        self.outcome = OperationOutcome::Failed;
        self.message = message;
    }
}

/// Returns the mark of a workload that has been told to stop. Its pods get the same mark.
pub(crate) fn stop_mark(workload: &Value) -> Option<&str> {
    workload["metadata"]["annotations"][STOPPED].as_str()
}

/// Whether a workload has been told to stop, or is scaled to zero and has no schedule.
pub(crate) fn is_off(workload: &Value) -> bool {
    let count = if meta::text(workload, &["kind"]) == "Job" { "completions" } else { "replicas" };
    stop_mark(workload).is_some() || (workload["spec"][count] == 0 && !is_scheduled(workload))
}

/// Returns how long the `pre_stop` hooks of a pod may take, which is no time if it has none.
pub(crate) fn stop_hook_time(pod: &Pod) -> Duration {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let has_own = containers.flat_map(|own| &own.lifecycle).any(|hooks| hooks.pre_stop.is_some());
    let more = pod.annotation(HOOKS).and_then(Hooks::parse);

    let has_hooks = has_own || more.is_some_and(|hooks| !hooks.pre_stop.is_empty());
    if has_hooks { HOOK_TIME_MAX } else { Duration::ZERO }
}
