//! Remembers the containers that have exited and were then removed from the engine.
//!
//! Many hosts run `docker system prune` every night. The planner takes a container that it does not see for
//! one that has never run, so the last exit of each container stays among the worker's instances. After a
//! restart of clusterd, that exit is taken from the pod's status or from `saved_exits`.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::plan;
use crate::runtime::engine::{Container, State};
use crate::runtime::engine_outage::was_running;
use crate::runtime::labels;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};

/// A label that exists only in memory. Its value says how the removed container is known.
const REMOVED: &str = "removed";
const SEEN: &str = "seen";
const REPORTED: &str = "reported";
const LOST: &str = "lost";

/// The exit code that upstream reports for a container that has disappeared while it ran.
pub(super) const LOST_EXIT_CODE: i32 = 137;

type Attempts = BTreeMap<String, Vec<Container>>;

pub(super) fn is_removed(container: &Container) -> bool {
    container.labels.contains_key(REMOVED)
}

/// Whether the container is known only from the pod's status, which therefore has more details.
pub(super) fn is_from_status(container: &Container) -> bool {
    container.labels.get(REMOVED).is_some_and(|source| source == REPORTED || source == LOST)
}

/// Adds a container that may have left the engine to the instances of its name, if it has the last exit.
pub(super) fn keep_last_exit(attempts: &mut Attempts, name: &str, mut container: Container) {
    let newest = plan::newest(attempts, name);
    let is_last =
        newest.is_none_or(|newest| plan::attempt_of(newest) < plan::attempt_of(&container));

    if is_last && matches!(container.state, State::Exited { .. }) {
        container.labels.entry(REMOVED.to_owned()).or_insert_with(|| SEEN.to_owned());
        attempts.entry(name.to_owned()).or_default().push(container);
    }
}

/// Adds an exit from the pod's directory, unless the pod's status knows of a later instance.
pub(super) fn add_saved_exit(
    attempts: &mut Attempts,
    model: &PodModel,
    name: &str,
    saved: Container,
) {
    let reported_attempt = model.old_status(name).map_or(0, |status| status.restart_count);
    if i64::from(plan::attempt_of(&saved)) < i64::from(reported_attempt) {
        return;
    }

    if let Some(list) = attempts.get_mut(name) {
        list.retain(|known| known.labels.get(REMOVED).is_none_or(|source| source != LOST));
    }
    keep_last_exit(attempts, name, saved);
}

/// Adds the exits that only the pod's status has.
pub(super) fn add_reported_exits(
    attempts: &mut Attempts,
    model: &PodModel,
    sandbox: Option<&Container>,
) {
    if model.is_terminal() {
        return;
    }

    for unit in &model.units {
        let exit = reported_exit(attempts, model, unit, sandbox);
        if let Some(container) = exit.or_else(|| unknown_exit(attempts, model, unit)) {
            keep_last_exit(attempts, unit.name(), container);
        }
    }
}

/// Returns a failure for a container that has run and must not restart, but whose exit nobody has seen.
fn unknown_exit(attempts: &Attempts, model: &PodModel, unit: &PodContainer) -> Option<Container> {
    let status = model.old_status(unit.name())?;
    let state = status.state.as_ref()?;
    let is_reported_lost = state.terminated.as_ref().is_some_and(|exit| exit.finished_at.is_none());
    if !(was_running(state) || is_reported_lost) || model.restarts(unit, LOST_EXIT_CODE) {
        return None;
    }

    let round = attempts.values().flatten().map(plan::round_of).max();
    let labels = [
        (REMOVED, LOST.to_owned()),
        (labels::ATTEMPT, status.restart_count.to_string()),
        (labels::ROUND, round.unwrap_or(0).to_string()),
    ];
    Some(Container {
        id: status.container_id.as_deref()?.strip_prefix("docker://")?.to_owned(),
        labels: labels.map(|(key, value)| (key.to_owned(), value)).into(),
        image_id: status.image_id.clone(),
        created_at: Timestamp::UNIX_EPOCH,
        state: State::Exited {
            code: LOST_EXIT_CODE,
            started_at: None,
            finished_at: Timestamp::UNIX_EPOCH,
            oom: false,
            error: String::new(),
        },
    })
}

fn reported_exit(
    attempts: &Attempts,
    model: &PodModel,
    unit: &PodContainer,
    sandbox: Option<&Container>,
) -> Option<Container> {
    let status = model.old_status(unit.name())?;
    let exit = status.state.as_ref()?.terminated.as_ref()?;
    let finished_at = exit.finished_at.as_ref()?.0;

    // The status names neither the sandbox nor the round, and its times are in whole seconds.
    let existed = |other: &&Container| other.created_at.as_second() <= finished_at.as_second();
    let sandbox = sandbox.filter(existed);
    let round = attempts.values().flatten().filter(existed).map(plan::round_of).max();

    let runs_in_each_sandbox =
        unit.kind == ContainerKind::Init || model.restarts(unit, exit.exit_code);
    if sandbox.is_none() && runs_in_each_sandbox {
        return None;
    }

    let labels = [
        (REMOVED, REPORTED.to_owned()),
        (labels::ATTEMPT, status.restart_count.to_string()),
        (labels::ROUND, round.unwrap_or(0).to_string()),
        (labels::SANDBOX_ID, sandbox.map(|sandbox| sandbox.id.clone()).unwrap_or_default()),
    ];
    Some(Container {
        id: status.container_id.as_deref()?.strip_prefix("docker://")?.to_owned(),
        labels: labels.map(|(key, value)| (key.to_owned(), value)).into(),
        image_id: status.image_id.clone(),
        created_at: finished_at,
        state: State::Exited {
            code: exit.exit_code,
            started_at: exit.started_at.as_ref().map(|time| time.0),
            finished_at,
            oom: exit.reason.as_deref() == Some("OOMKilled"),
            error: String::new(),
        },
    })
}
