//! The registry through which the API server reaches the nodes' streaming servers.
//!
//! Nodes register at run time: the API server is built before the local node, and agents connect and
//! disconnect. A request for an unregistered node fails with 503.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use http::{Request, Response};
use parking_lot::RwLock;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::client::node::{Connection, NodeBody, NodeStreams, SharedNodeStreams, connect_directly};
use crate::object::status::{Details, Result, Status};

/// For this long after the master starts, a request to an unconnected node waits for the node's tunnel
/// instead of failing. All nodes reconnect within this time.
const STARTUP_GRACE: Duration = Duration::from_secs(5);

/// The connections to nodes, by node name.
#[derive(Default)]
pub struct NodeRegistry {
    /// Each node's connections with their registration IDs, newest last.
    connections_by_node: RwLock<HashMap<String, Vec<(u64, SharedNodeStreams)>>>,
    next_id: AtomicU64,
    joined: Notify,
    grace_deadline: Option<Instant>,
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
            }
        }
    }

    /// Returns whether `node` is connected.
    pub fn has(&self, node: &str) -> bool {
        self.find(node).is_some()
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
        match self.wait_for(node, aliases).await {
            Some(streams) => streams.call(node, request).await,
            None => Err(not_connected_error(node)),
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
    let mut status = Status::unavailable(format!("node {node:?} is not connected"));
    status.details = Some(Box::new(Details { retry_after_seconds: 1, ..Details::default() }));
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
    use crate::client::node::full_body;
    use std::sync::Arc;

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
