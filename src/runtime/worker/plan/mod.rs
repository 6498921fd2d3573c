//! Computes a pod's next operations from its spec, containers, probe results and the time.
//!
//! All rules for start order, restarts, backoff and termination are in this pure function, so a test can
//! check any state. The worker only executes the plan.

mod backoff;
mod interruption;
mod rounds;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use self::backoff::{back_off, back_off_as_docker, is_service};
use self::rounds::Exit;
use crate::model::stack::pods::{is_pre_start_step, is_true, last_interruption};
use crate::object::annotations::{ENDED_CONDITION, RESTART, Restart};
use crate::reconcile::Object;
use crate::runtime::engine::{Container, State};
use crate::runtime::labels;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};

pub(crate) use super::attempt::attempt_of;
pub use backoff::{RESTART_DELAY, RESTART_DELAY_MAX, RestartBackoff};
pub(super) use interruption::{is_held, is_interrupted};
pub(super) use rounds::{RESTARTING_ALL, Round, round_of};

/// The key of an operation on the whole pod, among keys that are otherwise container names.
pub(super) const POD_KEY: &str = "";

/// The state of a pod's sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sandbox {
    /// No sandbox is running.
    None {
        /// The attempt number of the next sandbox.
        next: u32,
    },
    /// A sandbox is running, but this kubelet process has not yet set up its network and volumes.
    Found,
    /// The sandbox is running and its network is attached.
    Ready {
        /// The sandbox id, which its containers have as a label.
        id: String,
        /// Whether this is the pod's first sandbox.
        first: bool,
    },
}

/// The probe results of a running container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The startup probe, if any, has succeeded.
    pub started: bool,
    /// The readiness probe, if any, succeeds.
    pub ready: bool,
    /// The failed probe that requires the container to be killed, if any.
    pub failed: Option<FailedProbe>,
}

/// A probe whose failure kills the container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedProbe {
    /// The liveness probe failed.
    Liveness,
    /// The startup probe failed.
    Startup,
}

/// The reason for terminating a whole pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TerminationReason {
    /// The pod is being deleted, or no longer exists.
    Deleted,
    /// The pod has failed: it exceeded its deadline, failed admission or has an unsupported field.
    Failed,
}

/// The state of a pod, from which [`plan`] computes the next operations.
pub struct PodState<'a> {
    /// The pod and its containers.
    pub model: &'a PodModel,
    /// The state of the sandbox.
    pub sandbox: Sandbox,
    /// The current and previous instances of each container, by container name, oldest first.
    pub attempts: &'a BTreeMap<String, Vec<Container>>,
    /// Probe results, by container id.
    pub health: &'a BTreeMap<String, Health>,
    /// The names of containers with an operation in progress. The empty name denotes a pod-level
    /// operation.
    pub busy: &'a BTreeSet<String>,
    /// Restart backoff, by container name.
    pub restarts: &'a BTreeMap<String, RestartBackoff>,
    /// The earliest retry time of failed operations, by container name; "" stands for the pod.
    pub held: &'a BTreeMap<String, Timestamp>,
    /// Set if the pod must terminate.
    pub end: Option<TerminationReason>,
    /// Whether the sandbox, network and volumes have been released.
    pub torn_down: bool,
    /// The current time.
    pub now: Timestamp,
}

/// An operation for the worker to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Set up the volumes, create the sandbox and attach the network.
    Setup {
        /// The sandbox's attempt number.
        attempt: u32,
    },
    /// Start a container.
    Start {
        /// The container's name.
        name: String,
        /// The container's restart count.
        attempt: u32,
        /// The backoff for the next restart.
        restarts: Option<RestartBackoff>,
    },
    /// Stop a container.
    Kill {
        /// The container's name.
        name: String,
        /// The container id.
        id: String,
        /// The message of the Killing event, in upstream's wording.
        message: String,
        /// The failed probe that caused the kill, if any.
        because: Option<FailedProbe>,
    },
    /// Report that a container waits for its restart.
    BackOff {
        /// The container's name.
        name: String,
        /// The backoff delay.
        delay: Duration,
        /// When the backoff expires and the container may restart.
        until: Timestamp,
    },
    /// Remove the sandbox and release the network and volumes.
    TearDown,
    /// The pod has terminated and its resources are released.
    Finished,
}

/// The operations to run now, and the time of the next sync.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The operations, which may run concurrently.
    pub steps: Vec<Step>,
    /// When to sync the pod again even if no event arrives.
    pub wake: Option<Timestamp>,
}

impl Plan {
    fn wake_at(&mut self, time: Timestamp) {
        self.wake = Some(self.wake.map_or(time, |known| known.min(time)));
    }
}

/// Returns the most recent instance of the named container.
pub fn newest<'a>(
    attempts: &'a BTreeMap<String, Vec<Container>>,
    name: &str,
) -> Option<&'a Container> {
    attempts.get(name).and_then(|list| list.last())
}

/// Returns the attempt number for the next container of this name.
fn next_attempt_number(state: &PodState<'_>, name: &str) -> u32 {
    match newest(state.attempts, name) {
        Some(container) if container.state == State::Created => attempt_of(container),
        Some(container) => attempt_of(container) + 1,
        // The engine no longer has the container, so use the restart count in the API.
        None => match state.model.old_status(name) {
            Some(old) if old.container_id.is_some() => old.restart_count as u32 + 1,
            Some(old) => old.restart_count as u32,
            None => 0,
        },
    }
}

/// Returns a container's exit code, if it has exited.
pub fn exit_code(container: Option<&Container>) -> Option<i32> {
    match container.map(|container| &container.state) {
        Some(State::Exited { code, .. }) => Some(*code),
        _ => None,
    }
}

/// Whether the container exists and is running.
pub fn is_running(container: Option<&Container>) -> bool {
    matches!(container.map(|container| &container.state), Some(State::Running { .. }))
}

/// Whether the pod has completed: all regular containers have exited, or an init container has failed,
/// and none of them will be restarted.
pub fn is_pod_completed(model: &PodModel, attempts: &BTreeMap<String, Vec<Container>>) -> bool {
    let round = Round::current(model, attempts);
    !round.is_pending
        && round.has_completed_before(model, attempts, Timestamp::MAX)
        && !model.units.iter().any(|unit| is_interrupted(model, attempts, unit.name()))
}

/// Whether a container belongs to the pod's current sandbox. A container that an older clusterd release
/// created has no sandbox label and counts as belonging to it.
fn is_in_current_sandbox(state: &PodState<'_>, container: &Container) -> bool {
    match (&state.sandbox, container.labels.get(labels::SANDBOX_ID)) {
        (Sandbox::Ready { id, .. }, Some(of)) => of == id,
        _ => true,
    }
}

/// Whether the pod is initialized, which is the case once a regular container has been created. Init
/// containers run again for a new sandbox, because their changes to the old sandbox's network and memory
/// are lost.
fn is_pod_initialized(state: &PodState<'_>, round: &Round<'_>) -> bool {
    // The status does not tell in which sandbox or round a removed container was created.
    let trusts_status = matches!(state.sandbox, Sandbox::Ready { first: true, .. })
        && !state.model.may_restart_all();

    state.model.of(ContainerKind::Regular).any(|unit| {
        let mut attempts = state.attempts.get(unit.name()).into_iter().flatten();
        attempts.any(|one| is_in_current_sandbox(state, one) && !round.replaces(unit, one))
            || (trusts_status && state.model.was_created(unit.name()))
    })
}

/// Whether a failed operation must still wait for its retry; if so, schedules a wake-up for it.
fn is_retry_pending(state: &PodState<'_>, name: &str, plan: &mut Plan) -> bool {
    let until = state.held.get(name).filter(|until| **until > state.now);
    if let Some(until) = until {
        plan.wake_at(*until);
    }
    until.is_some()
}

/// Returns the next operations for a pod.
pub fn plan(state: &PodState<'_>) -> Plan {
    let mut plan = Plan::default();
    if state.busy.contains(POD_KEY) {
        return plan;
    }

    if is_terminating(state) {
        plan_termination(state, &mut plan);
        return plan;
    }

    if state.sandbox == Sandbox::Found {
        if !is_retry_pending(state, POD_KEY, &mut plan) {
            plan.steps.push(Step::Setup { attempt: 0 });
        }
        return plan;
    }

    if let Sandbox::None { next } = state.sandbox {
        // Stop the containers of a dead sandbox first, because they have lost their network.
        for unit in &state.model.units {
            plan_container_kill(
                state,
                unit,
                "Pod sandbox changed, it will be killed and re-created.",
                &mut plan,
            );
        }

        let running = |unit: &PodContainer| is_running(newest(state.attempts, unit.name()));
        let is_idle = state.busy.is_empty() && !state.model.units.iter().any(running);
        if is_idle && !is_retry_pending(state, POD_KEY, &mut plan) {
            plan.steps.push(Step::Setup { attempt: next });
        }
        return plan;
    }

    if !interruption::plan_requested_stops(state, &mut plan) {
        return plan;
    }

    let round = Round::current(state.model, state.attempts);
    if round.is_pending && !plan_end_of_round(state, &round, &mut plan) {
        return plan;
    }

    if plan_init_containers(state, &round, &mut plan) {
        for unit in
            state.model.of(ContainerKind::Regular).chain(state.model.of(ContainerKind::Ephemeral))
        {
            plan_container(state, &round, unit, &mut plan);
        }
    }
    plan
}

/// Plans the stop of the containers that restart together; returns true once they may start again.
fn plan_end_of_round(state: &PodState<'_>, round: &Round<'_>, plan: &mut Plan) -> bool {
    let units = state.model.units.iter().filter(|unit| unit.kind != ContainerKind::Ephemeral);

    // A start that is in progress adds a container to the old round, and its hook may need the others.
    if units.clone().any(|unit| state.busy.contains(unit.name())) {
        return false;
    }

    let running: Vec<_> =
        units.filter(|unit| is_running(newest(state.attempts, unit.name()))).collect();
    for unit in &running {
        let message = format!("Stopping container {} to restart all containers", unit.name());
        plan_container_kill(state, unit, &message, plan);
    }
    if !running.is_empty() {
        return false;
    }

    // Upstream has no delay here, so a pod that always fails keeps its node busy.
    round.cause.is_none_or(|exit| match back_off_after(state, &exit) {
        Ok(_) => true,
        Err((delay, until)) => {
            plan.steps.push(Step::BackOff { name: exit.unit.name().to_owned(), delay, until });
            plan.wake_at(until);
            false
        }
    })
}

/// Like [`back_off`], for the exit of a container's newest instance.
fn back_off_after(
    state: &PodState<'_>,
    exit: &Exit<'_>,
) -> Result<RestartBackoff, (Duration, Timestamp)> {
    // As upstream, a new image starts at once, and with the initial delay if it fails too.
    let name = exit.unit.name();
    let last = newest(state.attempts, name);
    let has_new_image = last.is_some_and(|one| is_outdated(exit.unit, one));
    let known = if has_new_image { None } else { state.restarts.get(name).copied() };

    let last = match last {
        Some(last) if is_service(state.model, exit.unit) => last,
        _ => return back_off(known, exit.finished_at, state.now),
    };

    // A run that a failed health check has ended resets nothing, so that it leads to a crash loop's alert.
    let is_unhealthy = state.health.get(&last.id).is_some_and(|health| health.failed.is_some());
    let started_at = match last.state {
        State::Exited { started_at, .. } if !is_unhealthy => started_at,
        _ => None,
    };
    back_off_as_docker(known, started_at, exit.finished_at, state.now)
}

fn is_terminating(state: &PodState<'_>) -> bool {
    state.end.is_some()
        || is_pod_completed(state.model, state.attempts)
        || state.model.is_terminal()
}

/// Returns the running containers in the order in which they stop: sidecars last, and in reverse order.
fn stop_order<'a>(state: &PodState<'a>) -> Vec<&'a PodContainer> {
    let units = state.model.units.iter();
    let running = units.filter(|unit| is_running(newest(state.attempts, unit.name())));
    let (sidecars, mut order): (Vec<&PodContainer>, Vec<&PodContainer>) =
        running.partition(|unit| unit.kind == ContainerKind::Sidecar);

    order.extend(sidecars.into_iter().rev());
    order
}

/// Returns the names of a terminating pod's sidecars that other running containers may still need.
pub(super) fn waiting_sidecars(state: &PodState<'_>) -> BTreeSet<String> {
    if !is_terminating(state) {
        return BTreeSet::new();
    }

    let later = stop_order(state).into_iter().skip(1);
    let sidecars = later.filter(|unit| unit.kind == ContainerKind::Sidecar);
    sidecars.map(|unit| unit.name().to_owned()).collect()
}

/// Plans termination: the containers, then the teardown.
fn plan_termination(state: &PodState<'_>, plan: &mut Plan) {
    // All kills begin together, so that they share the grace period and every preStop hook runs at once.
    // A sidecar's kill delays its stop signal for as long as it is in `waiting_sidecars`.
    let running = stop_order(state);
    if !running.is_empty() {
        running.iter().for_each(|unit| plan_container_kill(state, unit, "", plan));
        return;
    }

    // An operation that is still running may yet start a container.
    if !state.busy.is_empty() {
        return;
    }
    if state.torn_down {
        plan.steps.push(Step::Finished);
    } else if !is_retry_pending(state, POD_KEY, plan) {
        plan.steps.push(Step::TearDown);
    }
}

fn plan_container_kill(state: &PodState<'_>, unit: &PodContainer, message: &str, plan: &mut Plan) {
    let Some(container) = newest(state.attempts, unit.name()) else { return };
    let name = unit.name();
    if !is_running(Some(container))
        || state.busy.contains(name)
        || is_retry_pending(state, name, plan)
    {
        return;
    }

    let message = match message {
        "" => format!("Stopping container {name}"),
        other => other.to_owned(),
    };
    plan.steps.push(Step::Kill {
        name: name.to_owned(),
        id: container.id.clone(),
        message,
        because: None,
    });
}

/// Plans init containers and sidecars; returns true once regular containers may start.
fn plan_init_containers(state: &PodState<'_>, round: &Round<'_>, plan: &mut Plan) -> bool {
    let done = is_pod_initialized(state, round);
    for unit in state
        .model
        .units
        .iter()
        .filter(|unit| matches!(unit.kind, ContainerKind::Init | ContainerKind::Sidecar))
    {
        let container = newest(state.attempts, unit.name())
            .filter(|one| is_in_current_sandbox(state, one) && !round.replaces(unit, one));

        if unit.kind == ContainerKind::Init {
            let has_succeeded = exit_code(container) == Some(0)
                && !is_interrupted(state.model, state.attempts, unit.name());
            // Compose runs a step once for each container of the service, and not again after a reboot.
            let is_past = is_pre_start_step(&state.model.pod, unit.name())
                && state.model.of(ContainerKind::Regular).any(|main| {
                    state.attempts.contains_key(main.name()) || state.model.was_created(main.name())
                });
            if done || has_succeeded || is_past {
                continue;
            }
            plan_container(state, round, unit, plan);
            return false;
        }

        plan_container(state, round, unit, plan);
        let health = container.and_then(|container| state.health.get(&container.id));
        let started = is_running(container) && health.is_some_and(|health| health.started);
        if !started && !done {
            return false;
        }
    }
    true
}

/// Plans the start, restart or kill of one container.
fn plan_container(state: &PodState<'_>, round: &Round<'_>, unit: &PodContainer, plan: &mut Plan) {
    let name = unit.name();
    if state.busy.contains(name) || is_retry_pending(state, name, plan) {
        return;
    }

    if unit.kind == ContainerKind::Regular && is_true(&state.model.pod, ENDED_CONDITION) {
        return;
    }

    let start = |restarts| Step::Start {
        name: name.to_owned(),
        attempt: next_attempt_number(state, name),
        restarts,
    };
    match newest(state.attempts, name) {
        None => plan.steps.push(start(None)),
        Some(container) => match &container.state {
            // The kubelet crashed after creating this container and before starting it.
            State::Created => plan.steps.push(start(None)),
            State::Running { .. } => {
                if let Some((message, because)) = kill_reason(state, unit, container) {
                    plan.steps.push(Step::Kill {
                        name: name.to_owned(),
                        id: container.id.clone(),
                        message,
                        because,
                    });
                }
            }
            State::Exited { .. } if is_interrupted(state.model, state.attempts, name) => {
                plan.steps.push(start(None));
            }
            State::Exited { code, finished_at, .. } => {
                let exit = Exit { unit, code: *code, finished_at: *finished_at };
                if round.replaces(unit, container) {
                    // The whole round has waited for the backoff, which grows only for its cause.
                    let restarts = back_off_after(state, &exit).ok();
                    plan.steps.push(start(restarts.filter(|_| exit.restarts_all())));
                    return;
                }

                // Init containers run again for a new sandbox.
                let rerun =
                    unit.kind == ContainerKind::Init && !is_in_current_sandbox(state, container);
                if !rerun && !state.model.restarts(unit, *code) {
                    return;
                }
                if is_left_stopped(state, unit, container, *code) {
                    return;
                }

                match back_off_after(state, &exit) {
                    Ok(restarts) => plan.steps.push(start(Some(restarts))),
                    Err((delay, until)) => {
                        plan.steps.push(Step::BackOff { name: name.to_owned(), delay, until });
                        plan.wake_at(until);
                    }
                }
            }
        },
    }
}

/// Whether the pod's restart annotation leaves an exited container stopped. The pod does not end, or its
/// controller would replace it.
fn is_left_stopped(
    state: &PodState<'_>,
    unit: &PodContainer,
    container: &Container,
    code: i32,
) -> bool {
    let Some(policy) = state.model.pod.annotation(RESTART).and_then(Restart::parse) else {
        return false;
    };

    // A server exits with 0 when it is stopped for a reboot or a failed probe, and must then come back.
    let was_stopped = !is_in_current_sandbox(state, container)
        || is_outdated(unit, container)
        || state.health.get(&container.id).is_some_and(|health| health.failed.is_some());

    // As in Docker, the limit of restarts begins anew with a start on request.
    let first = last_interruption(&state.model.pod).map_or(0, |last| last.next_run(unit.name()));
    unit.kind == ContainerKind::Regular
        && !was_stopped
        && !policy.restarts(code, attempt_of(container).saturating_sub(first))
}

/// Whether the pod's spec has changed since the container was created.
fn is_outdated(unit: &PodContainer, container: &Container) -> bool {
    container.labels.get(labels::HASH).is_some_and(|hash| *hash != unit.hash())
}

/// Returns the event message and the failed probe if a running container must be killed.
fn kill_reason(
    state: &PodState<'_>,
    unit: &PodContainer,
    container: &Container,
) -> Option<(String, Option<FailedProbe>)> {
    let name = unit.name();
    if unit.kind == ContainerKind::Ephemeral {
        return None;
    }
    if is_outdated(unit, container) {
        return Some((format!("Container {name} definition changed, will be restarted"), None));
    }

    let failed = state.health.get(&container.id)?.failed?;
    let probe = match failed {
        FailedProbe::Liveness => "liveness",
        FailedProbe::Startup => "startup",
    };

    // 137 is the exit code of a killed container.
    let suffix = if state.model.restarts(unit, 137) { ", will be restarted" } else { "" };
    Some((format!("Container {name} failed {probe} probe{suffix}"), Some(failed)))
}

#[cfg(test)]
mod tests;
