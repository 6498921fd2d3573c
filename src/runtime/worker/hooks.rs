//! The postStart and preStop lifecycle hooks, and the helpers that they share with probes.
//!
//! An exec command runs in its own task. The hook or probe can be cancelled at any time, even while the
//! engine is still starting the command, and the task then kills it.

use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::sync::oneshot;

use super::http_get::HttpGet;
use crate::runtime::Host;
use crate::runtime::engine::{EngineError, ExecSpec, Output, Session, SharedEngine};
use crate::runtime::hook_output::HookError;
use crate::runtime::pod::model::PodContainer;
use crate::runtime::server::streaming;

/// Timeout of an HTTP hook. Exec hooks are limited by the pod's grace period instead.
const HTTP_HOOK_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the engine to start an exec, which takes seconds on a busy machine.
const EXEC_START_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum amount of a command's output that is retained.
const OUTPUT_BYTES_MAX: usize = 16 * 1024;

/// A command's output and exit code.
type CommandResult = Result<(String, i32), String>;

/// Runs a command to completion. Dropping the future kills the command; otherwise a hanging probe would
/// leak a process every period. On kubelet shutdown it keeps running, like its container.
pub async fn run_command(host: &Host, container: &str, command: &[String]) -> CommandResult {
    let spec = ExecSpec { command: command.to_vec(), ..ExecSpec::default() };
    run_process(host, container, spec).await
}

/// Like [`run_command`], for a command that may have its own user and variables.
pub(super) async fn run_process(host: &Host, container: &str, spec: ExecSpec) -> CommandResult {
    let (caller, result) = oneshot::channel();
    let work = supervise_command(host.engine.clone(), container.to_owned(), spec, caller);
    streaming::spawn_session(host, format!("command in {container}"), work);
    result.await.unwrap_or_else(|_| Err("the kubelet is shutting down".to_owned()))
}

/// Runs a command, and kills it if the caller stops waiting.
async fn supervise_command(
    engine: SharedEngine,
    container: String,
    spec: ExecSpec,
    mut caller: oneshot::Sender<CommandResult>,
) {
    let started = tokio::time::timeout(EXEC_START_TIMEOUT, engine.exec(&container, &spec)).await;
    let started = started.unwrap_or_else(|_| {
        let text = format!(
            "the engine did not start the command within {}s",
            EXEC_START_TIMEOUT.as_secs()
        );
        Err(EngineError::Unreachable(text))
    });
    let session = match started {
        Ok(session) => session,
        Err(error) => {
            caller.send(Err(error.to_string())).ok();
            return;
        }
    };

    let id = session.id.clone();
    let mut end = pin!(collect_result(&engine, session));
    tokio::select! {
        result = &mut end => {
            caller.send(result).ok();
        }
        // Keep the exec's streams open until its process is killed: once they close, Docker may lose
        // track of the process.
        () = caller.closed() => {
            if let Err(error) = engine.exec_kill(&id).await {
                tracing::debug!(%container, %error, "failed to kill a cancelled exec command");
            }
        }
    }
}

async fn collect_result(engine: &SharedEngine, session: Session) -> CommandResult {
    let Session { id, mut output, input: _input } = session;
    let mut bytes = Vec::new();
    while let Some(chunk) = output.next().await {
        let (Output::Stdout(chunk) | Output::Stderr(chunk)) =
            chunk.map_err(|error| error.to_string())?;
        let remaining = OUTPUT_BYTES_MAX.saturating_sub(bytes.len());
        bytes.extend_from_slice(&chunk[..chunk.len().min(remaining)]);
    }

    let code = engine.exec_exit(&id).await.map_err(|error| error.to_string())?;
    Ok((String::from_utf8_lossy(&bytes).into_owned(), code))
}

/// Resolves a numeric or named container port.
pub fn port_of(port: &IntOrString, unit: &PodContainer) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => match name.parse() {
            Ok(number) => Some(number),
            Err(_) => {
                let mut ports = unit.spec.ports.iter().flatten();
                let named = ports.find(|port| port.name.as_ref() == Some(name));
                let Some(named) = named else {
                    return Err(format!("couldn't find port: {name} in {}", unit.name()));
                };
                Some(named.container_port)
            }
        },
    };

    number
        .and_then(|number| u16::try_from(number).ok())
        .filter(|port| *port > 0)
        .ok_or_else(|| format!("invalid port number: {port:?}"))
}

/// Builds the request for an `httpGet` action.
pub fn request(
    action: &core::HTTPGetAction,
    unit: &PodContainer,
    address: Option<IpAddr>,
    agent: &str,
    timeout: Duration,
) -> Result<HttpGet, String> {
    let own = action.host.clone().filter(|host| !host.is_empty());
    let host = own.or_else(|| address.map(|address| address.to_string())).unwrap_or_default();

    let path = action.path.as_deref().unwrap_or("/");
    let slash = if path.starts_with('/') { "" } else { "/" };
    let headers = action.http_headers.iter().flatten();
    Ok(HttpGet {
        scheme: action.scheme.as_deref().unwrap_or("HTTP").to_lowercase(),
        host,
        port: port_of(&action.port, unit)?,
        path: format!("{slash}{path}"),
        headers: headers.map(|header| (header.name.clone(), header.value.clone())).collect(),
        agent: agent.to_owned(),
        timeout,
    })
}

/// Keeps the failure of a pod's hook, and returns a message without the hook's output.
pub(in crate::runtime) fn record_failure(
    host: &Host,
    pod: &core::Pod,
    hook: &str,
    error: HookError,
) -> String {
    // A backup's hook can outlast its pod's worker, so the worker could not do this.
    host.stats.hooks.retain(&host.pods.list(""));
    host.stats.hooks.record(pod, hook, error, host.clock.now())
}

pub(in crate::runtime) async fn run_exec(
    host: &Host,
    container: &str,
    command: &[String],
) -> Result<(), HookError> {
    match run_command(host, container, command).await? {
        (_, 0) => Ok(()),
        (output, code) => Err(HookError::exited(code, &output)),
    }
}

/// Runs a lifecycle hook to completion. The error is for [`record_failure`].
pub(super) async fn run_handler(
    host: &Host,
    unit: &PodContainer,
    container: &str,
    address: Option<IpAddr>,
    hook: &core::LifecycleHandler,
) -> Result<(), HookError> {
    if let Some(exec) = &hook.exec {
        return run_exec(host, container, exec.command.as_deref().unwrap_or_default()).await;
    }

    if let Some(action) = &hook.http_get {
        let get = request(action, unit, address, "kube-lifecycle", HTTP_HOOK_TIMEOUT)?;
        let result = get.send().await?;
        return match result.code {
            200..400 => Ok(()),
            code => Err(format!("HTTP hook failed with status code {code}").into()),
        };
    }

    if let Some(sleep) = &hook.sleep {
        let seconds = u64::try_from(sleep.seconds).unwrap_or(0);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        return Ok(());
    }

    Err("invalid handler: no exec, httpGet or sleep".to_owned().into())
}
