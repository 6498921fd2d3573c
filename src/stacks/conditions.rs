//! Sums up a stack for `kubectl get` and `kubectl wait`.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use super::live::Live;
use super::objects::service_label;
use crate::model::stack::kind::{Outcome, Revision, StackStatus};
use crate::model::stack::operation::{STOPPED_STATE, is_off};
use crate::model::stack::pods::{self, Counts, Health};
use crate::object::Value;
use crate::object::stack::{REMOVAL_FAILED, REMOVING};

pub(super) const FAILED: &str = "Failed";

/// Sets the state, the number of ready services and the conditions.
pub(super) fn summarize(status: &mut StackStatus, live: &Live, now: Timestamp) {
    let present = BTreeSet::from_iter(live.workloads().map(service_label));
    let missing = status.expected_services.iter().filter(|label| !present.contains(label.as_str()));
    let all = live.workloads().count() + missing.count();
    let (stopped, others): (Vec<_>, Vec<_>) = live.workloads().partition(|own| is_off(own));
    let ready = others.iter().filter(|workload| is_ready(live, status, workload)).count();
    status.stopped = stopped.iter().map(|workload| service_label(workload).to_owned()).collect();
    status.services = format!("{ready}/{all}");
    status.revision = status.latest_accepted().map_or(0, |latest| latest.number);

    let of_rollout = status.deployment.as_ref().map(|rollout| (rollout.outcome, &rollout.message));
    let latest = of_rollout.or(status.history.last().map(|last| (last.outcome, &last.message)));
    let outcome = latest.map(|(outcome, _)| outcome);
    let message = latest.map_or(String::new(), |(_, message)| message.clone());

    // A request that is refused must not hide that the deployment before it has not come to its end.
    let is_unfinished =
        status.latest_accepted().is_some_and(|accepted| accepted.outcome != Outcome::Succeeded);

    // A stop puts an earlier failure to rest, but a later one must show.
    let is_stopped = !stopped.is_empty()
        && others.iter().all(|workload| live.has_finished(workload))
        && (outcome == Some(Outcome::Succeeded) || status.operation.is_some());

    let state = match outcome {
        None => "Empty",
        Some(Outcome::Deploying) => "Deploying",
        _ if is_stopped => STOPPED_STATE,
        Some(Outcome::Succeeded) if ready + stopped.len() == all => "Running",
        Some(Outcome::Succeeded) => "Degraded",
        Some(Outcome::Failed | Outcome::Overtaken) => FAILED,
        Some(Outcome::Refused) if is_unfinished => FAILED,
        Some(Outcome::Refused) => "Refused",
    };
    set_state(status, state, &message, now);
}

fn is_ready(live: &Live, status: &StackStatus, workload: &Value) -> bool {
    if let Some(schedule) = status.schedules.get(service_label(workload)) {
        return schedule.failure().is_none();
    }

    let mut running = live.running_pods(workload).into_iter();
    let is_unhealthy = running.any(|pod| pods::health(pod) == Some(Health::Unhealthy));
    (Counts::of(workload).is_ready() && !is_unhealthy) || live.has_finished(workload)
}

/// Sets the state of a Stack that has been deleted. `failure` says why its objects cannot be removed.
pub(super) fn summarize_removal(status: &mut StackStatus, failure: Option<&str>, now: Timestamp) {
    match failure {
        None => set_state(status, REMOVING, "", now),
        Some(reason) => set_state(status, REMOVAL_FAILED, reason, now),
    }
}

fn set_state(status: &mut StackStatus, state: &str, message: &str, now: Timestamp) {
    state.clone_into(&mut status.state);
    let has_succeeded =
        status.history.last().is_some_and(|last| last.outcome == Outcome::Succeeded);

    let condition = |name: &str, is_true: bool| {
        let value = if is_true { "True" } else { "False" };
        let same = status
            .conditions
            .iter()
            .find(|earlier| earlier.type_ == name && earlier.status == value);
        Condition {
            type_: name.to_owned(),
            status: value.to_owned(),
            reason: state.to_owned(),
            message: message.chars().take(Revision::MESSAGE_LENGTH_MAX).collect(),
            observed_generation: Some(status.observed_generation),
            last_transition_time: same.map_or(Time(now), |same| same.last_transition_time.clone()),
        }
    };
    status.conditions = vec![
        condition(
            "Deployed",
            matches!(state, "Running" | "Degraded") || (state == STOPPED_STATE && has_succeeded),
        ),
        condition("Failed", matches!(state, FAILED | "Refused" | REMOVAL_FAILED)),
        condition("Ready", state == "Running"),
    ];
}
