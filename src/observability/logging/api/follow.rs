//! Streams new entries. The master keeps one request waiting on each node.
//!
//! Each request names the sequence number at which to continue, so a slow client or a node's restart loses
//! and repeats nothing.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use super::protocol::{Access, Operation, Request, Selection};
use super::results::{self, Replies};
use crate::interfaces::fan_out::FanOut;
use crate::interfaces::service::Caller;
use crate::object::status::Result;
use crate::reconcile::Informers;

/// The interval of the empty lines that keep the connection alive. The caller's rights and the list of
/// nodes are read again as often.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const BATCH_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
struct NodeState {
    /// `None` until the node has responded.
    next_sequence: Option<u64>,
    /// Whether the client has been told that the node does not respond.
    is_failing: bool,
}

pub(super) struct Follower {
    fan_out: FanOut,
    informers: Informers,
    caller: Caller,
    selection: Selection,
    nodes: BTreeMap<String, NodeState>,
    /// One request for each of `nodes`.
    requests: FuturesUnordered<BoxFuture<'static, (String, Result<Replies>)>>,
    next_refresh: Instant,
}

impl Follower {
    /// Continues after a search, whose `replies` say how far each node's store went.
    pub(super) fn new(
        fan_out: FanOut,
        informers: Informers,
        caller: Caller,
        selection: Selection,
        replies: &Replies,
    ) -> Self {
        let failing = || NodeState { next_sequence: None, is_failing: true };
        let mut nodes =
            BTreeMap::from_iter(fan_out.nodes().into_iter().map(|node| (node, failing())));
        for (node, reply) in &replies.by_node {
            let next_sequence = Some(reply.next_sequence);
            nodes.insert(node.clone(), NodeState { next_sequence, is_failing: false });
        }

        let requests = FuturesUnordered::new();
        let next_refresh = Instant::now() + REFRESH_INTERVAL;
        let follower =
            Self { fan_out, informers, caller, selection, nodes, requests, next_refresh };
        follower.nodes.keys().for_each(|node| follower.ask(node.clone(), Duration::ZERO));
        follower
    }

    /// Returns the lines of the response, starting with `first`.
    pub(super) fn into_lines(self, first: Value) -> impl Stream<Item = io::Result<Bytes>> + Send {
        let later = futures::stream::unfold(Some(self), |follower| async {
            let mut follower = follower?;
            Some(match follower.next_line().await {
                Ok(line) => (line, Some(follower)),
                Err(status) => (json!({"entries": [], "warnings": [status.to_string()]}), None),
            })
        });
        futures::stream::iter([first]).chain(later).map(|line| Ok(format!("{line}\n").into()))
    }

    fn ask(&self, node: String, pause: Duration) {
        let sequence = self.nodes.get(&node).and_then(|state| state.next_sequence);
        let bytes_max = super::bytes_per_node(self.nodes.len()) / 8;
        let request =
            Request::Read(self.selection.clone(), Operation::Follow { sequence, bytes_max });

        let fan_out = self.fan_out.clone();
        let ask = async move {
            sleep(pause).await;
            let replies = results::ask(&fan_out, vec![node.clone()], &request, None).await;
            (node, replies)
        };
        self.requests.push(ask.boxed());
    }

    async fn next_line(&mut self) -> Result<Value> {
        loop {
            let next_refresh = self.next_refresh;
            let (node, replies) = tokio::select! {
                biased;
                () = sleep_until(next_refresh) => return self.refresh().await,
                Some(response) = self.requests.next() => response,
            };
            if let Some(line) = self.receive(node, &replies?) {
                return Ok(line);
            }
        }
    }

    async fn refresh(&mut self) -> Result<Value> {
        self.next_refresh = Instant::now() + REFRESH_INTERVAL;
        self.selection.access = Access::of(&self.caller, &self.informers).await?;

        for node in self.fan_out.nodes() {
            if !self.nodes.contains_key(&node) {
                self.nodes.insert(node.clone(), NodeState::default());
                self.ask(node, Duration::ZERO);
            }
        }
        Ok(json!({"entries": [], "warnings": []}))
    }

    /// Sends the node's next request, and returns what the client has to be told.
    fn receive(&mut self, node: String, replies: &Replies) -> Option<Value> {
        let state = self.nodes.get_mut(&node)?;
        let reply = replies.by_node.first().map(|(_, reply)| reply);
        let was_failing = std::mem::replace(&mut state.is_failing, reply.is_none());

        let Some(reply) = reply else {
            if !self.fan_out.nodes().contains(&node) {
                self.nodes.remove(&node);
                return None;
            }
            self.ask(node, RETRY_PAUSE);
            return (!was_failing).then(|| json!({"entries": [], "warnings": replies.warnings}));
        };

        // A node that took no part in the first search starts at its newest entry.
        let has_skipped = state.next_sequence.replace(reply.next_sequence).is_none();
        let has_news = has_skipped || !reply.entries.is_empty() || !replies.warnings.is_empty();
        let line = has_news.then(|| {
            let mut entries =
                Vec::from_iter(reply.entries.iter().map(|entry| (node.as_str(), entry)));
            entries.sort_by_key(|(_, entry)| entry.time);

            let mut line =
                json!({"entries": results::render(entries), "warnings": replies.warnings});
            if has_skipped {
                line["skippedNode"] = node.as_str().into();
            }
            line
        });

        self.ask(node, if reply.has_more { Duration::ZERO } else { BATCH_PAUSE });
        line
    }
}
