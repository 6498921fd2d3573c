//! The node IPAM controller: allocates each Node's `spec.podCIDR` from the cluster CIDR.
//!
//! The Nodes are the only record of the allocations. The API server reserves each CIDR in the Node's own
//! transaction, so it rejects a duplicate even if the cache is stale. A CIDR is free once its Node is
//! deleted (upstream's `range_allocator.go`). A node that registers again requests the CIDR that its pods
//! still use, and needs no allocation if it gets it.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use serde_json::json;

use crate::object::Status;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, EventType, Object, ObjectKey};
use crate::stdx::cidr::Cidr;

/// The prefix length of a pod CIDR (upstream's default for IPv4).
const NODE_PREFIX_LENGTH: u8 = 24;

/// The node IPAM controller.
pub struct NodeIpam {
    nodes: Informer<Node>,
    cluster: Cidr,
    /// The index of the last allocated CIDR. The search continues after it, so a freed CIDR is not reused
    /// while stale routes to it may exist. It is not persisted.
    last: Mutex<Option<u32>>,
}

impl NodeIpam {
    /// Creates the controller, which allocates pod CIDRs from the cluster CIDR `cluster`.
    pub fn new(informers: &Informers, cluster: Cidr) -> Self {
        Self { nodes: informers.of(), cluster, last: Mutex::default() }
    }
}

fn pod_cidrs(node: &Node) -> impl Iterator<Item = Cidr> {
    let spec = node.spec.as_ref();
    let one = spec.and_then(|spec| spec.pod_cidr.as_ref());
    let many = spec.into_iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    one.into_iter().chain(many).filter_map(|text| text.parse().ok())
}

fn needs_cidr(node: &Node) -> bool {
    let given = node.spec.as_ref().and_then(|spec| spec.pod_cidr.as_deref()).unwrap_or("");
    given.is_empty() && !node.is_deleting()
}

/// Returns the first free pod CIDR after index `last`, with its index.
fn next_free_pod_cidr(
    cluster: Cidr,
    nodes: &[Arc<Node>],
    last: Option<u32>,
) -> Option<(u32, Cidr)> {
    let subnets = 1_u32 << NODE_PREFIX_LENGTH.checked_sub(cluster.length())?;
    let mut taken = vec![false; usize::try_from(subnets).ok()?];
    for cidr in nodes.iter().flat_map(|node| pod_cidrs(node)) {
        let Some(first) = cluster.index(cidr.base()) else {
            if cidr.overlaps(cluster) {
                return None;
            }
            continue;
        };
        let size = 1_u64 << (32 - NODE_PREFIX_LENGTH);
        let end = first + cidr.size().min(cluster.size() - first);
        for part in first / size..end.div_ceil(size) {
            taken[usize::try_from(part).ok()?] = true;
        }
    }
    let start = last.map_or(0, |last| last + 1);
    let number = (0..subnets)
        .map(|step| (start + step) % subnets)
        .find(|number| !taken[*number as usize])?;
    Some((number, cluster.part(NODE_PREFIX_LENGTH, number)?))
}

#[async_trait]
impl Controller for NodeIpam {
    fn name(&self) -> &'static str {
        "node-ipam"
    }

    /// A single worker, because concurrent reconciles would choose the same CIDR.
    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.nodes.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.nodes.list("").iter().filter(|node| needs_cidr(node)).map(|node| node.key()).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.nodes.subscribe(move |event| {
            if let Some(node) = event.new.filter(|node| needs_cidr(node)) {
                queue.add(node.key());
            }
        })]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(node) = self.nodes.get_by_key(key).filter(|node| needs_cidr(node)) else {
            return Ok(Action::Await);
        };
        let last = *self.last.lock();
        let Some((number, cidr)) = next_free_pod_cidr(self.cluster, &self.nodes.list(""), last)
        else {
            let message = format!("Node {} status is now: CIDRNotAvailable", node.name());
            pass.event(&*node, EventType::Normal, "CIDRNotAvailable", message);
            let message = "CIDR allocation failed; there are no remaining CIDRs left to \
                           allocate in the accepted range";
            return Err(Status::internal(message));
        };
        // Advance the allocation cursor before updating the Node, so that a CIDR that the API server
        // rejects is not chosen again at once.
        *self.last.lock() = Some(number);
        let cidr = cidr.to_string();
        let body = json!({"spec": {"podCIDR": cidr, "podCIDRs": [cidr]}});
        match pass.apply(Change::merge(&*node, body)).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(Action::Await),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(cidr: &str) -> Arc<Node> {
        let node = json!({"metadata": {"name": "n"}, "spec": {"podCIDR": cidr,
            "podCIDRs": if cidr.is_empty() { json!([]) } else { json!([cidr]) }}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    #[test]
    fn a_cidr_is_free_if_no_node_overlaps_it() {
        let cluster: Cidr = "10.42.0.0/22".parse().unwrap();
        let next = |nodes: &[&str], last| {
            let nodes: Vec<_> = nodes.iter().map(|cidr| node(cidr)).collect();
            next_free_pod_cidr(cluster, &nodes, last).map(|(_, cidr)| cidr.to_string())
        };
        assert_eq!(next(&["", "192.168.0.0/24"], None).unwrap(), "10.42.0.0/24");
        assert_eq!(next(&["10.42.0.0/23"], None).unwrap(), "10.42.2.0/24");
        assert_eq!(next(&["10.42.1.128/25", "10.42.0.0/24"], None).unwrap(), "10.42.2.0/24");
        assert_eq!(next(&["10.42.1.0/24"], Some(1)).unwrap(), "10.42.2.0/24");
        assert_eq!(next(&["10.42.1.0/24"], Some(3)).unwrap(), "10.42.0.0/24");
        assert_eq!(next(&["10.42.0.0/22"], None), None);
        assert_eq!(next(&["10.0.0.0/8"], None), None);
    }
}
