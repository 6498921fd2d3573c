//! The Node condition in which the leader records that a host answers no packets.
//!
//! `membership::hosts` writes it within seconds. A Node that has never been unreachable does not have it.

use k8s_openapi::api::core::v1::{Node, NodeCondition};

use crate::reconcile::informer::InformerEvent;

/// The condition's type.
pub(crate) const HOST_UNREACHABLE: &str = "HostUnreachable";

/// Returns the node's condition if it is true.
pub(crate) fn unreachable_condition(node: &Node) -> Option<&NodeCondition> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|it| it.type_ == HOST_UNREACHABLE && it.status == "True")
}

pub(crate) fn is_unreachable(node: &Node) -> bool {
    unreachable_condition(node).is_some()
}

/// Whether a node has become unreachable, or is no longer.
pub(crate) fn has_changed(event: InformerEvent<'_, Node>) -> bool {
    let was = event.old.is_some_and(|node| is_unreachable(node));
    let is = event.new.is_some_and(|node| is_unreachable(node));
    was != is
}
