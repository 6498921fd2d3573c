//! Serves the `exec` and `attach` of a stack's commands; see [`crate::object::container_commands`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use http::{Request, Response};
use k8s_openapi::api::core::v1::Pod;
use tokio_stream::wrappers::ReceiverStream;

use super::session::{self, Channel, Client, Process, SessionOutcome, StreamOptions};
use super::{Verb, first_attach, parse_stream_options, spawn_session, upgrade, websocket};
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::Parameters;
use crate::object::container_commands::{
    ARCHIVE, Archive, DETACH, PRIVILEGED, PROTOCOL, USER, VARIABLES_HEADER, WORKING_DIR,
    decode_variables,
};
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::runtime::engine::{EngineError, ExecSpec, Output, Session, State};
use crate::runtime::{Host, SharedHost, SharedKubelet};

/// How long a detached command is watched for a failure to start, which Docker reports only as its exit.
const START_PATIENCE: Duration = Duration::from_secs(1);
/// The exit codes of a program that cannot be executed, and of one that is missing.
const START_FAILURES: [i32; 2] = [126, 127];

/// What a session does once its connection has been upgraded.
enum Work {
    Exec { container: String, spec: ExecSpec },
    Detached { container: String, spec: ExecSpec },
    Files { container: String, operation: Archive, path: String },
    FirstAttach { pod: Arc<Pod>, session: Session },
}

/// Why the files of a container could not be copied.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Stream(#[from] std::io::Error),
}

pub(in crate::runtime::server) async fn serve(
    kubelet: &SharedKubelet,
    mut request: Request<NodeBody>,
    pod: &Arc<Pod>,
    container: &str,
    query: &Parameters,
    verb: Verb,
) -> Result<Response<NodeBody>> {
    let options = parse_stream_options(query)?;
    let response = upgrade::to_websocket(request.headers(), PROTOCOL)?;

    let work = match verb {
        Verb::Attach => {
            let session = kubelet.first_attaches.wait(&kubelet.host, pod, container).await?;
            Work::FirstAttach { pod: pod.clone(), session }
        }
        Verb::Exec => {
            let spec = exec_spec(request.headers(), query, options)?;
            exec_work(kubelet, pod, container, query, spec).await?
        }
    };

    let upgraded = hyper::upgrade::on(&mut request);
    let host = kubelet.host.clone();
    spawn_session(kubelet, format!("{verb:?} in {container}"), async move {
        let Ok(upgraded) = upgraded.await else { return };
        let serve_client = |mut client| async move {
            if let Some(outcome) = work.run(&host, options, &mut client).await {
                session::report(&mut client, &outcome).await;
            }
        };
        websocket::serve(upgraded, websocket::Protocol::NEWEST, options, serve_client).await;
    });
    Ok(response)
}

fn exec_spec(
    headers: &http::HeaderMap,
    query: &Parameters,
    options: StreamOptions,
) -> Result<ExecSpec> {
    let header = headers.get(VARIABLES_HEADER).map_or(&[][..], |value| value.as_bytes());
    let env = decode_variables(header)
        .ok_or_else(|| Status::bad_request(format!("the header {VARIABLES_HEADER} is invalid")))?;

    Ok(ExecSpec {
        command: query.all("command").map(str::to_owned).collect(),
        tty: options.tty,
        stdin: options.stdin,
        user: query.get(USER).to_owned(),
        env,
        working_dir: query.get(WORKING_DIR).to_owned(),
        privileged: query.is_set(PRIVILEGED),
    })
}

async fn exec_work(
    host: &Host,
    pod: &Pod,
    name: &str,
    query: &Parameters,
    spec: ExecSpec,
) -> Result<Work> {
    let newest = host.started_containers(pod, name).await.map_err(Status::internal)?.pop();
    let refusal = |state: &str| {
        Status::bad_request(format!("the container {name} of the pod {} {state}", pod.name()))
    };
    let newest = newest.ok_or_else(|| refusal("has not started"))?;
    let container = newest.id;

    if query.is_set(ARCHIVE) {
        let invalid = || Status::bad_request("the command must be an operation and a path");
        let [operation, path] = <[String; 2]>::try_from(spec.command).map_err(|_| invalid())?;
        let operation = Archive::parse(&operation).ok_or_else(invalid)?;
        return Ok(Work::Files { container, operation, path });
    }

    if !matches!(newest.state, State::Running { .. }) {
        return Err(refusal("is not running"));
    }
    if spec.command.is_empty() {
        return Err(Status::bad_request("you must specify at least one command for the container"));
    }
    Ok(match query.is_set(DETACH) {
        true => Work::Detached { container, spec },
        false => Work::Exec { container, spec },
    })
}

impl Work {
    /// Returns `None` if the client has left.
    async fn run(
        self,
        host: &SharedHost,
        options: StreamOptions,
        client: &mut Client,
    ) -> Option<SessionOutcome> {
        let result = match self {
            Self::Exec { container, spec } => {
                let started = host.engine.exec(&container, &spec).await;
                let process = Process::New { container, command: spec.command };
                return session::relay(host, &process, options, started, client).await;
            }
            Self::FirstAttach { pod, session } => {
                return first_attach::relay(host, &pod, session, options, client).await;
            }
            Self::Detached { container, spec } => {
                detach(host, &container, &spec, client).await.map_err(CopyError::from)
            }
            Self::Files { container, operation, path } => {
                copy_files(host, &container, operation, &path, client).await.map(|()| 0)
            }
        };
        Some(
            result.map_or_else(
                |error| SessionOutcome::Failed(error.to_string()),
                SessionOutcome::Code,
            ),
        )
    }
}

/// Starts a command and leaves it running. Returns 0, or the exit code of a failure to start it.
async fn detach(
    host: &Host,
    container: &str,
    spec: &ExecSpec,
    client: &mut Client,
) -> std::result::Result<i32, EngineError> {
    let Session { id, mut output, input: _input } = host.engine.exec(container, spec).await?;

    let mut last = Bytes::new();
    let ended = async {
        while let Some(Ok(Output::Stdout(bytes) | Output::Stderr(bytes))) = output.next().await {
            last = bytes;
        }
        host.engine.exec_exit(&id).await
    };
    let Ok(code) = tokio::time::timeout(START_PATIENCE, ended).await else { return Ok(0) };

    let code = code?;
    if !START_FAILURES.contains(&code) {
        return Ok(0);
    }
    client.outputs.send(Channel::Stderr, last).await.ok();
    Ok(code)
}

async fn copy_files(
    host: &Host,
    container: &str,
    operation: Archive,
    path: &str,
    client: &mut Client,
) -> std::result::Result<(), CopyError> {
    match operation {
        Archive::Stat => {
            let kind = serde_json::json!(host.engine.path_kind(container, path).await?);
            client.outputs.send(Channel::Stdout, kind.to_string().into()).await?;
        }
        Archive::Export => {
            let mut archive = host.engine.export_path(container, path).await?;
            while let Some(chunk) = archive.next().await {
                client.outputs.send(Channel::Stdout, chunk?).await?;
            }
        }
        Archive::Import => {
            let input = std::mem::replace(&mut client.stdin, tokio::sync::mpsc::channel(1).1);
            let archive = ReceiverStream::new(input).map(Ok).boxed();
            host.engine.import_archive(container, path, archive).await?;
        }
    }
    Ok(())
}
