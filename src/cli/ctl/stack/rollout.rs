//! Applies the services of one deployment in the order of `depends_on`, and follows them until they have
//! settled.
//!
//! As in Compose, dependencies order a deployment. They do not hold back a pod that restarts later.
//!
//! A route or Service that moves requests to another port is applied only once the new version is ready.
//! Until then, the old version keeps getting its requests. When a route moves to another service, the
//! former Service keeps its port until the route has moved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use jiff::Timestamp;
use tokio::time::Instant;

use super::containers::{self, Uptimes};
use super::deploy::Options;
use super::failure::{self, LastLog};
use super::objects::{POLL_INTERVAL, Stack, WORKLOADS, is_same};
use super::progress::{self, Counts, Phase, State};
use super::targets::{abandoned_services, changes_target, is_route, loses_target, targets};
use super::{SERVICE_LABEL, annotation, kind, label};
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::resource::watcher::WatchRetry;
use crate::cli::ctl::view;
use crate::client::Propagation;
use crate::compose::convert::{Manifests, Workload};
use crate::compose::project::model::{Dependency, Project};
use crate::object::rollout::{AUTO_ROLLBACK, ROLLED_BACK};
use crate::object::status::Status;
use crate::object::{Value, meta};

/// How long to wait for the automatic rollback of an overdue update. A first deployment is never rolled back.
const ROLLBACK_WAIT: Duration = Duration::from_secs(10);

struct Service<'a> {
    workload: &'a Workload,
    /// The server's response, once the workload is applied.
    applied: Option<Value>,
    state: State,
    overdue_since: Option<Instant>,
    uptimes: Uptimes,
    /// Whether the containers have run long enough not to be crashing.
    keeps_running: bool,
    /// Whether a pod of the new version is ready.
    has_ready_pod: bool,
    log: LastLog,
    /// Whether the log was read when the service failed or became overdue.
    has_final_log: bool,
}

impl<'a> Service<'a> {
    fn new(workload: &'a Workload) -> Self {
        Self {
            workload,
            applied: None,
            state: State { phase: Phase::Starting, text: String::new() },
            overdue_since: None,
            uptimes: Uptimes::default(),
            keeps_running: false,
            has_ready_pod: false,
            log: LastLog::default(),
            has_final_log: false,
        }
    }

    async fn apply(&mut self, stack: &Stack<'_>) -> Result<()> {
        let applied = stack.apply(&self.workload.object).await?;
        self.uptimes.were_running = progress::is_ready(&applied);

        let is_unchanged = kind(&applied) != "Job" && progress::is_observed(&view::read(&applied));
        if is_unchanged && !progress::is_ready(&applied) {
            stack.start_stopped_pods(&applied).await?;
        }
        self.applied = Some(applied);
        Ok(())
    }

    /// Deletes the earlier ReplicaSets once all pods of the new version have ended successfully. A pod that
    /// has ended is never available, so the Deployment would otherwise keep the earlier pods for ever.
    async fn finish_update(&self, stack: &Stack<'_>, live: &[Value]) -> Result<()> {
        let Some(applied) = &self.applied else { return Ok(()) };
        let Some(workload) = live.iter().find(|object| is_same(object, applied)) else {
            return Ok(());
        };

        let pods = containers::current_pods(workload, live);
        if !pods.is_empty() && pods.iter().all(|pod| containers::has_ended_successfully(pod)) {
            for set in containers::earlier_sets(workload, live) {
                stack.delete(set, Propagation::Background).await?;
            }
        }
        Ok(())
    }

    fn suspect_pods<'v>(&self, live: &'v [Value]) -> Vec<&'v Value> {
        let workload = live.iter().find(|it| is_same(it, &self.workload.object));
        workload.map(|workload| containers::suspect_pods(workload, live)).unwrap_or_default()
    }

    /// Keeps the end of the new version's log, for the case that the deployment fails.
    async fn follow_log(&mut self, stack: &Stack<'_>, live: &[Value]) -> Result<()> {
        let phase = self.state.phase;
        let is_rolled_back = live.iter().any(|it| {
            is_same(it, &self.workload.object) && !annotation(it, ROLLED_BACK).is_empty()
        });
        let is_fine = matches!(phase, Phase::Ready | Phase::Completed);
        if self.applied.is_none() || self.has_final_log || is_rolled_back || is_fine {
            return Ok(());
        }

        self.has_final_log = matches!(phase, Phase::Failed | Phase::Overdue);
        let suspects = self.suspect_pods(live);
        self.log.follow(stack, &suspects, self.has_final_log).await
    }

    /// Whether the new version serves, so that requests can move to its port.
    fn has_taken_over(&self) -> bool {
        match self.state.phase {
            Phase::Ready | Phase::Completed => true,
            Phase::Started => self.has_ready_pod,
            _ => false,
        }
    }

    fn is_settled(&self) -> bool {
        match self.state.phase {
            Phase::Ready => self.keeps_running && !self.workload.runs_to_completion,
            phase => matches!(phase, Phase::Completed | Phase::Failed),
        }
    }

    fn report(&mut self, state: State) -> Result<()> {
        if state.text != self.state.text {
            output::print(&format!("{}: {}\n", self.workload.service, state.text))?;
        }
        self.state = state;
        Ok(())
    }

    fn observe(&mut self, live: &[Value], start_timeout: Duration) -> Result<()> {
        let Some(applied) = self.applied.as_ref().filter(|_| self.state.phase != Phase::Failed)
        else {
            return Ok(());
        };
        let Some(workload) = live.iter().find(|object| is_same(object, applied)) else {
            return self.report(State { phase: Phase::Failed, text: "was deleted".to_owned() });
        };

        let is_own_pod = |object: &&Value| {
            kind(object) == "Pod" && label(object, SERVICE_LABEL) == label(applied, SERVICE_LABEL)
        };
        let pods: Vec<&Value> = live.iter().filter(is_own_pod).collect();
        let current = containers::current_pods(workload, live);
        let mut state = containers::outcome(workload, &current)
            .unwrap_or_else(|| progress::state(applied, workload, &pods));
        self.has_ready_pod = current.iter().any(|pod| view::read::<view::pod::Pod>(pod).is_ready());

        // The controller's report of its rollback says more, so that deadline is left to it.
        let rolls_back = annotation(workload, AUTO_ROLLBACK) == "true";
        let patience = if rolls_back { Duration::MAX } else { start_timeout };
        let suspects = containers::suspect_pods(workload, live);
        if state.phase == Phase::Started
            && let Some(on_trial) = self.uptimes.trial_state(&suspects, patience, Timestamp::now())
        {
            state = on_trial;
        }

        // The lists are not of one moment, so a ready workload may have only pods that have ended. A
        // federated one may have none here.
        let wanted = Counts::of(&view::read(workload)).wanted;
        let has_pods = !current.is_empty() || pods.is_empty() || wanted == 0;
        self.keeps_running = self.uptimes.have_settled(&current, Timestamp::now()) && has_pods;

        if state.phase != Phase::Overdue {
            self.overdue_since = None;
        } else if self.overdue_since.get_or_insert_with(Instant::now).elapsed() > ROLLBACK_WAIT {
            state.phase = Phase::Failed;
        }
        self.report(state)
    }
}

/// Returns whether a dependency is met, or `None` while that is not decided yet.
fn is_met(dependency: &Dependency, phase: Phase) -> Option<bool> {
    match (phase, dependency.condition.as_str()) {
        (Phase::Failed, _) => Some(!dependency.required),
        (Phase::Completed, _)
        | (Phase::Ready, "service_healthy" | "service_started")
        | (Phase::Started, "service_started") => Some(true),
        _ => None,
    }
}

/// A route or Service that waits for the new version of its pods.
struct WaitingObject<'a> {
    object: &'a Value,
    /// The Services that get the route's requests until the route is applied.
    former_services: BTreeSet<String>,
}

/// One deployment or rollback in progress.
pub(super) struct Rollout<'a> {
    stack: &'a Stack<'a>,
    /// The Compose project. Without one, no service waits for another.
    project: Option<&'a Project>,
    options: &'a Options,
    services: BTreeMap<&'a str, Service<'a>>,
    waiting_objects: Vec<WaitingObject<'a>>,
}

impl<'a> Rollout<'a> {
    /// Applies everything but the workloads, and the objects that must wait for them.
    pub(super) async fn begin(
        stack: &'a Stack<'a>,
        project: Option<&'a Project>,
        manifests: &'a Manifests,
        options: &'a Options,
    ) -> Result<Self> {
        let mut live = stack.routes().await?;
        live.extend(stack.list(&["services"]).await?);

        // A route comes last, so that its Middlewares and its Service are there for its first request.
        let routes = manifests.objects.iter().filter(|object| is_route(object));
        let others = manifests.objects.iter().filter(|object| !is_route(object));

        // The deployment applies these routes, and the Services that they leave, when it has found the port.
        let current_of = |object| live.iter().find(|it| is_same(it, object));
        let lacks_port = |current, route| manifests.lacks_ports && loses_target(current, route);
        let mut services_in_use = BTreeSet::new();
        for route in routes.clone() {
            if let Some(current) = current_of(route).filter(|current| lacks_port(current, route)) {
                services_in_use.extend(abandoned_services(current, route));
            }
        }

        let mut waiting_objects = Vec::new();
        for object in others.chain(routes) {
            let current = current_of(object);
            let changed = current.filter(|current| changes_target(current, object));
            let is_in_use = changed.is_some() && is_service_among(object, &services_in_use);
            if is_in_use || current.is_some_and(|current| lacks_port(current, object)) {
                continue;
            }

            if let Some(current) = changed.filter(|_| !options.detach) {
                let former_services = abandoned_services(current, object);
                waiting_objects.push(WaitingObject { object, former_services });
            } else {
                stack.apply(object).await?;
            }
        }

        let workloads = manifests.workloads.iter();
        let services = workloads.map(|it| (it.service.as_str(), Service::new(it))).collect();
        Ok(Self { stack, project, options, services, waiting_objects })
    }

    /// Returns when every service has settled, or with `--detach` when every service is applied.
    pub(super) async fn run(&mut self) -> Result<()> {
        let mut retry = WatchRetry::default();
        loop {
            self.apply_services_that_are_due().await?;
            self.apply_objects_that_are_due().await?;

            let detach = self.options.detach;
            if self.services.values().all(|it| it.is_settled() || (detach && it.applied.is_some()))
            {
                self.services.values().for_each(warn_of_ended_deployment);
                return Ok(());
            }

            tokio::time::sleep(POLL_INTERVAL).await;
            match self.list_workloads_and_pods().await {
                Ok(live) => {
                    retry.reset();
                    for service in self.services.values_mut() {
                        service.observe(&live, self.options.start_timeout)?;
                        service.follow_log(self.stack, &live).await?;
                        service.finish_update(self.stack, &live).await?;
                    }
                }
                Err(error) => retry.wait(error.downcast::<Status>()?).await?,
            }
        }
    }

    async fn list_workloads_and_pods(&self) -> Result<Vec<Value>> {
        self.stack.list(&[&WORKLOADS[..], &["replicasets.apps", "pods"][..]].concat()).await
    }

    async fn apply_services_that_are_due(&mut self) -> Result<()> {
        let services = &mut self.services;
        for name in Vec::from_iter(services.keys().copied()) {
            let definition = self.project.and_then(|project| project.services.get(name));
            let dependencies = definition.into_iter().flat_map(|it| it.depends_on.iter());
            let verdicts = dependencies.filter_map(|(other, dependency)| {
                Some((other, is_met(dependency, services.get(other.as_str())?.state.phase)))
            });
            let unmet = verdicts.filter(|(_, verdict)| *verdict != Some(true));
            // A failed dependency comes first.
            let unmet = unmet.max_by_key(|(_, verdict)| *verdict);

            let Some(service) = services.get_mut(name) else { continue };
            if service.applied.is_some() || service.state.phase == Phase::Failed {
                continue;
            }

            let (phase, text) = match unmet {
                Some((other, None)) => (Phase::Starting, format!("waiting for {other}")),
                Some((other, _)) => (Phase::Failed, format!("not deployed, as {other} failed")),
                None => {
                    service.apply(self.stack).await?;
                    (Phase::Starting, "applied".to_owned())
                }
            };
            service.report(State { phase, text })?;
        }
        Ok(())
    }

    async fn apply_objects_that_are_due(&mut self) -> Result<()> {
        while let Some(index) = self.waiting_objects.iter().position(|it| self.is_due(it.object)) {
            let due = self.waiting_objects.remove(index);
            self.stack.apply(due.object).await?;
        }
        Ok(())
    }

    /// Whether the pods behind a route or Service have taken over, and no route still needs its old ports.
    fn is_due(&self, object: &Value) -> bool {
        let backends = targets(object);
        let mut own = self.services.values().filter(|service| {
            let workload = &service.workload.object;
            label(workload, SERVICE_LABEL) == label(object, SERVICE_LABEL)
                || backends.iter().any(|target| target.service == meta::name(workload))
        });

        let is_in_use =
            self.waiting_objects.iter().any(|it| is_service_among(object, &it.former_services));
        !is_in_use && own.all(Service::has_taken_over)
    }

    /// Returns the names of the services that have not settled.
    pub(super) fn unsettled(&self) -> Vec<&str> {
        self.names(|service| !service.is_settled())
    }

    /// Returns the names of the services that have failed.
    pub(super) fn failed(&self) -> Vec<&str> {
        self.names(|service| service.state.phase == Phase::Failed)
    }

    fn names(&self, select: fn(&Service<'_>) -> bool) -> Vec<&str> {
        let selected = self.services.iter().filter(|(_, service)| select(service));
        selected.map(|(name, _)| *name).collect()
    }

    /// Describes each service that was applied, and has failed or not settled.
    pub(super) async fn describe_failures(&mut self) -> Result<String> {
        let live = self.list_workloads_and_pods().await?;
        let mut text = String::new();

        for service in self.services.values_mut().filter(|service| service.applied.is_some()) {
            if !service.is_settled() {
                let suspects = service.suspect_pods(&live);
                service.log.follow(self.stack, &suspects, true).await?;
            } else if service.state.phase != Phase::Failed {
                continue;
            }

            let Service { workload, state, log, .. } = service;
            text += &failure::describe(self.stack, workload, &state.text, log, &live).await;
        }
        Ok(text)
    }
}

fn is_service_among(object: &Value, names: &BTreeSet<String>) -> bool {
    kind(object) == "Service" && names.contains(meta::name(object))
}

fn warn_of_ended_deployment(service: &Service<'_>) {
    let workload = service.workload;
    if service.state.phase == Phase::Completed && kind(&workload.object) == "Deployment" {
        notice!(
            "Warning: {} has ended, and runs again if its node restarts; set `deploy.mode: \
             replicated-job` to make it a Job",
            workload.service
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_condition_waits_for_its_phase() {
        let phases = [Phase::Starting, Phase::Started, Phase::Ready, Phase::Completed];
        for (condition, open) in
            [("service_started", 1), ("service_healthy", 2), ("service_completed_successfully", 3)]
        {
            let mut dependency = Dependency { condition: condition.to_owned(), required: true };
            for (index, phase) in phases.into_iter().enumerate() {
                assert_eq!(is_met(&dependency, phase), (index >= open).then_some(true));
            }
            assert_eq!(is_met(&dependency, Phase::Failed), Some(false));
            dependency.required = false;
            assert_eq!(is_met(&dependency, Phase::Failed), Some(true));
        }
    }
}
