//! Finds the PVCs that are bound to local-path volumes.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use super::objects;
use crate::client::Client;
use crate::model::volume_operations::VolumeOperation;
use crate::model::{local_path, storage};
use crate::object::status::Result;
use crate::object::well_known::annotation;
use crate::reconcile::{Object, ObjectKey};

/// Returns the PVC of an operation as `NAMESPACE/NAME`, or only the namespace if it names no PVC.
pub(super) fn subject_of(operation: &VolumeOperation) -> String {
    match operation.spec.claim.as_str() {
        "" => operation.namespace().to_owned(),
        claim => ObjectKey::new(operation.namespace(), claim).to_string(),
    }
}

/// Returns the bound local-path PVCs of a namespace, or of all if it is empty.
pub(crate) async fn bound_claims(client: &dyn Client, namespace: &str) -> Result<Vec<ObjectKey>> {
    let mut claims: Vec<PersistentVolumeClaim> = objects::list(client, namespace, "").await?;
    claims.retain(|claim| !claim.is_deleting() && !storage::volume_name(claim).is_empty());

    match objects::list::<PersistentVolume>(client, "", "").await {
        Ok(volumes) => {
            let local = volumes.iter().filter(|volume| storage::data_node(volume).is_some());
            let names: HashSet<&str> = local.map(Object::name).collect();
            claims.retain(|claim| names.contains(storage::volume_name(claim)));
        }
        // A namespace's users may not read volumes. The annotation misses only PVCs that were bound to an
        // existing volume.
        Err(status) if status.code == 403 => {
            claims.retain(|claim| {
                claim.annotation(annotation::BETA_STORAGE_PROVISIONER) == Some(local_path::DRIVER)
            });
        }
        Err(status) => return Err(status),
    }

    Ok(claims.iter().map(Object::key).collect())
}
