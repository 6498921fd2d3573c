//! Keeps the updated images of a stack for as long as its data, even if their services are removed.
//!
//! An update leaves the nodes' tags alone. Without this, the next deployment would run the earlier image on
//! data that a newer one has written.

use std::collections::BTreeMap;

use serde_json::json;

use super::data::merge;
use super::error::Result;
use super::live::Live;
use super::objects::{PVC, annotation};
use super::scope::Scope;
use crate::client::Target;
use crate::compose::record::ImageRecord;
use crate::model::shared_images::reference::canonical_name;
use crate::model::stack::kind::StackStatus;
use crate::object::meta;

/// On a stack's PVCs: its updated [`ImageRecord`]s by their fully qualified names, as JSON.
const LEFT_IMAGES: &str = "stack.clusterd.io/left-images";
const IMAGES_MAX: usize = 100;

/// Notes on the stack's PVCs the images from registries that differ from a node's tag. They are those of the
/// latest revision even if that has failed, because it may have written first.
pub(super) async fn leave(scope: &Scope, live: &Live, status: &StackStatus) -> Result<()> {
    if live.claims.is_empty() {
        return Ok(());
    }
    let parts = status.latest_accepted().and_then(|revision| revision.record.as_ref());
    let Some(record) = scope.read_images_if_whole(parts).await? else { return Ok(()) };

    // An image that the revision lacks keeps its entry, because its service may return to its data.
    let mut updated = read(live);
    for (name, image) in record.images {
        let ImageRecord { pin, seen, .. } = &image;
        let is_updated = !pin.digest.is_empty() && seen.values().any(|id| !pin.ids.contains(id));
        updated.remove(&canonical_name(&name));
        if is_updated && updated.len() < IMAGES_MAX {
            updated.insert(canonical_name(&name), image);
        }
    }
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

/// Returns what earlier revisions, or an earlier stack of this name, have left.
pub(super) fn read(live: &Live) -> BTreeMap<String, ImageRecord> {
    let mut texts = live.claims.iter().map(|claim| annotation(claim, LEFT_IMAGES));
    texts.find_map(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}
