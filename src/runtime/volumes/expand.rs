//! Node-side volume expansion, with progress reported in the claim's status.

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1 as core;
use serde_json::{Value, json};

use super::local_path::Volume;
use super::manager::write_options;
use super::record::{Record, Source};
use super::resolve::{fetch, storage};
use crate::client::PatchKind;
use crate::object::time;
use crate::reconcile::{EventType, Object};
use crate::runtime::csi::grpc::RpcError;
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Host, csi};

type Claim = core::PersistentVolumeClaim;

const PENDING: &str = "FileSystemResizePending";
const ERROR: &str = "NodeResizeError";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expand-not-required";

fn resize_status(claim: &Claim) -> Option<&str> {
    Some(claim.status.as_ref()?.allocated_resource_statuses.as_ref()?.get("storage")?.as_str())
}

fn conditions(claim: &Claim) -> &[core::PersistentVolumeClaimCondition] {
    claim.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

fn capacity(claim: &Claim) -> i64 {
    storage(claim.status.as_ref().and_then(|status| status.capacity.as_ref()))
}

/// Whether the PVC is waiting for node expansion. Older resizers signal this only with a condition, not
/// in `allocatedResourceStatuses`.
fn is_pending(claim: &Claim) -> bool {
    match resize_status(claim) {
        Some(step) => ["NodeResizePending", IN_PROGRESS].contains(&step),
        None => conditions(claim).iter().any(|one| one.type_ == PENDING),
    }
}

/// Expands a mounted volume if its claim is waiting for node expansion.
pub(super) async fn sync(
    host: &Host,
    model: &PodModel,
    mut record: Record,
    cached: &Claim,
) -> Result<()> {
    if !is_pending(cached) && capacity(cached) <= record.capacity {
        return Ok(());
    }
    let _lock = host.volumes().lock(&record.id()).await;
    let claim: Claim = fetch(host, cached.namespace(), cached.name()).await?;
    if is_pending(&claim) {
        record.capacity = finish(host, model, &record, claim).await?;
    } else if capacity(&claim) > record.capacity {
        record.capacity = capacity(&claim);
        // Another node has already updated the PVC's capacity, but a ReadWriteMany volume must be
        // expanded on every node.
        if record.has_mode("ReadWriteMany") && claim.annotation(NOT_REQUIRED).is_none() {
            grow(host, &record, record.capacity).await?;
        }
    }
    host.volumes().records.put(&host.config, &record).await
}

async fn grow(host: &Host, record: &Record, bytes: i64) -> Result<()> {
    match &record.source {
        Source::Csi(source) => csi::Volume::new(host, record, source).await?.expand(bytes).await,
        Source::LocalPath { handle, enforce_size: true } => {
            Volume::new(host, handle).grow(bytes).await
        }
        Source::Local(_) if !record.block => {
            anyhow::bail!("local volumes are not expanded: grow the file system on the node")
        }
        _ => Ok(()),
    }
}

/// Expands the volume to its PersistentVolume's size, marks the resize as finished in the PVC's status,
/// and returns that size.
async fn finish(host: &Host, model: &PodModel, record: &Record, mut claim: Claim) -> Result<i64> {
    let volume: core::PersistentVolume = fetch(host, "", &record.name).await?;
    let size = volume.spec.and_then(|spec| spec.capacity).context("the PV has no capacity")?;
    let bytes = storage(Some(&size));
    if resize_status(&claim).is_some_and(|step| step != IN_PROGRESS) {
        let status = json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}});
        claim = patch(host, &claim, status).await?;
    }
    if let Err(error) = grow(host, record, bytes).await {
        report_failure(host, &claim, &error).await?;
        return Err(error);
    }
    let done = [PENDING, ERROR, "Resizing", "ControllerResizeError"];
    let left = conditions(&claim).iter().filter(|one| !done.contains(&one.type_.as_str()));
    let status = json!({"capacity": size, "conditions": left.collect::<Vec<_>>(),
        "allocatedResourceStatuses": {"storage": null}});
    patch(host, &claim, status).await?;
    let (name, node) = (&record.name, &host.config.name);
    let message = format!("MountVolume.NodeExpandVolume succeeded for volume {name:?} {node}");
    host.pod_event(model, EventType::Normal, "FileSystemResizeSuccessful", message);
    Ok(bytes)
}

async fn report_failure(host: &Host, claim: &Claim, error: &anyhow::Error) -> Result<()> {
    let infeasible = error.downcast_ref::<RpcError>().is_some_and(RpcError::is_infeasible);
    // Write the error condition only once: each PVC update wakes the pod's volume task, which would
    // bypass its backoff.
    if !infeasible && conditions(claim).iter().any(|one| one.type_ == ERROR) {
        return Ok(());
    }
    let others = conditions(claim).iter().filter(|one| one.type_ != ERROR).map(|one| json!(one));
    let own = json!({"type": ERROR, "status": "True",
        "lastTransitionTime": time::seconds(host.clock.now()),
        "message": format!("failed to expand pvc with {error:#}")});
    let mut status = json!({"conditions": others.chain([own]).collect::<Vec<_>>()});
    if infeasible {
        status["allocatedResourceStatuses"] = json!({"storage": "NodeResizeInfeasible"});
    }
    patch(host, claim, status).await.map(drop)
}

async fn patch(host: &Host, claim: &Claim, status: Value) -> Result<Claim> {
    let version = &claim.metadata.resource_version;
    let body = json!({"metadata": {"resourceVersion": version}, "status": status});
    let target = claim.target().sub("status");
    let written = host.client.patch(&target, PatchKind::Merge, body, &write_options()).await;
    Ok(Claim::from_value(written.context("cannot update the claim's status")?)?)
}
