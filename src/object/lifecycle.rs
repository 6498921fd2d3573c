//! Annotations that stop and restart a pod's containers in place, and give them Compose's hooks.
//!
//! As in Docker, a stopped container keeps its files and its log, so its pod stays. The node reports its
//! progress in conditions of the pod.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// On a pod: its containers are stopped, and do not start until the annotation is removed. The value is
/// `true`, or the seconds that replace the grace period. On a workload: its new pods get the annotation.
pub(crate) const STOPPED: &str = "clusterd.io/stopped";
/// On a stack's pod, with any value: no other pod takes its requests when it is deleted, so its node need not
/// let it serve on for a moment.
pub(crate) const NO_DRAIN: &str = "clusterd.io/no-drain";
/// On a pod: a [`RestartRequest`]. The containers are stopped and started once for each value, also if they
/// have ended.
pub(crate) const RESTART_REQUEST: &str = "clusterd.io/restart-request";
/// The length of the longest [`RESTART_REQUEST`] that a node carries out.
pub(crate) const RESTART_REQUEST_BYTES_MAX: usize = 160;

/// The condition that a pod has from the start of a requested stop until its containers run again. It is true
/// while the pod is [`STOPPED`] and nothing runs. Its message is an [`Interruption`].
pub(crate) const STOPPED_CONDITION: &str = "clusterd.io/Stopped";
/// The condition whose message is the last [`Interruption`] after which the containers have started again.
pub(crate) const RESTARTED_CONDITION: &str = "clusterd.io/Restarted";
/// The reason for which a container of a [`STOPPED`] pod waits.
pub(crate) const STOPPED_REASON: &str = "Stopped";

/// The condition with the result of a container's health check. Its reason is the name of a [`Health`].
pub(crate) const HEALTHY_CONDITION: &str = "clusterd.io/Healthy";
/// On a pod: the [`HealthTimes`] that the Compose file gives, as JSON.
pub(crate) const HEALTH_TIMES: &str = "clusterd.io/healthcheck-times";

/// How long a container may take to start, besides the retries of its check, unless the Compose file gives it
/// a longer `start_period`. That is also how long a deployment waits by default.
pub(crate) const START_PERIOD_ASSUMED: Duration = Duration::from_secs(120);

/// Starts the names of the init containers that are the `pre_start` steps of a stack's service.
pub(crate) const PRE_START_PREFIX: &str = "pre-start-";
/// On the pod template of a ReplicaSet: the init containers, separated by commas, that only its first pod
/// runs.
pub(crate) const ONCE_PER_SERVICE: &str = "clusterd.io/once-per-service";
/// The condition of a pod whose container runs although one of its `post_start` hooks has failed.
pub(crate) const POST_START_FAILED_CONDITION: &str = "clusterd.io/PostStartFailed";
/// The condition of a one-off pod whose command was told to stop, so that its exit code 0 proves nothing.
pub(crate) const INTERRUPTED_CONDITION: &str = "clusterd.io/Interrupted";
/// The reason of the event about a failed stop hook.
pub(crate) const FAILED_PRE_STOP: &str = "FailedPreStopHook";
/// How long all stop hooks of a stack's container may take together. Its grace period starts after them.
pub(crate) const HOOK_TIME_MAX: Duration = Duration::from_secs(600);

/// Returns the value of [`STOPPED`]. The timeout is in seconds.
pub(crate) fn stopped_value(timeout: Option<u32>) -> String {
    timeout.map_or_else(|| "true".to_owned(), |seconds| seconds.to_string())
}

/// The value of [`RESTART_REQUEST`], which is written as `TOKEN[,SECONDS]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RestartRequest<'a> {
    /// Tells the request from earlier ones. It has no comma.
    pub token: &'a str,
    /// The seconds that replace the grace period.
    pub timeout: Option<u32>,
}

impl<'a> RestartRequest<'a> {
    pub(crate) fn parse(text: &'a str) -> Self {
        let (token, timeout) = text.split_once(',').unwrap_or((text, ""));
        Self { token, timeout: timeout.parse().ok() }
    }
}

impl std::fmt::Display for RestartRequest<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(self.token)?;
        self.timeout.map_or(Ok(()), |seconds| write!(out, ",{seconds}"))
    }
}

/// The runs of containers that a request ends. Their exits are no crashes, and end neither a task nor a Job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Interruption {
    /// The latest [`RESTART_REQUEST`] that the node has taken up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// The restart count of each interrupted run, by the name of its container.
    pub runs: BTreeMap<String, u32>,
}

impl Interruption {
    /// Whether the run of a container that has this restart count was interrupted, or came before such a run.
    pub(crate) fn covers(&self, container: &str, restart_count: u32) -> bool {
        self.runs.get(container).is_some_and(|last| restart_count <= *last)
    }

    /// Returns the restart count of the container's run that followed the interruption.
    pub(crate) fn next_run(&self, container: &str) -> u32 {
        self.runs.get(container).map_or(0, |last| last.saturating_add(1))
    }
}

/// The health of a running container that has a check, as Docker knows it. The worst is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    Healthy,
    Starting,
    Unhealthy,
}

impl Health {
    /// Returns the reason of the [`HEALTHY_CONDITION`].
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Healthy => "Healthy",
            Self::Starting => "Starting",
            Self::Unhealthy => "Unhealthy",
        }
    }

    pub(crate) fn from_reason(reason: &str) -> Option<Self> {
        let all = [Self::Healthy, Self::Starting, Self::Unhealthy];
        all.into_iter().find(|health| health.reason() == reason)
    }
}

impl std::fmt::Display for Health {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.reason().to_lowercase())
    }
}

/// The settings of a health check that an image or a Compose file gives. Times are in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct HealthTimes {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_period: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_interval: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_request_keeps_its_timeout() {
        for timeout in [None, Some(0), Some(30)] {
            let request = RestartRequest { token: "a-1", timeout };
            assert_eq!(RestartRequest::parse(&request.to_string()), request);
        }
    }
}
