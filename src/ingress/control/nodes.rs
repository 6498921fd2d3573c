//! The serving nodes, and the addresses that are published for them.

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::Node;

use crate::object::ingress::NodePorts;
use crate::reconcile::Object;

/// Maximum number of addresses in an object's status. Unlisted nodes serve too.
const ADDRESSES_MAX: usize = 64;

/// The fields of a Node that determine where clients reach the ingress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServingNode {
    pub(crate) name: String,
    /// The external address if there is one, and otherwise the internal one.
    pub(crate) address: Ipv4Addr,
    pub(crate) internal_address: Ipv4Addr,
    pub(crate) ports: NodePorts,
    pub(crate) is_ready: bool,
}

impl ServingNode {
    /// Returns `None` for a node that has no address or runs a release without the ingress.
    pub(super) fn from_node(node: &Node) -> Option<Self> {
        let status = node.status.as_ref()?;
        let find = |kind: &str| {
            let mut addresses = status.addresses.iter().flatten().filter(|it| it.type_ == kind);
            addresses.find_map(|it| it.address.parse::<Ipv4Addr>().ok())
        };
        let address = find("ExternalIP").or_else(|| find("InternalIP"))?;

        let mut conditions = status.conditions.iter().flatten();
        let is_ready = conditions.any(|it| it.type_ == "Ready" && it.status == "True");

        Some(Self {
            name: node.name().to_owned(),
            address,
            internal_address: find("InternalIP").unwrap_or(address),
            ports: NodePorts::from_node(node)?,
            is_ready: is_ready && !node.is_deleting(),
        })
    }
}

/// Returns the addresses of the ready nodes. If none is ready, the fault is probably between the masters
/// and the nodes, so all addresses stay published.
pub(super) fn published_addresses(nodes: &[ServingNode]) -> Vec<String> {
    let is_any_ready = nodes.iter().any(|node| node.is_ready);
    let published = nodes.iter().filter(|node| node.is_ready || !is_any_ready);
    let mut addresses: Vec<Ipv4Addr> = published.map(|node| node.address).collect();
    addresses.sort_unstable();
    addresses.dedup();
    addresses.iter().take(ADDRESSES_MAX).map(Ipv4Addr::to_string).collect()
}
