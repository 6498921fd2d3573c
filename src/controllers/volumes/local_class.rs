//! Creates the built-in StorageClass, or removes it under `--disable local-storage`.
//!
//! An existing class is never changed: users may edit it or replace it with their own.

use std::time::Duration;

use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::json;

use super::{ControllerDefinition, EventHandlers, ReconcilePlan, VolumeControllerState};
use crate::client::{PatchKind, Target};
use crate::object::storage_class::{BUILT_IN, IS_DEFAULT, PROVISIONER};
use crate::reconcile::{Change, Object, ObjectKey};

/// The delay before the deleted built-in StorageClass is recreated, so that users can replace it and
/// clients see the deletion.
const RECREATE_AFTER: Duration = Duration::from_secs(60);

pub(super) const LOOP: ControllerDefinition = ControllerDefinition {
    name: "local-path-class-controller",
    account: super::local_provision::ACCOUNT,
    // No periodic resync: it would recreate a deleted class before `RECREATE_AFTER` has passed. `watch`
    // enqueues the key instead.
    keys: |_| Vec::new(),
    watch: register_event_handlers,
    plan,
};

fn register_event_handlers(on: &mut EventHandlers) {
    let queue = on.queue.clone();
    queue.add(ObjectKey::new("", BUILT_IN));
    on.subscriptions.push(on.state.classes.subscribe(move |event| {
        if let (Some(deleted), None) = (event.old, event.new)
            && deleted.name() == BUILT_IN
        {
            queue.add_after(deleted.key(), RECREATE_AFTER);
        }
    }));
}

fn plan(state: &VolumeControllerState, key: &ObjectKey) -> Option<ReconcilePlan> {
    match (state.classes.get_by_key(key), state.local_storage) {
        (None, true) => Some(plan_class_creation(state.default_class().is_none())),
        (Some(class), false) if class.provisioner == PROVISIONER => {
            Some(ReconcilePlan::from_changes([Change::delete(&*class)]))
        }
        _ => None,
    }
}

fn plan_class_creation(is_default: bool) -> ReconcilePlan {
    let object = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": BUILT_IN, "annotations": {IS_DEFAULT: is_default.to_string()}},
        "provisioner": PROVISIONER,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    });

    // Clear `managedFields`, so that users can replace the StorageClass by server-side apply without
    // conflicts. One entry must stay: without any, an apply assigns all fields to `before-first-apply`.
    let body = json!({"metadata": {"managedFields": [{
        "manager": "clusterd", "operation": "Update", "apiVersion": "storage.k8s.io/v1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:metadata": {"f:annotations": {}}},
    }]}});

    let gvr = StorageClass::gvr();
    ReconcilePlan::from_changes([
        Change::Create { target: Target::all(&gvr, ""), object },
        Change::Patch { target: Target::object(&gvr, "", BUILT_IN), kind: PatchKind::Merge, body },
    ])
}
