//! Creates the built-in StorageClass, or removes it under `--disable local-storage`.
//!
//! An existing class is never changed: users may edit it or replace it with their own.

use std::time::Duration;

use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::json;

use super::{Loop, Plan, State, Triggers};
use crate::client::{PatchKind, Target};
use crate::object::storage_class::{BUILT_IN, IS_DEFAULT, PROVISIONER};
use crate::reconcile::{Change, Object, ObjectKey};

/// The delay before a deleted class is recreated, so that users can replace it and clients see the
/// deletion.
const RECREATE_AFTER: Duration = Duration::from_secs(60);

pub(super) const LOOP: Loop = Loop {
    name: "local-path-class-controller",
    account: super::local_provision::ACCOUNT,
    // No periodic resync: it would recreate a deleted class before `RECREATE_AFTER` has passed. `watch`
    // enqueues the key instead.
    keys: |_| Vec::new(),
    watch,
    plan,
};

fn watch(on: &mut Triggers) {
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

fn plan(state: &State, key: &ObjectKey) -> Option<Plan> {
    match (state.classes.get_by_key(key), state.local_storage) {
        (None, true) => Some(create(state.default_class().is_none())),
        (Some(class), false) if class.provisioner == PROVISIONER => {
            Some(Plan::from_changes([Change::delete(&*class)]))
        }
        _ => None,
    }
}

fn create(is_default: bool) -> Plan {
    let object = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": BUILT_IN, "annotations": {IS_DEFAULT: is_default.to_string()}},
        "provisioner": PROVISIONER,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    });
    // Drop field ownership, so that a server-side apply of another class has no conflicts. One entry must
    // stay: without any, an apply assigns all fields to `before-first-apply`.
    let body = json!({"metadata": {"managedFields": [{
        "manager": "clusterd", "operation": "Update", "apiVersion": "storage.k8s.io/v1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:metadata": {"f:annotations": {}}},
    }]}});
    let gvr = StorageClass::gvr();
    Plan::from_changes([
        Change::Create { target: Target::all(&gvr, ""), object },
        Change::Patch { target: Target::object(&gvr, "", BUILT_IN), kind: PatchKind::Merge, body },
    ])
}
