//! The node IPAM controller: allocates each Node's `spec.podCIDRs`, one from each cluster CIDR.
//!
//! The Nodes are the only record of the allocations. The API server reserves each CIDR in the Node's own
//! transaction, so it rejects a duplicate even if the cache is stale. A CIDR is free once its Node is
//! deleted (upstream's `range_allocator.go`). A node that registers again requests the CIDR that its pods
//! still use, and needs no allocation if it gets it.
//!
//! Unlike upstream, an existing Node gets a second CIDR when the cluster gains a family.

use std::collections::BTreeMap;
use std::net::IpAddr;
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
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr};

/// The default prefix length of a pod CIDR (upstream's for IPv4).
pub(crate) const DEFAULT_NODE_PREFIX_LENGTH: u8 = 24;
/// The default prefix length of an IPv6 pod CIDR, as upstream.
pub(crate) const DEFAULT_NODE_PREFIX_LENGTH_IPV6: u8 = 64;
/// Only the first 2^16 pod CIDRs of an IPv6 range are used, which bounds the search for a free one.
const IPV6_INDEX_BITS_MAX: u8 = 16;

/// A cluster CIDR, and the size of each node's share.
#[derive(Clone, Copy, Debug)]
pub struct PodCidrPool {
    /// The range of all pods in one family.
    pub cluster: IpCidr,
    /// The prefix length of a node's pod CIDR.
    pub node_prefix_length: u8,
}

impl HasFamily for PodCidrPool {
    fn family(&self) -> Family {
        self.cluster.family()
    }
}

impl PodCidrPool {
    /// The number of pod CIDRs.
    fn capacity(self) -> u32 {
        let Some(bits) = self.node_prefix_length.checked_sub(self.cluster.length()) else {
            return 0;
        };

        match self.family() {
            Family::V4 => 1_u32.checked_shl(bits.into()).unwrap_or(0),
            Family::V6 => 1 << bits.min(IPV6_INDEX_BITS_MAX),
        }
    }

    fn exhaustion_message(self) -> String {
        let Self { cluster, node_prefix_length } = self;
        let flag = match self.family() {
            Family::V4 => "--node-cidr-mask-size",
            Family::V6 => "--node-cidr-mask-size-ipv6",
        };

        format!(
            "no pod CIDR is free: --cluster-cidr {cluster} has room for {} nodes with \
             {flag} {node_prefix_length}. Delete unused Nodes, or use a wider --cluster-cidr",
            self.capacity()
        )
    }
}

/// The pod CIDRs of one family that Nodes have, and where the search for a free one continues.
#[derive(Default)]
struct Allocations {
    /// The number of uses of each first address and prefix length.
    taken: BTreeMap<(IpAddr, u8), usize>,
    /// The index after the last allocated CIDR, so that a freed CIDR is not reused while stale routes to
    /// it may exist. It is not persisted.
    next: u32,
    /// Whether a search has failed, and no CIDR has been freed since.
    is_exhausted: bool,
}

impl Allocations {
    fn occupy(&mut self, cidr: IpCidr) {
        *self.taken.entry((cidr.base(), cidr.length())).or_default() += 1;
    }

    fn release(&mut self, cidr: IpCidr) {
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
    fn is_free(&self, cidr: IpCidr) -> bool {
        let following = self.taken.range((cidr.base(), 0)..).next();
        let mut wider = (0..cidr.length()).map(|length| IpCidr::new(cidr.base(), length));
        following.is_none_or(|((base, _), _)| !cidr.contains(*base))
            && wider.all(|wider| !self.taken.contains_key(&(wider.base(), wider.length())))
    }

    /// Returns the next free CIDR. The search then continues after it, so that a CIDR that the API server
    /// rejects is not chosen again at once.
    fn next_free(&mut self, pool: PodCidrPool) -> Option<IpCidr> {
        if self.is_exhausted {
            return None;
        }

        for index in (self.next..pool.capacity()).chain(0..self.next) {
            let cidr = pool.cluster.part(pool.node_prefix_length, index)?;
            if self.is_free(cidr) {
                self.next = index + 1;
                return Some(cidr);
            }
        }

        self.is_exhausted = true;
        None
    }
}

/// The node IPAM controller.
pub(super) struct NodeIpam {
    nodes: Informer<Node>,
    pools: DualStack<PodCidrPool>,
    allocations: Arc<Mutex<BTreeMap<Family, Allocations>>>,
}

impl NodeIpam {
    pub(super) fn new(informers: &Informers, pools: DualStack<PodCidrPool>) -> Self {
        Self { nodes: informers.of(), pools, allocations: Arc::default() }
    }

    fn next_free(&self, pool: PodCidrPool) -> Option<IpCidr> {
        self.allocations.lock().entry(pool.family()).or_default().next_free(pool)
    }
}

/// Returns `podCIDRs` as they are spelled, or else `podCIDR`.
fn written_cidrs(node: &Node) -> &[String] {
    let Some(spec) = &node.spec else { return &[] };

    match (spec.pod_cidrs.as_deref(), spec.pod_cidr.as_deref()) {
        (Some(list @ [_, ..]), _) => list,
        (_, Some("")) => &[],
        _ => spec.pod_cidr.as_slice(),
    }
}

fn pod_cidrs(node: &Node) -> impl Iterator<Item = IpCidr> {
    written_cidrs(node).iter().filter_map(|text| text.parse().ok())
}

fn needs_cidr(node: &Node, pools: DualStack<PodCidrPool>) -> bool {
    written_cidrs(node).len() < pools.iter().count() && !node.is_deleting()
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
        self.nodes
            .list("")
            .iter()
            .filter(|node| needs_cidr(node, self.pools))
            .map(|node| node.key())
            .collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let allocations = self.allocations.clone();
        let queue = queue.clone();
        let pools = self.pools;
        // A new subscription counts all Nodes again.
        allocations.lock().clear();

        vec![self.nodes.subscribe(move |event| {
            let mut allocations = allocations.lock();
            for cidr in event.new.into_iter().flat_map(|node| pod_cidrs(node)) {
                allocations.entry(cidr.family()).or_default().occupy(cidr);
            }
            for cidr in event.old.into_iter().flat_map(|node| pod_cidrs(node)) {
                allocations.entry(cidr.family()).or_default().release(cidr);
            }

            if let Some(node) = event.new.filter(|node| needs_cidr(node, pools)) {
                queue.add(node.key());
            }
        })]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(node) = self.nodes.get_by_key(key).filter(|node| needs_cidr(node, self.pools))
        else {
            return Ok(Action::Await);
        };

        let mut cidrs = written_cidrs(&node).to_vec();
        for pool in self.pools.iter() {
            if pod_cidrs(&node).any(|cidr| cidr.family() == pool.family()) {
                continue;
            }

            let Some(cidr) = self.next_free(pool) else {
                let message = pool.exhaustion_message();
                pass.event(&*node, EventType::Warning, "CIDRNotAvailable", message.clone());
                return Err(Status::internal(message));
            };
            cidrs.push(cidr.to_string());
        }

        let body = json!({"spec": {"podCIDR": cidrs.first(), "podCIDRs": cidrs}});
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

    fn pool(cluster: &str, node_prefix_length: u8) -> PodCidrPool {
        PodCidrPool { cluster: cluster.parse().unwrap(), node_prefix_length }
    }

    fn start(server: &FakeServer, pools: &[PodCidrPool], tasks: &Tasks) -> Arc<NodeIpam> {
        let informers = Informers::new(server.client(), tasks);
        let recorder = Recorder::new(server.client(), SystemClock::shared(), tasks, "test", "");
        let pools = DualStack::first_of_each(pools.iter().copied()).unwrap();

        let ipam = Arc::new(NodeIpam::new(&informers, pools));
        driver::start(tasks, ipam.clone(), Executor::new(server.client(), informers, recorder));
        ipam
    }

    #[test]
    fn a_cidr_is_free_if_no_node_overlaps_it() {
        let next = |taken: &[&str], next| {
            let mut allocations = Allocations { next, ..Allocations::default() };
            taken.iter().for_each(|cidr| allocations.occupy(cidr.parse().unwrap()));
            allocations.next_free(pool("10.42.0.0/22", 24)).map(|cidr| cidr.to_string())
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
        let ipam = start(&server, &[pool("10.42.0.0/24", 25)], &tasks);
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

    #[test]
    fn the_search_in_a_huge_range_ends() {
        let huge = pool("fd00::/8", 112);
        let mut allocations = Allocations::default();
        assert_eq!(allocations.next_free(huge), "fd00::/112".parse().ok());

        allocations.occupy(IpCidr::all(Family::V6));
        assert_eq!(allocations.next_free(huge), None);
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_keep_their_cidr_and_get_one_of_each_missing_family() {
        let server = FakeServer::new(SystemClock::shared());
        let tasks = Tasks::new();
        start(&server, &[pool("fd00:42::/56", 64), pool("10.42.0.0/16", 24)], &tasks);

        for (name, given, expected) in [
            ("a", json!(["FD00:42::/64"]), ["FD00:42::/64", "10.42.0.0/24"]),
            ("b", json!([]), ["fd00:42:0:1::/64", "10.42.1.0/24"]),
            ("c", json!(["10.42.9.0/24"]), ["10.42.9.0/24", "fd00:42:0:2::/64"]),
        ] {
            let spec = json!({"podCIDRs": given});
            server.put(&Node::gvr(), json!({"metadata": {"name": name}, "spec": spec}));
            tokio::time::sleep(Duration::from_secs(1)).await;

            let node = server.all(&Node::gvr()).pop().unwrap();
            assert_eq!(node["spec"], json!({"podCIDR": expected[0], "podCIDRs": expected}));
        }
        tasks.shutdown().await;
    }
}
