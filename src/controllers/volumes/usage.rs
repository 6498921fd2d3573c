//! Writes the first record of whether a node-local volume has held data; see
//! [`crate::object::volume_usage`].

use k8s_openapi::api::core::v1::PersistentVolume;

use super::local_provision::volume_node_name;
use super::{VolumeControllerState, annotate};
use crate::controllers::common::pods;
use crate::model::stack::claims;
use crate::model::storage::{PvcOrVolume, claim_key, claim_uid};
use crate::object::volume_usage::{HAS_HELD_DATA, Usage};
use crate::reconcile::{Change, Object};

/// Returns the update that a claimed volume's record needs. It must be made before the volume becomes
/// `Bound`, because a bound volume without a record is taken for one of an earlier release.
pub(super) fn update_record(
    state: &VolumeControllerState,
    volume: &PersistentVolume,
) -> Option<Change> {
    if claim_uid(volume).is_empty() || !is_node_local(volume) {
        return None;
    }

    let usage = match volume.annotation(HAS_HELD_DATA).map(Usage::parse) {
        None if matches!(volume.phase(), "Pending" | "Available") => Usage::Unused,
        None => Usage::Unknown,
        // Only a node of an earlier release starts a pod without recording it. If this cache merely lags
        // behind the node's record, the update fails with a conflict.
        Some(Usage::Unused) if has_started_pod(state, volume) => Usage::Unknown,
        Some(_) => return None,
    };

    let mut recorded = volume.clone();
    annotate(&mut recorded.metadata, HAS_HELD_DATA, usage.as_str());
    Some(Change::update(&recorded))
}

fn is_node_local(volume: &PersistentVolume) -> bool {
    let Some(spec) = &volume.spec else { return false };
    let has_source =
        spec.local.is_some() || spec.host_path.is_some() || volume_node_name(volume).is_some();

    has_source && !volume.is_block()
}

fn has_started_pod(state: &VolumeControllerState, volume: &PersistentVolume) -> bool {
    // A running pod may be about to get an implied PVC, and only nodes that record its use know those.
    let claim = claim_key(volume).filter(|claim| !claims::is_implied(&claim.name));
    let Some(claim) = claim else { return false };

    // A finished pod may have used an earlier PVC of the same name.
    state.pods_referencing_claim(&claim).iter().any(|pod| pods::phase(pod) == "Running")
}
