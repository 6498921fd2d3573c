//! The kubelet API: upstream's HTTP paths, served by one request handler.
//!
//! The handler is independent of the transport. An API server in the same process calls it directly,
//! including for upgrades; remote requests arrive over a connection. The caller must have authorized the
//! request.

pub mod listener;
pub mod logs;
mod node_logs;
mod running_pods;
pub mod streaming;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use http::{HeaderValue, Request, Response, header};
use k8s_openapi::api::core::v1 as core;
use serde_json::json;
use tracing::Instrument;

use self::streaming::upgrade::{self, Upgrade};
use self::streaming::{Verb, websocket};
use super::pod::model::PodModel;
use super::pod_span;
use super::stats::kubelet;
use super::{SharedHost, stats};
use crate::client::node::{NodeBody, NodeStreams, full_body};
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::stdx::percent;

/// A parsed query string, in which a parameter may have several values.
#[derive(Clone, Debug, Default)]
pub struct Query {
    values: BTreeMap<String, Vec<String>>,
}

impl Query {
    /// Parses a query string without its leading `?`.
    pub fn parse(text: &str) -> Self {
        let mut values = BTreeMap::<String, Vec<String>>::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            values
                .entry(percent::decode_query(name))
                .or_default()
                .push(percent::decode_query(value));
        }
        Self { values }
    }

    /// Returns the first value of a query parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).first().map(String::as_str)
    }

    /// Returns all values of a query parameter, in order.
    pub fn all(&self, name: &str) -> &[String] {
        self.values.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Whether a boolean parameter is "true" or "1".
    pub fn is_set(&self, name: &str) -> bool {
        matches!(self.get(name), Some("true" | "1"))
    }
}

/// The kubelet API for an API server in the same process.
pub struct LocalNode {
    host: SharedHost,
}

impl LocalNode {
    /// Creates an in-process handle to this kubelet's API.
    pub fn new(host: SharedHost) -> Self {
        Self { host }
    }
}

#[async_trait]
impl NodeStreams for LocalNode {
    async fn call(&self, node: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        if node != self.host.config.name {
            let message =
                format!("this process is the node {:?}, not {node:?}", self.host.config.name);
            return Err(Status::unavailable(message));
        }
        handle(&self.host, request).await
    }
}

/// Routes a kubelet API request to its handler.
pub async fn handle(host: &SharedHost, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
    let decode = |part: &str| percent::decode_query(&part.replace('+', "%2B"));
    let path: Vec<String> = request.uri().path().split('/').skip(1).map(decode).collect();
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let query = Query::parse(request.uri().query().unwrap_or(""));
    match path.as_slice() {
        ["healthz"] => Ok(text_response("text/plain", "ok")),
        ["containerLogs", namespace, pod, container] => {
            let span = pod_span(namespace, pod);
            let pod = find_pod(host, namespace, pod)?;
            container_logs(host, request, &pod, container, &query).instrument(span).await
        }
        // Upstream's exec URLs may have the pod's uid before the container name.
        ["exec", namespace, pod, .., container] => {
            let span = pod_span(namespace, pod);
            let pod = find_pod(host, namespace, pod)?;
            check_container_exists(&pod, container)?;
            if query.all("command").is_empty() {
                let text = "you must specify at least one command for the container";
                return Err(Status::bad_request(text));
            }
            streaming::remote_command(host, request, &pod, container, &query, Verb::Exec)
                .instrument(span)
                .await
        }
        ["attach", namespace, pod, .., container] => {
            let span = pod_span(namespace, pod);
            let pod = find_pod(host, namespace, pod)?;
            check_container_exists(&pod, container)?;
            streaming::remote_command(host, request, &pod, container, &query, Verb::Attach)
                .instrument(span)
                .await
        }
        ["portForward", namespace, pod] | ["portForward", namespace, pod, _] => {
            let span = pod_span(namespace, pod);
            let pod = find_pod(host, namespace, pod)?;
            streaming::port_forward(host, request, &pod, &query).instrument(span).await
        }
        ["pods"] => {
            let items: Vec<_> = host.pods.list("").iter().map(|pod| pod.to_value()).collect();
            let list =
                json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items});
            Ok(text_response("application/json", list.to_string()))
        }
        ["runningpods"] | ["runningpods", ""] => running_pods::list(host).await,
        ["logs", rest @ ..] => node_logs::serve(rest, &query).await,
        ["stats", "summary"] => {
            let brief = query.is_set("only_cpu_and_memory");
            Ok(text_response("application/json", stats::summary(host, brief).await.to_string()))
        }
        ["metrics", "resource"] => {
            Ok(text_response(METRICS_CONTENT_TYPE, stats::metrics::resource(host).await))
        }
        ["metrics", "cadvisor"] => {
            Ok(text_response(METRICS_CONTENT_TYPE, stats::metrics::cadvisor(host).await))
        }
        ["metrics", "node"] => {
            Ok(text_response(METRICS_CONTENT_TYPE, stats::metrics::node_exporter().await))
        }
        ["metrics"] => job_metrics(host, query.get("job").unwrap_or("")).await,
        ["metrics", "probes"] => {
            Ok(text_response(METRICS_CONTENT_TYPE, kubelet::probe_metrics(host)))
        }
        _ => Err(Status::no_such_path()),
    }
}

async fn job_metrics(host: &SharedHost, job: &str) -> Result<Response<NodeBody>> {
    let text = kubelet::job_metrics(host, job).await.ok_or_else(|| {
        Status::failure(404, "NotFound", format!("a node has no metrics of the job {job:?}"))
    })?;
    Ok(text_response(METRICS_CONTENT_TYPE, text))
}

/// The content type of the Prometheus text format.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

fn text_response(kind: &'static str, body: impl Into<bytes::Bytes>) -> Response<NodeBody> {
    let mut response = Response::new(full_body(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn find_pod(host: &SharedHost, namespace: &str, name: &str) -> Result<Arc<core::Pod>> {
    host.pods
        .get(namespace, name)
        .ok_or_else(|| Status::failure(404, "NotFound", format!("pod {name:?} does not exist")))
}

fn check_container_exists(pod: &Arc<core::Pod>, name: &str) -> Result<()> {
    if PodModel::new(pod.clone()).unit(name).is_some() {
        return Ok(());
    }
    let message = format!("container {name:?} not found in pod {:?}", pod.name());
    Err(Status::failure(404, "NotFound", message))
}

async fn container_logs(
    host: &SharedHost,
    mut request: Request<NodeBody>,
    pod: &Arc<core::Pod>,
    container: &str,
    query: &Query,
) -> Result<Response<NodeBody>> {
    check_container_exists(pod, container)?;
    let log = logs::stream(host, pod, container, query).await?;
    if upgrade::requested(request.headers()) != Some(Upgrade::WebSocket) {
        return Ok(logs::response(log));
    }
    let offered = upgrade::websocket_protocols(request.headers());
    let name = ["binary.k8s.io", "base64.binary.k8s.io"]
        .into_iter()
        .find(|name| offered.iter().any(|offer| offer == name))
        .unwrap_or("");
    let response = upgrade::to_websocket(request.headers(), name)?;
    let upgrade = hyper::upgrade::on(&mut request);
    streaming::spawn_session(host, format!("log of {container}"), async move {
        if let Ok(upgraded) = upgrade.await {
            websocket::send_log(upgraded, name == "base64.binary.k8s.io", log).await;
        }
    });
    Ok(response)
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::handle as answer;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_keeps_repeated_names_in_order() {
        let query = Query::parse("command=sh&command=-c&command=echo+a%2Bb%26&stdin=1&tty=false");
        assert_eq!(query.all("command"), ["sh", "-c", "echo a+b&"]);
        assert!(query.is_set("stdin") && !query.is_set("tty") && !query.is_set("none"));
    }
}
