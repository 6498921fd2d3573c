//! This node's own Node object, as admission sees it.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::resources::allocatable;
use crate::runtime::Host;
use crate::runtime::options::KubeletOptions;

/// Whether the kubelet has reported the Node's resources.
pub(in crate::runtime) fn has_allocatable(node: &core::Node) -> bool {
    node.status.as_ref().is_some_and(|status| status.allocatable.is_some())
}

/// Returns this node's Node object from the informer cache, or until then one built from local labels and
/// resources.
pub(in crate::runtime) fn cached_node(host: &Host, options: &KubeletOptions) -> Arc<core::Node> {
    let known = host.nodes.get("", &host.config.name);
    known.filter(|node| has_allocatable(node)).unwrap_or_else(|| {
        let allocatable = allocatable(&host.machine, options).into_iter();
        let allocatable = allocatable.map(|(name, amount)| (name, Quantity(amount.to_string())));
        let mut node = core::Node::default();
        node.metadata.name = Some(host.config.name.clone());
        node.metadata.labels = Some(crate::runtime::node::labels(&host.config));
        node.status.get_or_insert_default().allocatable = Some(allocatable.collect());
        Arc::new(node)
    })
}
