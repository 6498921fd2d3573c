//! Logs, exec, attach and port-forward, which are forwarded to the pod's node.
//!
//! Only the path and query are translated. The connection upgrade is forwarded with the request, so the
//! node speaks the streaming protocol with the client directly.

use std::future::ready;
use std::io;

use futures::{StreamExt as _, stream};
use http::{Request as HttpRequest, Uri};
use http_body_util::BodyExt as _;
use tokio_util::sync::CancellationToken;

use super::commands;
use crate::api::authorize::authorize;
use crate::api::body::{self, Body, Reply};
use crate::api::context::Attributes;
use crate::api::handlers::{Request, get};
use crate::api::object_store;
use crate::api::query::Query;
use crate::api::state::Call;
use crate::object::container_commands::NODE_PATH;
use crate::object::stack::{AFTER_RUN, ALL_RUNS, LAST_RUN};
use crate::object::status::{FieldError, Result, Status};
use crate::object::{Value, meta};
use crate::stdx::encoding::percent;

/// Serves GET and POST of `log`, `exec`, `attach` and `portforward`.
pub async fn handle(call: &Call, request: &mut Request) -> Result<Reply> {
    let subresource = call.attributes.subresource.as_str();
    // Admission may replace the query with one that has only the parameters of Kubernetes.
    let options = commands::Options::of(&request.parts.headers, &request.query);
    if subresource != "log" {
        admit_stream(call, request).await?;
    }

    let pod = object_store::decode(&get::get(call, "").await?)?;
    let namespace = meta::namespace(&pod);
    let name = meta::name(&pod);
    let query = &request.query;
    let path = match subresource {
        "log" if query.flag("hooks") => {
            authorize_hook_output(call).await?;
            format!("/hookOutput/{namespace}/{name}")
        }
        "log" => {
            check_log_options(name, query)?;
            let container = resolve_container_name(&pod, query.get("container"))?;
            if meta::text(&pod, &["spec", "nodeName"]).is_empty() {
                return Ok(body::reply(http::StatusCode::NO_CONTENT, "text/plain", ""));
            }
            format!("/containerLogs/{namespace}/{name}/{container}?{}", kubelet_log_query(query))
        }
        "portforward" => {
            let ports: Vec<&str> = query.all("ports").collect();
            let ports =
                if ports.is_empty() { String::new() } else { format!("port={}", ports.join(",")) };
            format!("/portForward/{namespace}/{name}?{ports}")
        }
        _ => {
            let container = resolve_container_name(&pod, query.get("container"))?;
            let streams = kubelet_stream_query(query);
            let path = format!("/{subresource}/{namespace}/{name}/{container}?{streams}");
            match options {
                Some(options) => {
                    options.check(call, &pod, &container).await?;
                    format!("/{NODE_PATH}{path}&{}", options.to_query())
                }
                None => path,
            }
        }
    };

    let node = meta::text(&pod, &["spec", "nodeName"]);
    if node.is_empty() {
        return Err(Status::bad_request(format!("pod {name} does not have a host assigned")));
    }

    let is_followed = subresource == "log" && query.flag("follow");
    let reply = forward_to_node(call, request, node, &path).await?;
    if !is_followed || !reply.status().is_success() {
        return Ok(reply);
    }
    Ok(reply.map(|log| interrupt_at(call.api.tasks.stop_token(), log)))
}

/// Keeps a followed log from delaying a reload. It fails, because an end means that the container has exited.
fn interrupt_at(stop: CancellationToken, log: Body) -> Body {
    let chunks = log.into_data_stream().take_until(stop.clone().cancelled_owned());
    let error = stream::iter([Err(io::Error::other("the server is stopping"))]);
    body::stream(chunks.chain(error.filter(move |_| ready(stop.is_cancelled()))))
}

/// A hook can print whatever its container can read, so its output is for those who could run it themselves.
async fn authorize_hook_output(call: &Call) -> Result<()> {
    let exec = Attributes {
        verb: "create".to_owned(),
        subresource: "exec".to_owned(),
        ..call.attributes.clone()
    };
    authorize(&call.api, &exec).await
}

/// Authorizes and admits an exec, attach or port-forward.
pub(crate) async fn admit_stream(call: &Call, request: &mut Request) -> Result<()> {
    // A WebSocket upgrade is a GET, but must require the same `create` permission as a POST.
    let create = Attributes { verb: "create".to_owned(), ..call.attributes.clone() };
    authorize(&call.api, &create).await?;
    super::connect::admit_connect_request(call, request).await
}

/// Forwards a request to `path` on a node.
pub async fn forward_to_node(
    call: &Call,
    request: &mut Request,
    node: &str,
    path: &str,
) -> Result<Reply> {
    let nodes = call.api.nodes.clone();
    let nodes =
        nodes.ok_or_else(|| Status::unavailable("this server has no connection to the nodes"))?;
    let uri: Uri = path.trim_end_matches('?').parse().map_err(Status::internal)?;

    let body = request.body.take().unwrap_or_else(|| body::full(""));
    let mut forwarded = HttpRequest::new(body);
    *forwarded.method_mut() = request.parts.method.clone();
    *forwarded.uri_mut() = uri;
    *forwarded.version_mut() = request.parts.version;
    *forwarded.headers_mut() = request.parts.headers.clone();
    // The node must not learn the caller's credentials.
    for name in ["authorization", "cookie"] {
        forwarded.headers_mut().remove(name);
    }
    *forwarded.extensions_mut() = std::mem::take(&mut request.parts.extensions);

    nodes.call(node, forwarded).await
}

fn container_names<'a>(pod: &'a Value, list: &str) -> Vec<&'a str> {
    let list = meta::at(pod, &["spec", list]).and_then(Value::as_array);
    list.into_iter().flatten().map(|one| meta::text(one, &["name"])).collect()
}

/// Returns the name of the requested container, or of the pod's only container if none was requested.
/// Error messages match upstream.
fn resolve_container_name(pod: &Value, requested: &str) -> Result<String> {
    let containers = container_names(pod, "containers");
    let init = container_names(pod, "initContainers");
    let ephemeral = container_names(pod, "ephemeralContainers");
    let pod_name = meta::name(pod);

    if !requested.is_empty() {
        let known =
            [&containers, &init, &ephemeral].into_iter().flatten().any(|one| *one == requested);
        if known {
            return Ok(requested.to_owned());
        }
        let text = format!("container {requested} is not valid for pod {pod_name}");
        return Err(Status::bad_request(text));
    }
    if let [only] = containers.as_slice() {
        return Ok((*only).to_owned());
    }

    let mut text = format!("a container name must be specified for pod {pod_name}");
    if !containers.is_empty() {
        text.push_str(&format!(", choose one of: [{}]", containers.join(" ")));
    }
    if !init.is_empty() {
        text.push_str(&format!(" or one of the init containers: [{}]", init.join(" ")));
    }
    if !ephemeral.is_empty() {
        text.push_str(&format!(" or one of the ephemeral containers: [{}]", ephemeral.join(" ")));
    }
    Err(Status::bad_request(text))
}

const LOG_PARAMETERS: [&str; 11] = [
    "follow",
    "previous",
    "timestamps",
    "sinceSeconds",
    "sinceTime",
    "tailLines",
    ALL_RUNS,
    AFTER_RUN,
    LAST_RUN,
    "limitBytes",
    "stream",
];

fn kubelet_log_query(query: &Query) -> String {
    let given = LOG_PARAMETERS.iter().filter(|name| query.has(name)).map(|name| {
        let value = match (*name, query.get(name)) {
            ("follow" | "previous" | "timestamps", _) => query.flag(name).to_string(),
            (_, value) => percent::encode(value),
        };
        format!("{name}={value}")
    });
    given.collect::<Vec<_>>().join("&")
}

fn check_log_options(pod: &str, query: &Query) -> Result<()> {
    let mut errors = Vec::new();
    for (name, least) in [("tailLines", 0), ("limitBytes", 1), ("sinceSeconds", 1)] {
        let text = query.get(name);
        if text.is_empty() {
            continue;
        }
        let Ok(number) = text.parse::<i64>() else {
            let reason = format!("strconv.ParseInt: parsing {text:?}: invalid syntax");
            return Err(Status::bad_request(reason));
        };
        if number < least {
            let reason = if least == 0 {
                "must be greater than or equal to 0"
            } else {
                "must be greater than 0"
            };
            errors.push(FieldError::invalid(name, number, reason));
        }
    }

    if query.has("sinceSeconds") && query.has("sinceTime") {
        let reason = "at most one of `sinceTime` or `sinceSeconds` may be specified";
        errors.push(FieldError::forbidden("", reason));
    }
    let stream = query.get("stream");
    if !["", "All", "Stdout", "Stderr"].contains(&stream) {
        errors.push(FieldError::not_supported("stream", stream, &["All", "Stdout", "Stderr"]));
    }

    if errors.is_empty() { Ok(()) } else { Err(Status::invalid("", "PodLogOptions", pod, &errors)) }
}

/// Translates the client's query parameters to those of the kubelet API.
fn kubelet_stream_query(query: &Query) -> String {
    let flags = [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")];
    let mut parts: Vec<String> = flags
        .iter()
        .filter(|(name, _)| query.flag(name))
        .map(|(_, node)| format!("{node}=1"))
        .collect();
    parts.extend(query.all("command").map(|word| format!("command={}", percent::encode(word))));
    parts.join("&")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn container_is_defaulted_or_must_be_named() {
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}],
            "initContainers": [{"name": "i"}]}});
        assert_eq!(resolve_container_name(&pod, "").unwrap(), "a");
        assert_eq!(resolve_container_name(&pod, "i").unwrap(), "i");
        assert_eq!(
            resolve_container_name(&pod, "x").unwrap_err().message,
            "container x is not valid for pod p"
        );
        pod["spec"]["containers"] = json!([{"name": "a"}, {"name": "b"}]);
        assert_eq!(
            resolve_container_name(&pod, "").unwrap_err().message,
            "a container name must be specified for pod p, choose one of: [a b] or one of the init \
             containers: [i]"
        );
    }

    #[tokio::test]
    async fn a_followed_log_fails_only_when_the_server_stops() {
        let stop = CancellationToken::new();
        let complete = interrupt_at(stop.clone(), body::full("line"));
        assert_eq!(complete.collect().await.unwrap().to_bytes(), "line");

        let endless = interrupt_at(stop.clone(), body::stream(stream::pending()));
        stop.cancel();
        assert!(endless.collect().await.is_err());
    }

    #[test]
    fn parameters_get_the_names_that_nodes_use() {
        let query =
            Query::parse("stdin=true&stdout=1&tty=false&command=sh&command=-c&command=a%20b");
        assert_eq!(
            kubelet_stream_query(&query),
            "input=1&output=1&command=sh&command=-c&command=a%20b"
        );
        let query = Query::parse("follow=true&tailLines=5&container=x");
        assert_eq!(kubelet_log_query(&query), "follow=true&tailLines=5");
        assert_eq!(check_log_options("p", &Query::parse("tailLines=-1")).unwrap_err().code, 422);
    }
}
