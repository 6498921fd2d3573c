//! The steps of a deployment and of a rollback.
//!
//! Nothing changes until the server has accepted every object in a dry run. A failure says its cause, what
//! serves now, and how to go back.

use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::history::{History, Release, is_restored};
use super::objects::{Stack, WORKLOADS, display_name};
use super::rollout::Rollout;
use super::sites as report;
use super::{SERVICE_LABEL, failure, label, updates};
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::view;
use crate::compose::convert::{Inputs, Manifests, convert};
use crate::compose::project::model::Project;
use crate::object::Value;
use crate::stdx::net::ip::join_host_port;

const REPORTED_PORTS_MAX: usize = 20;

pub(crate) struct Options {
    pub prune: bool,
    /// Whether to return once all services are applied.
    pub detach: bool,
    /// How long to wait for the services, or zero for no limit.
    pub timeout: Duration,
    /// How long a container that runs may take to open its ports.
    pub start_timeout: Duration,
}

/// Deploys a project. Fails if a service does.
pub(crate) async fn run(
    stack: &Stack<'_>,
    project: &Project,
    inputs: &mut Inputs,
    options: &Options,
) -> Result<History> {
    stack.create_namespace().await?;
    inputs.routes.find_ports_of_running_services(stack).await?;
    let mut manifests = prepare(stack, convert(project, inputs)?).await?;

    let mut history = History::read(stack).await?;
    history.begin_deployment(&manifests, &stack.list(&WORKLOADS).await?);
    history.write(stack).await?;

    let replaced = inputs.routes.proxy.as_ref().map_or(&[][..], |proxy| &proxy.left_out[..]);
    stack.delete_obsolete(&manifests, options.prune, replaced).await?;
    apply(stack, Some(project), &manifests, &history, options).await?;

    // The port of a new service is known only once the service runs.
    if manifests.lacks_ports {
        inputs.routes.find_ports(stack, options.start_timeout).await?;
        manifests = prepare(stack, convert(project, inputs)?).await?;

        for object in &manifests.objects {
            stack.apply(object).await?;
        }
        stack.delete_obsolete_routes(&manifests).await?;
        history.amend_deployment(&manifests);
    }

    history.has_succeeded = true;
    history.write(stack).await?;

    if !options.detach {
        report_ports(&stack.list(&["services"]).await?)?;
        report::print(stack, &manifests.sites).await?;
    }
    Ok(history)
}

/// Adapts manifests to what runs now, and fails if the server would refuse one of them.
async fn prepare(stack: &Stack<'_>, mut manifests: Manifests) -> Result<Manifests> {
    updates::adapt(stack, &mut manifests).await?;
    stack.validate(&manifests).await?;
    Ok(manifests)
}

/// Deploys what the stack had before its latest deployment. Changes nothing unless all of it can be applied.
pub(crate) async fn roll_back(stack: &Stack<'_>, options: &Options) -> Result<()> {
    let mut history = History::read(stack).await?;
    let Release { objects, workloads } = history.begin_rollback()?;
    for object in objects.iter().filter(|object| !is_restored(object)) {
        let exists = stack.get(object).await?.is_some();
        ensure!(exists, "{} is gone; deploy the earlier files", display_name(object));
    }

    let restored = Manifests {
        objects: objects.iter().filter(|object| is_restored(object)).cloned().collect(),
        workloads: workloads.iter().filter(|it| is_restored(&it.object)).cloned().collect(),
        ..Manifests::default()
    };
    let restored = prepare(stack, restored).await?;
    history.write(stack).await?;

    for job in workloads.iter().filter(|it| !is_restored(&it.object)) {
        output::print(&format!("{}: is a job, and does not run again\n", job.service))?;
    }

    let before = stack.specs().await?;
    let all = Manifests { objects, workloads, ..Manifests::default() };
    stack.delete_obsolete(&all, options.prune, &[]).await?;

    for workload in &restored.workloads {
        if let Some(time) = history.restart_time(&workload.object) {
            stack.undo_restarts(&workload.object, time).await?;
        }
    }
    apply(stack, None, &restored, &history, options).await?;

    if !options.detach {
        report_ports(&stack.list(&["services"]).await?)?;
    }
    if stack.specs().await? == before {
        notice!("Warning: no service changed; to go further back, deploy the earlier files");
    }
    Ok(())
}

/// Applies the manifests, and waits for the services. Without a project, none waits for another.
async fn apply(
    stack: &Stack<'_>,
    project: Option<&Project>,
    manifests: &Manifests,
    history: &History,
    options: &Options,
) -> Result<()> {
    let mut rollout = Rollout::begin(stack, project, manifests, options).await?;
    stack.delete_obsolete_routes(manifests).await?;

    let limit = if options.timeout.is_zero() { Duration::MAX } else { options.timeout };
    let problem = match tokio::time::timeout(limit, rollout.run()).await {
        Err(_) => format!("timed out waiting for {}", rollout.unsettled().join(", ")),
        Ok(result) => {
            result?;
            // The routes that have waited no longer need their old Middlewares.
            stack.delete_obsolete_routes(manifests).await?;

            let mut needed = history.needed_objects(stack);
            needed.extend_from_slice(&manifests.objects);
            stack.delete_unused_data(&needed).await?;

            if rollout.failed().is_empty() {
                return Ok(());
            }
            format!("failed to deploy {}", rollout.failed().join(", "))
        }
    };

    let mut details = rollout.describe_failures().await.unwrap_or_default();
    if history.can_undo_deployment() {
        details += &format!("To go back: {}\n", failure::rollback_command(stack));
    }
    if !details.is_empty() {
        output::print(&format!("\n{details}"))?;
    }
    bail!("{problem}; see `ctl stack ps {}` and `ctl events -n {}`", stack.name, stack.namespace)
}

/// Prints where the published ports are.
fn report_ports(services: &[Value]) -> Result<()> {
    for service in services {
        let name = label(service, SERVICE_LABEL);
        let view::service::Service { metadata, spec, status } = view::read(service);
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
            let target = &port.target_port.0;
            let protocol = &port.protocol;
            output::print(&format!("{name}: {target}/{protocol} is published on {place}\n"))?;
        }
        if ports.len() > REPORTED_PORTS_MAX {
            output::print(&format!("{name}: {} ports are published in all\n", ports.len()))?;
        }
    }
    Ok(())
}
