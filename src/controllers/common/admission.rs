//! A Job's admission by its Queue: written by the queue controller, and obeyed by the Job controller.
//!
//! It is a condition in the Job's status, so it survives restarts, applying the Job again does not change
//! it, and users who may edit Jobs cannot grant it.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition};

use crate::object::queue::QUEUE_LABEL;
use crate::reconcile::Object;

/// The type of the condition.
pub(crate) const ADMITTED: &str = "Admitted";

pub(crate) fn queue_of(job: &Job) -> Option<&str> {
    job.label(QUEUE_LABEL)
}

pub(crate) fn condition(job: &Job) -> Option<&JobCondition> {
    job.status.as_ref()?.conditions.as_ref()?.iter().find(|it| it.type_ == ADMITTED)
}

/// When the Job was last admitted, or last began to wait.
pub(crate) fn changed_at(job: &Job) -> Option<Timestamp> {
    Some(condition(job)?.last_transition_time.as_ref()?.0)
}

/// The message of a true condition. It is the only record of what was granted.
pub(crate) fn grant_message(queue: &str, pods: i32) -> String {
    format!("Admitted by queue {queue} with parallelism {pods}")
}

fn parse_grant(message: &str) -> Option<(&str, i32)> {
    let (queue, pods) =
        message.strip_prefix("Admitted by queue ")?.split_once(" with parallelism ")?;
    Some((queue, pods.parse().ok()?))
}

/// How many pods the Job runs at once after so many have succeeded.
pub(crate) fn wanted_pods(job: &Job, succeeded: i32) -> i32 {
    let Some(spec) = &job.spec else { return 0 };
    let parallelism = spec.parallelism.unwrap_or(1).max(0);
    let left = match spec.completions {
        Some(completions) => completions.saturating_sub(succeeded),
        None if succeeded > 0 => job.status.as_ref().and_then(|it| it.active).unwrap_or(0),
        None => parallelism,
    };
    left.clamp(0, parallelism)
}

pub(crate) fn succeeded(job: &Job) -> i32 {
    job.status.as_ref().and_then(|status| status.succeeded).unwrap_or(0)
}

/// Whether the Job may run. An admission lapses when the Job names another queue or wants more pods.
pub(crate) fn is_admitted(job: &Job) -> bool {
    let granted = condition(job).filter(|it| it.status == "True");
    let grant = granted.and_then(|it| parse_grant(it.message.as_deref()?));
    grant.is_some_and(|(queue, pods)| {
        queue_of(job) == Some(queue) && wanted_pods(job, succeeded(job)) <= pods
    })
}
