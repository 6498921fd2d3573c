//! Sets the phase of volumes and releases those whose claim is gone (upstream's `syncVolume`).
//!
//! A provisioner deletes its volumes when it sees the phase `Released` and the policy `Delete`.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{Guard, Loop, PROVISIONED_BY, Plan, State, keys_of, own_key, warning};
use crate::client::Target;
use crate::reconcile::storage::{
    BOUND_BY_CONTROLLER, Bindable, claim_key, claim_uid, csi, mismatch, volume_name,
};
use crate::reconcile::{Change, Object, ObjectKey};

pub(super) const LOOP: Loop = Loop {
    name: "persistentvolume-phase-controller",
    account: "persistent-volume-binder",
    keys: |state| state.volumes.keys(),
    watch: |on| {
        on.object(|state| &state.volumes, own_key);
        on.object(
            |state| &state.claims,
            |state, claim| keys_of(&state.volumes_naming(&claim.key())),
        );
    },
    plan,
};

/// `spec.persistentVolumeReclaimPolicy`.
pub(super) fn policy(volume: &PersistentVolume) -> &str {
    let spec = volume.spec.as_ref();
    spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()).unwrap_or("Retain")
}

fn plan(state: &State, key: &ObjectKey) -> Option<Plan> {
    let volume = &*state.volumes.get_by_key(key)?;
    let uid = claim_uid(volume);
    if uid.is_empty() {
        return set_phase(state, volume, "Available", None);
    }
    let key = claim_key(volume)?;
    let Some(claim) = state.claims.get_by_key(&key).filter(|claim| claim.uid() == uid) else {
        let plan = release(state, volume)?;
        if key.namespace.is_empty() || key.name.is_empty() {
            return Some(plan);
        }
        let target = Target::object(&PersistentVolumeClaim::gvr(), &key.namespace, &key.name);
        return Some(plan.guarded(Guard::Gone(target, uid.to_owned())));
    };
    match volume_name(&claim) {
        "" => {
            let reason = mismatch(volume, &claim)?;
            let message = format!("Cannot bind PersistentVolume {:?}: {reason}", volume.name());
            Some(Plan::from_changes([warning(&*claim, "VolumeMismatch", &message)]))
        }
        name if name == volume.name() => set_phase(state, volume, "Bound", None),
        // The claim got another volume while this one was provisioned.
        _ if volume.annotation(PROVISIONED_BY).is_some() && policy(volume) == "Delete" => {
            release(state, volume)
        }
        _ => unbind(volume),
    }
}

fn set_phase(
    state: &State,
    volume: &PersistentVolume,
    phase: &str,
    message: Option<&str>,
) -> Option<Plan> {
    if volume.phase() == phase {
        return None;
    }
    let mut changed = volume.clone();
    let status = changed.status.get_or_insert_default();
    status.phase = Some(phase.to_owned());
    status.message = message.map(str::to_owned);
    status.last_phase_transition_time = Some(Time(state.clock.now()));
    Some(Plan::from_changes([Change::update_status(&changed)]))
}

fn release(state: &State, volume: &PersistentVolume) -> Option<Plan> {
    let external =
        volume.annotation(PROVISIONED_BY).is_some_and(|by| !by.starts_with("kubernetes.io/"));
    let (reason, message) = match policy(volume) {
        "Recycle" => (
            "VolumeFailedRecycle",
            "the Recycle policy is not supported: remove the data, then spec.claimRef",
        ),
        "Delete" if !external && csi(volume).is_none() => (
            "VolumeFailedDelete",
            "no provisioner can delete this volume: remove the data, then the volume",
        ),
        _ => return set_phase(state, volume, "Released", None),
    };
    let mut plan = set_phase(state, volume, "Failed", Some(message))?;
    plan.changes.push(warning(volume, reason, message));
    Some(plan)
}

/// Frees a volume whose claim is bound elsewhere. A user's pre-binding is kept.
fn unbind(volume: &PersistentVolume) -> Option<Plan> {
    let mut freed = volume.clone();
    let spec = freed.spec.as_mut()?;
    match freed.metadata.annotations.as_mut().and_then(|all| all.remove(BOUND_BY_CONTROLLER)) {
        Some(_) => spec.claim_ref = None,
        None => spec.claim_ref.as_mut()?.uid = None,
    }
    Some(Plan::from_changes([Change::update(&freed)]))
}
