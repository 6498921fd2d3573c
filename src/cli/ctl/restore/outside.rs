//! Brings back what a namespace has had outside its objects and volumes: pushed images and bound paths.

use anyhow::Result;

use super::request::Request;
use super::write;
use crate::cli::ctl::output;
use crate::cli::ctl::volumes::bound_paths;
use crate::cli::ctl::volumes::operations::Operations;
use crate::client::DeleteOptions;
use crate::model::saved_namespace::SavedNamespace;
use crate::model::volume_copies::origin_of;
use crate::model::volume_operations::{OperationKind, OperationSpec, Phase, VolumeOperation};
use crate::object::annotations::STACK_LABEL;
use crate::object::meta;
use crate::reconcile::{Object, ObjectKey};
use crate::volume_worker::job::Origin;

async fn run(
    operations: &Operations<'_>,
    namespace: &str,
    spec: &OperationSpec,
) -> Result<VolumeOperation> {
    let mut operation = operations.create(namespace, spec, &write::options()).await?;
    operations.wait(std::slice::from_mut(&mut operation)).await?;
    Ok(operation)
}

/// Restores the images and the paths, and returns a line about each that could not be restored.
///
/// Each of those keeps only its own pods from starting, so the rest of the restore goes on.
pub(super) async fn restore(
    operations: &Operations<'_>,
    request: &Request,
    saved: &SavedNamespace,
) -> Result<Vec<String>> {
    let mut failures = Vec::new();
    if !request.is_copy() {
        for origin in saved.volumes.iter().filter_map(origin_of) {
            failures.extend(restore_path(operations, request, saved, &origin).await?);
        }
    }

    failures.extend(restore_images(operations, request).await?);
    Ok(failures)
}

async fn restore_images(operations: &Operations<'_>, request: &Request) -> Result<Option<String>> {
    let spec = OperationSpec { kind: OperationKind::RestoreImages, ..OperationSpec::default() };
    let operation = run(operations, request.target(), &spec).await?;

    // Release 0.4.0 could not read it after a rollback of the cluster.
    operations.client.delete(&operation.target(), &DeleteOptions::default()).await?;
    Ok((operation.status.phase == Phase::Failed).then_some(operation.status.message))
}

/// Restores a path that a stack has bound, if it is missing. Files that exist are left alone.
async fn restore_path(
    operations: &Operations<'_>,
    request: &Request,
    saved: &SavedNamespace,
    origin: &Origin,
) -> Result<Option<String>> {
    let claim = saved.objects.iter().find(|object| {
        object["kind"] == "PersistentVolumeClaim" && meta::name(object) == origin.claim
    });
    let Some((path, claim)) = origin.host_path.as_ref().zip(claim) else { return Ok(None) };

    let key = ObjectKey::new(request.target(), &origin.claim);
    let stack = meta::text(claim, &["metadata", "labels", STACK_LABEL]);
    let created = bound_paths::create(operations.client, &key, stack, path, &origin.node).await;
    if let Err(error) = created {
        return Ok(Some(format!(
            "{error:#}; `ctl stack restore {stack} --node NODE` brings it to another node"
        )));
    }

    let spec = OperationSpec {
        kind: OperationKind::Restore,
        claim: key.name,
        only_if_missing: true,
        ..OperationSpec::default()
    };
    let status = run(operations, request.target(), &spec).await?.status;
    if status.phase == Phase::Failed {
        return Ok(Some(format!("{}: {}", path.display(), status.message)));
    }

    let fate = if status.backup.is_some() { "restored" } else { "is there, and is left as it is" };
    output::print(&format!("{} {fate}\n", path.display()))?;
    Ok(None)
}
