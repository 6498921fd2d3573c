//! Follows the Job of `stack run` until its command has started or ended.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use super::job::{self, Ending, LEASE};
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::stack::containers::SessionRequest;
use crate::cli::ctl::stack::objects::{self, POLL_INTERVAL, Stack};
use crate::cli::ctl::stack::process;
use crate::cli::ctl::streaming::remote_command::{self, Socket, StreamOptions};
use crate::client::{Client, PatchKind, WriteOptions};
use crate::model::stack::pods;
use crate::object::Status;
use crate::reconcile::Object;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// The first pause before another attempt to attach. Each further one is twice as long.
const ATTACH_PAUSE: Duration = Duration::from_millis(2);
/// How long a pod may have a problem, such as no node with room for it, before the command fails.
const PROBLEM_PATIENCE: Duration = Duration::from_secs(15);
/// How long a start may take before the user is told how to find out why.
const QUIET_START: Duration = Duration::from_secs(20);
/// How long the client waits for a removed container to be gone, besides its grace period.
const REMOVAL_PATIENCE: Duration = Duration::from_secs(5);
/// As in a shell, a command that a signal ends exits with this plus the signal's number.
const SIGNAL_EXIT_BASE: i32 = 128;

/// The Job of one command.
#[derive(Clone, Copy)]
struct Watched<'a> {
    stack: &'a Stack<'a>,
    job: &'a Job,
}

/// Connects the command to this process's streams, and returns its exit code.
pub(super) async fn attached(
    stack: &Stack<'_>,
    job: &Job,
    streams: StreamOptions,
    ending: Ending,
) -> Result<i32> {
    let watched = Watched { stack, job };
    let (result, is_interrupted) = tokio::select! {
        code = watched.relay(streams) => (code, false),
        number = ending_signal() => (number.map(|number| SIGNAL_EXIT_BASE + number), true),
        never = watched.renew_lease() => match never {},
    };

    if ending == Ending::Removed || is_interrupted || result.is_err() {
        job::remove(stack, job).await;
    }
    if is_interrupted {
        // The command may be in the middle of a write, which the user's next command must not meet.
        tokio::select! {
            () = watched.wait_until_stopped() => {}
            _ = ending_signal() => {}
        }
    }
    result
}

/// Waits until the command has started, and prints its name.
pub(super) async fn detached(stack: &Stack<'_>, job: &Job) -> Result<i32> {
    let started = Watched { stack, job }.wait_for(|pod| pods::phase(pod) != "Pending").await;
    let failure = match &started {
        Ok(pod) => pod.as_ref().and_then(start_failure),
        Err(error) => Some(format!("{error:#}")),
    };
    if let Some(failure) = failure {
        job::remove(stack, job).await;
        bail!("{failure}");
    }

    output::print_data(&format!("{}\n", job.name()))?;
    Ok(0)
}

/// Says why a pod that is no longer pending has not run its command.
fn start_failure(pod: &Pod) -> Option<String> {
    match pods::terminated(pod) {
        Some(run) if run.reason.as_deref() == Some("StartError") => run.message.clone(),
        None if pods::phase(pod) == "Failed" => pods::problem(pod),
        _ => None,
    }
}

/// Returns the number of the next signal that asks this process to end.
async fn ending_signal() -> Result<i32> {
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let mut waits = Vec::new();
    for kind in kinds {
        let mut signals = signal(kind)?;
        waits.push(Box::pin(
            async move { signals.recv().await.map_or(0, |()| kind.as_raw_value()) },
        ));
    }
    Ok(futures::future::select_all(waits).await.0)
}

impl Watched<'_> {
    fn selector(self) -> String {
        format!("batch.kubernetes.io/controller-uid={}", self.job.uid())
    }

    async fn pod(self) -> Result<Option<Pod>> {
        let Stack { session, namespace, .. } = self.stack;
        Ok(objects::list_of::<Pod>(session, namespace, &self.selector()).await?.pop())
    }

    async fn is_removed(self) -> bool {
        self.stack.session.get(&self.job.target()).await.is_err_and(|status| status.is_not_found())
    }

    /// Returns the pod once it is in a state, or `None` if the Job has gone. Fails if the pod cannot start.
    async fn wait_for(self, is_reached: fn(&Pod) -> bool) -> Result<Option<Pod>> {
        let started = Instant::now();
        let mut last_fine = started;
        let mut is_told = false;
        let mut changes = self.stack.changes_of_pods(&self.selector()).await;

        loop {
            let problem = match self.pod().await? {
                Some(pod) if is_reached(&pod) => return Ok(Some(pod)),
                Some(pod) => pods::problem(&pod),
                None if self.is_removed().await => return Ok(None),
                None => None,
            };
            match problem {
                Some(text) if last_fine.elapsed() > PROBLEM_PATIENCE => {
                    bail!("the command cannot start: {text}")
                }
                Some(_) => {}
                None => last_fine = Instant::now(),
            }

            if !is_told && started.elapsed() > QUIET_START {
                let why = format!("why -n {} job/{}", self.stack.namespace, self.job.name());
                notice!("The command has not started yet; see `clusterd ctl {why}`.");
                is_told = true;
            }
            changes.next().await;
        }
    }

    async fn relay(self, streams: StreamOptions) -> Result<i32> {
        let pod = self.wait_for(|pod| !pods::node(pod).is_empty()).await?;
        let pod = pod.context("the command was removed before it started")?;

        // The node answers once the container is about to start.
        let never_started = async {
            let failed = self
                .wait_for(|pod| pods::phase(pod) == "Failed" && pods::terminated(pod).is_none());
            let reason = failed.await?.as_ref().and_then(pods::problem);
            bail!("the command cannot start: {}", reason.as_deref().unwrap_or("it was removed"))
        };
        let socket = tokio::select! {
            socket = self.attach(&pod, streams) => socket?,
            failure = never_started => return failure,
        };

        match process::relay(socket, streams).await {
            Ok(status) => remote_command::exit_code(&status),
            Err(error) if error.is::<std::io::Error>() => Err(error),
            Err(error) => self.wait_without_streams(&error).await,
        }
    }

    async fn attach(self, pod: &Pod, streams: StreamOptions) -> Result<Socket> {
        let request =
            SessionRequest { pod, streams, command: &[], options: Vec::new(), variables: &[] };
        let mut pause = ATTACH_PAUSE;
        loop {
            match self.stack.open(&request).await {
                // The node may not have heard of its new pod yet.
                Err(error) if error.downcast_ref().is_some_and(Status::is_not_found) => {}
                Err(error) => {
                    let problem = self.pod().await?.as_ref().and_then(pods::problem);
                    return Err(problem.map_or(error, anyhow::Error::msg));
                }
                opened => return opened,
            }
            sleep(pause).await;
            pause = (2 * pause).min(POLL_INTERVAL);
        }
    }

    /// Lets the command finish after its streams have broken, as they do when clusterd restarts.
    async fn wait_without_streams(self, cause: &anyhow::Error) -> Result<i32> {
        notice!("Warning: lost the command's input and output ({cause:#}); waiting until it ends.");
        let mut last_answer = Instant::now();
        loop {
            match self.pod().await {
                Ok(None) => bail!("the command has been removed"),
                Ok(Some(pod)) => match pods::terminated(&pod) {
                    Some(run) => bail!(
                        "the command has exited with code {}, but some of its input or output may be lost",
                        run.exit_code
                    ),
                    None => last_answer = Instant::now(),
                },
                Err(error) => ensure!(last_answer.elapsed() < LEASE, error),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Keeps the Job's deadline ahead. It counts from the Job's start, so no two clocks are compared.
    async fn renew_lease(self) -> Infallible {
        let started = Instant::now();
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let deadline = (started.elapsed() + LEASE).as_secs();
            let patch = json!({
                "metadata": {"uid": self.job.uid()},
                "spec": {"activeDeadlineSeconds": deadline},
            });

            let target = self.job.target();
            let options = WriteOptions::default();
            let renewal = self.stack.session.http.patch(&target, PatchKind::Merge, patch, &options);
            if !matches!(timeout(RENEWAL_INTERVAL, renewal).await, Ok(Ok(_))) {
                tracing::debug!("failed to move the deadline of the command");
            }
        }
    }

    async fn wait_until_stopped(self) {
        let Ok(Some(pod)) = self.pod().await else { return };
        let grace = pod.spec.and_then(|spec| spec.termination_grace_period_seconds).unwrap_or(0);

        let stopped = async {
            let mut changes = self.stack.changes_of_pods(&self.selector()).await;
            while self.pod().await.is_ok_and(|pod| pod.as_ref().is_some_and(pods::is_running)) {
                changes.next().await;
            }
        };
        timeout(Duration::from_secs(grace.unsigned_abs()) + REMOVAL_PATIENCE, stopped).await.ok();
    }
}
