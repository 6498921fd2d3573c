//! Lifecycle hooks: what runs just after a start and just before a stop.
//!
//! Why a command has a task of its own: who waits for it, a hook or a probe, may give up at any moment,
//! also while the engine is still beginning it. Somebody has to be there then to kill it.

use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::http_get::Get;
use crate::runtime::Host;
use crate::runtime::engine::{EngineError, ExecSpec, Output, Session, SharedEngine};
use crate::runtime::pod::model::Unit;
use crate::runtime::server::streaming;
use futures::StreamExt;
use tokio::sync::oneshot;

/// How long an HTTP hook may take; exec hooks have the pod's grace.
const HTTP_HOOK_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the engine may take to begin a command; on a busy machine it takes seconds.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Output of a command that is kept.
const OUTPUT_BYTES_MAX: usize = 16 * 1024;

/// What a command printed, and its exit code.
type Answer = Result<(String, i32), String>;

/// Runs a command to its end. When this is dropped before, the command is killed: a probe that hangs
/// would otherwise leave one in each of its periods. Only when the node stops does it go on, as its
/// container does.
pub async fn run_command(host: &Host, container: &str, command: &[String]) -> Answer {
    let spec = ExecSpec { command: command.to_vec(), tty: false, stdin: false };
    let (caller, answer) = oneshot::channel();
    let work = serve(host.engine.clone(), container.to_owned(), spec, caller);
    streaming::spawn(host, format!("command in {container}"), work);
    answer.await.unwrap_or_else(|_| Err("the node stops".to_owned()))
}

/// Runs a command for somebody, and kills it when nobody waits for it any more.
async fn serve(
    engine: SharedEngine,
    container: String,
    spec: ExecSpec,
    mut caller: oneshot::Sender<Answer>,
) {
    let begun = tokio::time::timeout(BEGIN_TIMEOUT, engine.exec(&container, &spec)).await;
    let begun = begun.unwrap_or_else(|_| {
        let text = format!("the engine did not begin it within {}s", BEGIN_TIMEOUT.as_secs());
        Err(EngineError::Unreachable(text))
    });
    let session = match begun {
        Ok(session) => session,
        Err(error) => {
            caller.send(Err(error.to_string())).ok();
            return;
        }
    };
    let id = session.id.clone();
    let mut end = pin!(finish(&engine, session));
    tokio::select! {
        answer = &mut end => {
            caller.send(answer).ok();
        }
        // Its streams last until then: with their end the engine may lose sight of it.
        () = caller.closed() => {
            if let Err(error) = engine.exec_kill(&id).await {
                tracing::debug!(%container, "a command that took too long is left: {error}");
            }
        }
    }
}

async fn finish(engine: &SharedEngine, session: Session) -> Answer {
    let Session { id, mut output, input: _input } = session;
    let mut bytes = Vec::new();
    while let Some(chunk) = output.next().await {
        let (Output::Stdout(chunk) | Output::Stderr(chunk)) =
            chunk.map_err(|error| error.to_string())?;
        let room = OUTPUT_BYTES_MAX.saturating_sub(bytes.len());
        bytes.extend_from_slice(&chunk[..chunk.len().min(room)]);
    }
    let code = engine.exec_exit(&id).await.map_err(|error| error.to_string())?;
    Ok((String::from_utf8_lossy(&bytes).into_owned(), code))
}

/// The number of a port that is given by number or by name.
pub fn port_of(port: &IntOrString, unit: &Unit) -> Result<u16, String> {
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

/// The request that an HTTP action means.
pub fn request(
    action: &core::HTTPGetAction,
    unit: &Unit,
    address: Option<IpAddr>,
    agent: &str,
    timeout: Duration,
) -> Result<Get, String> {
    let own = action.host.clone().filter(|host| !host.is_empty());
    let host = own.or_else(|| address.map(|address| address.to_string())).unwrap_or_default();
    let path = action.path.as_deref().unwrap_or("/");
    let slash = if path.starts_with('/') { "" } else { "/" };
    let headers = action.http_headers.iter().flatten();
    Ok(Get {
        scheme: action.scheme.as_deref().unwrap_or("HTTP").to_lowercase(),
        host,
        port: port_of(&action.port, unit)?,
        path: format!("{slash}{path}"),
        headers: headers.map(|header| (header.name.clone(), header.value.clone())).collect(),
        agent: agent.to_owned(),
        timeout,
    })
}

/// Runs a hook to its end; the error says what went wrong.
pub async fn run(
    host: &Host,
    unit: &Unit,
    container: &str,
    address: Option<IpAddr>,
    hook: &core::LifecycleHandler,
) -> Result<(), String> {
    if let Some(exec) = &hook.exec {
        let command = exec.command.clone().unwrap_or_default();
        let (output, code) = run_command(host, container, &command).await?;
        return match code {
            0 => Ok(()),
            code => Err(format!("command {command:?} exited with {code}: {output}")),
        };
    }
    if let Some(action) = &hook.http_get {
        let get = request(action, unit, address, "kube-lifecycle", HTTP_HOOK_TIMEOUT)?;
        let answer = get.send().await?;
        return match answer.code {
            200..400 => Ok(()),
            code => Err(format!("HTTP hook answered with {code}")),
        };
    }
    if let Some(sleep) = &hook.sleep {
        let seconds = u64::try_from(sleep.seconds).unwrap_or(0);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        return Ok(());
    }
    Err("invalid handler: no exec, httpGet or sleep".to_owned())
}
