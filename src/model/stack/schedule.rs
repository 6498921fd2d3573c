//! Services that run on a schedule.
//!
//! Such a service is a Deployment without replicas, so that it is updated and rolled back like any other.
//! At each scheduled time, the stack controller starts a one-off pod from the Deployment's template.

use std::fmt::{self, Display};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::object::{Value, meta, time};

/// On a Deployment: the cron expression that says when its service runs.
pub(crate) const SCHEDULE: &str = "stack.clusterd.io/schedule";
/// On the same Deployment: the schedule's time zone, if it is not that of the cluster.
pub(crate) const TIME_ZONE: &str = "stack.clusterd.io/time-zone";
/// On the same Deployment: why no run starts. The original of a restored copy has the same credentials, and
/// must be the only one that runs the command.
pub(crate) const SUSPENDED: &str = "stack.clusterd.io/schedule-suspended";

pub(crate) fn is_scheduled(workload: &Value) -> bool {
    meta::at(workload, &["metadata", "annotations", SCHEDULE]).is_some()
}

/// Suspends the schedule of a workload, unless it has none or is suspended already.
pub(crate) fn suspend(workload: &mut Value, reason: &str) {
    let path = ["metadata", "annotations", SUSPENDED];
    if is_scheduled(workload) && meta::at(workload, &path).is_none() {
        meta::set(workload, &path, reason);
    }
}

/// Undoes [`suspend`] with the same reason.
pub(crate) fn resume(workload: &mut Value, reason: &str) {
    let path = ["metadata", "annotations", SUSPENDED];
    if meta::text(workload, &path) == reason {
        meta::remove(workload, &path);
    }
}

/// What a Stack's status has of one scheduled service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ScheduleStatus {
    pub schedule: String,
    pub time_zone: String,
    /// When the next run is due. It is absent while the service is stopped or suspended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<Timestamp>,
    /// The run that has started, and whose end has not been seen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub running: Option<Started>,
    /// The latest run that has ended, or was missed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<Run>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Started {
    pub pod: String,
    pub time: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// When it started, or should have.
    pub time: Timestamp,
    pub result: RunResult,
    /// Why it has not succeeded.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RunResult {
    Succeeded,
    Failed,
    Missed,
    /// A user has stopped the service during the run.
    Stopped,
}

impl ScheduleStatus {
    /// Returns the latest run if it has failed or was missed, and nobody has stopped the service since.
    pub(crate) fn failure(&self) -> Option<&Run> {
        let last = self.last.as_ref()?;
        let has_failed = matches!(last.result, RunResult::Failed | RunResult::Missed);
        (has_failed && self.next.is_some()).then_some(last)
    }
}

impl Display for Run {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self.result {
            RunResult::Succeeded => "succeeded",
            RunResult::Failed => "failed",
            RunResult::Missed => "was missed",
            RunResult::Stopped => "was stopped",
        };
        write!(out, "the run of {} {verb}", time::seconds(self.time))?;

        if self.reason.is_empty() { Ok(()) } else { write!(out, ": {}", self.reason) }
    }
}

impl Display for ScheduleStatus {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.running, self.next) {
            (Some(started), _) => write!(out, "Running since {}", time::seconds(started.time))?,
            (None, Some(next)) => write!(out, "Scheduled for {}", time::seconds(next))?,
            (None, None) => out.write_str("Stopped")?,
        }

        match &self.last {
            Some(last) => write!(out, "; {last}"),
            None => Ok(()),
        }
    }
}
