//! What differs for a Job that names a Queue: it is suspended until it is admitted, and its pods are a
//! gang for the scheduler.

use k8s_openapi::api::batch::v1::Job;

use super::plan::{BURST_PODS, Plan};
use crate::controllers::common::admission;
use crate::object::queue::{GANG, GANG_SIZE};
use crate::reconcile::Object;

/// Returns the queue in which the Job waits, if it does.
pub(super) fn waits_in(job: &Job) -> Option<&str> {
    admission::queue_of(job).filter(|_| !admission::is_admitted(job))
}

/// Annotates the planned pods, so that the scheduler binds all of them or none.
pub(super) fn mark_gang(job: &Job, plan: &mut Plan) {
    if plan.create.is_empty() || admission::queue_of(job).is_none() {
        return;
    }
    let size = match plan.create.len() {
        BURST_PODS => admission::wanted_pods(job, admission::succeeded(job)),
        _ => plan.status.active.unwrap_or(0),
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
