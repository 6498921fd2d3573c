//! Sets the phase of volumes and releases those whose PVC is gone (upstream's `syncVolume`).
//!
//! A provisioner deletes its volumes when it sees the phase `Released` and the policy `Delete`.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::recycle::{self, RecycleError, Step};
use super::{
    ControllerDefinition, PROVISIONED_BY, ReconcilePlan, VolumeControllerState, WritePrecondition,
    annotate, normal_event, object_keys, object_own_queue_key, set_finalizer, usage, warning_event,
};
use crate::client::Target;
use crate::model::storage::{
    BOUND_BY_CONTROLLER, PvcOrVolume, binding_mismatch_reason, claim_key, claim_uid, csi_source,
    volume_name,
};
use crate::object::csi_migration::Plugin;
use crate::reconcile::{CachedPod, Change, Object, ObjectKey};

/// The PV annotation that tells the provisioner of a CSI driver to delete an in-tree volume.
const MIGRATED_TO: &str = "pv.kubernetes.io/migrated-to";
/// The finalizer of upstream's in-tree provisioners, which no CSI driver removes.
const IN_TREE_FINALIZER: &str = "kubernetes.io/pv-controller";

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
    volumes.map(|volume| volume.key()).chain(recycle::volume_of_recycler(pod)).collect()
}

/// Returns the PV's `spec.persistentVolumeReclaimPolicy`.
pub(super) fn reclaim_policy(volume: &PersistentVolume) -> &str {
    let spec = volume.spec.as_ref();
    spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()).unwrap_or("Retain")
}

fn plan(state: &VolumeControllerState, key: &ObjectKey) -> Option<ReconcilePlan> {
    let volume = &*state.volumes.get_by_key(key)?;
    if let Some(plan) = recycle::remove_stale_recycler(state, volume, reclaim_policy(volume)) {
        return Some(plan);
    }
    if let Some(change) = usage::update_record(volume).or_else(|| hand_to_driver(volume)) {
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
    let provisioner = volume.annotation(MIGRATED_TO).or(volume.annotation(PROVISIONED_BY));
    let is_external = provisioner.is_some_and(|name| !name.starts_with("kubernetes.io/"));

    match reclaim_policy(volume) {
        "Recycle" => plan_recycling(state, volume),
        "Delete" if !is_external && csi_source(volume).is_none() => {
            let message = "no provisioner can delete this volume: remove the data, then the volume";
            fail(state, volume, "VolumeFailedDelete", message)
        }
        _ => set_phase(state, volume, "Released", None),
    }
}

fn plan_recycling(
    state: &VolumeControllerState,
    volume: &PersistentVolume,
) -> Option<ReconcilePlan> {
    let step = match volume.phase() {
        "Bound" => return set_phase(state, volume, "Released", None),
        "Released" => recycle::next_step(state, volume),
        // Releases without recycling have left volumes in this phase, and promised to keep their data.
        "Failed" => return None,
        // A volume that is copied from another cluster has the uid of its PVC there.
        _ => Err(RecycleError::NeverBound),
    };

    match step {
        Ok(Step::Wait) => None,
        Ok(Step::Start(plan)) => Some(*plan),
        Ok(Step::Unbind) => {
            let mut plan = unbind(&recycle::as_unused(volume))?;
            plan.changes.push(normal_event(volume, "VolumeRecycled", "Volume recycled"));
            Some(plan)
        }
        Err(error) => {
            let message = format!("{error}: remove the data, then spec.claimRef");
            fail(state, volume, recycle::FAILURE_REASON, &message)
        }
    }
}

/// Returns the next update that makes a CSI driver responsible for a volume of an in-tree provisioner.
fn hand_to_driver(volume: &PersistentVolume) -> Option<Change> {
    let driver = Plugin::of_provisioner(volume.annotation(PROVISIONED_BY)?)?.driver;
    if volume.annotation(MIGRATED_TO) == Some(driver) {
        return set_finalizer(volume, IN_TREE_FINALIZER, false);
    }

    let mut changed = volume.clone();
    annotate(&mut changed.metadata, MIGRATED_TO, driver);
    Some(Change::update(&changed))
}

fn fail(
    state: &VolumeControllerState,
    volume: &PersistentVolume,
    reason: &str,
    message: &str,
) -> Option<ReconcilePlan> {
    let mut plan = set_phase(state, volume, "Failed", Some(message))?;
    plan.changes.push(warning_event(volume, reason, message));
    Some(plan)
}

/// Unbinds a PV. A `claimRef` that a user set to pre-bind the PV is kept.
fn unbind(volume: &PersistentVolume) -> Option<ReconcilePlan> {
    let mut freed = volume.clone();
    let spec = freed.spec.as_mut()?;
    match freed.metadata.annotations.as_mut().and_then(|all| all.remove(BOUND_BY_CONTROLLER)) {
        Some(_) => spec.claim_ref = None,
        None => spec.claim_ref.as_mut()?.uid = None,
    }
    Some(ReconcilePlan::from_changes([Change::update(&freed)]))
}
