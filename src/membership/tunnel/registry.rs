//! The way from the API server to the nodes' streaming servers, filled in as nodes appear.
//!
//! Why late: the API server is built before the node that is its client, and agents come and go; a
//! node that is not here (yet) is a clear 503 and no panic.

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

/// A master that has just started is called by all its nodes within this time; until then a request
/// to one that has not called yet waits.
const CALLS_WITHIN: Duration = Duration::from_secs(5);

/// Nodes by name.
#[derive(Default)]
pub struct Nodes {
    /// The ways to each, the newest last.
    known: RwLock<HashMap<String, Vec<(u64, SharedNodeStreams)>>>,
    tickets: AtomicU64,
    joined: Notify,
    complete_at: Option<Instant>,
}

impl Nodes {
    /// Of a master that starts now.
    pub fn of_new_master() -> Self {
        Self { complete_at: Some(Instant::now() + CALLS_WITHIN), ..Self::default() }
    }

    /// From now on `node` is reached this way. The newest way wins: an older one may be dead and
    /// nobody has noticed yet. The answer is what [`Nodes::leave`] wants.
    pub fn join(&self, node: &str, streams: SharedNodeStreams) -> u64 {
        let ticket = self.tickets.fetch_add(1, Ordering::Relaxed);
        self.known.write().entry(node.to_owned()).or_default().push((ticket, streams));
        self.joined.notify_waiters();
        ticket
    }

    /// This way to `node` has ended; others stay.
    pub fn leave(&self, node: &str, ticket: u64) {
        let mut known = self.known.write();
        if let Some(ways) = known.get_mut(node) {
            ways.retain(|(current, _)| *current != ticket);
            if ways.is_empty() {
                known.remove(node);
            }
        }
    }

    /// Whether a way to `node` is known.
    #[cfg(test)]
    pub fn has(&self, node: &str) -> bool {
        self.find(node).is_some()
    }

    fn find(&self, node: &str) -> Option<SharedNodeStreams> {
        let known = self.known.read();
        known.get(node)?.last().map(|(_, streams)| streams.clone())
    }

    /// The way to `node`; waits for it while it may still be on its way here.
    async fn reach(&self, node: &str) -> Option<SharedNodeStreams> {
        loop {
            // Listening before looking: who joins in between is not missed.
            let joined = self.joined.notified();
            let found = self.find(node);
            let Some(complete_at) = self.complete_at.filter(|_| found.is_none()) else {
                return found;
            };
            if tokio::time::timeout_at(complete_at, joined).await.is_err() {
                return self.find(node);
            }
        }
    }
}

/// Nothing was done: another master may have a way, or this one soon.
fn not_connected(node: &str) -> Status {
    let mut status = Status::unavailable(format!("node {node:?} is not connected"));
    status.details = Some(Box::new(Details { retry_after_seconds: 1, ..Details::default() }));
    status
}

#[async_trait]
impl NodeStreams for Nodes {
    async fn call(&self, node: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        match self.reach(node).await {
            Some(streams) => streams.call(node, request).await,
            None => Err(not_connected(node)),
        }
    }

    async fn connect(&self, node: &str, to: SocketAddr) -> std::io::Result<Connection> {
        match self.reach(node).await {
            Some(streams) => streams.connect(node, to).await,
            // This machine may have a route of its own.
            None => connect_directly(to).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::node::full_body;
    use std::sync::Arc;

    struct Named(&'static str);

    #[async_trait]
    impl NodeStreams for Named {
        async fn call(&self, _: &str, _: Request<NodeBody>) -> Result<Response<NodeBody>> {
            Err(Status::bad_request(self.0))
        }
    }

    #[tokio::test]
    async fn the_newest_way_wins_and_its_end_leaves_the_others() {
        let nodes = Nodes::default();
        let ways = ["first", "second", "third"].map(|way| nodes.join("a", Arc::new(Named(way))));
        let ask = || async { nodes.call("a", Request::new(full_body(""))).await.unwrap_err() };
        assert_eq!(ask().await.message, "third");
        nodes.leave("a", ways[1]);
        nodes.leave("a", ways[2]);
        assert_eq!(ask().await.message, "first");
        nodes.leave("a", ways[0]);
        assert_eq!(ask().await.code, 503);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_master_waits_for_its_nodes_to_call() {
        let nodes = Nodes::of_new_master();
        let ask = || async { nodes.call("a", Request::new(full_body(""))).await.unwrap_err() };
        let later = async {
            tokio::time::sleep(CALLS_WITHIN / 2).await;
            nodes.join("b", Arc::new(Named("another")));
            nodes.join("a", Arc::new(Named("here")))
        };
        let (answer, ticket) = tokio::join!(ask(), later);
        assert_eq!(answer.message, "here");
        nodes.leave("a", ticket);
        let refused = ask().await;
        assert_eq!((refused.code, refused.details.unwrap().retry_after_seconds), (503, 1));
        let now = Instant::now();
        ask().await;
        assert_eq!(now, Instant::now(), "an old master waits for nobody");
    }
}
