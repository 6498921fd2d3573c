//! Writes the first record of whether a node-local volume has held data; see
//! [`crate::object::volume_usage`].

use k8s_openapi::api::core::v1::PersistentVolume;

use super::annotate;
use super::local_provision::volume_node_name;
use crate::model::storage::{PvcOrVolume, claim_uid};
use crate::object::volume_usage::{HAS_HELD_DATA, Usage};
use crate::reconcile::{Change, Object};

/// Returns the update that a claimed volume's record needs. It must be made before the volume becomes
/// `Bound`, because a bound volume without a record is taken for one of an earlier release.
pub(super) fn update_record(volume: &PersistentVolume) -> Option<Change> {
    if claim_uid(volume).is_empty() || !is_node_local(volume) {
        return None;
    }

    let usage = match volume.phase() {
        _ if volume.annotation(HAS_HELD_DATA).is_some() => return None,
        "Pending" | "Available" => Usage::Unused,
        _ => Usage::Unknown,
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
