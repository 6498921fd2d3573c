//! Keeps the updated images of a removed stack for as long as its data.
//!
//! An update leaves the nodes' tags alone. Without this, the next deployment would run the earlier image on
//! data that a newer one has written.

use std::collections::BTreeMap;

use serde_json::json;

use super::data::merge;
use super::error::Result;
use super::live::Live;
use super::new_images::plan::running;
use super::objects::{PVC, annotation};
use super::scope::Scope;
use crate::client::Target;
use crate::compose::record::ImageRecord;
use crate::model::stack::kind::StackStatus;
use crate::object::meta;

/// On the PVCs of a removed stack: its [`ImageRecord`]s by their names, as JSON.
const LEFT_IMAGES: &str = "stack.clusterd.io/left-images";
const IMAGES_MAX: usize = 100;

/// Notes on the stack's PVCs the images from registries that differ from a node's tag.
pub(super) async fn leave(scope: &Scope, live: &Live, status: &StackStatus) -> Result<()> {
    let parts = running(status).and_then(|revision| revision.record.as_ref());
    let Some(record) = scope.read_record_if_whole(parts).await? else { return Ok(()) };

    let updated = record.images.iter().filter(|(_, ImageRecord { pin, seen, .. })| {
        !pin.digest.is_empty() && seen.values().any(|id| !pin.ids.contains(id))
    });
    let updated = BTreeMap::from_iter(updated.take(IMAGES_MAX));
    let text = (!updated.is_empty()).then(|| json!(updated).to_string());

    for claim in &live.claims {
        if annotation(claim, LEFT_IMAGES) != text.as_deref().unwrap_or("") {
            let target = Target::object(&PVC.gvr(), &scope.namespace, meta::name(claim));
            merge(scope, &target, json!({"metadata": {"annotations": {LEFT_IMAGES: text}}}))
                .await?;
        }
    }
    Ok(())
}

/// Returns what an earlier stack of this name has left.
pub(super) fn read(live: &Live) -> BTreeMap<String, ImageRecord> {
    let mut texts = live.claims.iter().map(|claim| annotation(claim, LEFT_IMAGES));
    texts.find_map(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}
