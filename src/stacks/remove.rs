//! Removes a deleted Stack's objects, with the rights of the user who has deleted it.
//!
//! The PVCs stay, and so do its variables, its builds and the certificates of its sites.

use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use serde_json::json;

use super::error::{Error, Result};
use super::live::Live;
use super::objects::{DATA, NETWORK, ROUTES, WORKLOADS};
use super::plan::routes::specificity;
use super::plan::stopping;
use super::scope::{Author, Scope, if_found};
use super::together::all_together;
use super::{
    collect, conditions, execute, history, left_images, left_variables, staging, stop_marks,
};
use crate::client::{PatchKind, WriteOptions};
use crate::model::stack::kind::{Outcome, Stack, StackStatus};
use crate::model::stack::one_off::ONE_OFF;
use crate::object::stack::FINALIZER;
use crate::object::{Value, meta};
use crate::reconcile::Object;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REASON: &str = "the stack is being removed";

/// Takes the next steps, and returns when to look again. `status` is not stored if the Stack is gone.
pub(super) async fn run(
    scope: &Scope,
    stack: &Stack,
    live: &mut Live,
    status: &mut StackStatus,
) -> Result<Option<Duration>> {
    let mut finalizers = stack.metadata.finalizers.clone().unwrap_or_default();
    if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        return Ok(None);
    }

    // A namespace that is being deleted takes everything with it, and the user's role is among the first.
    let namespace = scope.get::<Namespace>("", &scope.namespace).await?;
    if history::has_valid_name(stack) && !namespace.is_some_and(|namespace| namespace.is_deleting())
    {
        live.refresh(scope, &[&ROUTES]).await?;
        let failure = match delete_objects(scope, stack, live).await {
            Ok(true) => {
                left_images::leave(scope, live, &stack.status).await?;
                staging::delete_policy(scope, REASON).await?;
                left_variables::leave(scope, live, &stack.status).await?;
                return release(scope, stack, &mut finalizers).await;
            }
            Ok(false) => None,
            Err(Error::Refused(reason)) => Some(reason),
            Err(passing) => return Err(passing),
        };

        status.observed_generation = stack.generation();
        status
            .halt(Outcome::Overtaken, &format!("{} has removed the stack", status.submitted.user));
        conditions::summarize_removal(status, failure.as_deref(), scope.context.clock.now());
        return Ok(failure.is_none().then_some(POLL_INTERVAL));
    }
    release(scope, stack, &mut finalizers).await
}

/// Returns whether all objects are gone.
async fn delete_objects(scope: &Scope, stack: &Stack, live: &Live) -> Result<bool> {
    if stack.status.submitted.generation != stack.generation() {
        return Err(Error::Refused(
            "the cluster does not know who has deleted the stack".to_owned(),
        ));
    }
    let author = scope.author(&stack.status.submitted).await?;

    // A protected path that went first would be served by the open route of its host name.
    let mut routes = Vec::from_iter(live.of_kinds(&ROUTES));
    routes.sort_by_cached_key(|route| specificity(route));
    for route in routes {
        execute::delete(&author, route, REASON).await?;
    }

    // The garbage collector would take the Jobs of `stack run` only once the Stack is gone.
    for job in scope.select(&WORKLOADS, ONE_OFF).await? {
        let is_own = meta::owners(&job).iter().any(|owner| owner["uid"] == stack.uid());
        if is_own && !meta::is_deleting(&job) {
            execute::delete(&author, &job, REASON).await?;
        }
    }

    // The names, policies and secrets stay for the services that are still saving their work.
    let now = scope.context.clock.now();
    let stopping = stopping::next(&Vec::from_iter(live.workloads()), live, now);
    let due = stopping.due.iter();
    all_together(due.map(|workload| delete_workload(&author, live, workload))).await?;
    if !stopping.is_done || live.one_offs.iter().any(|pod| stopping::is_stopping(pod, now)) {
        return Ok(false);
    }

    let mut rest = scope.list(&[NETWORK, DATA].concat()).await?;
    rest.retain(|object| meta::owners(object).is_empty());
    all_together(rest.iter().map(|object| execute::delete(&author, object, REASON))).await?;
    Ok(true)
}

async fn delete_workload(author: &Author, live: &Live, workload: &Value) -> Result<()> {
    for pod in live.draining_pods(workload) {
        stop_marks::skip_drain(&author.scope, pod).await?;
    }
    execute::delete(author, workload, REASON).await
}

async fn release(
    scope: &Scope,
    stack: &Stack,
    finalizers: &mut Vec<String>,
) -> Result<Option<Duration>> {
    // The history ends with the Stack. If PVCs stay, the variables belong to them by now, and are not among
    // these parts.
    collect::delete_parts(scope, &[], i64::MAX).await?;

    finalizers.retain(|finalizer| finalizer != FINALIZER);
    let version = &stack.metadata.resource_version;
    let patch = json!({"metadata": {"resourceVersion": version, "finalizers": finalizers}});
    if_found(
        scope
            .client()
            .patch(&stack.target(), PatchKind::Merge, patch, &WriteOptions::default())
            .await,
    )?;
    Ok(None)
}
