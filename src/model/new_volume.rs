//! Builds a new local-path volume for the provisioner, for a namespace's restore and for an import.

use std::path::Path;
use std::path::PathBuf;

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::local_path::{DRIVER, ENFORCE_SIZE, NODE_ATTRIBUTE};
use super::local_path::{LINKED_PREFIX, PATH_ATTRIBUTE};
use super::stack::claims::HOST_PATH;
use super::storage::{
    PvcOrVolume, SELECTED_NODE, affinity_for_node, is_ephemeral, requested_storage,
};
use super::volume_operations::{IMPORTING, RESTORE_FROM, VolumeBackup};
use crate::object::annotations::STACK_LABEL;
use crate::object::volume_usage::{HAS_HELD_DATA, Usage};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::annotation::{BETA_STORAGE_PROVISIONER, PROVISIONED_BY};
use crate::reconcile::Object;
use crate::reconcile::change::reference_to;
use crate::volume_worker::job::Reserve;

/// The finalizer that keeps a PV until its reclaim policy has been applied, even if the PV is deleted
/// before its PVC.
pub(crate) const FINALIZER: &str = "local-path.clusterd.io/reclaim";
/// The annotation of a generic ephemeral volume's PV, whose data is not kept after its deletion.
pub(crate) const EPHEMERAL: &str = "volume.clusterd.io/ephemeral";
/// The namespace in which an import fills its volume, out of the reach of the destination's users.
pub(crate) const IMPORT_NAMESPACE: &str = SYSTEM_NAMESPACE;
/// The field of `node` in `/stats/summary` that has the [`StorageDisk`].
pub(crate) const STORAGE_DISK_FIELD: &str = "localPathStorage";

/// Where a node keeps its volumes, and what must stay free there.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct StorageDisk {
    pub directory: PathBuf,
    pub reserve: Reserve,
}

/// Returns the name of the volume that is provisioned for a PVC, which is also its handle.
pub(crate) fn name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.uid())
}

/// Returns the patch that shows a PVC's provisioner and node on the PVC, whose users may not read volumes.
pub(crate) fn claim_patch(node: &str) -> Value {
    json!({"metadata": {"annotations": {SELECTED_NODE: node, BETA_STORAGE_PROVISIONER: DRIVER}}})
}

pub(crate) fn enforces_size(class: &StorageClass) -> bool {
    let value = class.parameters.as_ref().and_then(|all| all.get(ENFORCE_SIZE));
    class.provisioner == DRIVER && value.is_some_and(|value| value == "true")
}

/// Returns the VolumeBackup that a PVC names as its data source.
pub(crate) fn backup_source(claim: &PersistentVolumeClaim) -> Option<&str> {
    let source = claim.spec.as_ref()?.data_source_ref.as_ref()?;
    let is_backup = source.api_group.as_deref() == Some(VolumeBackup::GROUP)
        && source.kind == VolumeBackup::KIND;

    is_backup.then_some(&source.name)
}

fn volume_annotations(claim: &PersistentVolumeClaim) -> Value {
    let mut annotations = json!({PROVISIONED_BY: DRIVER, HAS_HELD_DATA: Usage::Unused.as_str()});
    if is_ephemeral(claim) {
        annotations[EPHEMERAL] = "true".into();
    }
    if let Some(destination) =
        claim.annotation(IMPORTING).filter(|_| claim.namespace() == IMPORT_NAMESPACE)
    {
        annotations[IMPORTING] = destination.into();
    }

    // A restored PVC still has the data source from which it was first filled.
    if let Some(backup) = claim.annotation(RESTORE_FROM).or(backup_source(claim)) {
        annotations[RESTORE_FROM] = backup.into();
        // Whatever happens to the restore, the volume must not start empty.
        annotations[HAS_HELD_DATA] = Usage::Used.as_str().into();
    }
    annotations
}

pub(crate) fn manifest(claim: &PersistentVolumeClaim, class: &StorageClass, node: &Node) -> Value {
    let name = name(claim);
    let mut attributes = json!({NODE_ATTRIBUTE: node.name()});
    if enforces_size(class) {
        attributes[ENFORCE_SIZE] = "true".into();
    }

    let mut object = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name, "finalizers": [FINALIZER],
            "annotations": volume_annotations(claim)},
        "spec": {
            "accessModes": claim.modes(),
            "capacity": {"storage": requested_storage(claim).to_string()},
            "claimRef": reference_to(claim),
            "csi": {"driver": DRIVER, "volumeHandle": name, "volumeAttributes": attributes},
            "nodeAffinity": affinity_for_node(node),
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.name(),
        },
    });
    if let Some(options) = &class.mount_options {
        object["spec"]["mountOptions"] = json!(options);
    }
    object
}

/// Makes the result of [`manifest`] stand for a path of its node. The caller must have checked that the PVC's
/// namespace may use that path.
pub(crate) fn link_to(volume: &mut Value, claim: &PersistentVolumeClaim, path: &Path) {
    let source = &mut volume["spec"]["csi"];
    source["volumeHandle"] = format!("{LINKED_PREFIX}{}", claim.uid()).into();
    source["volumeAttributes"][PATH_ATTRIBUTE] = json!(path);
    source["volumeAttributes"][ENFORCE_SIZE] = "false".into();
}

/// Returns the class of the PVCs in `stack::claims`. They need no StorageClass object.
pub(crate) fn implied_class() -> StorageClass {
    let mut class = StorageClass { provisioner: DRIVER.to_owned(), ..StorageClass::default() };
    class.metadata.name = Some(crate::object::storage_class::BUILT_IN.to_owned());
    class
}

/// Returns a PVC of `stack::claims`, which gets its volume on `node`.
pub(crate) fn implied_claim(name: &str, stack: &str, node: &str, path: Option<&Path>) -> Value {
    let mut claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "labels": {STACK_LABEL: stack}, "annotations": {SELECTED_NODE: node}},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Mi"}},
            "storageClassName": crate::object::storage_class::BUILT_IN,
        },
    });
    if let Some(path) = path {
        claim["metadata"]["annotations"][HOST_PATH] = json!(path);
    }
    claim
}
