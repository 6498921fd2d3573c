//! `stack rm`: deletes the Stack object, and waits until the cluster has removed the stack.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use super::hooks::StopHooks;
use super::objects::{Stack, WORKLOADS};
use super::{kind, sites};
use crate::cli::ctl::output;
use crate::client::{Client, DeleteOptions, Target};
use crate::model::stack::kind::Stack as StackObject;
use crate::object::{Value, meta};
use crate::reconcile::Object;

const OTHERS: [&str; 5] = [
    "services",
    "networkpolicies.networking.k8s.io",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
];

/// What becomes of the stack's PVCs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Volumes {
    Keep,
    /// No pod has a `pre_stop` hook, or the user does not want to wait for the pods.
    Delete,
    /// As in Compose, the data stays if a hook fails, because that may have been its last dump.
    DeleteIfHooksSucceed,
}

fn describe(objects: &[Value], fate: &str) -> String {
    objects
        .iter()
        .map(|object| format!("{}/{} {fate}\n", kind(object).to_lowercase(), meta::name(object)))
        .collect()
}

pub(crate) async fn run(stack: &Stack<'_>, with_volumes: bool, wait: Duration) -> Result<()> {
    let Stack { session, name, namespace } = stack;
    let resources = [&WORKLOADS[..], &OTHERS].concat();
    let (mut all, listed, mut object, pods) =
        tokio::try_join!(stack.routes(), stack.list(&resources), stack.find(), stack.pods())?;
    all.extend(listed);
    // Controllers copy labels to the objects that they create.
    all.retain(|object| meta::owners(object).is_empty());
    let (claims, others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|object| kind(object) == "PersistentVolumeClaim");

    if object.is_none() && !others.is_empty() {
        object = Some(stack.find_or_create().await?);
    }
    ensure!(
        object.is_some() || !claims.is_empty(),
        "there is no stack {name:?} in the namespace {namespace}"
    );

    let hooks = StopHooks::watch(stack, &pods).await;
    let volumes = if !with_volumes {
        Volumes::Keep
    } else if hooks.exist() && !wait.is_zero() {
        Volumes::DeleteIfHooksSucceed
    } else {
        Volumes::Delete
    };

    if let Some(object) = &object {
        session.http.delete(&object.target(), &only(object.uid())).await?;
    }
    if volumes == Volumes::Delete {
        delete_claims(stack, &claims).await?;
    }

    if !wait.is_zero() {
        let removed = tokio::time::timeout(wait, wait_until_gone(stack, object.as_ref())).await;
        removed.map_err(|_elapsed| {
            anyhow!("pods are still terminating; see `ctl stack ps {name}`")
        })??;
    }
    output::print(&describe(&others, if wait.is_zero() { "is being deleted" } else { "deleted" }))?;

    let hook_result = hooks.check(stack).await;
    let mut keeps_data = !claims.is_empty();
    let fate = match volumes {
        Volumes::Keep => "kept; --volumes deletes it",
        Volumes::DeleteIfHooksSucceed if hook_result.is_err() => {
            "kept, because a hook has not succeeded; run the command again to delete it"
        }
        Volumes::DeleteIfHooksSucceed | Volumes::Delete => {
            if volumes == Volumes::DeleteIfHooksSucceed {
                delete_claims(stack, &claims).await?;
            }
            keeps_data = false;
            "deleted"
        }
    };
    output::print(&describe(&claims, fate))?;
    output::print(&sites::describe_removed(&others, keeps_data))?;
    hook_result
}

fn only(uid: &str) -> DeleteOptions {
    DeleteOptions { uid: Some(uid.to_owned()), ..DeleteOptions::default() }
}

/// Deletes the PVCs that had the stack's label when the user asked, and none that has taken such a name
/// since. A PVC stays until its pods are gone.
async fn delete_claims(stack: &Stack<'_>, claims: &[Value]) -> Result<()> {
    for claim in claims {
        let target =
            Target::object(&PersistentVolumeClaim::gvr(), stack.namespace, meta::name(claim));
        stack.session.http.delete(&target, &only(meta::uid(claim))).await?;
    }
    Ok(())
}

async fn wait_until_gone(stack: &Stack<'_>, object: Option<&StackObject>) -> Result<()> {
    if let Some(object) = object {
        stack.wait_until_removed(object).await?;
    }

    let mut changes = stack.changes_of_pods(&stack.selector()).await;
    while !stack.list(&["pods"]).await?.is_empty() {
        changes.next().await;
    }
    Ok(())
}
