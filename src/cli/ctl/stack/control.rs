//! `stack stop`, `start` and `restart`: submit an operation, and follow it.

use std::sync::Once;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;

use super::hooks::StopHooks;
use super::objects::{Stack, WORKLOADS, empty_if_unreadable};
use super::{SERVICE_LABEL, label};
use crate::cli::ctl::diagnosis::text::line;
use crate::cli::ctl::output::{self, notice};
use crate::compose::names::label_value;
use crate::model::stack::command;
use crate::model::stack::kind::{Stack as StackObject, StackSpec};
use crate::model::stack::operation::{Action, Operation, OperationOutcome, OperationProgress};
use crate::reconcile::Object;

/// How long a stop waits for an earlier request. That is enough for a deployment whose services all run.
const STOP_PATIENCE: Duration = Duration::from_secs(30);
/// A start or restart is never so urgent that it should end a deployment.
const START_PATIENCE: Duration = Duration::from_secs(15 * 60);

#[derive(Args, Debug)]
struct GracePeriod {
    /// Seconds after which a container that has not ended is killed [default: its stop_grace_period]
    #[arg(long, short, value_name = "SECONDS")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(i32::MAX)))]
    timeout: Option<u32>,
}

#[derive(Args, Debug)]
pub(crate) struct Stop {
    #[command(flatten)]
    grace: GracePeriod,
}

#[derive(Args, Debug)]
pub(crate) struct Start {
    /// Wait until the services are healthy, and not only until they have started
    #[arg(long)]
    wait: bool,
    /// Maximum seconds to wait; the cluster goes on all the same
    #[arg(long, value_name = "SECONDS")]
    wait_timeout: Option<u64>,
}

#[derive(Args, Debug)]
pub(crate) struct Restart {
    #[command(flatten)]
    grace: GracePeriod,
    /// Do not restart the services that depend on these with `restart: true`
    #[arg(long)]
    no_deps: bool,
}

fn operation(action: Action, services: &[String]) -> Operation {
    Operation { action, services: services.to_vec(), ..Operation::default() }
}

impl Stop {
    pub(crate) async fn run(&self, stack: &Stack<'_>, services: &[String]) -> Result<()> {
        let timeout_seconds = self.grace.timeout;
        let wanted = Operation { timeout_seconds, ..operation(Action::Stop, services) };
        interrupt(stack, wanted).await?;
        name_running_commands(stack, services).await
    }
}

/// As in Compose, a stop leaves the commands of `stack run` alone. Those may still write to the volumes.
async fn name_running_commands(stack: &Stack<'_>, services: &[String]) -> Result<()> {
    let stopped = Vec::from_iter(services.iter().map(|service| label_value(service)));
    for pod in stack.running_commands().await? {
        let service = pod.label(SERVICE_LABEL).unwrap_or("");
        if stopped.is_empty() || stopped.iter().any(|name| name == service) {
            notice!(
                "A command of `stack run` in {service} is still running. To end it, run `clusterd \
                 ctl delete job -n {} {}`.",
                stack.namespace,
                pod.label("job-name").unwrap_or("")
            );
        }
    }
    Ok(())
}

impl Start {
    pub(crate) async fn run(&self, stack: &Stack<'_>, services: &[String]) -> Result<()> {
        let wanted = Operation { wait: self.wait, ..operation(Action::Start, services) };
        let submitted = submit(stack, wanted).await?;

        let seconds = self.wait_timeout.filter(|seconds| *seconds > 0);
        let limit = seconds.map_or(Duration::MAX, Duration::from_secs);
        let followed = tokio::time::timeout(limit, follow(stack, &submitted)).await;
        followed
            .ok()
            .context("timed out waiting for the services, which the cluster goes on with")?
    }
}

impl Restart {
    pub(crate) async fn run(&self, stack: &Stack<'_>, services: &[String]) -> Result<()> {
        let wanted = Operation {
            timeout_seconds: self.grace.timeout,
            no_deps: self.no_deps,
            ..operation(Action::Restart, services)
        };
        interrupt(stack, wanted).await
    }
}

/// Starts the dependencies of a service, and waits until its `depends_on` is met. From here on, text for
/// people goes to standard error.
pub(super) async fn start_dependencies(stack: &Stack<'_>, service: &str) -> Result<()> {
    output::reserve_standard_output();

    // A user must be able to run a command during a deployment, for example to see why that hangs.
    let status = stack.find_with_history().await?.status;
    if status.stopped.is_empty() && (status.state == "Running" || status.is_deploying()) {
        return Ok(());
    }

    let wanted = Operation { only_deps: true, ..operation(Action::Start, &[service.to_owned()]) };
    follow(stack, &submit(stack, wanted).await?).await
}

/// Carries out an operation that stops containers, and names their hooks that fail.
async fn interrupt(stack: &Stack<'_>, wanted: Operation) -> Result<()> {
    let hooks = StopHooks::watch(stack, &empty_if_unreadable(stack.pods().await)).await;
    let result = follow(stack, &submit(stack, wanted).await?).await;
    result.and(hooks.check(stack).await)
}

fn is_idle(stack: &StackObject) -> bool {
    let status = &stack.status;
    status.observed_generation == stack.generation()
        && !status.is_deploying()
        && !status.is_operating()
}

/// Returns the Stack once it carries out no request, or `None` if that takes too long.
async fn idle_within(
    stack: &Stack<'_>,
    object: StackObject,
    patience: Duration,
) -> Result<Option<StackObject>> {
    // A Stack that has just been created has no request yet.
    if is_idle(&object) || object.spec == StackSpec::default() {
        return Ok(Some(object));
    }

    notice!("Waiting until the stack's latest request has ended.");
    let explained = Once::new();
    let explain = |latest: &StackObject| {
        if let Some(activity) = latest.status.deployment_activity() {
            explained.call_once(|| notice!("That request says: {activity}"));
        }
    };

    explain(&object);
    let idle = stack.wait_for(&object, |latest| {
        explain(latest);
        is_idle(latest)
    });
    tokio::time::timeout(patience, idle).await.ok().transpose()
}

/// For a request that must not overtake another one.
pub(super) async fn wait_until_idle(stack: &Stack<'_>, object: StackObject) -> Result<StackObject> {
    let idle = idle_within(stack, object, START_PATIENCE).await?;
    let history = command("history", stack.name, stack.namespace);
    idle.with_context(|| format!("the stack's latest request has not ended; see `{history}`"))
}

/// For a request that may overtake another one, but should let a healthy one end.
pub(super) async fn wait_briefly(stack: &Stack<'_>, object: StackObject) -> Result<StackObject> {
    match idle_within(stack, object, STOP_PATIENCE).await? {
        Some(idle) => Ok(idle),
        None => {
            notice!("Warning: that request has not ended, and this one overtakes it");
            stack.find_with_history().await
        }
    }
}

/// Submits an operation once the request before it has ended, because it would overtake that.
async fn submit(stack: &Stack<'_>, wanted: Operation) -> Result<StackObject> {
    let spec = StackSpec { operation: Some(wanted.clone()), ..StackSpec::default() };

    loop {
        let found = stack.find_with_history().await?;
        if wanted.action == Action::Stop && !is_idle(&found) {
            check_names(stack, &found, &wanted.services).await?;
        }
        let latest = match wanted.action {
            Action::Stop => wait_briefly(stack, found).await?,
            Action::Start | Action::Restart => wait_until_idle(stack, found).await?,
        };

        if let Some(submitted) = stack.submit(&latest, spec.clone(), None).await? {
            return Ok(submitted);
        }
    }
}

/// The cluster checks the names too, but a mistyped one must not cost a deployment in progress.
async fn check_names(stack: &Stack<'_>, object: &StackObject, services: &[String]) -> Result<()> {
    let workloads = stack.list(&WORKLOADS).await?;
    let project = object.spec.project.as_ref();
    for name in services {
        let wanted = label_value(name);
        let is_known = object.status.known_services.contains(&wanted)
            || project.is_some_and(|project| !project["services"][name].is_null())
            || workloads.iter().any(|workload| label(workload, SERVICE_LABEL) == wanted);
        ensure!(is_known, "the stack has no service {name:?}");
    }
    Ok(())
}

async fn follow(stack: &Stack<'_>, submitted: &StackObject) -> Result<()> {
    let mut updates = stack.watch(submitted);
    let mut shown = OperationProgress::default();
    loop {
        let status = updates.next().await?.context("the stack has been removed")?.status;
        if let Some(progress) =
            status.operation.filter(|own| own.generation == submitted.generation())
        {
            output::print(&describe_changes(&shown, &progress))?;
            match progress.outcome {
                OperationOutcome::InProgress => shown = progress,
                OperationOutcome::Succeeded => return Ok(()),
                OperationOutcome::Failed => bail!("{}", progress.message),
            }
        }

        if status.observed_generation > submitted.generation() {
            bail!("it was overtaken by a later request of {}", status.submitted.user);
        }
    }
}

fn describe_changes(shown: &OperationProgress, progress: &OperationProgress) -> String {
    let changed = progress.services.iter().filter(|(name, service)| {
        let earlier = shown.services.get(*name).map_or("", |earlier| &earlier.message);
        !service.message.is_empty() && service.message != earlier
    });
    // What has ended is the cause of what begins.
    let (ended, begun): (Vec<_>, Vec<_>) = changed.partition(|(_, service)| service.is_settled);
    let lines = ended
        .into_iter()
        .chain(begun)
        .map(|(name, service)| line(0, &format!("{name}: {}", service.message)));

    let mut text = String::from_iter(lines);
    if progress.is_in_progress()
        && !progress.message.is_empty()
        && progress.message != shown.message
    {
        text += &line(0, &progress.message);
    }
    text
}
