//! A Job's admission by its Queue: written by the queue controller, and obeyed by the Job controller.
//!
//! It is a condition in the Job's status, so it survives restarts, applying the Job again does not change
//! it, and users who may edit Jobs cannot grant it.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::completion_indexes::CompletionIndexSet;
use crate::object::queue::QUEUE_LABEL;
use crate::reconcile::Object;

/// The type of the condition.
pub(crate) const ADMITTED: &str = "Admitted";
/// The type of the condition whose message is the [`Grant`] as JSON.
const GRANT: &str = "clusterd.io/Grant";

pub(crate) fn queue_of(job: &Job) -> Option<&str> {
    job.label(QUEUE_LABEL)
}

pub(crate) fn condition(job: &Job) -> Option<&JobCondition> {
    condition_of_type(job, ADMITTED)
}

fn condition_of_type<'a>(job: &'a Job, kind: &str) -> Option<&'a JobCondition> {
    job.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

/// Whether it is one of the conditions that the queue controller writes.
pub(crate) fn is_of_queue(condition: &JobCondition) -> bool {
    [ADMITTED, GRANT].contains(&condition.type_.as_str())
}

/// When the Job was last admitted, or last began to wait.
pub(crate) fn changed_at(job: &Job) -> Option<Timestamp> {
    Some(condition(job)?.last_transition_time.as_ref()?.0)
}

/// What a queue has granted. The Admitted condition tells it to people, and a [`GRANT`] condition records it.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Grant<'a> {
    pub(crate) queue: &'a str,
    pub(crate) pods: i32,
    /// The nodes on which room was reserved for another Job, separated by spaces.
    pub(crate) avoided_nodes: &'a str,
}

const AVOIDING: &str = ", avoiding the nodes ";

impl<'a> Grant<'a> {
    pub(crate) fn of(job: &'a Job) -> Option<Self> {
        let admitted = condition(job).filter(|admitted| admitted.status == "True")?;

        // After a rollback, 0.4.0 replaces the Admitted condition and leaves the record, which is then stale.
        match condition_of_type(job, GRANT) {
            Some(record) if record.last_probe_time == admitted.last_probe_time => {
                serde_json::from_str(record.message.as_deref()?).ok()
            }
            _ => Self::stored_without_record(admitted.message.as_deref()?),
        }
    }

    /// Reads a grant of 0.4.0 or earlier, which stored only the message of the Admitted condition.
    fn stored_without_record(message: &'a str) -> Option<Self> {
        let (message, avoided_nodes) = message.split_once(AVOIDING).unwrap_or((message, ""));
        let (queue, pods) =
            message.strip_prefix("Admitted by queue ")?.split_once(" with parallelism ")?;
        Some(Self { queue, pods: pods.parse().ok()?, avoided_nodes })
    }

    /// Returns the record that belongs to a new Admitted condition. It has the same times.
    pub(crate) fn record(&self, admitted: &JobCondition) -> JobCondition {
        let message = Some(json!(self).to_string());
        JobCondition { type_: GRANT.to_owned(), message, ..admitted.clone() }
    }

    /// Returns the message of the Admitted condition. 0.4.0 reads the grant from it after a rollback.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::Value;

    const GRANTED: Grant = Grant { queue: "q", pods: 2, avoided_nodes: "a b" };

    fn admitted(message: &str, time: &str) -> JobCondition {
        let condition =
            json!({"type": ADMITTED, "status": "True", "message": message, "lastProbeTime": time});
        serde_json::from_value(condition).unwrap()
    }

    fn job(conditions: Value) -> Job {
        Job::from_value(json!({"status": {"conditions": conditions}})).unwrap()
    }

    #[test]
    fn a_grant_does_not_depend_on_the_wording_of_its_message() {
        let admitted = admitted("Any words", "2026-01-01T00:00:00Z");
        let job = job(json!([admitted, GRANTED.record(&admitted)]));
        assert_eq!(Grant::of(&job), Some(GRANTED));
    }

    #[test]
    fn a_grant_of_the_previous_release_holds_even_beside_a_stale_record() {
        let message = "Admitted by queue q with parallelism 2, avoiding the nodes a b";
        assert_eq!(GRANTED.message(), message);

        let stored = admitted(message, "2026-01-02T00:00:00Z");
        assert_eq!(Grant::of(&job(json!([stored]))), Some(GRANTED));

        let stale = Grant { pods: 9, ..GRANTED }.record(&admitted("", "2026-01-01T00:00:00Z"));
        assert_eq!(Grant::of(&job(json!([stored, stale]))), Some(GRANTED));
        assert_eq!(Grant::of(&job(json!([stale]))), None);
    }
}
