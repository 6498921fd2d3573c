//! Sets the phase of volumes and releases those whose claim is gone (upstream's `syncVolume`).
//!
//! A provisioner deletes its volumes when it sees the phase `Released` and the policy `Delete`.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{
    ControllerDefinition, PROVISIONED_BY, ReconcilePlan, VolumeControllerState, WritePrecondition,
    object_keys, object_own_queue_key, usage, warning_event,
};
use crate::client::Target;
use crate::model::storage::{
    BOUND_BY_CONTROLLER, ClaimOrVolume, binding_mismatch_reason, claim_key, claim_uid, csi_source,
    volume_name,
};
use crate::reconcile::{CachedPod, Change, Object, ObjectKey};

pub(super) const LOOP: ControllerDefinition = ControllerDefinition {
    name: "persistentvolume-phase-controller",
    account: "persistent-volume-binder",
    keys: |state| state.volumes.keys(),
    watch: |on| {
        on.enqueue_on_object_change(|state| &state.volumes, object_own_queue_key);
        on.enqueue_on_object_change(
            |state| &state.claims,
            |state, claim| object_keys(&state.volumes_referencing_claim(&claim.key())),
        );
        on.enqueue_on_object_change(|state| &state.pods, volumes_of_pod);
    },
    plan,
};

fn volumes_of_pod(state: &VolumeControllerState, pod: &CachedPod) -> Vec<ObjectKey> {
    let volumes = pod.claim_keys().flat_map(|claim| state.volumes_referencing_claim(&claim));
    volumes.map(|volume| volume.key()).collect()
}

/// Returns the PV's `spec.persistentVolumeReclaimPolicy`.
pub(super) fn reclaim_policy(volume: &PersistentVolume) -> &str {
    let spec = volume.spec.as_ref();
    spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()).unwrap_or("Retain")
}

fn plan(state: &VolumeControllerState, key: &ObjectKey) -> Option<ReconcilePlan> {
    let volume = &*state.volumes.get_by_key(key)?;
    if let Some(change) = usage::update_record(state, volume) {
        return Some(ReconcilePlan::from_changes([change]));
    }

    let uid = claim_uid(volume);
    if uid.is_empty() {
        return set_phase(state, volume, "Available", None);
    }

    let key = claim_key(volume)?;
    let Some(claim) = state.claims.get_by_key(&key).filter(|claim| claim.uid() == uid) else {
        let plan = plan_volume_release(state, volume)?;
        if key.namespace.is_empty() || key.name.is_empty() {
            return Some(plan);
        }
        let target = Target::object(&PersistentVolumeClaim::gvr(), &key.namespace, &key.name);
        return Some(plan.with_precondition(WritePrecondition::Gone(target, uid.to_owned())));
    };

    match volume_name(&claim) {
        "" => {
            let reason = binding_mismatch_reason(volume, &claim)?;
            let message = format!("Cannot bind PersistentVolume {:?}: {reason}", volume.name());
            Some(ReconcilePlan::from_changes([warning_event(&*claim, "VolumeMismatch", &message)]))
        }
        name if name == volume.name() => set_phase(state, volume, "Bound", None),
        // The PVC was bound to another PV while this PV was being provisioned, so release this PV.
        _ if volume.annotation(PROVISIONED_BY).is_some() && reclaim_policy(volume) == "Delete" => {
            plan_volume_release(state, volume)
        }
        _ => unbind(volume),
    }
}

fn set_phase(
    state: &VolumeControllerState,
    volume: &PersistentVolume,
    phase: &str,
    message: Option<&str>,
) -> Option<ReconcilePlan> {
    if volume.phase() == phase {
        return None;
    }

    let mut changed = volume.clone();
    let status = changed.status.get_or_insert_default();
    status.phase = Some(phase.to_owned());
    status.message = message.map(str::to_owned);
    status.last_phase_transition_time = Some(Time(state.clock.now()));
    Some(ReconcilePlan::from_changes([Change::update_status(&changed)]))
}

fn plan_volume_release(
    state: &VolumeControllerState,
    volume: &PersistentVolume,
) -> Option<ReconcilePlan> {
    let external =
        volume.annotation(PROVISIONED_BY).is_some_and(|by| !by.starts_with("kubernetes.io/"));
    let (reason, message) = match reclaim_policy(volume) {
        "Recycle" => (
            "VolumeFailedRecycle",
            "the Recycle policy is not supported: remove the data, then spec.claimRef",
        ),
        "Delete" if !external && csi_source(volume).is_none() => (
            "VolumeFailedDelete",
            "no provisioner can delete this volume: remove the data, then the volume",
        ),
        _ => return set_phase(state, volume, "Released", None),
    };

    let mut plan = set_phase(state, volume, "Failed", Some(message))?;
    plan.changes.push(warning_event(volume, reason, message));
    Some(plan)
}

/// Unbinds a PV whose PVC is bound to another PV. A `claimRef` that a user set to pre-bind the PV is
/// kept.
fn unbind(volume: &PersistentVolume) -> Option<ReconcilePlan> {
    let mut freed = volume.clone();
    let spec = freed.spec.as_mut()?;
    match freed.metadata.annotations.as_mut().and_then(|all| all.remove(BOUND_BY_CONTROLLER)) {
        Some(_) => spec.claim_ref = None,
        None => spec.claim_ref.as_mut()?.uid = None,
    }
    Some(ReconcilePlan::from_changes([Change::update(&freed)]))
}
