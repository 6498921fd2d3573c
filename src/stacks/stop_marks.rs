//! Passes the mark of a stopped workload on to its pods, and asks nodes to restart containers in place.
//!
//! A user's right to stop a service is the right to patch its workload. The controller then marks the pods as
//! itself, because a role for deployments need not be allowed to patch pods.

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::error::Result;
use super::live::Live;
use super::scope::{Scope, if_found};
use super::together::all_together;
use crate::client::{PatchKind, WriteOptions};
use crate::model::predicates::is_terminal;
use crate::model::stack::operation::stop_mark;
use crate::model::stack::pods;
use crate::object::Value;
use crate::object::lifecycle::{NO_DRAIN, RESTART_REQUEST, RestartRequest, STOPPED};
use crate::object::stack::Submission;
use crate::reconcile::Object;

/// Whether a pod's container has ended, and its restart policy leaves it so.
pub(super) fn has_ended(pod: &Pod) -> bool {
    is_terminal(pod) || (pods::exit_code_if_final(pod).is_some() && !pods::is_resuming(pod))
}

/// Whether a pod's container waits for its next attempt, or a hook of its start has failed.
pub(super) fn is_stuck(pod: &Pod) -> bool {
    pods::is_backing_off(pod) || pods::failed_hook(pod).is_some()
}

/// Returns the request that restarts a container once for a submission.
pub(super) fn restart_request(submission: &Submission, timeout: Option<u32>) -> String {
    let token = &format!("{}@{}", submission.generation, submission.time);
    RestartRequest { token, timeout }.to_string()
}

/// Makes the pods follow their workloads. A pod may have been created just before its workload changed.
pub(super) async fn reconcile(scope: &Scope, live: &Live) -> Result<()> {
    let workloads = live.workloads();
    all_together(workloads.map(|own| pass_on(scope, live, own, stop_mark(own)))).await
}

/// Gives the pods of a workload the `mark` that it has.
pub(super) async fn pass_on(
    scope: &Scope,
    live: &Live,
    workload: &Value,
    mark: Option<&str>,
) -> Result<()> {
    let mut outdated = match mark {
        Some(_) => live.pods_of_workload(workload),
        // A deployment that updates a stopped service must not start the version that it replaces.
        None => live.new_pods(workload),
    };

    outdated.retain(|pod| pod.annotation(STOPPED) != mark && (mark.is_none() || !has_ended(pod)));
    all_together(outdated.into_iter().map(|pod| annotate(scope, pod, json!({STOPPED: mark})))).await
}

/// Has a pod that is about to be deleted without a successor get its stop signal at once.
pub(super) async fn skip_drain(scope: &Scope, pod: &Pod) -> Result<()> {
    annotate(scope, pod, json!({NO_DRAIN: "true"})).await
}

/// Undoes [`skip_drain`] for a pod that stays after all.
pub(super) async fn allow_drain(scope: &Scope, pod: &Pod) -> Result<()> {
    annotate(scope, pod, json!({NO_DRAIN: null})).await
}

/// Lets a pod run. With a `request`, its container starts again even if it runs or has ended.
pub(super) async fn resume(scope: &Scope, pod: &Pod, request: Option<&str>) -> Result<()> {
    let mut annotations = json!({STOPPED: null});
    if let Some(request) = request {
        annotations[RESTART_REQUEST] = request.into();
    }
    annotate(scope, pod, annotations).await
}

async fn annotate(scope: &Scope, pod: &Pod, annotations: Value) -> Result<()> {
    let patch = json!({"metadata": {"uid": pod.uid(), "annotations": annotations}});
    let options = WriteOptions::default();
    if_found(scope.client().patch(&pod.target(), PatchKind::Merge, patch, &options).await)?;
    Ok(())
}
