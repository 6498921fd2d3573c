//! The registry through which the API server reaches the nodes' streaming servers.
//!
//! Nodes register at run time: the API server is built before the local node, and agents connect and
//! disconnect. A request for an unregistered node fails with 503.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use http::{Request, Response};
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::interfaces::fan_out::node_unavailable;
use crate::interfaces::node::{
    Connection, NodeBody, NodeStreams, SharedNodeStreams, connect_directly, full_body,
};
use crate::object::status::{Result, Status};

/// For this long after the master starts, a request to an unconnected node waits for the node's tunnel
/// instead of failing. All nodes reconnect within this time.
const STARTUP_GRACE: Duration = Duration::from_secs(5);
/// A request that is unanswered for this long is checked for an unreachable host, and then at each interval.
const UNREACHABLE_CHECK_DELAY: Duration = Duration::from_millis(200);
const UNREACHABLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which a node that is recorded as unreachable can show that it is back.
const UNREACHABLE_PING_TIMEOUT: Duration = Duration::from_millis(300);

/// Returns whether a node's host is recorded as unreachable.
pub(crate) type UnreachableCheck = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// The connections to nodes, by node name.
#[derive(Default)]
pub struct NodeRegistry {
    /// Each node's connections with their registration IDs, newest last.
    connections_by_node: RwLock<HashMap<String, Vec<(u64, SharedNodeStreams)>>>,
    next_id: AtomicU64,
    joined: Notify,
    grace_deadline: Option<Instant>,
    /// The addresses from which the nodes on other hosts are connected.
    addresses: watch::Sender<BTreeMap<String, IpAddr>>,
    unreachable_check: RwLock<Option<UnreachableCheck>>,
}

impl NodeRegistry {
    /// Returns a registry in which requests wait for a node's tunnel instead of failing, for the first
    /// [`STARTUP_GRACE`] after the master starts.
    pub fn with_startup_grace() -> Self {
        Self { grace_deadline: Some(Instant::now() + STARTUP_GRACE), ..Self::default() }
    }

    /// Registers a connection to `node` and returns the ID for [`Self::unregister`]. The newest
    /// connection is used, because an older one may be dead without having timed out yet.
    pub fn register(&self, node: &str, streams: SharedNodeStreams) -> u64 {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.connections_by_node.write().entry(node.to_owned()).or_default().push((id, streams));
        self.joined.notify_waiters();
        id
    }

    /// Unregisters one connection to `node`.
    pub fn unregister(&self, node: &str, id: u64) {
        let mut connections_by_node = self.connections_by_node.write();
        if let Some(connections) = connections_by_node.get_mut(node) {
            connections.retain(|(current, _)| *current != id);
            if connections.is_empty() {
                connections_by_node.remove(node);
                self.addresses.send_if_modified(|addresses| addresses.remove(node).is_some());
            }
        }
    }

    /// Records where the newest connection of a registered node comes from.
    pub(crate) fn set_address(&self, node: &str, address: IpAddr) {
        let address = address.to_canonical();
        // Without its link, a link-local address identifies no host.
        let needs_link = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
        let is_usable = !needs_link && !address.is_loopback();

        self.addresses.send_if_modified(|addresses| match is_usable {
            true => addresses.insert(node.to_owned(), address) != Some(address),
            false => addresses.remove(node).is_some(),
        });
    }

    pub(crate) fn watch_addresses(&self) -> watch::Receiver<BTreeMap<String, IpAddr>> {
        self.addresses.subscribe()
    }

    /// Makes requests to unreachable hosts fail early. Their tunnels take half a minute to time out.
    pub(crate) fn set_unreachable_check(&self, check: Option<UnreachableCheck>) {
        *self.unreachable_check.write() = check;
    }

    /// Returns whether the node's kubelet responds within `patience`.
    pub(crate) async fn answers(&self, node: &str, patience: Duration) -> bool {
        let Some(streams) = self.find(node) else { return false };

        let mut request = Request::new(full_body(""));
        *request.uri_mut() = http::Uri::from_static("/healthz");
        timeout(patience, streams.call(node, request)).await.is_ok_and(|response| response.is_ok())
    }

    /// Returns once the node's host is recorded as unreachable, and does not answer either.
    async fn until_unreachable(&self, node: &str) {
        sleep(UNREACHABLE_CHECK_DELAY).await;
        loop {
            let check = self.unreachable_check.read().clone();
            if check.is_some_and(|is_unreachable| is_unreachable(node))
                && !self.answers(node, UNREACHABLE_PING_TIMEOUT).await
            {
                return;
            }
            sleep(UNREACHABLE_CHECK_INTERVAL).await;
        }
    }

    /// Returns whether `node` is connected.
    pub fn has(&self, node: &str) -> bool {
        self.find(node).is_some()
    }

    /// Returns the connections to `node`, oldest first.
    pub(super) fn connections(&self, node: &str) -> Vec<SharedNodeStreams> {
        let connections_by_node = self.connections_by_node.read();
        let connections = connections_by_node.get(node).into_iter().flatten();
        connections.map(|(_, streams)| streams.clone()).collect()
    }

    fn find(&self, node: &str) -> Option<SharedNodeStreams> {
        let connections_by_node = self.connections_by_node.read();
        connections_by_node.get(node)?.last().map(|(_, streams)| streams.clone())
    }

    /// Sends a request to `node`, which may be registered under one of `aliases` instead.
    pub async fn call_with_aliases(
        &self,
        node: &str,
        aliases: &[String],
        request: Request<NodeBody>,
    ) -> Result<Response<NodeBody>> {
        let response = self.call_if_connected(node, aliases, request).await?;
        response.ok_or_else(|| not_connected_error(node))
    }

    /// Like [`Self::call_with_aliases`], but returns `None` if the node has no tunnel to this master.
    pub(crate) async fn call_if_connected(
        &self,
        node: &str,
        aliases: &[String],
        request: Request<NodeBody>,
    ) -> Result<Option<Response<NodeBody>>> {
        let Some(streams) = self.wait_for(node, aliases).await else { return Ok(None) };
        tokio::select! {
            biased;
            response = streams.call(node, request) => response.map(Some),
            () = self.until_unreachable(node) => Err(node_unavailable(node, "unreachable")),
        }
    }

    /// Returns the connection to `node`, waiting for it during the startup grace period.
    async fn wait_for(&self, node: &str, aliases: &[String]) -> Option<SharedNodeStreams> {
        let find = || self.find(node).or_else(|| aliases.iter().find_map(|name| self.find(name)));
        loop {
            // Subscribe before the lookup, so that a concurrent registration is not missed.
            let joined = self.joined.notified();
            let found = find();
            let Some(grace_deadline) = self.grace_deadline.filter(|_| found.is_none()) else {
                return found;
            };
            if tokio::time::timeout_at(grace_deadline, joined).await.is_err() {
                return find();
            }
        }
    }
}

/// Returns the error for a node without a tunnel. It is retryable, because another master may have a
/// tunnel to the node, or the node may reconnect soon.
fn not_connected_error(node: &str) -> Status {
    let mut status = node_unavailable(node, "not connected");
    status.details.get_or_insert_default().retry_after_seconds = 1;
    status
}

#[async_trait]
impl NodeStreams for NodeRegistry {
    async fn call(&self, node: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        self.call_with_aliases(node, &[], request).await
    }

    async fn connect(&self, node: &str, to: SocketAddr) -> std::io::Result<Connection> {
        match self.wait_for(node, &[]).await {
            Some(streams) => streams.connect(node, to).await,
            // Without a tunnel, try connecting directly: the master may have a route to the address.
            None => connect_directly(to).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct NamedMockNode(&'static str);

    #[async_trait]
    impl NodeStreams for NamedMockNode {
        async fn call(&self, _: &str, _: Request<NodeBody>) -> Result<Response<NodeBody>> {
            Err(Status::bad_request(self.0))
        }
    }

    #[tokio::test]
    async fn the_newest_connection_is_used_with_fallback_to_older_ones() {
        let nodes = NodeRegistry::default();
        let connections = ["first", "second", "third"]
            .map(|name| nodes.register("a", Arc::new(NamedMockNode(name))));
        let call_node =
            || async { nodes.call("a", Request::new(full_body(""))).await.unwrap_err() };
        assert_eq!(call_node().await.message, "third");
        nodes.unregister("a", connections[1]);
        nodes.unregister("a", connections[2]);
        assert_eq!(call_node().await.message, "first");
        nodes.unregister("a", connections[0]);
        assert_eq!(call_node().await.code, 503);
    }

    /// Answers health checks if it is alive, and other requests after a minute.
    struct SlowMockNode {
        is_alive: bool,
    }

    #[async_trait]
    impl NodeStreams for SlowMockNode {
        async fn call(&self, _: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
            if !self.is_alive || request.uri() != "/healthz" {
                sleep(Duration::from_secs(60)).await;
            }
            Ok(Response::new(full_body("")))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_fails_early_only_if_its_node_is_recorded_as_unreachable_and_silent() {
        let nodes = NodeRegistry::default();
        nodes.set_unreachable_check(Some(Arc::new(|node| node != "paused")));

        for (node, is_alive, fails) in
            [("dead", false, true), ("back", true, false), ("paused", false, false)]
        {
            nodes.register(node, Arc::new(SlowMockNode { is_alive }));
            let response = nodes.call(node, Request::new(full_body(""))).await;
            assert_eq!(response.is_err(), fails, "{node}");
        }
    }

    #[test]
    fn only_the_addresses_of_connected_nodes_on_other_hosts_are_known() {
        let nodes = NodeRegistry::default();
        let id = nodes.register("a", Arc::new(NamedMockNode("")));
        nodes.set_address("a", "::ffff:192.0.2.1".parse().unwrap());
        nodes.set_address("local", [127, 0, 0, 1].into());
        nodes.set_address("neighbour", "fe80::1".parse().unwrap());

        let addresses = nodes.watch_addresses();
        let expected = BTreeMap::from([("a".to_owned(), IpAddr::from([192, 0, 2, 1]))]);
        assert_eq!(*addresses.borrow(), expected);
        nodes.unregister("a", id);
        assert!(addresses.borrow().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_for_nodes_during_the_startup_grace_period() {
        let nodes = NodeRegistry::with_startup_grace();
        let call_node =
            || async { nodes.call("a", Request::new(full_body(""))).await.unwrap_err() };
        let later = async {
            tokio::time::sleep(STARTUP_GRACE / 2).await;
            nodes.register("b", Arc::new(NamedMockNode("another")));
            nodes.register("a", Arc::new(NamedMockNode("here")))
        };
        let (response, id) = tokio::join!(call_node(), later);
        assert_eq!(response.message, "here");
        nodes.unregister("a", id);
        let rejected = call_node().await;
        assert_eq!((rejected.code, rejected.details.unwrap().retry_after_seconds), (503, 1));
        let now = Instant::now();
        call_node().await;
        assert_eq!(now, Instant::now(), "no waiting after the grace period");
    }
}
