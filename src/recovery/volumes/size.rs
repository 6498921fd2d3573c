//! Measures the data of a stack's PVCs, and marks a bound directory that is too large to back up unasked.

use serde_json::json;

use super::error::Result;
use super::state::State;
use super::volume::LocalVolume;
use crate::model::stack::claims::{
    LARGE_DIRECTORY, MOUNTED_INSIDE, SIZE, UNASKED_BYTES_MAX, has_choice,
};
use crate::model::volume_operations::is_held;
use crate::object::annotations::STACK_LABEL;
use crate::reconcile::Object;

pub(super) fn is_wanted(state: &State, volume: &LocalVolume) -> bool {
    volume.claim.label(STACK_LABEL).is_some()
        && volume.claim.annotation(SIZE).is_none()
        && volume.has_held_data()
        && !is_held(&volume.object)
        && state.is_node_up(volume.node())
        && state.catalog.has_answered(volume.node())
}

/// Whether the size decides about a volume's backups. One that has backups keeps them, however it grows.
pub(super) fn is_decisive(state: &State, volume: &LocalVolume) -> bool {
    let Some(path) = &volume.origin.host_path else { return false };
    let copies = state
        .catalog
        .copies(&volume.origin.namespace, &|origin| origin.host_path.as_ref() == Some(path));
    !state.is_listing() && !has_choice(&volume.claim) && !copies.iter().any(|copy| copy.is_backup())
}

/// Notes a volume's size on its PVC, and returns whether its backups now wait for a choice.
pub(super) async fn measure(state: &State, volume: &LocalVolume) -> Result<bool> {
    let bytes = state.measure(volume.node(), &volume.origin, None).await?;
    let is_large = bytes > UNASKED_BYTES_MAX && is_decisive(state, volume);

    let mut annotations = json!({SIZE: bytes.to_string()});
    if is_large || bytes <= UNASKED_BYTES_MAX {
        annotations[LARGE_DIRECTORY] = json!(is_large.then(|| bytes.to_string()));
    }
    note_mounts(state, volume).await?;
    volume.annotate_claim(&state.client, annotations).await?;
    Ok(is_large)
}

/// Notes on a bound directory's PVC whether it has a mount point, whose files no backup will have.
pub(super) async fn note_mounts(state: &State, volume: &LocalVolume) -> Result<()> {
    if !volume.is_bound_path() {
        return Ok(());
    }

    let found = state.nodes.inspect(volume.node(), &volume.origin).await?;
    let point = found.mounted_inside.first().map(|point| point.to_string_lossy());
    if point.as_deref() != volume.claim.annotation(MOUNTED_INSIDE) {
        volume.annotate_claim(&state.client, json!({MOUNTED_INSIDE: point})).await?;
    }
    Ok(())
}
