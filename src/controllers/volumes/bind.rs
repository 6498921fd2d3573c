//! Binds claims to volumes, or asks a provisioner for one (upstream's `syncClaim`).
//!
//! The volume is written first: its resourceVersion decides between claims that race for it, and
//! a binding that was interrupted is found again through its `claimRef`.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use super::{
    Guard, Loop, PROVISIONER, Plan, State, Triggers, annotate, keys_of, normal, own_key, warning,
};
use crate::client::Target;
use crate::reconcile::informer::IndexBy;
use crate::reconcile::storage::{
    BETA_CLASS, BIND_COMPLETED, BOUND_BY_CONTROLLER, Bindable, SELECTED_NODE, bound_to, claim_key,
    claim_uid, is_for, mismatch, volume_name, waits_for_consumer,
};
use crate::reconcile::{Change, Object, ObjectKey, local_path};

const BETA_PROVISIONER: &str = "volume.beta.kubernetes.io/storage-provisioner";

pub(super) const LOOP: Loop = Loop {
    name: "persistentvolume-controller",
    account: "persistent-volume-binder",
    keys: |state| state.claims.keys(),
    watch,
    plan,
};

/// The index of PVCs by `spec.volumeName`; unbound ones are under "".
static BY_VOLUME: IndexBy<PersistentVolumeClaim> =
    IndexBy(|claim| vec![volume_name(claim).to_owned()]);

fn watch(on: &mut Triggers) {
    on.state.claims.add_index(&BY_VOLUME);
    on.object(|state| &state.claims, own_key);
    on.object(|state| &state.classes, |state, _| keys_of(&state.claims.by_index(&BY_VOLUME, "")));
    on.object(|state| &state.volumes, affected_claims);
}

fn affected_claims(state: &State, volume: &PersistentVolume) -> Vec<ObjectKey> {
    let mut claims = state.claims.by_index(&BY_VOLUME, volume.name());
    if claim_key(volume).is_none() && volume.phase() == "Available" {
        let unbound = state.claims.by_index(&BY_VOLUME, "").into_iter();
        claims.extend(unbound.filter(|claim| claim.class() == volume.class()));
    }
    keys_of(&claims).into_iter().chain(claim_key(volume)).collect()
}

fn plan(state: &State, key: &ObjectKey) -> Option<Plan> {
    let claim = &*state.claims.get_by_key(key)?;
    if claim.annotation(BIND_COMPLETED).is_some() {
        return sync_bound_claim(state, claim);
    }
    let change = match volume_name(claim) {
        _ if claim.is_deleting() => None,
        "" => find_volume(state, claim),
        name => bind_named(state, claim, name),
    };
    Some(Plan::from_changes(change))
}

fn find_volume(state: &State, claim: &PersistentVolumeClaim) -> Option<Change> {
    let class = state.classes.get("", claim.class());
    let delayed = class.as_deref().is_some_and(waits_for_consumer);
    let available = || if delayed { None } else { state.available_for(claim).into_iter().next() };
    if let Some(volume) = state.reserved_for(claim).or_else(available) {
        return bind(&volume, claim);
    }
    if claim.class().is_empty() {
        let message = "no persistent volumes available for this claim and no storage class is set";
        return assign_default(state, claim).or(Some(normal(claim, "FailedBinding", message)));
    }
    let Some(class) = class else {
        let message = format!("storageclass.storage.k8s.io {:?} not found", claim.class());
        return Some(warning(claim, "ProvisioningFailed", &message));
    };
    if delayed && claim.annotation(SELECTED_NODE).is_none() {
        let message = "waiting for first consumer to be created before binding";
        return Some(normal(claim, "WaitForFirstConsumer", message));
    }
    request_provisioning(claim, &class.provisioner)
}

/// Assigns the default class to a claim that was created before one existed.
fn assign_default(state: &State, claim: &PersistentVolumeClaim) -> Option<Change> {
    if claim.spec.as_ref()?.storage_class_name.is_some() || claim.annotation(BETA_CLASS).is_some() {
        return None;
    }
    let mut changed = claim.clone();
    changed.spec.as_mut()?.storage_class_name = Some(state.default_class()?);
    Some(Change::update(&changed))
}

fn request_provisioning(claim: &PersistentVolumeClaim, provisioner: &str) -> Option<Change> {
    if provisioner.starts_with("kubernetes.io/") {
        let message = format!("no volume plugin matched name: {provisioner}");
        return Some(warning(claim, "ProvisioningFailed", &message));
    }
    if claim.annotation(PROVISIONER) != Some(provisioner) {
        let mut changed = claim.clone();
        annotate(&mut changed.metadata, PROVISIONER, provisioner);
        annotate(&mut changed.metadata, BETA_PROVISIONER, provisioner);
        return Some(Change::update(&changed));
    }
    let message = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or \
         manually by the system administrator. If volume creation is delayed, please verify that \
         the provisioner is running and correctly registered."
    );
    (provisioner != local_path::DRIVER).then(|| normal(claim, "ExternalProvisioning", &message))
}

/// Binds a claim that has `spec.volumeName` set.
fn bind_named(state: &State, claim: &PersistentVolumeClaim, name: &str) -> Option<Change> {
    let Some(volume) = state.volumes.get("", name) else {
        return Some(normal(claim, "FailedBinding", &format!("volume {name:?} does not exist")));
    };
    if is_for(&volume, claim) {
        return bind(&volume, claim);
    }
    if claim_key(&volume).is_some() {
        let message = format!("volume {name:?} already bound to a different claim.");
        return Some(warning(claim, "FailedBinding", &message));
    }
    let Some(reason) = mismatch(&volume, claim) else { return bind(&volume, claim) };
    let message = format!("Cannot bind to requested volume {name:?}: {reason}");
    Some(warning(claim, "VolumeMismatch", &message))
}

/// Completes the status of a bound claim, or marks it as Lost.
fn sync_bound_claim(state: &State, claim: &PersistentVolumeClaim) -> Option<Plan> {
    let name = volume_name(claim);
    match state.volumes.get("", name) {
        None if name.is_empty() => {
            let message =
                "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!";
            mark_lost(claim, "ClaimLost", message)
        }
        None => {
            let message = "Bound claim has lost its PersistentVolume. Data on the volume is lost!";
            let target = Target::object(&PersistentVolume::gvr(), "", name);
            Some(
                mark_lost(claim, "ClaimLost", message)?.guarded(Guard::Gone(target, String::new())),
            )
        }
        Some(volume) if claim_key(&volume).is_none() || is_for(&volume, claim) => {
            Some(Plan::from_changes(bind(&volume, claim)))
        }
        Some(_) => {
            let message = "Two claims are bound to the same volume, this one is bound incorrectly";
            mark_lost(claim, "ClaimMisbound", message)
        }
    }
}

fn mark_lost(claim: &PersistentVolumeClaim, reason: &str, message: &str) -> Option<Plan> {
    if claim.phase() == "Lost" {
        return None;
    }
    let mut lost = claim.clone();
    let status = lost.status.get_or_insert_default();
    status.phase = Some("Lost".to_owned());
    (status.access_modes, status.capacity) = (None, None);
    status.current_volume_attributes_class_name = None;
    Some(Plan::from_changes([Change::update_status(&lost), warning(claim, reason, message)]))
}

/// Returns the next update that binding a PVC to a PV needs: the PV's `claimRef`, then the PVC's
/// `volumeName` and annotations, then the PVC's status.
fn bind(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<Change> {
    if claim_uid(volume) != claim.uid() {
        return Some(Change::update(&bound_to(volume, claim)));
    }
    let mut bound = claim.clone();
    if claim.annotation(BIND_COMPLETED).is_none() {
        if volume_name(claim).is_empty() {
            bound.spec.get_or_insert_default().volume_name = Some(volume.name().to_owned());
            annotate(&mut bound.metadata, BOUND_BY_CONTROLLER, "yes");
        }
        annotate(&mut bound.metadata, BIND_COMPLETED, "yes");
        return Some(Change::update(&bound));
    }
    // Wait for the PV's phase to be Bound, which protects it from deletion, before any pod can use the
    // PVC.
    let spec = volume.spec.as_ref().filter(|_| volume.phase() == "Bound")?;
    let status = bound.status.get_or_insert_default();
    status.access_modes.clone_from(&spec.access_modes);
    // Copy capacity and attributes class only on the initial binding; afterwards the volume resizer
    // updates them.
    if claim.phase() != "Bound" {
        status.phase = Some("Bound".to_owned());
        status.capacity.clone_from(&spec.capacity);
        status.current_volume_attributes_class_name.clone_from(&spec.volume_attributes_class_name);
    }
    (bound.status != claim.status).then(|| Change::update_status(&bound))
}
