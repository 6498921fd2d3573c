//! The node's server: upstream's kubelet paths as one function from request to answer.
//!
//! Why a function and not a listener: on one machine the API server hands its request over in
//! process (upgrade included), across machines a connection does; both end here. The caller has
//! authorized the request.

pub mod listener;
pub mod logs;
pub mod streaming;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use http::{HeaderValue, Request, Response, header};
use k8s_openapi::api::core::v1 as core;
use serde_json::json;

use self::streaming::upgrade::{self, Upgrade};
use self::streaming::{Verb, websocket};
use super::pod::model::Model;
use super::stats::kubelet;
use super::{SharedHost, stats};
use crate::client::node::{NodeBody, NodeStreams, full_body};
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::stdx::percent;

/// A request's query, names with all their values.
#[derive(Clone, Debug, Default)]
pub struct Query {
    values: BTreeMap<String, Vec<String>>,
}

impl Query {
    /// Reads what stands behind the question mark.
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

    /// The first value of a name.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).first().map(String::as_str)
    }

    /// All values of a name, in their order.
    pub fn all(&self, name: &str) -> &[String] {
        self.values.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Whether a switch is on.
    pub fn is_set(&self, name: &str) -> bool {
        matches!(self.get(name), Some("true" | "1"))
    }
}

/// This node, for an API server in the same process.
pub struct LocalNode {
    host: SharedHost,
}

impl LocalNode {
    /// The way to `host`.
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
        answer(&self.host, request).await
    }
}

/// Answers a request.
pub async fn answer(host: &SharedHost, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
    let path: Vec<String> = request
        .uri()
        .path()
        .split('/')
        .skip(1)
        .map(|part| percent::decode_query(&part.replace('+', "%2B")))
        .collect();
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let query = Query::parse(request.uri().query().unwrap_or(""));
    match path.as_slice() {
        ["healthz"] => Ok(text("text/plain", "ok")),
        ["containerLogs", namespace, pod, container] => {
            let pod = find(host, namespace, pod)?;
            show_log(host, request, &pod, container, &query).await
        }
        // Upstream's paths may carry the pod's uid before the container.
        ["exec", namespace, pod, .., container] => {
            let pod = find(host, namespace, pod)?;
            check_container(&pod, container)?;
            if query.all("command").is_empty() {
                let text = "you must specify at least one command for the container";
                return Err(Status::bad_request(text));
            }
            streaming::remote_command(host, request, &pod, container, &query, Verb::Exec).await
        }
        ["attach", namespace, pod, .., container] => {
            let pod = find(host, namespace, pod)?;
            check_container(&pod, container)?;
            streaming::remote_command(host, request, &pod, container, &query, Verb::Attach).await
        }
        ["portForward", namespace, pod] | ["portForward", namespace, pod, _] => {
            let pod = find(host, namespace, pod)?;
            streaming::port_forward(host, request, &pod, &query).await
        }
        ["pods"] => {
            let items: Vec<_> = host.pods.list("").iter().map(|pod| pod.to_value()).collect();
            let list =
                json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items});
            Ok(text("application/json", list.to_string()))
        }
        ["stats", "summary"] => {
            let brief = query.is_set("only_cpu_and_memory");
            Ok(text("application/json", stats::summary(host, brief).await.to_string()))
        }
        ["metrics", "resource"] => Ok(text(METRICS, stats::metrics::resource(host).await)),
        ["metrics", "cadvisor"] => Ok(text(METRICS, stats::metrics::cadvisor(host).await)),
        ["metrics"] => Ok(text(
            METRICS,
            stats::volumes::metrics(host).await
                + &stats::metrics::own(host)
                + &kubelet::kubelet(host),
        )),
        ["metrics", "probes"] => Ok(text(METRICS, kubelet::probes(host))),
        _ => Err(Status::no_such_path()),
    }
}

/// The exposition format.
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

fn text(kind: &'static str, body: impl Into<bytes::Bytes>) -> Response<NodeBody> {
    let mut response = Response::new(full_body(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn find(host: &SharedHost, namespace: &str, name: &str) -> Result<Arc<core::Pod>> {
    host.pods
        .get(namespace, name)
        .ok_or_else(|| Status::failure(404, "NotFound", format!("pod {name:?} does not exist")))
}

fn check_container(pod: &Arc<core::Pod>, name: &str) -> Result<()> {
    if Model::new(pod.clone()).unit(name).is_some() {
        return Ok(());
    }
    let message = format!("container {name:?} not found in pod {:?}", pod.name());
    Err(Status::failure(404, "NotFound", message))
}

async fn show_log(
    host: &SharedHost,
    mut request: Request<NodeBody>,
    pod: &Arc<core::Pod>,
    container: &str,
    query: &Query,
) -> Result<Response<NodeBody>> {
    check_container(pod, container)?;
    let log = logs::stream(host, pod, container, query).await?;
    if upgrade::wanted(request.headers()) != Some(Upgrade::WebSocket) {
        return Ok(logs::response(log));
    }
    let offered = upgrade::websocket_protocols(request.headers());
    let name = ["binary.k8s.io", "base64.binary.k8s.io"]
        .into_iter()
        .find(|name| offered.iter().any(|offer| offer == name))
        .unwrap_or("");
    let response = upgrade::to_websocket(request.headers(), name)?;
    let upgrade = hyper::upgrade::on(&mut request);
    streaming::spawn(host, format!("log of {container}"), async move {
        if let Ok(upgraded) = upgrade.await {
            websocket::send_log(upgraded, name == "base64.binary.k8s.io", log).await;
        }
    });
    Ok(response)
}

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
