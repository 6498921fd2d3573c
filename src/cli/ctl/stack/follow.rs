//! Prints the progress of a deployment from the Stack's status, and tells how it has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;

use super::failure::{self, LastLog};
use super::objects::{self, Stack};
use super::{SERVICE_LABEL, label};
use crate::cli::ctl::diagnosis::text::line;
use crate::cli::ctl::output::{self, notice};
use crate::model::closed_ports::{self, ClosedPort, Firewalls, published_port};
use crate::model::stack::command;
use crate::model::stack::kind::{
    Outcome, Phase, Rollout, ServiceProgress, Stack as StackObject, Stage,
};
use crate::model::view;
use crate::object::{Value, meta};
use crate::stdx::encoding::duration;
use crate::stdx::net::ip::join_host_port;

const REPORTED_PORTS_MAX: usize = 20;

/// The flags that say how long a command waits for its deployment.
#[derive(Args, Debug)]
pub(crate) struct Waiting {
    /// Return once all services are applied; the cluster finishes the deployment
    #[arg(long, short)]
    detach: bool,
    /// Wait until the services run, even with --detach; this is the default
    #[arg(long)]
    wait: bool,
    /// Maximum time to wait for the services; 0 waits forever
    #[arg(long, default_value = "15m", value_parser = duration::parse_flag)]
    timeout: Duration,
    /// Like --timeout, in seconds
    #[arg(long, value_name = "SECONDS", conflicts_with = "timeout")]
    wait_timeout: Option<u64>,
}

impl Default for Waiting {
    /// Waits for as long as the deployment takes.
    fn default() -> Self {
        Self { detach: false, wait: true, timeout: Duration::ZERO, wait_timeout: None }
    }
}

impl Waiting {
    pub(super) fn limit(&self) -> Duration {
        let timeout = self.wait_timeout.map_or(self.timeout, Duration::from_secs);
        if timeout.is_zero() { Duration::MAX } else { timeout }
    }

    pub(super) fn is_detached(&self) -> bool {
        self.detach && !self.wait
    }
}

/// Prints each warning once, whether the client or the cluster has found it.
#[derive(Default)]
pub(super) struct Warnings(BTreeSet<String>);

impl Warnings {
    pub(super) fn print<'a>(&mut self, warnings: impl IntoIterator<Item = &'a String>) {
        for warning in warnings.into_iter().filter(|warning| self.0.insert((*warning).clone())) {
            notice!("Warning: {warning}");
        }
    }
}

struct Follower<'a> {
    stack: &'a Stack<'a>,
    warnings: &'a mut Warnings,
    /// The Stack as it was when it last showed this deployment.
    latest: StackObject,
    /// What has been printed of the deployment.
    shown: Rollout,
    logs: BTreeMap<String, LastLog>,
}

/// Returns the Stack once the deployment of `submitted` has succeeded, or with `--detach` once it is applied.
pub(super) async fn run(
    stack: &Stack<'_>,
    submitted: &StackObject,
    waiting: &Waiting,
    warnings: &mut Warnings,
) -> Result<StackObject> {
    let mut follower = Follower {
        stack,
        warnings,
        latest: submitted.clone(),
        shown: Rollout::default(),
        logs: BTreeMap::new(),
    };
    let limit = waiting.limit();

    let problem = match tokio::time::timeout(
        limit,
        follower.follow(submitted, waiting.is_detached()),
    )
    .await
    {
        Err(_) => {
            let unsettled = follower.names(|progress| !progress.is_settled);
            let awaited = if unsettled.is_empty() { "the deployment" } else { &unsettled };
            format!("timed out waiting for {awaited}, which the cluster goes on with")
        }
        Ok(Err(error)) => return Err(error),
        Ok(Ok(())) => match (follower.shown.outcome, follower.names(has_failed)) {
            (Outcome::Failed, _) => follower.shown.message.clone(),
            (Outcome::Refused | Outcome::Overtaken, _) => bail!("{}", follower.shown.message),
            (_, failed) if !failed.is_empty() => format!("failed to deploy {failed}"),
            _ if waiting.is_detached() || submitted.spec.prepares_only => {
                return Ok(follower.latest);
            }
            _ => {
                let services = stack.list(&["services"]).await?;
                report_ports(&services)?;
                report_closed_ports(stack, &services).await;
                return Ok(follower.latest);
            }
        },
    };

    follower.describe_failures().await?;
    bail!("{problem}; see `ctl stack ps {}` and `ctl events -n {}`", stack.name, stack.namespace)
}

fn has_failed(progress: &ServiceProgress) -> bool {
    matches!(progress.phase, Phase::Failed | Phase::Skipped)
}

impl Follower<'_> {
    fn names(&self, select: fn(&ServiceProgress) -> bool) -> String {
        let selected = self.shown.services.iter().filter(|(_, progress)| select(progress));
        Vec::from_iter(selected.map(|(name, _)| name.as_str())).join(", ")
    }

    async fn follow(&mut self, submitted: &StackObject, detach: bool) -> Result<()> {
        let mut updates = self.stack.watch(submitted);
        loop {
            let Some(latest) = updates.next().await? else { bail!("the stack has been removed") };
            let status = &latest.status;
            let Some(rollout) = status
                .deployment
                .clone()
                .filter(|rollout| rollout.generation == submitted.generation())
            else {
                if status.observed_generation > submitted.generation() {
                    return self.end_from_history(&latest);
                }
                continue;
            };

            self.latest = latest;
            self.show(rollout).await?;
            let is_applied = self.shown.stage >= Stage::Updating
                && self.names(|progress| progress.phase == Phase::Waiting).is_empty();
            if self.shown.outcome != Outcome::Deploying || (detach && is_applied) {
                return Ok(());
            }
        }
    }

    /// Handles a status that already shows a later request. The deployment may have ended before that.
    fn end_from_history(&mut self, latest: &StackObject) -> Result<()> {
        let own = latest
            .status
            .revision(self.shown.revision)
            .filter(|_own| self.shown.record.is_some() && !self.shown.is_repeat);
        match own {
            Some(own) if own.outcome == Outcome::Succeeded => self.shown.services.clear(),
            Some(own) => bail!("revision {} has not been deployed: {}", own.number, own.message),
            None => bail!(
                "the deployment was overtaken by a later request of {}",
                latest.status.submitted.user
            ),
        }
        Ok(())
    }

    async fn show(&mut self, rollout: Rollout) -> Result<()> {
        self.warnings.print(&rollout.warnings);
        let mut text = String::from_iter(
            rollout.notes.iter().skip(self.shown.notes.len()).map(|note| line(0, note)),
        );
        if rollout.outcome == Outcome::Deploying
            && rollout.message != self.shown.message
            && !rollout.message.is_empty()
        {
            text += &line(0, &rollout.message);
        }

        let mut suspects = Vec::new();
        for (name, progress) in &rollout.services {
            let earlier = self.shown.services.get(name);
            if !progress.message.is_empty()
                && earlier.is_none_or(|earlier| earlier.message != progress.message)
            {
                text += &line(0, &format!("{name}: {}", progress.message));
                // Only a message that names a problem is longer than a count.
                suspects.extend(
                    (progress.message.len() > "100/100 updated".len())
                        .then_some((name, &progress.pod)),
                );
            }
        }
        output::print(&text)?;

        for (name, pod) in suspects {
            self.logs.entry(name.clone()).or_default().read(self.stack, pod).await;
        }
        self.shown = rollout;
        Ok(())
    }

    /// Describes each service that was applied, and has failed or not settled.
    async fn describe_failures(&mut self) -> Result<()> {
        let pods = super::objects::empty_if_unreadable(self.stack.pods().await);
        let mut text = String::new();
        for (name, progress) in &self.shown.services {
            if !progress.is_settled && !progress.template.is_empty() {
                let log = self.logs.entry(name.clone()).or_default();
                log.read(self.stack, &progress.pod).await;
                text += &failure::describe(self.stack, name, progress, log, &pods).await;
            }
        }

        let has_changed = self.shown.record.is_some() && !self.shown.is_repeat;
        if has_changed
            && self.latest.spec.rollback.is_none()
            && self.latest.status.rollback_to.is_some()
        {
            text += &format!(
                "To go back: {}\n",
                command("rollback", self.stack.name, self.stack.namespace)
            );
        }
        if has_changed {
            text += &super::rollback::advice(self.stack, &self.latest.status);
        }
        if text.is_empty() { Ok(()) } else { output::print(&format!("\n{text}")) }
    }
}

/// Prints where the published ports are.
fn report_ports(services: &[Value]) -> Result<()> {
    for service in services {
        let name = label(service, SERVICE_LABEL);
        let view::network::Service { metadata, spec, status } = view::read(service);
        if spec.kind == "ClusterIP" {
            continue;
        }

        let address = status.load_balancer.ingress.first().map_or("", |ingress| &ingress.ip);
        let is_node_port = spec.kind == "NodePort";
        if address.is_empty() && !is_node_port {
            notice!(
                "Warning: {name} does not have its ports yet; see `ctl describe -n {} service/{}`",
                metadata.namespace,
                metadata.name
            );
            continue;
        }

        let ports = &spec.ports;
        for port in ports.iter().take(REPORTED_PORTS_MAX) {
            let place = match is_node_port {
                true => format!("port {} of each node", Value::from(port.node_port)),
                false => join_host_port(address, port.port),
            };
            let target = port.target_port.quoted();
            let protocol = &port.protocol;
            output::print(&format!("{name}: {target}/{protocol} is published on {place}\n"))?;
        }
        if ports.len() > REPORTED_PORTS_MAX {
            output::print(&format!("{name}: {} ports are published in all\n", ports.len()))?;
        }
    }
    Ok(())
}

/// Names the published ports that a node's firewall closes, with the commands that open them.
async fn report_closed_ports(stack: &Stack<'_>, services: &[Value]) {
    let mut published = Vec::new();
    for service in services {
        let view::network::Service { spec, .. } = view::read(service);
        for port in spec.ports {
            if let Some(number) = published_port(&spec.kind, port.port, port.node_port) {
                published.push((port.protocol, number));
            }
        }
    }
    if published.is_empty() {
        return;
    }

    let nodes = objects::list(stack.session, &["nodes"], "", "").await;
    let mut firewalls = Firewalls::default();
    for node in objects::empty_if_unreadable(nodes) {
        let annotation = meta::text(&node, &["metadata", "annotations", closed_ports::ANNOTATION]);
        firewalls.add(meta::text(&node, &["metadata", "name"]), annotation);
    }

    let closed = published.iter().flat_map(|(protocol, port)| firewalls.closing(protocol, *port));
    for ClosedPort { summary, command } in closed.take(REPORTED_PORTS_MAX) {
        notice!("{summary} To open the port, run there as root:\n    {command}");
    }
}
