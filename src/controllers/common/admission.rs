//! A Job's admission by its Queue: written by the queue controller, and obeyed by the Job controller.
//!
//! It is a condition in the Job's status, so it survives restarts, applying the Job again does not change
//! it, and users who may edit Jobs cannot grant it.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition};

use super::completion_indexes::CompletionIndexSet;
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

/// What a queue has granted. Its only record is the message of the true condition.
pub(crate) struct Grant<'a> {
    pub(crate) queue: &'a str,
    pub(crate) pods: i32,
    /// The nodes on which room was reserved for another Job, separated by spaces.
    pub(crate) avoided_nodes: &'a str,
}

const AVOIDING: &str = ", avoiding the nodes ";

impl<'a> Grant<'a> {
    pub(crate) fn of(job: &'a Job) -> Option<Self> {
        let message = condition(job).filter(|it| it.status == "True")?.message.as_deref()?;
        let (message, avoided_nodes) = message.split_once(AVOIDING).unwrap_or((message, ""));
        let (queue, pods) =
            message.strip_prefix("Admitted by queue ")?.split_once(" with parallelism ")?;
        Some(Self { queue, pods: pods.parse().ok()?, avoided_nodes })
    }

    pub(crate) fn message(&self) -> String {
        let Self { queue, pods, avoided_nodes } = self;
        let avoiding = if avoided_nodes.is_empty() { "" } else { AVOIDING };
        format!("Admitted by queue {queue} with parallelism {pods}{avoiding}{avoided_nodes}")
    }
}

/// The nodes that the pods of this admission must not use.
pub(crate) fn avoided_nodes(job: &Job) -> Vec<&str> {
    Grant::of(job).map_or("", |grant| grant.avoided_nodes).split_whitespace().collect()
}

/// How many pods the Job runs at once after so many have succeeded.
pub(crate) fn wanted_pods(job: &Job, succeeded: i32) -> i32 {
    let Some(spec) = &job.spec else { return 0 };
    let parallelism = spec.parallelism.unwrap_or(1).max(0);

    let left = match spec.completions {
        Some(completions) => {
            let failed = job.status.as_ref().and_then(|it| it.failed_indexes.as_deref());
            let failed = failed.map_or(0, |it| CompletionIndexSet::parse(it, completions).len());
            completions.saturating_sub(succeeded).saturating_sub(failed)
        }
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
    Grant::of(job).is_some_and(|grant| {
        queue_of(job) == Some(grant.queue) && wanted_pods(job, succeeded(job)) <= grant.pods
    })
}
