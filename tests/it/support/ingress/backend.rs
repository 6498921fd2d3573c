//! An HTTP/1.1 and h2c server that describes each request in its response, as JSON.
//!
//! The request headers `echo-status`, `echo-delay-ms` and `echo-header: Name: value` change the response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde_json::json;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::support::cluster::NODE_IP;

/// A backend on the node's address. Dropping it closes its port and its connections.
pub struct Backend {
    pub port: u16,
    state: Arc<State>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct State {
    name: String,
    requests: AtomicUsize,
    connections: AtomicUsize,
    stop: CancellationToken,
}

impl Backend {
    pub fn start(name: &str) -> Self {
        let listener = std::net::TcpListener::bind((NODE_IP, 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = Arc::new(State { name: name.to_owned(), ..State::default() });
        let shared = state.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(shared.stop.run_until_cancelled(serve(listener, &shared)));
        });
        Self { port, state, thread: Some(thread) }
    }

    /// Returns the number of requests received.
    pub fn requests(&self) -> usize {
        self.state.requests.load(Ordering::SeqCst)
    }

    /// Returns the number of connections accepted.
    pub fn connections(&self) -> usize {
        self.state.connections.load(Ordering::SeqCst)
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.state.stop.cancel();
        self.thread.take().map(JoinHandle::join);
    }
}

async fn serve(listener: std::net::TcpListener, state: &Arc<State>) {
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        state.connections.fetch_add(1, Ordering::SeqCst);
        let state = state.clone();
        let service = hyper::service::service_fn(move |request| echo(state.clone(), request));
        connections.spawn(async move {
            let builder = auto::Builder::new(TokioExecutor::new());
            builder.serve_connection(TokioIo::new(stream), service).await.ok();
        });
    }
}

async fn echo(
    state: Arc<State>,
    request: Request<Incoming>,
) -> hyper::Result<Response<Full<Bytes>>> {
    state.requests.fetch_add(1, Ordering::SeqCst);
    let (head, body) = request.into_parts();
    let body_bytes = body.collect().await?.to_bytes().len();
    let mut headers: BTreeMap<&str, String> = BTreeMap::new();
    for name in head.headers.keys() {
        let values = head.headers.get_all(name).iter();
        let values: Vec<_> =
            values.map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
        headers.insert(name.as_str(), values.join(", "));
    }
    if let Some(delay) = headers.get("echo-delay-ms") {
        tokio::time::sleep(Duration::from_millis(delay.parse().unwrap())).await;
    }
    let status = headers.get("echo-status").map_or("200", String::as_str);
    let mut response =
        Response::builder().status(status).header("content-type", "application/json");
    for line in head.headers.get_all("echo-header") {
        let (name, value) = line.to_str().unwrap().split_once(':').unwrap();
        response = response.header(name, value.trim());
    }
    let host = headers.get("host").cloned().or(head.uri.authority().map(ToString::to_string));
    let body = json!({"backend": state.name, "method": head.method.as_str(),
        "uri": head.uri.path_and_query().map(|it| it.as_str()), "host": host,
        "version": format!("{:?}", head.version), "headers": headers, "body_bytes": body_bytes});
    Ok(response.body(Full::new(body.to_string().into())).unwrap())
}
