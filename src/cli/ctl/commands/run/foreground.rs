//! Attaches to a pod created by `ctl run` and returns its exit code.
//!
//! The pod is watched and its log is printed first, because the container may write output, or even exit,
//! before the attach succeeds.

use std::ops::ControlFlow;

use crate::cli::ctl::commands::attach;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::resource::watcher::{Watcher, WatcherEvent};
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions};
use crate::model::view;
use crate::model::view::pods::Pod;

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
        let pod = wait_for_pod(session, name, has_started).await?;

        let mut printed_bytes = 0;
        let mut attached = false;
        if !pod.is_finished() {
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

        let pod = wait_for_pod(session, name, Pod::is_finished).await?;
        if !attached {
            print_log(session, name, printed_bytes).await?;
        }

        let container = pod.status.container_statuses.first();
        let terminated = container.and_then(|container| container.state.terminated.as_ref());
        let code = terminated.and_then(|it| i32::try_from(it.exit_code).ok());
        match (pod.status.phase.as_str(), code) {
            ("Succeeded", _) => Ok(0),
            (_, Some(code)) if code != 0 => {
                let reason = terminated.map_or("", |terminated| &terminated.reason);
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

fn has_started(pod: &Pod) -> bool {
    let container = pod.status.container_statuses.first();
    container.is_some_and(|container| container.state.running.is_some()) || pod.is_finished()
}

/// Waits until the pod satisfies `condition`.
async fn wait_for_pod(
    session: &Session,
    name: &str,
    condition: impl Fn(&Pod) -> bool,
) -> anyhow::Result<Pod> {
    let kind = session.kind("pods").await?;
    let watcher = Watcher::for_object(session, kind, &session.namespace, name);

    let handler = |event: WatcherEvent| match event {
        WatcherEvent::Applied(pod) => {
            let pod = view::read(&pod);
            Ok(if condition(&pod) { ControlFlow::Break(pod) } else { ControlFlow::Continue(()) })
        }
        WatcherEvent::Deleted(_) => anyhow::bail!("pod {name:?} was deleted"),
        _ => Ok(ControlFlow::Continue(())),
    };
    watcher.run(handler).await
}
