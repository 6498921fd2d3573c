//! Remembers the containers that have exited and were then removed from the engine.
//!
//! Many hosts run `docker system prune` every night. The planner takes a container that it does not see for
//! one that has never run, so the last exit of each container stays among the worker's instances. After a
//! restart of clusterd, that exit is taken from the pod's status.

use std::collections::BTreeMap;

use super::plan;
use crate::runtime::engine::{Container, State};
use crate::runtime::labels;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};

/// A label that exists only in memory. Its value says how the removed container is known.
const REMOVED: &str = "removed";
const SEEN: &str = "seen";
const REPORTED: &str = "reported";

type Attempts = BTreeMap<String, Vec<Container>>;

pub(super) fn is_removed(container: &Container) -> bool {
    container.labels.contains_key(REMOVED)
}

/// Whether the container is known only from the pod's status, which therefore has more details.
pub(super) fn is_from_status(container: &Container) -> bool {
    container.labels.get(REMOVED).is_some_and(|source| source == REPORTED)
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
        if let Some(container) = reported_exit(attempts, model, unit, sandbox) {
            keep_last_exit(attempts, unit.name(), container);
        }
    }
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
