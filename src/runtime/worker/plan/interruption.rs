//! The rules for containers that are stopped or restarted on request, while their pod stays.
//!
//! The node first records in the pod's status which runs it is going to end, and only then sends a signal.
//! So a later process of clusterd can still tell such an exit from a crash, or from the end of a task.

use std::collections::BTreeMap;

use super::{Plan, PodState, attempt_of, newest, plan_container_kill, stop_order};
use crate::model::stack::pods::{interruption, should_be_stopped, unanswered_restart_request};
use crate::runtime::engine::Container;
use crate::runtime::pod::model::PodModel;

/// Whether a request ends or has ended the newest run of a container, which must therefore start again.
pub(in crate::runtime::worker) fn is_interrupted(
    model: &PodModel,
    attempts: &BTreeMap<String, Vec<Container>>,
    name: &str,
) -> bool {
    let Some(interruption) = interruption(&model.pod) else { return false };
    newest(attempts, name).is_some_and(|container| interruption.covers(name, attempt_of(container)))
}

/// Whether no container may start, because the pod is stopped or its restart has not been recorded yet.
pub(in crate::runtime::worker) fn is_held(model: &PodModel) -> bool {
    should_be_stopped(&model.pod) || unanswered_restart_request(&model.pod).is_some()
}

/// Plans the stops that were requested; returns true once containers may start.
pub(super) fn plan_requested_stops(state: &PodState<'_>, plan: &mut Plan) -> bool {
    let mut may_start = !is_held(state.model);
    for unit in stop_order(state) {
        let name = unit.name();
        if is_interrupted(state.model, state.attempts, name) {
            plan_container_kill(
                state,
                unit,
                &format!("Stopping container {name} on request"),
                plan,
            );
            may_start = false;
        }
    }
    may_start
}
