//! Keeps a new pod unready until it has shown that it works, if the pod has the annotation [`TRIAL`].
//!
//! A container without a readiness probe is ready as soon as it runs, so a version that crashes after five
//! seconds would get requests and replace the version that works. On trial, the container must run for the
//! [`trial_duration`] and accept a connection on each listed port.
//!
//! A pod passes only once. A condition records that, so that a restart after a crash or a reboot does not
//! prolong the outage.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::probe_types::{ProbeKind, ProbeTarget};
use super::status::TrueCondition;
use super::{Worker, http_get, plan, probes};
use crate::model::stack::pods;
use crate::object::annotations::{TRIAL, trial_duration, trial_ports};
use crate::reconcile::Object as _;
use crate::runtime::Host;

/// The pod condition that is true once the pod has been ready.
const PASSED: &str = "clusterd.io/TrialPassed";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a probe stands for the trial. The API accepts no probe without a handler, so only the node adds
/// one.
pub(super) fn is_trial(kind: ProbeKind, probe: &core::Probe) -> bool {
    kind == ProbeKind::Readiness && *probe == core::Probe::default()
}

/// Whether the pod has a trial, and has not passed it yet.
pub(super) fn is_pending(pod: &core::Pod) -> bool {
    pod.annotation(TRIAL).is_some() && !pods::is_true(pod, PASSED)
}

/// Waits until the container has passed its trial. The caller drops the future if the container ends before
/// that.
pub(super) async fn wait_until_passed(host: &Host, subject: &ProbeTarget) {
    let pod = &subject.model.pod;
    if pod.status.as_ref().is_some_and(|status| is_true(status, PASSED)) {
        return;
    }

    tokio::time::sleep(trial_duration(subject.crashed_for).saturating_sub(subject.age)).await;

    for port in trial_ports(pod.annotation(TRIAL).unwrap_or_default()) {
        if accepts_connections(subject, port).await {
            continue;
        }

        let message = format!("The pod is not ready until it accepts connections on port {port}");
        probes::record_warning(host, subject, "Unhealthy", message);
        while !accepts_connections(subject, port).await {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Worker {
    /// Returns the time from a container's first run to its newest, if it has crashed. The runs before a
    /// restart on request do not count, and neither do those that Docker no longer has.
    pub(super) fn time_of_crashes(&self, name: &str) -> Option<Duration> {
        let requested = pods::last_requested_run(&self.model.pod, name);
        let runs = self.attempts.get(name)?;
        let newest = runs.last().filter(|run| plan::attempt_of(run) > requested)?;
        let first = runs.iter().find(|run| plan::attempt_of(run) >= requested)?;

        Some(newest.created_at.duration_since(first.created_at).try_into().unwrap_or_default())
    }
}

async fn accepts_connections(subject: &ProbeTarget, port: u16) -> bool {
    let Some(address) = subject.address.map(|address| address.to_string()) else { return false };
    let attempt = tokio::time::timeout(CONNECT_TIMEOUT, http_get::connect(&address, port));
    matches!(attempt.await, Ok(Ok(_)))
}

/// Adds the condition [`PASSED`] to the new status of a pod on trial whose containers are ready.
pub(super) fn record_if_passed(pod: &core::Pod, status: &mut core::PodStatus, now: Timestamp) {
    let has_just_passed = is_true(status, "ContainersReady") && !is_true(status, PASSED);
    if has_just_passed && pod.annotation(TRIAL).is_some() {
        TrueCondition { kind: PASSED, reason: "", message: "", generation: None }
            .set_in(status, now);
    }
}

fn is_true(status: &core::PodStatus, name: &str) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    conditions.any(|condition| condition.type_ == name && condition.status == "True")
}
