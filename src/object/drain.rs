//! What the API server and a restore know of NodeDrains. The kind itself is in `model::node_drain`.

use super::{Gvr, Value, meta};

pub(crate) const GROUP: &str = "node.clusterd.io";
pub(crate) const PLURAL: &str = "nodedrains";
/// The user as which the controller writes the status. It changes nodes and pods as the drain's author.
pub(crate) const CONTROLLER: &str = "system:clusterd:drains";

pub(crate) fn is_drain(gvr: &Gvr) -> bool {
    gvr.group == GROUP && gvr.resource == PLURAL
}

/// Ends a drain that a cluster snapshot has brought back, because its maintenance is long over.
pub(crate) fn cancel_after_restore(drain: &mut Value) {
    let phase = meta::text(drain, &["status", "phase"]);
    if !["Succeeded", "Failed", "Cancelled"].contains(&phase) {
        meta::set(drain, &["status", "phase"], "Cancelled");
        meta::set(drain, &["status", "message"], "the cluster was restored from a snapshot");
    }
}
