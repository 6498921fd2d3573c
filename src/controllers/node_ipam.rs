//! Gives each Node its part of the cluster's pod addresses (`spec.podCIDR`).
//!
//! Why no table of what is given: the Nodes are the table, and the API server holds a key for each
//! range in the Node's own transaction, so a range that is in use is refused whatever this believed.
//! A range is free again when its Node is gone (upstream's `range_allocator.go`). A node that
//! registers anew asks for the one that its pods still have, and needs nothing from here if it gets it.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use serde_json::json;

use crate::object::Status;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{Followed, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, EventType, Object, ObjectKey};
use crate::stdx::cidr::Cidr;

/// Leading bits of a node's range (upstream's default for IPv4).
const NODE_RANGE_BITS: u8 = 24;

/// The controller.
pub struct NodeRanges {
    nodes: Informer<Node>,
    cluster: Cidr,
    /// The range given last: the next is looked for behind it, so that a range rests while routes to
    /// its former node may still stand somewhere. Lost with the process, which costs only that.
    last: Mutex<Option<u32>>,
}

impl NodeRanges {
    /// Over the nodes of `informers`; ranges are parts of `cluster`.
    pub fn new(informers: &Informers, cluster: Cidr) -> Self {
        Self { nodes: informers.of(), cluster, last: Mutex::default() }
    }
}

fn ranges(node: &Node) -> impl Iterator<Item = Cidr> {
    let spec = node.spec.as_ref();
    let one = spec.and_then(|spec| spec.pod_cidr.as_ref());
    let many = spec.into_iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    one.into_iter().chain(many).filter_map(|text| text.parse().ok())
}

fn lacks_range(node: &Node) -> bool {
    let given = node.spec.as_ref().and_then(|spec| spec.pod_cidr.as_deref()).unwrap_or("");
    given.is_empty() && !node.is_deleting()
}

/// The first free part of `cluster` behind part number `last`, and its number.
fn free(cluster: Cidr, nodes: &[Arc<Node>], last: Option<u32>) -> Option<(u32, Cidr)> {
    let parts = 1_u32 << NODE_RANGE_BITS.checked_sub(cluster.length())?;
    let mut taken = vec![false; usize::try_from(parts).ok()?];
    for range in nodes.iter().flat_map(|node| ranges(node)) {
        let Some(first) = cluster.index(range.base()) else {
            if range.overlaps(cluster) {
                return None;
            }
            continue;
        };
        let size = 1_u64 << (32 - NODE_RANGE_BITS);
        let end = first + range.size().min(cluster.size() - first);
        for part in first / size..end.div_ceil(size) {
            taken[usize::try_from(part).ok()?] = true;
        }
    }
    let start = last.map_or(0, |last| last + 1);
    let number =
        (0..parts).map(|step| (start + step) % parts).find(|number| !taken[*number as usize])?;
    Some((number, cluster.part(NODE_RANGE_BITS, number)?))
}

#[async_trait]
impl Controller for NodeRanges {
    fn name(&self) -> &'static str {
        "node-ipam"
    }

    /// One at a time: two passes at once would choose the same range, and one be refused.
    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn Followed>> {
        vec![Arc::new(self.nodes.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.nodes.list("").iter().filter(|node| lacks_range(node)).map(|node| node.key()).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.nodes.subscribe(move |notice| {
            if let Some(node) = notice.new.filter(|node| lacks_range(node)) {
                queue.add(node.key());
            }
        })]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(node) = self.nodes.at(key).filter(|node| lacks_range(node)) else {
            return Ok(Action::Await);
        };
        let last = *self.last.lock();
        let Some((number, range)) = free(self.cluster, &self.nodes.list(""), last) else {
            let message = format!("Node {} status is now: CIDRNotAvailable", node.name());
            pass.event(&*node, EventType::Normal, "CIDRNotAvailable", message);
            let why = "CIDR allocation failed; there are no remaining CIDRs left to allocate in \
                       the accepted range";
            return Err(Status::internal(why));
        };
        // Noted before the write: a range that is refused is not tried again at once.
        *self.last.lock() = Some(number);
        let range = range.to_string();
        let body = json!({"spec": {"podCIDR": range, "podCIDRs": [range]}});
        match pass.apply(Change::merge(&*node, body)).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(Action::Await),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(range: &str) -> Arc<Node> {
        let node = json!({"metadata": {"name": "n"}, "spec": {"podCIDR": range,
            "podCIDRs": if range.is_empty() { json!([]) } else { json!([range]) }}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    #[test]
    fn a_range_is_free_when_no_node_has_a_part_of_it() {
        let cluster: Cidr = "10.42.0.0/22".parse().unwrap();
        let next = |nodes: &[&str], last| {
            let nodes: Vec<_> = nodes.iter().map(|range| node(range)).collect();
            free(cluster, &nodes, last).map(|(_, range)| range.to_string())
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
