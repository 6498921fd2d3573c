//! The node IPAM controller: allocates each Node's `spec.podCIDR` from the cluster CIDR.
//!
//! The Nodes are the only record of the allocations. The API server reserves each CIDR in the Node's own
//! transaction, so it rejects a duplicate even if the cache is stale. A CIDR is free once its Node is
//! deleted (upstream's `range_allocator.go`). A node that registers again requests the CIDR that its pods
//! still use, and needs no allocation if it gets it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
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

/// The default prefix length of a pod CIDR (upstream's for IPv4).
pub(crate) const DEFAULT_NODE_PREFIX_LENGTH: u8 = 24;

/// The pod CIDRs that Nodes have, and where the search for a free one continues.
#[derive(Default)]
struct Allocations {
    /// The number of uses of each first address and prefix length.
    taken: BTreeMap<(Ipv4Addr, u8), usize>,
    /// The index after the last allocated CIDR, so that a freed CIDR is not reused while stale routes to
    /// it may exist. It is not persisted.
    next: u32,
    /// Whether a search has failed, and no CIDR has been freed since.
    is_exhausted: bool,
}

impl Allocations {
    fn occupy(&mut self, cidr: Cidr) {
        *self.taken.entry((cidr.base(), cidr.length())).or_default() += 1;
    }

    fn release(&mut self, cidr: Cidr) {
        let key = (cidr.base(), cidr.length());
        match self.taken.get_mut(&key) {
            Some(uses) if *uses > 1 => *uses -= 1,
            _ => {
                self.taken.remove(&key);
                self.is_exhausted = false;
            }
        }
    }

    /// Whether no Node's CIDR, of any size, lies inside `cidr` or around it.
    fn is_free(&self, cidr: Cidr) -> bool {
        let following = self.taken.range((cidr.base(), 0)..).next();
        let mut wider = (0..cidr.length()).map(|length| Cidr::new(cidr.base(), length));
        following.is_none_or(|((base, _), _)| !cidr.contains(*base))
            && wider.all(|wider| !self.taken.contains_key(&(wider.base(), wider.length())))
    }

    /// Returns the next free CIDR. The search then continues after it, so that a CIDR that the API server
    /// rejects is not chosen again at once.
    fn next_free(&mut self, cluster: Cidr, length: u8) -> Option<Cidr> {
        if self.is_exhausted {
            return None;
        }

        let count = cidr_count(cluster, length);
        for index in (self.next..count).chain(0..self.next) {
            let cidr = cluster.part(length, index)?;
            if self.is_free(cidr) {
                self.next = index + 1;
                return Some(cidr);
            }
        }

        self.is_exhausted = true;
        None
    }
}

/// The number of pod CIDRs with this prefix length in the cluster CIDR.
fn cidr_count(cluster: Cidr, length: u8) -> u32 {
    let bits = length.checked_sub(cluster.length());
    bits.and_then(|bits| 1_u32.checked_shl(bits.into())).unwrap_or(0)
}

/// The node IPAM controller.
pub struct NodeIpam {
    nodes: Informer<Node>,
    cluster: Cidr,
    prefix_length: u8,
    allocations: Arc<Mutex<Allocations>>,
}

impl NodeIpam {
    /// Creates the controller, which allocates pod CIDRs of `prefix_length` from the cluster CIDR.
    pub fn new(informers: &Informers, cluster: Cidr, prefix_length: u8) -> Self {
        Self { nodes: informers.of(), cluster, prefix_length, allocations: Arc::default() }
    }

    fn exhaustion_message(&self) -> String {
        let cluster = self.cluster;
        let length = self.prefix_length;
        format!(
            "no pod CIDR is free: --cluster-cidr {cluster} has room for {} nodes with \
             --node-cidr-mask-size {length}. Delete unused Nodes, or use a wider --cluster-cidr",
            cidr_count(cluster, length)
        )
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
        let allocations = self.allocations.clone();
        let queue = queue.clone();
        // A new subscription counts all Nodes again.
        *allocations.lock() = Allocations::default();

        vec![self.nodes.subscribe(move |event| {
            let mut allocations = allocations.lock();
            for cidr in event.new.into_iter().flat_map(|node| pod_cidrs(node)) {
                allocations.occupy(cidr);
            }
            for cidr in event.old.into_iter().flat_map(|node| pod_cidrs(node)) {
                allocations.release(cidr);
            }

            if let Some(node) = event.new.filter(|node| needs_cidr(node)) {
                queue.add(node.key());
            }
        })]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(node) = self.nodes.get_by_key(key).filter(|node| needs_cidr(node)) else {
            return Ok(Action::Await);
        };

        let Some(cidr) = self.allocations.lock().next_free(self.cluster, self.prefix_length) else {
            let message = self.exhaustion_message();
            pass.event(&*node, EventType::Warning, "CIDRNotAvailable", message.clone());
            return Err(Status::internal(message));
        };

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
    use std::time::Duration;

    use k8s_openapi::api::core::v1::Event;

    use super::*;
    use crate::client::DeleteOptions;
    use crate::client::fake::FakeServer;
    use crate::object::meta;
    use crate::reconcile::{Executor, Recorder, driver};
    use crate::stdx::clock::SystemClock;
    use crate::stdx::tasks::Tasks;

    #[test]
    fn a_cidr_is_free_if_no_node_overlaps_it() {
        let cluster: Cidr = "10.42.0.0/22".parse().unwrap();
        let next = |taken: &[&str], next| {
            let mut allocations = Allocations { next, ..Allocations::default() };
            taken.iter().for_each(|cidr| allocations.occupy(cidr.parse().unwrap()));
            allocations.next_free(cluster, 24).map(|cidr| cidr.to_string())
        };
        assert_eq!(next(&["192.168.0.0/24"], 0).unwrap(), "10.42.0.0/24");
        assert_eq!(next(&["10.42.0.0/23"], 0).unwrap(), "10.42.2.0/24");
        assert_eq!(next(&["10.42.1.128/25", "10.42.0.0/24"], 0).unwrap(), "10.42.2.0/24");
        assert_eq!(next(&["10.42.1.0/24"], 2).unwrap(), "10.42.2.0/24");
        assert_eq!(next(&["10.42.1.0/24"], 4).unwrap(), "10.42.0.0/24");
        assert_eq!(next(&["10.42.0.0/22"], 0), None);
        assert_eq!(next(&["10.0.0.0/8"], 0), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_without_a_cidr_gets_an_event_and_then_a_freed_one() {
        let (server, tasks) = (FakeServer::new(SystemClock::shared()), Tasks::new());
        let informers = Informers::new(server.client(), &tasks);
        let recorder = Recorder::new(server.client(), SystemClock::shared(), &tasks, "test", "");
        let ipam = Arc::new(NodeIpam::new(&informers, "10.42.0.0/24".parse().unwrap(), 25));
        driver::start(&tasks, ipam.clone(), Executor::new(server.client(), informers, recorder));
        let settled_cidrs = async || {
            tokio::time::sleep(Duration::from_secs(120)).await;
            let nodes = server.all(&Node::gvr());
            Vec::from_iter(nodes.iter().map(|it| meta::text(it, &["spec", "podCIDR"]).to_owned()))
        };
        for name in ["a", "b", "c"] {
            server.put(&Node::gvr(), json!({"metadata": {"name": name}}));
        }
        assert_eq!(settled_cidrs().await, ["10.42.0.0/25", "10.42.0.128/25", ""]);
        let event = server.all(&Event::gvr()).remove(0);
        assert_eq!(
            (&event["involvedObject"]["name"], &event["type"]),
            (&json!("c"), &json!("Warning"))
        );
        let message = meta::text(&event, &["message"]);
        assert!(message.contains("10.42.0.0/24 has room for 2 nodes"), "{message}");
        let first = ipam.nodes.get("", "a").unwrap().target();
        server.client().delete(&first, &DeleteOptions::default()).await.unwrap();
        assert_eq!(settled_cidrs().await, ["10.42.0.128/25", "10.42.0.0/25"]);
        tasks.shutdown().await;
    }
}
