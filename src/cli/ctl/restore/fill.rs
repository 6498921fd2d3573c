//! Creates the PVCs and has the leader fill them with data.
//!
//! From its creation, a PVC has an annotation that names the copy to restore. So pods are kept from its
//! volume no matter who provisions the volume, and no matter where this command is interrupted.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::claims::{PlannedPvc, Source};
use super::request::Request;
use super::{fields, objects, write};
use crate::cli::ctl::output;
use crate::cli::ctl::volumes::objects::manifest;
use crate::cli::ctl::volumes::operations::{Operations, outcome};
use crate::client::{Client, DeleteOptions, Target};
use crate::model::new_volume;
use crate::model::storage::PvcOrVolume;
use crate::model::volume_operations::{
    OperationKind, OperationSpec, Phase, RESTORE_FROM, RESTORE_NAMESPACE, VolumeBackup,
    VolumeOperation,
};
use crate::object::{Value, meta};
use crate::reconcile::change::reference_to;
use crate::reconcile::{Object, get};

const BIND_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn restore_claims(
    operations: &Operations<'_>,
    request: &Request,
    claims: &[PlannedPvc],
) -> Result<()> {
    // This comes first, because a pod that also needs a missing PVC cannot start meanwhile.
    let mut replacements = Vec::new();
    let mut covered = HashSet::new();
    for claim in claims {
        if let Source::Replace { copy, as_set } = &claim.source
            && !covered.contains(&copy.spec.claim)
        {
            covered.extend(copy.spec.companions.iter().filter(|_| *as_set));
            let spec = OperationSpec { all_claims: *as_set, ..restore_of(copy) };
            replacements.push(operations.create(request.target(), &spec, &write::options()).await?);
        }
    }
    wait(operations, replacements).await?;

    let mut fills = Vec::new();
    for claim in claims {
        let started = create(operations.client, request, claim).await;
        fills.extend(started.with_context(|| format!("cannot create PVC {}", claim.saved.name()))?);
    }
    wait(operations, fills).await
}

async fn wait(operations: &Operations<'_>, mut started: Vec<VolumeOperation>) -> Result<()> {
    operations.wait(&mut started).await?;
    started.iter().try_for_each(|operation| output::print(&outcome(operation)?))
}

fn restore_of(copy: &VolumeBackup) -> OperationSpec {
    OperationSpec {
        kind: OperationKind::Restore,
        claim: copy.spec.claim.clone(),
        backup: Some(copy.spec.id.clone()),
        ..OperationSpec::default()
    }
}

/// Creates a missing PVC, and returns the operation that fills it, if it needs one.
async fn create(
    client: &dyn Client,
    request: &Request,
    claim: &PlannedPvc,
) -> Result<Option<VolumeOperation>> {
    let target =
        Target::object(&PersistentVolumeClaim::gvr(), request.target(), claim.saved.name());
    let mut object = objects::manifest(request, &claim.saved.to_value());

    match &claim.source {
        Source::Present | Source::Replace { .. } => Ok(None),
        Source::Empty => {
            // A selector could find the original's volume.
            fields::remove_from_spec(&mut object, &["dataSource", "dataSourceRef", "selector"]);
            ensure_exists(client, &target, object).await.map(|_| None)
        }
        Source::Volume(volume) => {
            meta::set(&mut object, &["spec", "volumeName"], volume.name());
            meta::set(&mut object, &["spec", "storageClassName"], volume.class());
            let created = ensure_exists(client, &target, object).await?;
            let created = PersistentVolumeClaim::from_value(created)?;

            if volume.phase() != "Available" {
                let patch = json!({
                    "metadata": {"resourceVersion": volume.metadata.resource_version},
                    "spec": {"claimRef": reference_to(&created)},
                });
                write::merge(client, &volume.target(), patch).await?;
            }
            wait_until_bound(client, &target).await.map(|()| None)
        }
        Source::Fill { copy, class, node } => {
            meta::set(
                &mut object,
                &["metadata", "annotations", RESTORE_FROM],
                copy.spec.id.clone(),
            );
            let created = ensure_exists(client, &target, object).await?;
            let created = PersistentVolumeClaim::from_value(created)?;
            ensure!(created.annotation(RESTORE_FROM).is_some(), "something else has created it");

            // The provisioner would not take the namespace of the copy from a PVC.
            let mut volume = new_volume::manifest(&created, class, node);
            if request.is_copy() {
                let path = ["metadata", "annotations", RESTORE_NAMESPACE];
                meta::set(&mut volume, &path, request.name.as_str());
            }
            let name = new_volume::name(&created);
            ensure_exists(client, &Target::object(&PersistentVolume::gvr(), "", &name), volume)
                .await?;

            wait_until_bound(client, &target).await?;
            write::merge(client, &target, new_volume::claim_patch(node.name())).await?;
            first_restore(client, &created, copy).await.map(Some)
        }
    }
}

async fn ensure_exists(client: &dyn Client, target: &Target, object: Value) -> Result<Value> {
    let collection = Target { name: String::new(), ..target.clone() };
    match client.create(&collection, object, &write::options()).await {
        Err(status) if status.is_already_exists() => Ok(client.get(target).await?),
        created => Ok(created?),
    }
}

async fn wait_until_bound(client: &dyn Client, claim: &Target) -> Result<()> {
    let start = Instant::now();
    while client.get(claim).await?["status"]["phase"] != "Bound" {
        let namespace = claim.namespace.as_deref().unwrap_or_default();
        ensure!(start.elapsed() < BIND_TIMEOUT, "it is not bound; see `ctl events -n {namespace}`");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the operation that fills a new volume. The leader starts its own operation under the same name, so
/// there is only one to follow.
async fn first_restore(
    client: &dyn Client,
    claim: &PersistentVolumeClaim,
    copy: &VolumeBackup,
) -> Result<VolumeOperation> {
    let name = format!("restore-{}", claim.uid());
    let earlier: Option<VolumeOperation> = get(client, claim.namespace(), &name).await?;
    if let Some(failed) = earlier.filter(|operation| operation.status.phase == Phase::Failed) {
        client.delete(&failed.target(), &DeleteOptions::default()).await?;
    }

    let spec = OperationSpec { only_if_missing: true, ..restore_of(copy) };
    let mut operation = VolumeOperation { spec, ..VolumeOperation::default() };
    operation.metadata.name = Some(name);
    operation.metadata.namespace = claim.metadata.namespace.clone();
    operation.metadata.owner_references = Some(vec![claim.owner_reference()]);

    let stored = ensure_exists(client, &operation.target(), manifest(&operation)).await?;
    Ok(VolumeOperation::from_value(stored)?)
}
