//! Keeps a staging copy a copy, and closes its outgoing connections. [`super::prepare`] makes the copy.
//!
//! One NetworkPolicy selects all pods of the stack, also those of tasks and of one-off commands. It belongs
//! to no revision. Each pass restores it before it takes a step, and a node starts no pod before it has the
//! policies of the pod's namespace.

use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::json;

use super::data::{self, merge};
use super::error::Result;
use super::live::Live;
use super::objects::{POD, POLICY, PVC, annotation};
use super::scope::Scope;
use crate::client::{Target, WriteOptions};
use crate::compose::isolation::closing_policy;
use crate::model::stack::kind::{Stack, StackStatus};
use crate::model::stack::pods;
use crate::model::stack::staging::{COPY_OF_STACK, CopyStatus, Original, Switch};
use crate::model::volume_operations::OperationKind;
use crate::object::stack::FIELD_MANAGER;
use crate::object::{Value, meta};
use crate::reconcile::{Object, ObjectKey};

/// Follows the stack's name in the name of the policy. No service's policy has a dot in its name.
const POLICY_SUFFIX: &str = ".closed";
/// The policy's label with the name of its stack. With the usual label, `--prune` would delete the policy.
const CLOSES: &str = "stack.clusterd.io/closes";

/// Returns the stack that a policy closes.
pub(super) fn closed_by(policy: &NetworkPolicy) -> Option<ObjectKey> {
    Some(ObjectKey::new(policy.namespace(), policy.label(CLOSES)?))
}

pub(super) fn policy_name(scope: &Scope) -> String {
    format!("{}{POLICY_SUFFIX}", scope.object_name)
}

/// Makes a stack that has nothing yet a pending copy, if its spec asks for that.
pub(super) fn begin(stack: &Stack, live: &Live, status: &mut StackStatus) {
    let Some(request) = &stack.spec.copy else { return };
    let is_empty = live.claims.is_empty() && live.workloads().next().is_none();
    let may_begin = status.copy.as_ref().map_or(is_empty, |copy| copy.pending);

    if may_begin && status.latest_accepted().is_none() {
        let original = Original {
            namespace: request.namespace.clone(),
            name: request.name.clone(),
            ..Original::default()
        };
        status.copy = Some(CopyStatus { original, pending: true, ..CopyStatus::default() });
    }
}

/// Notes that an accepted revision is that of a copy.
pub(super) fn accept(original: Option<&Original>, status: &mut StackStatus) {
    if let Some(original) = original {
        let copy = status.copy.get_or_insert_default();
        copy.original.clone_from(original);
        copy.pending = false;
    }
}

/// Applies a copy's switches. A failure ends the pass, so that no service starts without the policy.
pub(super) async fn reconcile(
    scope: &Scope,
    stack: &Stack,
    live: &Live,
    status: &mut StackStatus,
) -> Result<()> {
    if status.copy.is_none() {
        status.copy = live.claims.iter().find_map(copy_left_in);
    }
    let Some(copy) = status.copy.as_mut().filter(|copy| !copy.pending) else { return Ok(()) };

    let is_open = Switch::Outgoing.is_asked_for(stack);
    if is_open {
        delete_policy(scope, "a user has turned the outgoing connections on").await?;
    } else if close(scope).await? || copy.outgoing {
        end_connections(scope, live).await?;
    }
    copy.outgoing = is_open;
    copy.schedules = Switch::Schedules.is_asked_for(stack);

    // Release 0.4.0 could not read the finished operation after a rollback of the cluster.
    if stack.spec.copy.is_some() && stack.status.is_deploying() {
        delete_clone_operations(scope, "").await?;
    }

    let mark = json!(copy.original).to_string();
    for claim in live.claims.iter().filter(|claim| annotation(claim, COPY_OF_STACK) != mark) {
        let target = Target::object(&PVC.gvr(), &scope.namespace, meta::name(claim));
        merge(scope, &target, json!({"metadata": {"annotations": {COPY_OF_STACK: mark}}})).await?;
    }
    Ok(())
}

/// Deletes the operations that fill the copy's PVCs, except for `kept`. That cancels one which still runs.
pub(super) async fn delete_clone_operations(scope: &Scope, kept: &str) -> Result<()> {
    for operation in data::operations(scope).await? {
        if operation.spec.kind == OperationKind::Clone && operation.name() != kept {
            data::delete_operation(scope, &operation).await?;
        }
    }
    Ok(())
}

/// Returns the status for a stack that gets a PVC which a removed copy has left.
fn copy_left_in(claim: &Value) -> Option<CopyStatus> {
    let original = serde_json::from_str(annotation(claim, COPY_OF_STACK)).ok()?;
    (!meta::is_deleting(claim)).then(|| CopyStatus { original, ..CopyStatus::default() })
}

/// Applies the policy, and returns whether it was missing or different.
async fn close(scope: &Scope) -> Result<bool> {
    let name = policy_name(scope);
    let mut wanted = closing_policy(&scope.name);
    let present = scope.get::<NetworkPolicy>(&scope.namespace, &name).await?;
    if present.is_some_and(|present| present.spec == wanted.spec) {
        return Ok(false);
    }

    let target = Target::object(&POLICY.gvr(), &scope.namespace, &name);
    wanted.metadata.name = Some(name);
    wanted.metadata.labels = Some([(CLOSES.to_owned(), scope.name.clone())].into());
    let options =
        WriteOptions { field_manager: FIELD_MANAGER.to_owned(), force: true, ..Default::default() };
    scope.client().apply(&target, &json!(wanted), &options).await?;
    Ok(true)
}

/// A policy leaves open connections alone, so the pods that may have some are replaced. Their volumes stay.
async fn end_connections(scope: &Scope, live: &Live) -> Result<()> {
    let all = live.all_pods().chain(live.one_offs.iter().map(AsRef::as_ref));
    // A pending pod may be running a step of `pre_start`.
    for pod in all.filter(|pod| pods::is_running(pod) || pods::phase(pod) == "Pending") {
        scope.delete(POD, &json!(pod), "the outgoing connections of a copy are turned off").await?;
    }
    Ok(())
}

/// Opens the stack's outgoing connections. At a removal, its pods must be gone first.
pub(super) async fn delete_policy(scope: &Scope, reason: &str) -> Result<()> {
    for policy in scope.select(&[POLICY], &format!("{CLOSES}={}", scope.name)).await? {
        scope.delete(POLICY, &policy, reason).await?;
    }
    Ok(())
}
