//! Creates the PersistentVolumes of the built-in provisioner; see [`crate::model::local_path`].

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use super::{
    ControllerDefinition, PROVISIONED_BY, PROVISIONER, ReconcilePlan, VolumeControllerState,
    normal_event, object_own_queue_key, warning_event,
};
use crate::client::Target;
use crate::model::local_path::{DRIVER, ENFORCE_SIZE, NODE_ATTRIBUTE};
use crate::model::storage::{
    ClaimOrVolume, SELECTED_NODE, affinity_for_node, csi_source, is_ephemeral, requested_storage,
    volume_name,
};
use crate::model::volume_operations::{RESTORE_FROM, VolumeBackup};
use crate::object::volume_usage::{HAS_HELD_DATA, Usage};
use crate::reconcile::change::reference_to;
use crate::reconcile::{Change, Object, ObjectKey};

/// The provisioner's service account.
pub(super) const ACCOUNT: &str = "clusterd-local-path";
/// The finalizer that keeps a PV until its reclaim policy has been applied, even if the PV is deleted
/// before its PVC.
pub(super) const FINALIZER: &str = "local-path.clusterd.io/reclaim";
/// The annotation of a generic ephemeral volume's PV, whose data is not kept after its deletion.
pub(super) const EPHEMERAL: &str = "volume.clusterd.io/ephemeral";

pub(super) const LOOP: ControllerDefinition = ControllerDefinition {
    name: "local-path-provisioner",
    account: ACCOUNT,
    keys: |state| state.claims.keys(),
    watch: |on| {
        on.enqueue_on_object_change(|state| &state.claims, object_own_queue_key);
        on.enqueue_on_object_change(|state| &state.classes, |state, _| state.claims.keys());
    },
    plan,
};

/// Returns an entry of a local-path volume's `csi.volumeAttributes`.
pub(super) fn csi_volume_attribute<'a>(
    volume: &'a PersistentVolume,
    name: &str,
) -> Option<&'a str> {
    let source = csi_source(volume).filter(|source| source.driver == DRIVER)?;
    source.volume_attributes.as_ref()?.get(name).map(String::as_str)
}

/// The name of the node that stores a local-path PV's data.
pub(super) fn volume_node_name(volume: &PersistentVolume) -> Option<&str> {
    csi_volume_attribute(volume, NODE_ATTRIBUTE).filter(|node| !node.is_empty())
}

fn plan(state: &VolumeControllerState, key: &ObjectKey) -> Option<ReconcilePlan> {
    let claim =
        &*state.claims.get_by_key(key).filter(|it| it.annotation(PROVISIONER) == Some(DRIVER))?;
    let name = format!("pvc-{}", claim.uid());
    if claim.is_deleting()
        || !volume_name(claim).is_empty()
        || state.volumes.get("", &name).is_some()
    {
        return None;
    }

    let class = state.classes.get("", claim.class()).filter(|class| class.provisioner == DRIVER)?;
    let failed = format!("failed to provision volume with StorageClass {:?}", class.name());
    let disabled = (!state.local_storage).then_some("the server runs with --disable local-storage");
    if let Some(reason) = disabled.or(unsupported_reason(claim)) {
        return Some(ReconcilePlan::from_changes([warning_event(
            claim,
            "ProvisioningFailed",
            &format!("{failed}: {reason}"),
        )]));
    }

    let Some(node) = state.nodes.get("", claim.annotation(SELECTED_NODE)?) else {
        // The selected node does not exist. Remove the annotation, so that the scheduler selects another
        // node.
        let body = json!({"metadata": {"annotations": {SELECTED_NODE: null}}});
        return Some(ReconcilePlan::from_changes([Change::merge_exact(claim, body)]));
    };

    let message = format!("Successfully provisioned volume {name}");
    let changes = [
        create_volume_change(&name, claim, &class, &node),
        normal_event(claim, "ProvisioningSucceeded", &message),
    ];
    Some(ReconcilePlan {
        on_failure: Some(warning_event(claim, "ProvisioningFailed", &failed)),
        ..ReconcilePlan::from_changes(changes)
    })
}

fn unsupported_reason(claim: &PersistentVolumeClaim) -> Option<&'static str> {
    let spec = claim.spec.as_ref()?;
    let selects = spec.selector.as_ref().is_some_and(|selector| *selector != Default::default());
    let has_source = spec.data_source.is_some() || spec.data_source_ref.is_some();

    let checks = [
        (claim.is_multi_node(), "the volume is on one node: use ReadWriteOnce or ReadWriteOncePod"),
        (claim.is_block(), "volumeMode Block is not supported: use Filesystem"),
        (selects, "a claim with a selector can only bind to an existing volume"),
        (has_source && backup_source(claim).is_none(), "a data source must be a VolumeBackup"),
        (!claim.attributes_class().is_empty(), "volumeAttributesClassName is not supported"),
    ];
    checks.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

/// Returns the VolumeBackup that a claim names as its data source.
fn backup_source(claim: &PersistentVolumeClaim) -> Option<&str> {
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

    if let Some(backup) = backup_source(claim).or(claim.annotation(RESTORE_FROM)) {
        annotations[RESTORE_FROM] = backup.into();
        // Whatever happens to the restore, the volume must not start empty.
        annotations[HAS_HELD_DATA] = Usage::Used.as_str().into();
    }
    annotations
}

fn create_volume_change(
    name: &str,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
) -> Change {
    let mut attributes = json!({NODE_ATTRIBUTE: node.name()});
    if class
        .parameters
        .as_ref()
        .and_then(|all| all.get(ENFORCE_SIZE))
        .is_some_and(|it| it == "true")
    {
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
    Change::Create { target: Target::all(&PersistentVolume::gvr(), ""), object }
}
