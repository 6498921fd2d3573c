//! Attaches to a pod created by `ctl run` and returns its exit code.
//!
//! The pod is watched and its log is printed first, because the container may write output, or even exit,
//! before the attach succeeds.

use std::ops::ControlFlow;

use crate::client::{Client, DeleteOptions};
use crate::ctl::commands::attach;
use crate::ctl::output::{self, notice};
use crate::ctl::resource::watcher::{Watcher, WatcherEvent};
use crate::ctl::session::Session;
use crate::object::{Value, meta};

/// Options for running a pod in the foreground.
pub struct Foreground {
    /// Forward standard input.
    pub stdin: bool,
    /// Suppress informational messages.
    pub quiet: bool,
    /// Whether to wait for the container's exit code. Set unless the container restarts indefinitely.
    pub wait_for_exit: bool,
    /// Delete the pod afterwards.
    pub remove: bool,
}

impl Foreground {
    /// Attaches to the pod `name` until it ends. The pod must have one container, named like the pod.
    pub async fn run(&self, session: &Session, name: &str) -> anyhow::Result<i32> {
        let result = self.attach(session, name).await;
        if self.remove {
            let kind = session.kind("pods").await?;
            let target = session.target(kind, &session.namespace, name);
            match session.http.delete(&target, &DeleteOptions::default()).await {
                Err(status) if !status.is_not_found() => return Err(status.into()),
                _ if self.quiet => {}
                _ => output::print(&format!(
                    "pod {name:?} deleted from {} namespace\n",
                    session.namespace
                ))?,
            }
        }
        result
    }

    async fn attach(&self, session: &Session, name: &str) -> anyhow::Result<i32> {
        let running = |pod: &Value| {
            let state = &pod["status"]["containerStatuses"][0]["state"];
            state.get("running").is_some() || is_terminated(pod)
        };
        let pod = wait_for_pod(session, name, running).await?;
        let (mut printed_bytes, mut attached) = (0, false);
        if !is_terminated(&pod) {
            printed_bytes = print_log(session, name, 0).await?;
            match attach::attach(session, &pod, name, self.stdin, self.quiet).await {
                Ok(()) => attached = true,
                Err(error) => notice!(
                    "warning: couldn't attach to pod/{name}, falling back to its log: {error}"
                ),
            }
        }
        if !self.wait_for_exit {
            if !attached {
                print_log(session, name, printed_bytes).await?;
            }
            return Ok(0);
        }
        let pod = wait_for_pod(session, name, is_terminated).await?;
        if !attached {
            print_log(session, name, printed_bytes).await?;
        }
        let terminated = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
        let code = terminated["exitCode"].as_i64().and_then(|code| i32::try_from(code).ok());
        match (meta::text(&pod, &["status", "phase"]), code) {
            ("Succeeded", _) => Ok(0),
            (_, Some(code)) if code != 0 => {
                let reason = meta::text(terminated, &["reason"]);
                notice!("pod {}/{name} terminated ({reason})", session.namespace);
                Ok(code)
            }
            _ => anyhow::bail!("pod {}/{name} failed with unknown exit code", session.namespace),
        }
    }
}

/// Prints the container log from byte offset `from`, and returns the total length of the log.
async fn print_log(session: &Session, name: &str, from: usize) -> anyhow::Result<usize> {
    let path = format!("/api/v1/namespaces/{}/pods/{name}/log", session.namespace);
    let bytes = session.bytes(&path, "*/*").await?;
    output::bytes(bytes.get(from..).unwrap_or_default())?;
    Ok(bytes.len())
}

fn is_terminated(pod: &Value) -> bool {
    matches!(meta::text(pod, &["status", "phase"]), "Succeeded" | "Failed")
}

/// Waits until the pod satisfies `condition`.
async fn wait_for_pod(
    session: &Session,
    name: &str,
    condition: impl Fn(&Value) -> bool,
) -> anyhow::Result<Value> {
    let kind = session.kind("pods").await?;
    let watcher = Watcher::for_object(session, kind, &session.namespace, name);
    let handler = |event: WatcherEvent| match event {
        WatcherEvent::Applied(pod) if condition(&pod) => Ok(ControlFlow::Break(pod)),
        WatcherEvent::Deleted(_) => anyhow::bail!("pod {name:?} was deleted"),
        _ => Ok(ControlFlow::Continue(())),
    };
    watcher.run(handler).await
}
