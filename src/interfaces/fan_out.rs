//! Requests from a master to the services of all nodes, for data that is stored on the nodes.
//!
//! The requests carry the caller's permissions, so only masters may send them. They arrive through the
//! node's tunnel or in process. The kubelet port does not serve them, and `nodes/proxy` refuses them.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::{FutureExt, StreamExt, stream};
use http::{Request, Response};
use http_body_util::{BodyExt, Limited};
use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, timeout, timeout_at};

use super::node::{NodeBody, NodeStreams, SharedNodeStreams, full_body};
use crate::object::status::{Details, Result, Status};
use crate::stdx::sort::StableSort;

/// The prefix of the paths of node services. The service's name follows.
pub(crate) const NODE_SERVICE_PREFIX: &str = "/clusterd/v1/node/";
const REQUEST_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The number of nodes that one fan-out calls at a time.
const CONCURRENT_CALLS_MAX: usize = 32;
/// The time between two calls of a paced fan-out, and the number of calls that start together.
const PACED_CALL_INTERVAL: Duration = Duration::from_micros(500);
const PACED_CALLS_AT_ONCE: u32 = 16;
/// A probing fan-out pings a node that has not answered for this long, and leaves it out if the ping is not
/// answered either. The tunnel to a dead node stays open for much longer.
const PROBE_DELAY: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// For this period after a missed ping, a node is pinged at once and has less time.
const SILENT_PERIOD: Duration = Duration::from_secs(30);
const SILENT_PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// The number of failed nodes that are named in warnings.
const NAMED_FAILURES_MAX: usize = 10;
/// The start of every warning about missing data.
pub(crate) const PARTIAL_RESULT: &str = "partial result: ";
/// The kind in the details of an error about a node.
const NODES: &str = "nodes";

/// The node's side of a fan-out.
#[async_trait]
pub(crate) trait NodeService: Send + Sync + 'static {
    /// Handles a request for `path`, such as "/search". The future is dropped if the master gives up.
    async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody>;
}

/// A node's service whose request and response flow at the same time, without a size limit.
pub(crate) trait StreamingNodeService: Send + Sync + 'static {
    /// Starts a request for `path`. The response is dropped if the master gives up.
    fn open(&self, path: &str, body: NodeBody) -> Result<NodeBody>;
}

#[derive(Clone)]
enum Service {
    Buffered(Arc<dyn NodeService>),
    Streaming(Arc<dyn StreamingNodeService>),
}

/// Routes the masters' requests to a node's services, and all other requests to its kubelet.
#[derive(Default)]
pub(crate) struct NodeServices {
    kubelet: OnceLock<SharedNodeStreams>,
    by_name: RwLock<HashMap<&'static str, Service>>,
}

impl NodeServices {
    pub(crate) fn set_kubelet(&self, kubelet: SharedNodeStreams) {
        self.kubelet.get_or_init(|| kubelet);
    }

    pub(crate) fn insert(&self, name: &'static str, service: Arc<dyn NodeService>) {
        self.by_name.write().insert(name, Service::Buffered(service));
    }

    pub(crate) fn insert_streaming(
        &self,
        name: &'static str,
        service: Arc<dyn StreamingNodeService>,
    ) {
        self.by_name.write().insert(name, Service::Streaming(service));
    }

    pub(crate) fn remove(&self, name: &str) {
        self.by_name.write().remove(name);
    }
}

#[async_trait]
impl NodeStreams for NodeServices {
    async fn call(&self, node: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        let path = request.uri().path().strip_prefix(NODE_SERVICE_PREFIX).map(str::to_owned);
        let Some(path) = path else {
            return self.kubelet.get().ok_or_else(Status::no_such_path)?.call(node, request).await;
        };

        let (name, path) = path.split_at(path.find('/').unwrap_or(path.len()));
        let service = self.by_name.read().get(name).cloned();
        let service = match service {
            Some(Service::Buffered(service)) => service,
            Some(Service::Streaming(service)) => {
                return service.open(path, request.into_body()).map(Response::new);
            }
            None => return Err(Status::unavailable(format!("it does not serve {name} now"))),
        };

        let body = Limited::new(request.into_body(), REQUEST_BYTES_MAX).collect().await;
        let body =
            body.map_err(|error| Status::bad_request(format!("invalid request: {error}")))?;
        service.handle(path, body.to_bytes()).await.map(Response::new)
    }
}

/// The machines that store data: all nodes, and the masters that run no pods.
#[async_trait]
pub(crate) trait NodeDirectory: Send + Sync + 'static {
    /// Returns the machines' names in order, including those that are unreachable.
    fn names(&self) -> Vec<String>;

    /// Returns the name of the Raft leader, if there is one.
    fn leader(&self) -> Option<String>;

    async fn call(&self, name: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>>;
}

/// A request to a [`NodeService`].
#[derive(Clone)]
pub(crate) struct NodeCall {
    pub service: &'static str,
    pub path: &'static str,
    pub body: Bytes,
    /// The time for the whole fan-out.
    pub timeout: Duration,
    /// The size limit of all responses together.
    pub bytes_max: usize,
}

/// A node that did not contribute to a result.
#[derive(Clone, Debug)]
pub(crate) struct NodeFailure {
    pub node: String,
    pub status: Status,
}

impl fmt::Display for NodeFailure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Status { message, details, .. } = &self.status;
        match details {
            Some(about) if about.kind == NODES && about.name == self.node => out.write_str(message),
            _ => write!(out, "node {:?}: {message}", self.node),
        }
    }
}

/// Returns the error for a node that cannot be called because it is in `state`, such as "not connected".
/// Both the message and the details name the node, so a [`NodeFailure`] does not name it again.
pub(crate) fn node_unavailable(node: &str, state: &str) -> Status {
    let details = Details { kind: NODES.to_owned(), name: node.to_owned(), ..Details::default() };
    let message = format!("node {node:?} is {state}");
    Status { details: Some(Box::new(details)), ..Status::unavailable(message) }
}

/// The outcome of a fan-out. Both lists are sorted by node.
#[derive(Debug, Default)]
pub(crate) struct Gathered {
    pub responses: Vec<(String, Bytes)>,
    pub failures: Vec<NodeFailure>,
}

/// Returns the warnings that tell a user which nodes are missing from a result.
pub(crate) fn partial_warnings(failures: &[NodeFailure]) -> Vec<String> {
    let named = failures.iter().take(NAMED_FAILURES_MAX);
    let mut warnings: Vec<String> = named.map(|it| format!("{PARTIAL_RESULT}{it}")).collect();
    if failures.len() > warnings.len() {
        let more = failures.len() - warnings.len();
        warnings.push(format!("{PARTIAL_RESULT}{more} more nodes did not respond"));
    }
    warnings
}

/// The master's side of a fan-out.
#[derive(Clone)]
pub(crate) struct FanOut {
    directory: Arc<dyn NodeDirectory>,
    call_interval: Duration,
    /// When nodes missed a ping, if this fan-out probes.
    silent_since: Option<Arc<Mutex<HashMap<String, Instant>>>>,
}

impl FanOut {
    pub(crate) fn new(directory: Arc<dyn NodeDirectory>) -> Self {
        Self { directory, call_interval: Duration::ZERO, silent_since: None }
    }

    /// Returns a fan-out that tells dead nodes from busy ones, and waits only for the busy ones.
    pub(crate) fn probing(&self) -> Self {
        Self { silent_since: Some(Arc::default()), ..self.clone() }
    }

    /// Returns a fan-out for periodic work, which spreads its calls out so that they delay no other requests.
    pub(crate) fn paced(&self) -> Self {
        Self { call_interval: PACED_CALL_INTERVAL, ..self.clone() }
    }

    pub(crate) fn nodes(&self) -> Vec<String> {
        self.directory.names()
    }

    pub(crate) fn leader(&self) -> Option<String> {
        self.directory.leader()
    }

    /// Sends a request to one node's kubelet API, which does not authorize it again.
    pub(crate) async fn call_one(
        &self,
        node: &str,
        request: Request<NodeBody>,
    ) -> Result<Response<NodeBody>> {
        self.directory.call(node, request).await
    }

    /// Calls all nodes; see [`Self::gather_from`].
    pub(crate) async fn gather(&self, call: &NodeCall) -> Result<Gathered> {
        self.gather_from(self.nodes(), call).await
    }

    /// Calls `nodes` and reads their responses. Fails if a node refuses the request as invalid (400) or
    /// too large (422), or if the responses pass the size limit. Any other error leaves that node out.
    pub(crate) async fn gather_from(
        &self,
        nodes: Vec<String>,
        call: &NodeCall,
    ) -> Result<Gathered> {
        let started = Instant::now();
        let received = &AtomicUsize::new(0);
        let deadline = started + call.timeout;
        let interval = self.call_interval.min(call.timeout / 2 / (nodes.len() as u32).max(1));

        let mut calls = Vec::with_capacity(nodes.len());
        for (index, node) in (0..).zip(nodes) {
            let delay = interval * (index / PACED_CALLS_AT_ONCE * PACED_CALLS_AT_ONCE);
            let exchange = async move {
                if !delay.is_zero() {
                    tokio::time::sleep_until(started + delay).await;
                }
                let result = timeout_at(deadline, self.read(&node, call, received)).await;
                (node, result.unwrap_or_else(|_| Err(timeout_error(call))))
            };
            calls.push(exchange.boxed());
        }

        let mut results = stream::iter(calls).buffer_unordered(CONCURRENT_CALLS_MAX).boxed();
        let mut gathered = Gathered::default();
        while let Some((node, result)) = results.next().await {
            match result {
                Ok(bytes) => gathered.responses.push((node, bytes)),
                Err(status) if matches!(status.code, 400 | 422) => return Err(status),
                Err(status) => gathered.failures.push(NodeFailure { node, status }),
            }
        }

        gathered.responses.sort_stable_by(|a, b| a.0.cmp(&b.0));
        gathered.failures.sort_stable_by(|a, b| a.node.cmp(&b.node));
        Ok(gathered)
    }

    async fn send(&self, node: &str, call: &NodeCall) -> Result<NodeBody> {
        let request = Request::post(format!("{NODE_SERVICE_PREFIX}{}{}", call.service, call.path));
        let request = request.body(full_body(call.body.clone())).map_err(Status::internal)?;
        let response = self.directory.call(node, request).await?;
        if !response.status().is_success() {
            return Err(Status::unavailable(format!("HTTP {}", response.status())));
        }
        Ok(response.into_body())
    }

    /// Returns when `node` has missed a ping, and otherwise never.
    async fn until_silent(&self, node: &str) {
        let Some(silent_since) = &self.silent_since else { return std::future::pending().await };

        let since = silent_since.lock().get(node).copied();
        let was_silent = since.is_some_and(|since| since.elapsed() < SILENT_PERIOD);
        if !was_silent {
            tokio::time::sleep(PROBE_DELAY).await;
        }

        let patience = if was_silent { SILENT_PROBE_TIMEOUT } else { PROBE_TIMEOUT };
        if timeout(patience, self.ping(node)).await.is_ok() {
            silent_since.lock().remove(node);
            return std::future::pending().await;
        }

        if !was_silent {
            let mut silent_since = silent_since.lock();
            silent_since.retain(|_, since| since.elapsed() < SILENT_PERIOD);
            silent_since.insert(node.to_owned(), Instant::now());
        }
    }

    /// Calls a service that no node has. Every release refuses that at once, and so shows it is alive.
    async fn ping(&self, node: &str) {
        let body = Bytes::new();
        let call =
            NodeCall { service: "ping", path: "", body, timeout: PROBE_TIMEOUT, bytes_max: 0 };
        let _ = self.send(node, &call).await;
    }

    async fn read(&self, node: &str, call: &NodeCall, received: &AtomicUsize) -> Result<Bytes> {
        let mut body = tokio::select! {
            biased;
            body = self.send(node, call) => body?,
            () = self.until_silent(node) => return Err(Status::timeout("it does not respond")),
        };

        let mut bytes = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Status::unavailable(error.to_string()))?;
            let Ok(chunk) = frame.into_data() else { continue };
            if received.fetch_add(chunk.len(), Ordering::Relaxed) + chunk.len() > call.bytes_max {
                let text = format!(
                    "the query reads more than {} bytes from the nodes: narrow it, or shorten its time range",
                    call.bytes_max
                );
                return Err(Status::failure(422, "LimitExceeded", text));
            }

            // The response of this process' own node is one chunk, which need not be copied.
            if bytes.is_empty() {
                bytes = BytesMut::from(chunk);
            } else {
                bytes.extend_from_slice(&chunk);
            }
        }
        Ok(bytes.freeze())
    }
}

fn timeout_error(call: &NodeCall) -> Status {
    Status::timeout(format!(
        "no response within {}",
        crate::stdx::encoding::duration::format(call.timeout)
    ))
}

#[cfg(test)]
pub(crate) mod testing {
    use std::collections::BTreeMap;

    use super::*;

    /// Nodes in this process. The first is the leader, and one without a service is unreachable.
    struct LocalNodes(BTreeMap<String, Option<NodeServices>>);

    #[async_trait]
    impl NodeDirectory for LocalNodes {
        fn names(&self) -> Vec<String> {
            self.0.keys().cloned().collect()
        }

        fn leader(&self) -> Option<String> {
            self.0.keys().next().cloned()
        }

        async fn call(&self, name: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
            match self.0.get(name) {
                Some(Some(services)) => services.call(name, request).await,
                _ => Err(node_unavailable(name, "not connected")),
            }
        }
    }

    /// Returns a fan-out to `nodes`, which serve one service of this name.
    pub(crate) fn local_fan_out(
        service_name: &'static str,
        nodes: Vec<(&str, Option<Arc<dyn NodeService>>)>,
    ) -> FanOut {
        let with_service = |service| {
            let services = NodeServices::default();
            services.insert(service_name, service);
            services
        };
        let nodes = nodes.into_iter().map(|(name, it)| (name.to_owned(), it.map(with_service)));
        FanOut::new(Arc::new(LocalNodes(nodes.collect())))
    }
}

#[cfg(test)]
mod tests {
    use super::testing::local_fan_out;
    use super::*;
    use crate::interfaces::service::stream_body;

    /// Echoes the path and body (200), does so in chunks (206), never responds (0), or fails with this code.
    struct MockService(u16);

    #[async_trait]
    impl NodeService for MockService {
        async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody> {
            match self.0 {
                200 => Ok(full_body([path.as_bytes(), &body[..]].concat())),
                206 => {
                    let chunks = [Bytes::new(), Bytes::from(path.to_owned()), Bytes::new(), body];
                    Ok(stream_body(stream::iter(chunks).map(Ok)))
                }
                0 => std::future::pending().await,
                code => Err(Status::failure(code, "", "refused")),
            }
        }
    }

    fn node(code: u16) -> Option<Arc<dyn NodeService>> {
        Some(Arc::new(MockService(code)))
    }

    fn call(bytes_max: usize) -> NodeCall {
        let (body, timeout) = (Bytes::from("!"), Duration::from_secs(5));
        NodeCall { service: "echo", path: "/say", body, timeout, bytes_max }
    }

    /// The node "dead" answers nothing. The node "busy" answers pings at once, and calls after 10 s.
    struct BusyAndDead;

    #[async_trait]
    impl NodeDirectory for BusyAndDead {
        fn names(&self) -> Vec<String> {
            vec!["busy".to_owned(), "dead".to_owned()]
        }

        fn leader(&self) -> Option<String> {
            None
        }

        async fn call(&self, name: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
            if name == "dead" {
                return std::future::pending().await;
            }
            if request.uri().path().ends_with("/ping") {
                return Err(Status::unavailable("it does not serve ping now"));
            }

            tokio::time::sleep(Duration::from_secs(10)).await;
            Ok(Response::new(full_body("late")))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_probing_fan_out_waits_for_busy_nodes_but_not_for_dead_ones() {
        let fan_out = FanOut::new(Arc::new(BusyAndDead)).probing();
        let call = NodeCall { timeout: Duration::from_secs(15), ..call(100) };

        for patience in [PROBE_DELAY + PROBE_TIMEOUT, SILENT_PROBE_TIMEOUT] {
            let started = Instant::now();
            let gathered = fan_out.gather_from(vec!["dead".to_owned()], &call).await.unwrap();
            assert_eq!(gathered.failures[0].to_string(), "node \"dead\": it does not respond");
            assert_eq!(started.elapsed(), patience);
        }

        let gathered = fan_out.gather(&call).await.unwrap();
        assert_eq!(gathered.responses, [("busy".to_owned(), Bytes::from("late"))]);
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_slow_and_busy_nodes_make_the_result_partial() {
        let nodes = vec![("a", node(0)), ("b", node(200)), ("c", None), ("e", node(429))];
        let gathered = local_fan_out("echo", nodes).gather(&call(100)).await.unwrap();
        assert_eq!(gathered.responses, [("b".to_owned(), Bytes::from("/say!"))]);
        let warnings = partial_warnings(&gathered.failures);
        let expected = [
            "partial result: node \"a\": no response within 5s",
            "partial result: node \"c\" is not connected",
            "partial result: node \"e\": refused",
        ];
        assert_eq!(warnings, expected);
        let many = partial_warnings(&vec![gathered.failures[0].clone(); 25]);
        assert_eq!(many[10..], ["partial result: 15 more nodes did not respond"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_paced_fan_out_spreads_the_calls_of_many_nodes() {
        let names: Vec<String> = (0..2001).map(|number| number.to_string()).collect();
        for (count, millis) in [(16, 0), (2001, 1000)] {
            let nodes = names[..count].iter().map(|name| (name.as_str(), node(200))).collect();
            let (fan_out, started) = (local_fan_out("echo", nodes).paced(), Instant::now());
            assert_eq!(fan_out.gather(&call(1 << 20)).await.unwrap().responses.len(), count);
            assert!(started.elapsed().as_millis().abs_diff(millis) <= 1);
        }
    }

    #[tokio::test]
    async fn the_chunks_of_a_response_are_joined_and_count_together() {
        let fan_out = local_fan_out("echo", vec![("a", node(206))]);

        let gathered = fan_out.gather(&call(5)).await.unwrap();
        assert_eq!(gathered.responses, [("a".to_owned(), Bytes::from("/say!"))]);
        assert_eq!(fan_out.gather(&call(4)).await.unwrap_err().code, 422);
    }

    #[tokio::test]
    async fn a_refused_query_or_too_much_data_fails_the_whole_request() {
        let refusing = local_fan_out("echo", vec![("a", node(200)), ("b", node(422))]);
        assert_eq!(refusing.gather(&call(100)).await.unwrap_err().message, "refused");
        let healthy = local_fan_out("echo", vec![("a", node(200)), ("b", node(200))]);
        assert_eq!(healthy.gather(&call(10)).await.unwrap().responses.len(), 2);
        assert_eq!(healthy.gather(&call(9)).await.unwrap_err().code, 422);
    }
}
