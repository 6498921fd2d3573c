//! Typed access to the fields that federation reads. It borrows from the JSON, and allocates no strings.
//!
//! The objects themselves stay JSON: they are of any kind, and are written back with all their fields.

use serde::Deserialize;

use crate::object::{Value, meta};

/// Reads a view of a value that an API server has validated. An absent field has its zero value, and an
/// absent value reads as empty.
pub(super) fn read<'a, T: Deserialize<'a> + Default>(value: &'a Value) -> T {
    // Many kinds have no spec, and building an error for each would allocate.
    if !value.is_object() {
        return T::default();
    }

    T::deserialize(value).unwrap_or_default()
}

/// Returns an object's spec, or null.
pub(super) fn spec_of(object: &Value) -> &Value {
    &object["spec"]
}

/// Returns an object's status, or null.
pub(super) fn status_of(object: &Value) -> &Value {
    &object["status"]
}

/// Returns the phase in a pod's status, or "".
pub(super) fn phase(status: &Value) -> &str {
    meta::text(status, &["phase"])
}

/// The settings of the built-in workloads. Each kind has some of them.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct WorkloadSpec<'a> {
    pub paused: Option<bool>,
    pub suspend: Option<bool>,
    pub manual_selector: Option<bool>,
    #[serde(borrow)]
    pub update_strategy: UpdateStrategy<'a>,
}

impl<'a> WorkloadSpec<'a> {
    pub(super) fn of(workload: &'a Value) -> Self {
        read(spec_of(workload))
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct UpdateStrategy<'a> {
    #[serde(rename = "type")]
    pub kind: &'a str,
    pub rolling_update: Option<RollingUpdate>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RollingUpdate {
    pub partition: i64,
}

/// A number in the status of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Counter {
    ObservedGeneration,
    Replicas,
    ReadyReplicas,
    AvailableReplicas,
    UnavailableReplicas,
    TerminatingReplicas,
    UpdatedReplicas,
    CurrentReplicas,
    FullyLabeledReplicas,
    DesiredNumberScheduled,
    CurrentNumberScheduled,
    UpdatedNumberScheduled,
    NumberMisscheduled,
    NumberReady,
    NumberAvailable,
    NumberUnavailable,
    Active,
    Ready,
    Terminating,
    Succeeded,
    Failed,
}

impl Counter {
    pub(super) fn field(self) -> &'static str {
        match self {
            Self::ObservedGeneration => "observedGeneration",
            Self::Replicas => "replicas",
            Self::ReadyReplicas => "readyReplicas",
            Self::AvailableReplicas => "availableReplicas",
            Self::UnavailableReplicas => "unavailableReplicas",
            Self::TerminatingReplicas => "terminatingReplicas",
            Self::UpdatedReplicas => "updatedReplicas",
            Self::CurrentReplicas => "currentReplicas",
            Self::FullyLabeledReplicas => "fullyLabeledReplicas",
            Self::DesiredNumberScheduled => "desiredNumberScheduled",
            Self::CurrentNumberScheduled => "currentNumberScheduled",
            Self::UpdatedNumberScheduled => "updatedNumberScheduled",
            Self::NumberMisscheduled => "numberMisscheduled",
            Self::NumberReady => "numberReady",
            Self::NumberAvailable => "numberAvailable",
            Self::NumberUnavailable => "numberUnavailable",
            Self::Active => "active",
            Self::Ready => "ready",
            Self::Terminating => "terminating",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
        }
    }

    pub(super) fn get(self, status: &Value) -> Option<i64> {
        status[self.field()].as_i64()
    }
}

/// A condition of an object of any kind. A text that is absent or of another type is "".
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Condition<'a> {
    pub kind: &'a str,
    pub status: &'a str,
    pub reason: &'a str,
    pub message: &'a str,
    pub last_transition_time: Option<&'a str>,
    pub last_update_time: Option<&'a str>,
}

impl<'a> Condition<'a> {
    pub(super) fn of(condition: &'a Value) -> Self {
        Self {
            kind: meta::text(condition, &["type"]),
            status: meta::text(condition, &["status"]),
            reason: meta::text(condition, &["reason"]),
            message: meta::text(condition, &["message"]),
            last_transition_time: condition["lastTransitionTime"].as_str(),
            last_update_time: condition["lastUpdateTime"].as_str(),
        }
    }

    pub(super) fn all(status: &'a Value) -> impl Iterator<Item = Self> {
        status["conditions"].as_array().into_iter().flatten().map(Self::of)
    }

    /// Returns the condition of a type, which is empty if the status has none.
    pub(super) fn find(status: &'a Value, kind: &str) -> Self {
        Self::all(status).find(|condition| condition.kind == kind).unwrap_or_default()
    }

    /// Returns since when the condition has had this status, if it has.
    pub(super) fn since(self, status: &str) -> Option<&'a str> {
        self.last_transition_time.filter(|_| self.status == status)
    }
}
