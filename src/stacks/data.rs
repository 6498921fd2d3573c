//! Applies what a stack asks for to the PVCs that its nodes create after a deployment.

use serde_json::json;

use super::error::Result;
use super::live::Live;
use super::objects::{Kind, PVC, annotation, kind, stops_first};
use super::prepare::updates::{has_exclusive_volumes, stop_first};
use super::scope::{Scope, if_found};
use crate::client::{DeleteOptions, ListOptions, PatchKind, Target, WriteOptions};
use crate::model::stack::claims::{self, BACKUP_CHOICE};
use crate::model::stack::kind::StackStatus;
use crate::model::volume_operations::{VolumeOperation, WAIT};
use crate::object::annotations::STACK_LABEL;
use crate::object::{Value, meta};
use crate::reconcile::Object;

pub(super) async fn reconcile(scope: &Scope, live: &Live, status: &StackStatus) -> Result<()> {
    for claim in &live.claims {
        let name = meta::name(claim);
        let wanted = status.backup_choices.get(claims::first_name(name)).map(bool::to_string);
        if annotation(claim, BACKUP_CHOICE) != wanted.as_deref().unwrap_or("") {
            let target = Target::object(&PVC.gvr(), &scope.namespace, name);
            merge(scope, &target, json!({"metadata": {"annotations": {BACKUP_CHOICE: wanted}}}))
                .await?;
        }
    }

    // A deployment decides this for itself, but `rollout restart` takes the workload as it is.
    for workload in live.workloads().filter(|_workload| !status.is_deploying()) {
        if has_exclusive_volumes(workload, live.pods_of(workload)) && !stops_first(workload) {
            make_stop_first(scope, workload).await?;
        }
    }
    Ok(())
}

async fn make_stop_first(scope: &Scope, workload: &Value) -> Result<()> {
    let Some(own_kind) = Kind::of(workload) else { return Ok(()) };
    let mut changed = workload.clone();
    stop_first(&mut changed, Some(workload));

    let field = if kind(workload) == "DaemonSet" { "updateStrategy" } else { "strategy" };
    let strategy = &changed["spec"][field];
    let patch = json!({
        "metadata": {"resourceVersion": meta::resource_version(workload)},
        "spec": {field: {"type": strategy["type"], "rollingUpdate": strategy["rollingUpdate"]}},
    });
    let target = Target::object(&own_kind.gvr(), &scope.namespace, meta::name(workload));
    merge(scope, &target, patch).await?;

    // The stack must stay the only owner of these fields, or its next deployment could not remove them.
    merge(
        scope,
        &target,
        json!({"metadata": {"managedFields": workload["metadata"]["managedFields"]}}),
    )
    .await
}

pub(super) async fn merge(scope: &Scope, target: &Target, patch: Value) -> Result<()> {
    if_found(
        scope.client().patch(target, PatchKind::Merge, patch, &WriteOptions::default()).await,
    )?;
    Ok(())
}

/// Cancels the operations of a restore that have not been told to put their data in place.
pub(super) async fn cancel_restore(scope: &Scope) -> Result<()> {
    let options = ListOptions {
        label_selector: format!("{STACK_LABEL}={}", scope.name),
        ..Default::default()
    };
    for operation in scope.list_of::<VolumeOperation>(&scope.namespace, &options).await? {
        if operation.annotation(WAIT).is_some() {
            if_found(scope.client().delete(&operation.target(), &DeleteOptions::default()).await)?;
        }
    }
    Ok(())
}
