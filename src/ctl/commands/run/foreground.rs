//! A pod that `ctl run` keeps in the foreground: joined while it runs, its exit code ours.
//!
//! Why by watch, and with the log: the container prints before anybody could join it, and may even be
//! over by then.

use std::ops::ControlFlow;

use crate::client::{Client, DeleteOptions};
use crate::ctl::commands::attach;
use crate::ctl::output;
use crate::ctl::resource::watcher::{Follow, Seen};
use crate::ctl::session::Session;
use crate::object::{Value, meta};

/// How the pod is joined.
pub struct Foreground {
    /// Pass standard input on.
    pub stdin: bool,
    /// Say nothing of our own.
    pub quiet: bool,
    /// The container is run once: its exit code is the answer.
    pub once: bool,
    /// Delete the pod at the end.
    pub remove: bool,
}

impl Foreground {
    /// Joins the pod, whose only container has its name, to its end.
    pub async fn run(&self, session: &Session, name: &str) -> anyhow::Result<i32> {
        let result = self.join(session, name).await;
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

    async fn join(&self, session: &Session, name: &str) -> anyhow::Result<i32> {
        let running = |pod: &Value| {
            let state = &pod["status"]["containerStatuses"][0]["state"];
            state.get("running").is_some() || is_over(pod)
        };
        let pod = until(session, name, running).await?;
        let (mut shown, mut joined) = (0, false);
        if !is_over(&pod) {
            shown = log(session, name, 0).await?;
            match attach::join(session, &pod, name, self.stdin, self.quiet).await {
                Ok(()) => joined = true,
                Err(error) => eprintln!(
                    "warning: couldn't attach to pod/{name}, falling back to its log: {error}"
                ),
            }
        }
        if !self.once {
            if !joined {
                log(session, name, shown).await?;
            }
            return Ok(0);
        }
        let pod = until(session, name, is_over).await?;
        if !joined {
            log(session, name, shown).await?;
        }
        let ended = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
        let code = ended["exitCode"].as_i64().and_then(|code| i32::try_from(code).ok());
        match (meta::text(&pod, &["status", "phase"]), code) {
            ("Succeeded", _) => Ok(0),
            (_, Some(code)) if code != 0 => {
                let reason = meta::text(ended, &["reason"]);
                eprintln!("pod {}/{name} terminated ({reason})", session.namespace);
                Ok(code)
            }
            _ => anyhow::bail!("pod {}/{name} failed with unknown exit code", session.namespace),
        }
    }
}

/// Prints what the pod's container has written, from a byte on; returns how many there are.
async fn log(session: &Session, name: &str, from: usize) -> anyhow::Result<usize> {
    let path = format!("/api/v1/namespaces/{}/pods/{name}/log", session.namespace);
    let bytes = session.bytes(&path, "*/*").await?;
    output::bytes(bytes.get(from..).unwrap_or_default())?;
    Ok(bytes.len())
}

fn is_over(pod: &Value) -> bool {
    matches!(meta::text(pod, &["status", "phase"]), "Succeeded" | "Failed")
}

/// Waits until a pod is as wanted.
async fn until(
    session: &Session,
    name: &str,
    wanted: impl Fn(&Value) -> bool,
) -> anyhow::Result<Value> {
    let kind = session.kind("pods").await?;
    let follow = Follow::one(session, kind, &session.namespace, name);
    let on = |seen: Seen| match seen {
        Seen::Is(pod) if wanted(&pod) => Ok(ControlFlow::Break(pod)),
        Seen::Gone(_) => anyhow::bail!("pod {name:?} was deleted"),
        _ => Ok(ControlFlow::Continue(())),
    };
    follow.run(on).await
}
