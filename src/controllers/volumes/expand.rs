//! Expands local-path volumes whose claim has grown. CSI drivers bring their own resizer.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

use super::{Loop, Plan, State, local_provision, normal, own_key};
use crate::client::PatchKind;
use crate::object::time;
use crate::reconcile::local_path::ENFORCE_SIZE;
use crate::reconcile::storage::{Bindable, capacity, claim_key, request, size};
use crate::reconcile::{Change, Object, ObjectKey};

pub(super) const LOOP: Loop = Loop {
    name: "volume-expand-controller",
    account: "expand-controller",
    keys: |state| state.claims.keys(),
    watch: |on| {
        on.object(|state| &state.claims, own_key);
        on.object(|state| &state.volumes, |_, volume| Vec::from_iter(claim_key(volume)));
    },
    plan,
};

fn plan(state: &State, key: &ObjectKey) -> Option<Plan> {
    let claim = &*state.claims.get_by_key(key).filter(|claim| claim.phase() == "Bound")?;
    let (status, wanted) = (claim.status.as_ref()?, request(claim));
    if wanted <= size(status.capacity.as_ref()?.get("storage")) {
        return None;
    }
    let volume = &*state.volume_of(claim)?;
    let allocated = size(status.allocated_resources.as_ref().and_then(|all| all.get("storage")));
    if local_provision::node_of(volume).is_none() {
        let message = "waiting for an external controller to expand this PVC";
        let waits = capacity(volume) < wanted && allocated < wanted;
        return waits.then(|| Plan::from_changes([normal(claim, "ExternalExpanding", message)]));
    }
    let storage = json!({"storage": wanted.to_string()});
    // This may also shrink the volume: a user can lower a request that the node had no space for.
    if capacity(volume) != wanted {
        return Some(Plan::from_changes([Change::merge_exact(
            volume,
            json!({"spec": {"capacity": storage}}),
        )]));
    }
    if local_provision::attribute(volume, ENFORCE_SIZE) != Some("true") {
        let done = normal(claim, "VolumeResizeSuccessful", "Resize volume succeeded");
        return Some(Plan::from_changes([
            patch_status(claim, &json!({"capacity": storage})),
            done,
        ]));
    }
    let pending = json!({
        "allocatedResources": storage,
        "allocatedResourceStatuses": {"storage": "NodeResizePending"},
        "conditions": [{"type": "FileSystemResizePending", "status": "True",
            "lastTransitionTime": time::seconds(state.clock.now()),
            "message": "The node resizes the file system while a pod uses the volume."}],
    });
    (allocated != wanted).then(|| Plan::from_changes([patch_status(claim, &pending)]))
}

fn patch_status(claim: &PersistentVolumeClaim, status: &Value) -> Change {
    let body =
        json!({"metadata": {"resourceVersion": claim.metadata.resource_version}, "status": status});
    Change::Patch { target: claim.target().sub("status"), kind: PatchKind::Strategic, body }
}
