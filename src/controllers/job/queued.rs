//! What differs for a Job that names a Queue: it is suspended until it is admitted, and its pods are a
//! gang for the scheduler.

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};
use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm, Pod};

use super::plan::Plan;
use crate::controllers::common::admission::{self, Grant};
use crate::object::queue::{GANG, GANG_SIZE};
use crate::reconcile::Object;

/// The reason of the Suspended condition of a Job that waits in a queue.
pub(super) const QUEUED: &str = "JobQueued";

/// Returns the queue in which the Job waits, if it does.
pub(super) fn waits_in(job: &Job) -> Option<&str> {
    admission::queue_of(job).filter(|_| !admission::is_admitted(job))
}

/// Removes the Admitted condition of a Job that has left its queue, so that it neither gives a reason to
/// wait nor admits the Job if the label returns.
pub(super) fn forget_admission(job: &Job, status: &mut JobStatus) {
    let Some(conditions) = &mut status.conditions else { return };
    let says_queued = |it: &JobCondition| it.reason.as_deref() == Some(QUEUED);
    if admission::queue_of(job).is_none()
        && (Grant::of(job).is_some() || conditions.iter().any(says_queued))
    {
        conditions.retain(|condition| !admission::is_of_queue(condition));
        status.conditions.take_if(|conditions| conditions.is_empty());
    }
}

/// Tells the scheduler to bind all planned pods or none, and not to use room that is reserved.
pub(super) fn constrain_pods(job: &Job, plan: &mut Plan) {
    if plan.create.is_empty() || admission::queue_of(job).is_none() {
        return;
    }

    let avoided = admission::avoided_nodes(job);
    if !avoided.is_empty() {
        plan.create.iter_mut().for_each(|pod| avoid_nodes(pod, &avoided));
    }

    let size = match plan.has_more_to_create {
        true => admission::wanted_pods(job, admission::succeeded(job)),
        false => plan.status.active.unwrap_or(0),
    };
    if size < 2 {
        return;
    }

    let admitted_at = admission::changed_at(job).map_or(0, |at| at.as_second());
    for pod in &mut plan.create {
        let annotations = pod.metadata.annotations.get_or_insert_default();
        annotations.insert(GANG.to_owned(), format!("{}-{admitted_at}", job.uid()));
        annotations.insert(GANG_SIZE.to_owned(), size.to_string());
    }
}

fn avoid_nodes(pod: &mut Pod, nodes: &[&str]) {
    let affinity = pod.spec.get_or_insert_default().affinity.get_or_insert_default();
    let affinity = affinity.node_affinity.get_or_insert_default();
    let required =
        affinity.required_during_scheduling_ignored_during_execution.get_or_insert_default();
    if required.node_selector_terms.is_empty() {
        required.node_selector_terms.push(NodeSelectorTerm::default());
    }

    // A field requirement takes only one value.
    let other_than = |node: &&str| NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "NotIn".to_owned(),
        values: Some(vec![(*node).to_owned()]),
    };
    for term in &mut required.node_selector_terms {
        term.match_fields.get_or_insert_default().extend(nodes.iter().map(other_than));
    }
}
