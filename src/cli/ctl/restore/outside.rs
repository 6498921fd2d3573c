//! Brings back what a namespace has had outside its objects and volumes: pushed images and bound paths.

use anyhow::Result;

use super::request::Request;
use super::write;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::volumes::bound_paths;
use crate::cli::ctl::volumes::operations::Operations;
use crate::client::DeleteOptions;
use crate::model::saved_namespace::SavedNamespace;
use crate::model::volume_copies::origin_of;
use crate::model::volume_operations::{OperationKind, OperationSpec, Phase, VolumeOperation};
use crate::object::annotations::STACK_LABEL;
use crate::object::meta;
use crate::reconcile::{Object, ObjectKey};

async fn run(
    operations: &Operations<'_>,
    namespace: &str,
    spec: &OperationSpec,
) -> Result<VolumeOperation> {
    let mut operation = operations.create(namespace, spec, &write::options()).await?;
    operations.wait(std::slice::from_mut(&mut operation)).await?;
    Ok(operation)
}

/// An image that is lost keeps only its own pods from starting, so the restore goes on.
pub(super) async fn restore_images(operations: &Operations<'_>, request: &Request) -> Result<()> {
    let spec = OperationSpec { kind: OperationKind::RestoreImages, ..OperationSpec::default() };
    let operation = run(operations, request.target(), &spec).await?;
    if operation.status.phase == Phase::Failed {
        notice!("Warning: {}", operation.status.message);
    }

    // Release 0.4.0 could not read it after a rollback of the cluster.
    operations.client.delete(&operation.target(), &DeleteOptions::default()).await?;
    Ok(())
}

/// Restores the paths that the stacks have bound, where they are missing. Files that exist are left alone.
pub(super) async fn restore_paths(
    operations: &Operations<'_>,
    request: &Request,
    saved: &SavedNamespace,
) -> Result<()> {
    for origin in saved.volumes.iter().filter_map(origin_of).filter(|_origin| !request.is_copy()) {
        let claim = saved
            .objects
            .iter()
            .find(|it| it["kind"] == "PersistentVolumeClaim" && meta::name(it) == origin.claim);
        let Some((path, claim)) = origin.host_path.as_ref().zip(claim) else { continue };

        let key = ObjectKey::new(request.target(), &origin.claim);
        let stack = meta::text(claim, &["metadata", "labels", STACK_LABEL]);
        if let Err(error) =
            bound_paths::create(operations.client, &key, stack, path, &origin.node).await
        {
            notice!(
                "Warning: {error:#}; `ctl stack restore {stack} --node NODE` brings it to another node"
            );
            continue;
        }

        let kind = OperationKind::Restore;
        let spec = OperationSpec {
            kind,
            claim: key.name,
            only_if_missing: true,
            ..OperationSpec::default()
        };
        let status = run(operations, request.target(), &spec).await?.status;
        match (status.phase, status.backup) {
            (Phase::Failed, _) => notice!("Warning: {}: {}", path.display(), status.message),
            (_, Some(_)) => output::print(&format!("{} restored\n", path.display()))?,
            (_, None) => {
                output::print(&format!("{} is there, and is left as it is\n", path.display()))?
            }
        }
    }
    Ok(())
}
