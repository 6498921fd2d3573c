//! Streaming requests: exec, attach and port-forward.
//!
//! [`upgrade`] negotiates the protocol. [`websocket`] and [`remote`] (SPDY) both produce a
//! [`session::Client`], which [`session`] connects to a process. [`forward`] forwards connections to a
//! pod's ports. Each session is one task, which releases all its resources when the client disconnects or
//! the process exits.
//!
//! `commands` and `first_attach` serve what a stack's `exec`, `run` and `cp` need beyond that.

pub(super) mod commands;
pub(in crate::runtime) mod first_attach;
pub(crate) mod forward;
pub mod netns;
mod read_ahead;
pub(crate) mod remote;
pub(crate) mod session;
pub mod upgrade;
pub(crate) mod websocket;

use std::sync::Arc;

use http::{Request, Response, StatusCode};
use k8s_openapi::api::core::v1 as core;
use tracing::Instrument;

use crate::interfaces::node::NodeBody;
use crate::interfaces::service::Parameters;
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::runtime::engine::State;
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Host, SharedHost, labels};
use crate::stdx::net::spdy::{self, Drain, Side};
use crate::stdx::tasks::subtasks::Subtasks;
use session::{Process, StreamOptions};
use upgrade::Upgrade;

/// The type of a remote command request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Starts a new process in the container.
    Exec,
    /// Attaches to the container's main process.
    Attach,
}

fn upgrade_required() -> Status {
    Status::bad_request("Upgrade request required")
}

/// Handles exec and attach. Accepts the query parameter names of both the API server and the kubelet.
pub async fn remote_command(
    host: &SharedHost,
    mut request: Request<NodeBody>,
    pod: &Arc<core::Pod>,
    container: &str,
    query: &Parameters,
    verb: Verb,
) -> Result<Response<NodeBody>> {
    let options = parse_stream_options(query)?;

    let newest = host.started_containers(pod, container).await.map_err(Status::internal)?.pop();
    let Some(found) = newest.filter(|one| matches!(one.state, State::Running { .. })) else {
        let text = format!("container not found ({container:?})");
        return Ok(upgrade::error_response(StatusCode::INTERNAL_SERVER_ERROR, text));
    };
    let process = match verb {
        Verb::Exec => Process::New {
            container: found.id,
            command: query.all("command").map(str::to_owned).collect(),
        },
        Verb::Attach => Process::Own { container: found.id, tty: has_terminal(pod, container) },
    };

    let name = format!("{verb:?} in {container}");
    match upgrade::requested(request.headers()).ok_or_else(upgrade_required)? {
        Upgrade::WebSocket => {
            let offered = upgrade::websocket_protocols(request.headers());
            let Some(protocol) = websocket::Protocol::choose(&offered, 5) else {
                return Err(unsupported_subprotocol(&offered));
            };
            let response = upgrade::to_websocket(request.headers(), protocol.name())?;

            let upgraded = hyper::upgrade::on(&mut request);
            let session_host = host.clone();
            spawn_session(host, name, async move {
                let Ok(upgraded) = upgraded.await else { return };
                let work =
                    |client| async { session::run(&session_host, &process, options, client).await };
                websocket::serve(upgraded, protocol, options, work).await;
            });
            Ok(response)
        }
        Upgrade::Spdy => {
            let (response, protocol) = upgrade::to_spdy(request.headers(), &remote::PROTOCOLS);
            let Some(protocol) = protocol else { return Ok(response) };

            let upgraded = hyper::upgrade::on(&mut request);
            let session_host = host.clone();
            spawn_session(host, name, async move {
                let Ok(upgraded) = upgraded.await else { return };
                let (reader, writer) = tokio::io::split(hyper_util::rt::TokioIo::new(upgraded));
                let work = |mut connection| async move {
                    let version = remote::version(protocol);
                    let client = remote::client(&mut connection, options, version).await;
                    if let Some(client) = client {
                        session::run(&session_host, &process, options, client).await;
                    }
                };
                spdy::run_connection(reader, writer, Side::Server, Drain::Yes, work).await;
            });
            Ok(response)
        }
    }
}

fn parse_stream_options(query: &Parameters) -> Result<StreamOptions> {
    let tty = query.is_set("tty");
    let options = StreamOptions {
        stdin: query.is_set("stdin") || query.is_set("input"),
        stdout: query.is_set("stdout") || query.is_set("output"),
        // A terminal has only one output stream.
        stderr: (query.is_set("stderr") || query.is_set("error")) && !tty,
        tty,
    };

    if !(options.stdin || options.stdout || options.stderr) {
        return Err(Status::bad_request("you must specify at least 1 of stdin, stdout, stderr"));
    }
    Ok(options)
}

/// Spawns a streaming session in the current tracing span, and cancels it when the kubelet shuts down.
pub(in crate::runtime) fn spawn_session(
    host: &Host,
    name: String,
    session: impl Future<Output = ()> + Send + 'static,
) {
    let stop = host.tasks.stop_token();
    let session = session.in_current_span();
    host.tasks.spawn_once(name, async move {
        // The parts of a session wake each other for each chunk. Tokio would wake another thread each time.
        let mut session = std::pin::pin!(session);
        let mut parts = Subtasks::new();
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = parts.run(|_, context| session.as_mut().poll(context)) => {}
        }
    });
}

fn unsupported_subprotocol(offered: &[String]) -> Status {
    Status::bad_request(format!("unable to negotiate a subprotocol of {offered:?}"))
}

fn has_terminal(pod: &Arc<core::Pod>, container: &str) -> bool {
    PodModel::new(pod.clone()).unit(container).is_some_and(|unit| unit.spec.tty == Some(true))
}

/// Handles port-forward over SPDY, tunnelled SPDY or WebSocket channels.
pub async fn port_forward(
    host: &SharedHost,
    mut request: Request<NodeBody>,
    pod: &core::Pod,
    query: &Parameters,
) -> Result<Response<NodeBody>> {
    let wanted = upgrade::requested(request.headers()).ok_or_else(upgrade_required)?;
    let name = format!("port-forward to {}", pod.name());
    let pod = forward::Pod { host: host.clone(), sandbox: running_sandbox_id(host, pod).await? };

    if wanted == Upgrade::Spdy {
        let (response, protocol) = upgrade::to_spdy(request.headers(), &[forward::PROTOCOL]);
        if protocol.is_some() {
            let upgraded = hyper::upgrade::on(&mut request);
            spawn_session(host, name, async move {
                let Ok(upgraded) = upgraded.await else { return };
                let (reader, writer) = tokio::io::split(hyper_util::rt::TokioIo::new(upgraded));
                let work = |connection| forward::serve(pod, connection);
                spdy::run(reader, writer, Side::Server, work).await;
            });
        }
        return Ok(response);
    }

    let offered = upgrade::websocket_protocols(request.headers());
    if offered.iter().any(|name| name == forward::TUNNELLED) {
        let response = upgrade::to_websocket(request.headers(), forward::TUNNELLED)?;
        let upgraded = hyper::upgrade::on(&mut request);
        spawn_session(host, name, async move {
            let Ok(upgraded) = upgraded.await else { return };
            let (reader, writer) = websocket::tunnel(upgraded).await;
            let work = |connection| forward::serve(pod, connection);
            spdy::run(reader, writer, Side::Server, work).await;
        });
        return Ok(response);
    }

    let ports = parse_port_params(query)?;
    let Some(protocol) = websocket::Protocol::choose(&offered, 4) else {
        return Err(unsupported_subprotocol(&offered));
    };
    let response = upgrade::to_websocket(request.headers(), protocol.name())?;

    let upgraded = hyper::upgrade::on(&mut request);
    spawn_session(host, name, async move {
        let Ok(upgraded) = upgraded.await else { return };
        let work = |incoming, outgoing| forward::serve_channels(pod, ports, incoming, outgoing);
        websocket::channels(upgraded, protocol, work).await;
    });
    Ok(response)
}

/// Parses the `port` query parameters of a WebSocket request.
fn parse_port_params(query: &Parameters) -> Result<Vec<u16>> {
    let texts = Vec::from_iter(query.all("port"));
    if texts.is_empty() {
        return Err(Status::bad_request("query parameter \"port\" is required"));
    }
    if texts.contains(&"") {
        return Err(Status::bad_request("query parameter \"port\" cannot be empty"));
    }

    let each = texts.iter().flat_map(|text| text.split(','));
    let ports = each.map(forward::port_number).collect::<std::result::Result<Vec<_>, _>>();
    let ports = ports.map_err(|error| Status::bad_request(error.to_string()))?;
    if ports.len() > forward::PORTS_MAX {
        let text = format!("at most {} ports can be forwarded", forward::PORTS_MAX);
        return Err(Status::bad_request(text));
    }
    Ok(ports)
}

/// Returns the id of the pod's running sandbox.
async fn running_sandbox_id(host: &SharedHost, pod: &core::Pod) -> Result<String> {
    let found = host.engine.list(labels::POD_UID, pod.uid()).await.map_err(Status::internal)?;
    let mut sandboxes = found.into_iter().filter(|one| {
        let name = one.labels.get(labels::CONTAINER).map(String::as_str);
        name == Some(labels::SANDBOX_NAME) && matches!(one.state, State::Running { .. })
    });
    sandboxes.next().map(|sandbox| sandbox.id).ok_or_else(|| {
        let text = format!("failed to find sandboxID for pod {:?}", pod.name());
        Status::failure(500, "InternalError", text)
    })
}
