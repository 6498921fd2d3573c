//! Computes a pod's status as a pure function of the worker's state.
//!
//! The whole status is recomputed each time and only the difference is written, so the next update
//! repairs a lost write, a restart or a race. The rules for the phase, conditions and container states
//! are upstream's.

mod conditions;
mod ended;
pub(super) mod restart_all;

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::plan::{Health, Round, attempt_of, is_interrupted, newest};
use super::removed::LOST_EXIT_CODE;
use crate::runtime::engine::{Container, State};
use crate::runtime::engine_outage::was_running;
use crate::runtime::labels;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};
use crate::runtime::pod::{start_error, user};
use crate::stdx::net::ip::DualStack;
use crate::stdx::sort::StableSort;

pub(super) use conditions::{TrueCondition, remove_condition};

/// The prefix of `status.message` for a pod that kubelet admission has rejected.
pub(in crate::runtime) const REJECTED: &str = "Pod was rejected: ";

/// The reason and message of a container's Waiting state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// The reason, such as "CrashLoopBackOff".
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

/// The pod worker's state, from which [`status`] computes the pod's status.
pub struct StatusInputs<'a> {
    /// The pod and its containers.
    pub model: &'a PodModel,
    /// The current and previous instances of each container, by container name, oldest first.
    pub attempts: &'a BTreeMap<String, Vec<Container>>,
    /// Probe results, by container id.
    pub health: &'a BTreeMap<String, Health>,
    /// Waiting reasons, by container name.
    pub waiting: &'a BTreeMap<String, Waiting>,
    /// Termination messages, by container id.
    pub messages: &'a BTreeMap<String, String>,
    /// Whether the sandbox is running with its network attached.
    pub sandbox: bool,
    /// The pod's IPs.
    pub addresses: &'a [IpAddr],
    /// The node's IPs.
    pub host_ips: DualStack<IpAddr>,
    /// The reason and message if the whole pod has failed.
    pub failure: Option<&'a (String, String)>,
    /// Whether all containers have exited and none will restart, regardless of the restart policy.
    pub ended: bool,
    /// When the node first saw the pod.
    pub first_seen: Timestamp,
    /// The current time.
    pub now: Timestamp,
}

/// Computes the pod's status.
pub fn status(inputs: &StatusInputs<'_>) -> core::PodStatus {
    let pod = &inputs.model.pod;
    let old = pod.status.clone().unwrap_or_default();
    let mut status = core::PodStatus {
        observed_generation: pod.metadata.generation,
        start_time: old.start_time.clone().or(Some(Time(inputs.first_seen))),
        host_ip: Some(inputs.host_ips.primary().to_string()),
        host_ips: Some(
            inputs.host_ips.iter().map(|ip| core::HostIP { ip: ip.to_string() }).collect(),
        ),
        ..old.clone()
    };

    status.init_container_statuses =
        container_statuses(inputs, &[ContainerKind::Init, ContainerKind::Sidecar]);
    status.container_statuses = container_statuses(inputs, &[ContainerKind::Regular]);
    status.ephemeral_container_statuses = container_statuses(inputs, &[ContainerKind::Ephemeral]);
    if let Some(list) = &mut status.container_statuses {
        list.sort_stable_by(|a, b| a.name.cmp(&b.name));
    }

    let was_terminal = inputs.model.is_terminal();
    let phase = match inputs.failure {
        _ if was_terminal => old.phase.clone().unwrap_or_default(),
        Some(_) => "Failed".to_owned(),
        None => match compute_pod_phase(inputs, &status) {
            // Controllers wait for a terminal phase before they release or replace a deleted pod.
            "Pending" | "Running" if inputs.ended => ended::terminal_phase(&status).to_owned(),
            phase => phase.to_owned(),
        },
    };
    if inputs.ended {
        ended::terminate_waiting_containers(&mut status);
    }

    match inputs.failure {
        Some((reason, message)) if !was_terminal => {
            status.reason = Some(reason.clone());
            status.message = Some(message.clone()).filter(|message| !message.is_empty());
        }
        _ if old.phase.as_deref() == Some(&phase) => {}
        _ => {
            status.reason = None;
            status.message = None;
        }
    }

    set_status_ips(inputs, &mut status);
    let conditions = conditions::compute_pod_conditions(inputs, &status, &phase, &old);
    status.conditions = Some(conditions);
    status.phase = Some(phase);

    let rejected = status.message.as_deref().is_some_and(|text| text.starts_with(REJECTED));
    if rejected && !inputs.model.units.iter().any(|unit| inputs.model.was_created(unit.name())) {
        // As upstream, a rejected pod has no container statuses: a waiting reason would hide the pod's
        // reason in kubectl's STATUS column.
        status.init_container_statuses = None;
        status.container_statuses = None;
    }
    status
}

fn container_statuses(
    inputs: &StatusInputs<'_>,
    kinds: &[ContainerKind],
) -> Option<Vec<core::ContainerStatus>> {
    let units = inputs.model.units.iter().filter(|unit| kinds.contains(&unit.kind));
    let list: Vec<_> = units.map(|unit| compute_container_status(inputs, unit)).collect();
    (!list.is_empty()).then_some(list)
}

fn set_status_ips(inputs: &StatusInputs<'_>, status: &mut core::PodStatus) {
    let own: Vec<String> = match inputs.model.host_network() {
        true => inputs.host_ips.iter().map(|ip| ip.to_string()).collect(),
        false => inputs.addresses.iter().map(ToString::to_string).collect(),
    };
    // The status retains the pod's IPs after its sandbox is removed.
    if let Some(first) = own.first() {
        status.pod_ip = Some(first.clone());
        status.pod_ips = Some(own.into_iter().map(|ip| core::PodIP { ip }).collect());
    }
}

fn terminated_state(
    inputs: &StatusInputs<'_>,
    container: &Container,
) -> Option<core::ContainerStateTerminated> {
    let State::Exited { code, started_at, finished_at, oom, error } = &container.state else {
        return None;
    };

    let reason = match code {
        // With cgroup v1, the OOM killer may end a child process and leave the container to succeed.
        _ if *oom && *code != 0 => "OOMKilled",
        _ if started_at.is_none() => "StartError",
        0 => "Completed",
        _ => "Error",
    };

    let name = container.labels.get(labels::CONTAINER);
    let unit = inputs.model.units.iter().find(|unit| name == Some(&unit.spec.name));
    let error = match unit {
        Some(unit) => start_error::without_values(error, &unit.spec),
        None => error.clone(),
    };

    let message = inputs.messages.get(&container.id).cloned().filter(|text| !text.is_empty());
    let message = message.or_else(|| (!error.is_empty()).then_some(error));
    Some(core::ContainerStateTerminated {
        container_id: Some(format!("docker://{}", container.id)),
        exit_code: *code,
        finished_at: Some(Time(*finished_at)),
        message,
        reason: Some(reason.to_owned()),
        signal: None,
        started_at: started_at.map(Time),
    })
}

fn container_state(inputs: &StatusInputs<'_>, container: &Container) -> core::ContainerState {
    let mut state = core::ContainerState::default();
    match &container.state {
        State::Created => state.waiting = Some(core::ContainerStateWaiting::default()),
        State::Running { started_at, .. } => {
            let started_at = Some(Time(*started_at));
            state.running = Some(core::ContainerStateRunning { started_at });
        }
        State::Exited { .. } => state.terminated = terminated_state(inputs, container),
    }
    state
}

/// Sets the status of a container that does not exist in the engine.
fn missing_container_status(
    inputs: &StatusInputs<'_>,
    unit: &PodContainer,
    status: &mut core::ContainerStatus,
) {
    let initializing = inputs
        .model
        .units
        .iter()
        .any(|unit| matches!(unit.kind, ContainerKind::Init | ContainerKind::Sidecar));
    let reason = if initializing && unit.kind != ContainerKind::Ephemeral {
        "PodInitializing"
    } else {
        "ContainerCreating"
    };
    let waiting = core::ContainerStateWaiting { message: None, reason: Some(reason.to_owned()) };
    let waits = core::ContainerState { waiting: Some(waiting), ..core::ContainerState::default() };

    let Some(old) = inputs.model.old_status(unit.name()) else {
        status.state = Some(waits);
        return;
    };

    let before = old.state.clone().unwrap_or_default();
    status.restart_count = old.restart_count;
    status.last_state = old.last_state.clone();
    if before.terminated.is_some() {
        *status = old.clone();
        return;
    }

    status.state = Some(waits);
    if was_running(&before) {
        let message = "The container could not be located when the pod was deleted.  The container \
                       used to be Running";
        let lost = core::ContainerStateTerminated {
            exit_code: LOST_EXIT_CODE,
            message: Some(message.to_owned()),
            reason: Some("ContainerStatusUnknown".to_owned()),
            ..core::ContainerStateTerminated::default()
        };
        let terminated = Some(lost);
        if inputs.ended || !inputs.model.restarts(unit, LOST_EXIT_CODE) {
            status.container_id = old.container_id.clone();
            status.state =
                Some(core::ContainerState { terminated, ..core::ContainerState::default() });
        } else {
            status.last_state =
                Some(core::ContainerState { terminated, ..core::ContainerState::default() });
        }
    }
}

/// Computes the `ContainerStatus` of one container.
fn compute_container_status(
    inputs: &StatusInputs<'_>,
    unit: &PodContainer,
) -> core::ContainerStatus {
    let image = unit.spec.image.clone().unwrap_or_default();
    let mut status =
        core::ContainerStatus { name: unit.spec.name.clone(), image, ..Default::default() };
    let list = inputs.attempts.get(unit.name()).map(Vec::as_slice).unwrap_or_default();
    status.volume_mounts = volume_mount_statuses(unit, list.last());
    match list.split_last().filter(|(newest, _)| !super::removed::is_from_status(newest)) {
        None => missing_container_status(inputs, unit, &mut status),
        Some((newest, before)) => {
            status.restart_count = attempt_of(newest) as i32;
            status.container_id = Some(format!("docker://{}", newest.id));
            let reference = newest.labels.get(labels::IMAGE).unwrap_or(&newest.image_id);
            status.image_id = reference.clone();
            status.user = user::status(newest);
            status.state = Some(container_state(inputs, newest));
            status.last_state = match before.last() {
                Some(previous) => Some(container_state(inputs, previous)),
                None => inputs
                    .model
                    .old_status(unit.name())
                    .filter(|old| old.restart_count == status.restart_count)
                    .and_then(|old| old.last_state.clone()),
            };
            status.resources = Some(unit.spec.resources.clone().unwrap_or_default());
            status.allocated_resources =
                unit.spec.resources.as_ref().and_then(|resources| resources.requests.clone());
        }
    }

    let may_start = !inputs.ended && !inputs.model.is_terminal();
    if let Some(waiting) = inputs.waiting.get(unit.name()).filter(|_| may_start) {
        let now = status.state.take().unwrap_or_default();
        if now.terminated.is_some() {
            status.last_state = Some(now);
        }
        let message = Some(waiting.message.clone()).filter(|text| !text.is_empty());
        let waiting = core::ContainerStateWaiting { message, reason: Some(waiting.reason.clone()) };
        status.state = Some(core::ContainerState { waiting: Some(waiting), ..Default::default() });
    }
    set_started_and_ready(inputs, unit, &mut status);
    status.last_state = Some(status.last_state.take().unwrap_or_default());
    status
}

fn set_started_and_ready(
    inputs: &StatusInputs<'_>,
    unit: &PodContainer,
    status: &mut core::ContainerStatus,
) {
    let state = status.state.as_ref();
    let runs = state.is_some_and(|state| state.running.is_some());
    let id = status.container_id.as_deref().and_then(|id| id.strip_prefix("docker://"));
    let health = id.and_then(|id| inputs.health.get(id)).copied().unwrap_or_default();
    let started = runs && health.started;
    status.started = Some(started);

    status.ready = match unit.kind {
        ContainerKind::Init => {
            let ended = state.and_then(|state| state.terminated.as_ref());
            ended.is_some_and(|ended| ended.exit_code == 0)
        }
        ContainerKind::Sidecar | ContainerKind::Regular => started && health.ready,
        ContainerKind::Ephemeral => false,
    };
    if unit.kind == ContainerKind::Ephemeral {
        status.started = None;
    }
}

fn volume_mount_statuses(
    unit: &PodContainer,
    container: Option<&Container>,
) -> Option<Vec<core::VolumeMountStatus>> {
    let may_be_recursive =
        container.is_some_and(|one| one.labels.contains_key(labels::RECURSIVE_READ_ONLY));

    let statuses = unit.spec.volume_mounts.as_ref()?.iter().map(|mount| {
        let read_only = mount.read_only.filter(|read_only| *read_only);
        let mode = match mount.recursive_read_only.as_deref() {
            Some("Enabled" | "IfPossible") if may_be_recursive => "Enabled",
            _ => "Disabled",
        };
        core::VolumeMountStatus {
            mount_path: mount.mount_path.clone(),
            name: mount.name.clone(),
            read_only,
            recursive_read_only: read_only.map(|_| mode.to_owned()),
            volume_status: None,
        }
    });
    Some(statuses.collect())
}

/// Container counts from which the pod's phase is derived.
#[derive(Default)]
struct ContainerStateCounts {
    pending_init: usize,
    pending_sidecars: usize,
    failed_init: usize,
    running: usize,
    waiting: usize,
    stopped: usize,
    stays_stopped: usize,
    succeeded: usize,
}

impl ContainerStateCounts {
    fn count_init_container(
        &mut self,
        inputs: &StatusInputs<'_>,
        unit: &PodContainer,
        status: &core::ContainerStatus,
    ) {
        let state = status.state.clone().unwrap_or_default();
        let last = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());
        let ended = state.terminated.as_ref().or(state.waiting.as_ref().and(last));

        match ended {
            None => self.pending_init += 1,
            Some(ended) if ended.exit_code == 0 => {}
            Some(ended) if inputs.model.restarts(unit, ended.exit_code) => {
                // The init container will restart; upstream counts it as neither pending nor permanently
                // failed.
                self.waiting += 1;
            }
            Some(_) => self.failed_init += 1,
        }
    }

    fn count_sidecar(&mut self, status: &core::ContainerStatus) {
        let state = status.state.clone().unwrap_or_default();
        let ended_before =
            status.last_state.as_ref().is_some_and(|state| state.terminated.is_some());
        if state.running.is_some() {
            self.running += 1;
            self.pending_sidecars += usize::from(status.started != Some(true));
        } else if state.waiting.is_some() && !ended_before {
            self.pending_sidecars += 1;
            self.waiting += 1;
        }
    }

    fn count_regular_container(
        &mut self,
        inputs: &StatusInputs<'_>,
        unit: &PodContainer,
        status: &core::ContainerStatus,
    ) {
        let state = status.state.clone().unwrap_or_default();
        let last = status.last_state.as_ref().and_then(|state| state.terminated.clone());

        if state.running.is_some() {
            self.running += 1;
            return;
        }

        let waits = state.waiting.is_some();
        let Some(ended) = state.terminated.or(last.filter(|_| waits)) else {
            self.waiting += 1;
            return;
        };

        self.stopped += 1;
        self.succeeded += usize::from(!waits && ended.exit_code == 0);
        self.stays_stopped += usize::from(!inputs.model.restarts(unit, ended.exit_code));
    }
}

fn compute_pod_phase(inputs: &StatusInputs<'_>, status: &core::PodStatus) -> &'static str {
    let round = Round::current(inputs.model, inputs.attempts);
    let mut counts = ContainerStateCounts::default();
    let all = [&status.init_container_statuses, &status.container_statuses];
    for found in all.into_iter().flatten().flatten() {
        let Some(unit) = inputs.model.unit(&found.name) else { continue };
        let container = newest(inputs.attempts, unit.name());
        let runs_again = !inputs.ended && container.is_some_and(|one| round.replaces(unit, one));
        let resumes = !inputs.ended && is_interrupted(inputs.model, inputs.attempts, unit.name());

        match unit.kind {
            // Its exit code decides nothing.
            _ if runs_again => counts.running += 1,
            ContainerKind::Init if resumes => counts.pending_init += 1,
            _ if resumes => counts.running += 1,
            ContainerKind::Init => counts.count_init_container(inputs, unit, found),
            ContainerKind::Sidecar => counts.count_sidecar(found),
            ContainerKind::Regular => counts.count_regular_container(inputs, unit, found),
            ContainerKind::Ephemeral => {}
        }
    }

    let initialized = has_started_regular(status);
    if counts.failed_init > 0 {
        return "Failed";
    }
    if counts.pending_init > 0
        || (counts.pending_sidecars > 0 && !initialized)
        || counts.waiting > 0
    {
        return "Pending";
    }
    if counts.running > 0 {
        return "Running";
    }
    if counts.stopped == 0 {
        return "Pending";
    }

    let is_final = inputs.ended || counts.stopped == counts.stays_stopped;
    match (is_final, counts.stopped == counts.succeeded) {
        (false, _) => "Running",
        (true, true) => "Succeeded",
        (true, false) => "Failed",
    }
}

fn has_started_regular(status: &core::PodStatus) -> bool {
    status.container_statuses.iter().flatten().any(|status| {
        let state = status.state.as_ref();
        let last = status.last_state.as_ref();
        state.is_some_and(|state| state.running.is_some() || state.terminated.is_some())
            || last.is_some_and(|state| state.terminated.is_some())
    })
}

/// Builds the patch for a condition, setting removed fields to `null`.
fn condition_patch(before: &[Value], condition: &Value) -> Value {
    let mut patch = condition.clone();
    let old = before.iter().find(|old| old["type"] == condition["type"]);
    let fields = old.and_then(Value::as_object).into_iter().flatten().map(|(field, _)| field);
    for field in fields.filter(|field| condition.get(field).is_none()) {
        patch[field] = Value::Null;
    }
    patch
}

/// Returns the patch entries for the conditions that have changed or are gone.
fn condition_changes(before: &[Value], after: &[Value]) -> Vec<Value> {
    let changed =
        after.iter().filter(|one| !before.contains(one)).map(|one| condition_patch(before, one));
    let removed = before
        .iter()
        .filter(|old| !after.iter().any(|one| one["type"] == old["type"]))
        .map(|old| json!({"$patch": "delete", "type": old["type"]}));

    changed.chain(removed).collect()
}

/// Returns the strategic merge patch from `old` to `new`, or `None` if they are equal.
pub fn patch(uid: &str, old: &core::PodStatus, new: &core::PodStatus) -> Option<Value> {
    let Ok(Value::Object(old)) = serde_json::to_value(old) else { return None };
    let Ok(Value::Object(new)) = serde_json::to_value(new) else { return None };

    let mut changes = serde_json::Map::new();
    for (field, value) in &new {
        let before = old.get(field);
        if before == Some(value) {
            continue;
        }

        let change = match (field.as_str(), value, before) {
            // Conditions and IP lists have a strategic merge key: send only changed conditions, and
            // replace IP lists entirely.
            ("conditions", Value::Array(list), Some(Value::Array(before))) => {
                let changed = condition_changes(before, list);
                // If no condition has changed, the lists differ only in order and need no patch.
                if changed.is_empty() {
                    continue;
                }
                Value::Array(changed)
            }
            ("podIPs" | "hostIPs", Value::Array(list), Some(_)) => {
                let replace = std::iter::once(json!({"$patch": "replace"}));
                replace.chain(list.iter().cloned()).collect()
            }
            _ => value.clone(),
        };
        changes.insert(field.clone(), change);
    }

    for field in old.keys().filter(|field| !new.contains_key(*field)) {
        changes.insert(field.clone(), Value::Null);
    }
    (!changes.is_empty()).then(|| json!({"metadata": {"uid": uid}, "status": changes}))
}

#[cfg(test)]
mod tests;
