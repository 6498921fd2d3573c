//! A Deployment's status: replica counts and the Available, Progressing and ReplicaFailure conditions.
//!
//! Reasons and messages match upstream exactly, because `kubectl rollout status`, `kubectl wait` and
//! alerting rules read them.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::rollback;
use super::scale::{max_unavailable, replicas};
use super::sets::{available, size};
use crate::controllers::common::duration;
use crate::object::annotations::{ENDED, ENDED_REASON, ended_mark};
use crate::object::lifecycle::STOPPED;
use crate::object::well_known::label::POD_TEMPLATE_HASH;
use crate::reconcile::Object;

/// The value of `progressDeadlineSeconds` that disables the deadline.
const NO_DEADLINE: i32 = i32::MAX;

/// Builds a Deployment condition with `lastUpdateTime` and `lastTransitionTime` set to `now`.
pub fn new_condition(
    kind: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> DeploymentCondition {
    DeploymentCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_update_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    }
}

/// Returns the Deployment's condition of the given type.
pub fn find<'a>(status: &'a DeploymentStatus, kind: &str) -> Option<&'a DeploymentCondition> {
    status.conditions.iter().flatten().find(|condition| condition.type_ == kind)
}

/// Sets a condition, unless it already has the same status and reason.
pub fn set_condition(
    conditions: &mut Option<Vec<DeploymentCondition>>,
    mut new: DeploymentCondition,
) {
    let list = conditions.get_or_insert_default();
    if let Some(at) = list.iter().position(|condition| condition.type_ == new.type_) {
        if list[at].status == new.status {
            if list[at].reason == new.reason {
                return;
            }
            new.last_transition_time = list[at].last_transition_time.clone();
        }
        list.remove(at);
    }
    list.push(new);
}

fn remove_condition(status: &mut DeploymentStatus, kind: &str) {
    if let Some(list) = &mut status.conditions {
        list.retain(|condition| condition.type_ != kind);
        if list.is_empty() {
            status.conditions = None;
        }
    }
}

/// Returns the Deployment's `spec.progressDeadlineSeconds`, or `None` if the deadline is disabled.
pub fn deadline(deployment: &Deployment) -> Option<i32> {
    let seconds = deployment.spec.as_ref()?.progress_deadline_seconds?;
    (seconds != NO_DEADLINE).then_some(seconds)
}

fn condition_reason(condition: Option<&DeploymentCondition>) -> &str {
    condition.and_then(|condition| condition.reason.as_deref()).unwrap_or("")
}

/// Records a pause or resume in the Progressing condition. Pausing suspends the deadline and resuming
/// restarts it.
pub fn sync_paused_condition(
    deployment: &Deployment,
    status: &mut DeploymentStatus,
    now: Timestamp,
) {
    if deadline(deployment).is_none() {
        return;
    }

    let present = condition_reason(find(status, "Progressing"));
    if present == "ProgressDeadlineExceeded" {
        return;
    }

    let paused = deployment.spec.as_ref().and_then(|spec| spec.paused).unwrap_or(false);
    // A rollout whose pods are stopped on purpose cannot go on. One that is over gets no new deadline.
    let is_held = deployment.annotation(STOPPED).is_some()
        && !matches!(present, "NewReplicaSetAvailable" | ENDED_REASON);
    let noted = present == "DeploymentPaused";
    let (reason, message) = match (paused || is_held, noted) {
        (true, false) => ("DeploymentPaused", "Deployment is paused"),
        (false, true) => ("DeploymentResumed", "Deployment is resumed"),
        _ => return,
    };

    let new = new_condition("Progressing", "Unknown", reason, message, now);
    set_condition(&mut status.conditions, new);
}

/// Computes a Deployment's replica counts and Available condition. Other conditions are copied from the
/// status `base`.
pub fn compute_status(
    deployment: &Deployment,
    base: &DeploymentStatus,
    sets: &[&ReplicaSet],
    newest: Option<&ReplicaSet>,
    now: Timestamp,
) -> DeploymentStatus {
    let actual = |set: &ReplicaSet| set.status.as_ref().map_or(0, |status| status.replicas);
    let ready = |set: &ReplicaSet| {
        set.status.as_ref().and_then(|status| status.ready_replicas).unwrap_or(0)
    };
    let sum = |of: &dyn Fn(&ReplicaSet) -> i32| {
        sets.iter().map(|set| of(set)).fold(0, i32::saturating_add)
    };

    let available = sum(&available);
    let some = |number: i32| (number != 0).then_some(number);
    let mut status = DeploymentStatus {
        observed_generation: deployment.metadata.generation,
        replicas: some(sum(&actual)),
        updated_replicas: some(newest.map_or(0, actual)),
        ready_replicas: some(sum(&ready)),
        available_replicas: some(available),
        unavailable_replicas: some((sum(&size) - available).max(0)),
        terminating_replicas: terminating_replicas(sets),
        ..base.clone()
    };

    let enough = available >= replicas(deployment) - max_unavailable(deployment);
    let (condition_status, reason, message) = match enough {
        true => ("True", "MinimumReplicasAvailable", "Deployment has minimum availability."),
        false => (
            "False",
            "MinimumReplicasUnavailable",
            "Deployment does not have minimum availability.",
        ),
    };
    let new = new_condition("Available", condition_status, reason, message, now);
    set_condition(&mut status.conditions, new);
    status
}

/// Adds up the terminating pods of the ReplicaSets. The sum is unknown while one of them still has a status
/// from a release that did not count them. A ReplicaSet without any status is new, and has none.
fn terminating_replicas(sets: &[&ReplicaSet]) -> Option<i32> {
    let mut statuses = sets.iter().filter_map(|set| set.status.as_ref());
    statuses.try_fold(0, |sum: i32, status| {
        let is_new = status.observed_generation.unwrap_or(0) == 0;
        let count = status.terminating_replicas.or(is_new.then_some(0))?;
        Some(sum.saturating_add(count))
    })
}

/// Whether all replicas are updated and available.
pub fn is_complete(deployment: &Deployment, status: &DeploymentStatus) -> bool {
    let wanted = replicas(deployment);
    let all = [status.updated_replicas, status.replicas, status.available_replicas];
    all.iter().all(|number| number.unwrap_or(0) == wanted)
        && status.observed_generation >= deployment.metadata.generation
}

/// With automatic rollback, a pod must become available to count. A crashing pod is ready after each
/// restart, which would postpone the deadline forever.
fn has_progressed(deployment: &Deployment, old: &DeploymentStatus, new: &DeploymentStatus) -> bool {
    let number = |value: Option<i32>| value.unwrap_or(0);
    let outdated =
        |status: &DeploymentStatus| number(status.replicas) - number(status.updated_replicas);
    number(new.updated_replicas) > number(old.updated_replicas)
        || outdated(new) < outdated(old)
        || (number(new.ready_replicas) > number(old.ready_replicas)
            && !rollback::is_enabled(deployment))
        || number(new.available_replicas) > number(old.available_replicas)
}

/// How long a rollout may go without progress. Where readiness is not progress, pods that are ready get the
/// time to become available.
fn time_allowed(deployment: &Deployment, status: &DeploymentStatus) -> Option<Duration> {
    let waits =
        rollback::is_enabled(deployment) && status.ready_replicas > status.available_replicas;
    let extension = deployment.spec.as_ref()?.min_ready_seconds.filter(|_| waits).unwrap_or(0);
    Some(duration::from_seconds(deadline(deployment)?.saturating_add(extension)))
}

fn timed_out(deployment: &Deployment, status: &DeploymentStatus, now: Timestamp) -> bool {
    let Some(allowed) = time_allowed(deployment, status) else { return false };
    let Some(condition) = find(status, "Progressing") else { return false };

    match condition_reason(Some(condition)) {
        "NewReplicaSetAvailable" => false,
        "ProgressDeadlineExceeded" => true,
        _ if deployment.annotation(STOPPED).is_some() => false,
        _ => {
            let from = condition.last_update_time.as_ref();
            from.is_some_and(|from| from.0 + allowed < now)
        }
    }
}

/// The start of the Progressing condition's message.
pub(super) fn subject(deployment: &Deployment, newest: Option<&ReplicaSet>) -> String {
    match newest {
        Some(set) => format!("ReplicaSet {:?}", set.name()),
        None => format!("Deployment {:?}", deployment.name()),
    }
}

/// Computes the full status during a rollout. `base` has the conditions that this reconcile has already
/// set.
pub fn rollout_status(
    deployment: &Deployment,
    base: &DeploymentStatus,
    sets: &[&ReplicaSet],
    newest: Option<&ReplicaSet>,
    now: Timestamp,
) -> DeploymentStatus {
    let mut status = compute_status(deployment, base, sets, newest, now);
    if deadline(deployment).is_none() {
        remove_condition(&mut status, "Progressing");
    }

    let present = find(base, "Progressing").cloned();
    let is_rolled_out = status.replicas == status.updated_replicas
        && condition_reason(present.as_ref()) == "NewReplicaSetAvailable";

    // The pods of a finished task are never available, which must not count as a stuck rollout.
    let mark = newest
        .and_then(|set| set.label(POD_TEMPLATE_HASH))
        .map(|hash| ended_mark(hash, replicas(deployment)));
    let has_ended = mark.is_some_and(|mark| deployment.annotation(ENDED) == Some(&mark));
    let had_ended = condition_reason(present.as_ref()) == ENDED_REASON;

    if deadline(deployment).is_some() && (has_ended || !is_rolled_out) {
        let subject = subject(deployment, newest);
        let new = |condition_status: &str, reason: &str, tail: &str| {
            new_condition(
                "Progressing",
                condition_status,
                reason,
                &format!("{subject} {tail}"),
                now,
            )
        };

        if has_ended {
            set_condition(&mut status.conditions, new("True", ENDED_REASON, "has done its work."));
        } else if is_complete(deployment, &status) {
            let new = new("True", "NewReplicaSetAvailable", "has successfully progressed.");
            set_condition(&mut status.conditions, new);
        } else if had_ended || has_progressed(deployment, base, &status) {
            let mut new = new("True", "ReplicaSetUpdated", "is progressing.");
            if let Some(present) = present.filter(|present| present.status == "True") {
                new.last_transition_time = present.last_transition_time;
            }
            // Remove Progressing first, so that `lastUpdateTime` advances even if its status and reason
            // stay.
            remove_condition(&mut status, "Progressing");
            set_condition(&mut status.conditions, new);
        } else if timed_out(deployment, &status, now) {
            let new = new("False", "ProgressDeadlineExceeded", "has timed out progressing.");
            set_condition(&mut status.conditions, new);
        }
    }

    match replica_failure_condition(sets, newest) {
        Some(failure) => set_condition(&mut status.conditions, failure),
        None => remove_condition(&mut status, "ReplicaFailure"),
    }
    status
}

fn replica_failure_condition(
    sets: &[&ReplicaSet],
    newest: Option<&ReplicaSet>,
) -> Option<DeploymentCondition> {
    let mut failures = newest.into_iter().chain(sets.iter().copied()).flat_map(|set| {
        let conditions = set.status.as_ref().and_then(|status| status.conditions.as_ref());
        conditions.into_iter().flatten().filter(|it| it.type_ == "ReplicaFailure")
    });
    let failure = failures.next()?.clone();

    Some(DeploymentCondition {
        type_: "ReplicaFailure".to_owned(),
        status: failure.status,
        reason: failure.reason,
        message: failure.message,
        last_update_time: failure.last_transition_time.clone(),
        last_transition_time: failure.last_transition_time,
    })
}

/// The delay until the progress deadline must be checked, if it can still be exceeded.
pub fn deadline_check_delay(
    deployment: &Deployment,
    status: &DeploymentStatus,
    now: Timestamp,
) -> Option<Duration> {
    let allowed = time_allowed(deployment, status)?;
    let condition = find(status, "Progressing")?;
    let is_final = matches!(
        condition_reason(Some(condition)),
        "ProgressDeadlineExceeded" | "DeploymentPaused" | "NewReplicaSetAvailable" | ENDED_REASON
    );
    if is_final || is_complete(deployment, status) {
        return None;
    }

    let from = condition.last_update_time.as_ref()?.0;
    let end = from + allowed + Duration::from_secs(1);
    Some(
        Duration::try_from(end.duration_since(now)).unwrap_or_default().max(Duration::from_secs(1)),
    )
}
