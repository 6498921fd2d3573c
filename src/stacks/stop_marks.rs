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
use crate::object::lifecycle::{RESTART_REQUEST, RestartRequest, STOPPED, stopped_value};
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
    let mut patches = Vec::new();
    for workload in live.workloads() {
        let mark = stop_mark(workload);
        let mut outdated = match mark {
            Some(_) => live.pods_of_workload(workload),
            // A deployment that updates a stopped service must not start the version that it replaces.
            None => live.new_pods(workload),
        };

        outdated.retain(|pod| pod.annotation(STOPPED) != mark);
        for pod in outdated.into_iter().filter(|pod| mark.is_none() || !has_ended(pod)) {
            patches.push(annotate(scope, pod, json!({STOPPED: mark})));
        }
    }
    all_together(patches).await
}

/// Stops the ready pods of a workload that is about to be deleted. A node lets a deleted pod serve for another
/// second while its successor takes over, but these have none.
pub(super) async fn stop_for_good(scope: &Scope, live: &Live, workload: &Value) -> Result<()> {
    for pod in live.pods_of_workload(workload) {
        if pods::is_ready(pod) && !pods::should_be_stopped(pod) {
            annotate(scope, pod, json!({STOPPED: stopped_value(None)})).await?;
        }
    }
    Ok(())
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
