//! The kubelet API: upstream's HTTP paths, served by one request handler.
//!
//! The handler is independent of the transport. An API server in the same process calls it directly,
//! including for upgrades; remote requests arrive over a connection. The caller must have authorized the
//! request.
//!
//! The routes are a `match` and not warp filters. They compare percent-decoded segments, and most refuse a
//! trailing slash, whereas warp compares raw segments and accepts one. Logs, exec, attach and port-forward
//! also need the original request for their upgrade, which `interfaces::service_routes` does not carry.

mod configz;
pub(crate) mod listener;
pub(crate) mod logs;
mod node_logs;
mod running_pods;
pub(crate) mod streaming;

use std::sync::Arc;

use async_trait::async_trait;
use http::{HeaderValue, Request, Response, header};
use k8s_openapi::api::core::v1 as core;
use serde_json::json;
use tracing::Instrument;

use self::streaming::upgrade::{self, Upgrade};
use self::streaming::{Verb, commands, websocket};
use super::pod::model::PodModel;
use super::stats::{self, kubelet};
use super::{SharedHost, SharedKubelet, pod_span};
use crate::interfaces::node::{NodeBody, NodeStreams, full_body};
use crate::interfaces::service::Parameters;
use crate::object::container_commands::NODE_PATH;
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::stdx::encoding::percent;

/// The kubelet API for an API server in the same process.
pub(crate) struct LocalNode(pub(super) SharedKubelet);

#[async_trait]
impl NodeStreams for LocalNode {
    async fn call(&self, node: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        if node != self.0.config.name {
            let message =
                format!("this process is the node {:?}, not {node:?}", self.0.config.name);
            return Err(Status::unavailable(message));
        }

        route(&self.0, request).await
    }
}

/// Routes a kubelet API request to its handler.
pub(super) async fn route(
    kubelet: &SharedKubelet,
    request: Request<NodeBody>,
) -> Result<Response<NodeBody>> {
    let path: Vec<String> = request.uri().path().split('/').skip(1).map(decode_segment).collect();
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let query = Parameters::parse(request.uri().query().unwrap_or(""));
    let host = &kubelet.host;
    check_method(request.method(), &path)?;

    match path.as_slice() {
        ["healthz"] => Ok(answer_health_check(host)),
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
            if query.first("command").is_none() {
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
        [NODE_PATH, verb @ ("exec" | "attach"), namespace, pod, container] => {
            let span = pod_span(namespace, pod);
            let pod = find_pod(host, namespace, pod)?;
            let verb = if *verb == "exec" { Verb::Exec } else { Verb::Attach };
            commands::serve(kubelet, request, &pod, container, &query, verb).instrument(span).await
        }
        ["portForward", namespace, pod] | ["portForward", namespace, pod, _] => {
            let span = pod_span(namespace, pod);
            let pod = find_pod(host, namespace, pod)?;
            streaming::port_forward(host, request, &pod, &query).instrument(span).await
        }
        ["hookOutput", namespace, pod] => {
            let pod = find_pod(host, namespace, pod)?;
            Ok(text_response("text/plain", host.stats.hooks.reveal(&pod)))
        }
        ["configz"] => {
            Ok(text_response("application/json", configz::describe(kubelet).to_string()))
        }
        ["pods"] => Ok(list_pods(host)),
        ["runningpods"] | ["runningpods", ""] => running_pods::list(kubelet).await,
        ["logs", rest @ ..] => node_logs::serve(rest, &query).await,
        ["stats", "summary"] => {
            let brief = query.is_set("only_cpu_and_memory");
            Ok(text_response(
                "application/json",
                stats::build_summary(kubelet, brief).await.to_string(),
            ))
        }
        ["metrics"] => job_metrics(kubelet, query.get("job")).await,
        ["metrics", group] => metrics_of_group(kubelet, group).await,
        _ => Err(Status::no_such_path()),
    }
}

/// The method decides which verb is authorized, so logs must not be readable with any other.
fn check_method(method: &http::Method, path: &[&str]) -> Result<()> {
    let allowed: &[&str] = match path {
        ["containerLogs" | "pods" | "runningpods", ..] => &["GET"],
        ["logs", ..] => &["GET", "POST"],
        _ => return Ok(()),
    };
    if allowed.contains(&method.as_str()) {
        return Ok(());
    }

    let message = format!("this path takes {}, not {method}", allowed.join(" or "));
    Err(Status::failure(405, "MethodNotAllowed", message))
}

/// Decodes a path segment, in which `+` is not a space.
fn decode_segment(segment: &str) -> String {
    percent::decode_query(&segment.replace('+', "%2B"))
}

fn answer_health_check(host: &SharedHost) -> Response<NodeBody> {
    host.stats.health.record("healthz", "ping", true);
    text_response("text/plain", "ok")
}

fn list_pods(host: &SharedHost) -> Response<NodeBody> {
    let items: Vec<_> = host.pods.list("").iter().map(|pod| pod.to_value()).collect();
    let list = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items});
    text_response("application/json", list.to_string())
}

async fn job_metrics(kubelet: &SharedKubelet, job: &str) -> Result<Response<NodeBody>> {
    let text = kubelet::job_metrics(kubelet, job).await.ok_or_else(|| {
        Status::failure(404, "NotFound", format!("a node has no metrics of the job {job:?}"))
    })?;
    Ok(text_response(METRICS_CONTENT_TYPE, text))
}

async fn metrics_of_group(kubelet: &SharedKubelet, group: &str) -> Result<Response<NodeBody>> {
    let host = &kubelet.host;
    let text = match group {
        "resource" => stats::metrics::resource(host).await,
        "cadvisor" => stats::metrics::cadvisor(host).await,
        "node" => stats::metrics::node_exporter().await,
        "probes" => kubelet::probe_metrics(kubelet),
        "slis" => host.stats.health.render(),
        _ => return Err(Status::no_such_path()),
    };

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
    query: &Parameters,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_keeps_repeated_names_in_order() {
        let query =
            Parameters::parse("command=sh&command=-c&command=echo+a%2Bb%26&stdin=1&tty=false");
        assert_eq!(Vec::from_iter(query.all("command")), ["sh", "-c", "echo a+b&"]);
        assert!(query.is_set("stdin") && !query.is_set("tty") && !query.is_set("none"));
    }
}
