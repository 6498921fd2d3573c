//! Follows the requests to stop or restart a pod's containers in place, and reports their progress.
//!
//! `plan::interruption` decides from that report which containers stop and start.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;
use tokio_util::sync::CancellationToken;

use super::Worker;
use super::plan::{self, POD_KEY};
use super::status::{TrueCondition, Waiting, remove_condition};
use crate::model::stack::pods::{self, should_be_stopped, unanswered_restart_request};
use crate::object::annotations::ENDED_CONDITION;
use crate::object::lifecycle::{
    Interruption, RESTART_REQUEST, RESTARTED_CONDITION, RestartRequest, STOPPED, STOPPED_CONDITION,
    STOPPED_REASON,
};
use crate::reconcile::Object;
use crate::runtime::engine::State;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};

impl Worker {
    /// Lets a new request take effect at once, although the worker was waiting for something else.
    pub(super) fn follow_requests(&mut self, before: &PodModel) {
        let pod = &self.model.pod;
        if pods::interruption(&before.pod) != pods::interruption(pod) {
            self.waiting.retain(|name, _| !plan::is_interrupted(&self.model, &self.attempts, name));
        } else if plan::is_held(before) == plan::is_held(&self.model) {
            return;
        }
        self.retry_at.clear();
        self.restarts.clear();

        // A pull or a start hook may never end. The pod's setup has the same token, and must go on.
        if plan::is_held(&self.model) && !self.is_stopping() && !self.busy.contains(POD_KEY) {
            std::mem::replace(&mut self.cancel_starts, CancellationToken::new()).cancel();
        }
    }

    /// Returns the seconds that the request gives a container to exit, if it is stopped on request.
    pub(super) fn requested_grace(&self, name: &str) -> Option<i64> {
        if self.is_stopping() || !plan::is_interrupted(&self.model, &self.attempts, name) {
            return None;
        }

        let pod = &self.model.pod;
        let seconds = match pod.annotation(STOPPED) {
            Some(value) => value.parse().ok(),
            None => RestartRequest::parse(pod.annotation(RESTART_REQUEST)?).timeout,
        };
        seconds.map(i64::from)
    }

    /// Shows the containers that a request keeps from running as waiting, and not as crashed or completed.
    pub(super) fn add_requested_waits(&self, waiting: &mut BTreeMap<String, Waiting>) {
        let is_stopped = should_be_stopped(&self.model.pod);
        for unit in self.own_units() {
            let name = unit.name();
            let container = plan::newest(&self.attempts, name);
            if plan::is_running(container) {
                continue;
            }

            let because = |reason: &str| Waiting { reason: reason.into(), message: String::new() };
            let is_interrupted = plan::is_interrupted(&self.model, &self.attempts, name);
            if is_stopped && (is_interrupted || plan::exit_code(container).is_none()) {
                waiting.insert(name.to_owned(), because(STOPPED_REASON));
            } else if is_interrupted {
                waiting.entry(name.to_owned()).or_insert_with(|| because("ContainerCreating"));
            }
        }
    }

    /// Sets the conditions that tell how far the requests have come.
    pub(super) fn record_requests(&self, status: &mut core::PodStatus) {
        let is_held = plan::is_held(&self.model);
        let recorded = pods::interruption(&self.model.pod);
        // An operation in progress may add a run, which the record would then lack.
        let is_idle = !self.own_units().any(|unit| self.busy.contains(unit.name()));
        let begins = is_held && is_idle;
        if !(begins || recorded.is_some()) || self.has_ended_for_good() {
            return;
        }

        let mut interruption = recorded.unwrap_or_default();
        if begins {
            self.add_current_runs(&mut interruption);
        } else if is_idle && self.has_resumed(&interruption) {
            self.record_as_carried_out(interruption, status);
            return;
        }
        if !interruption.runs.is_empty() {
            remove_condition(status, ENDED_CONDITION);
        }

        let should_stop = should_be_stopped(&self.model.pod);
        let is_stopped = should_stop && is_idle && !self.has_running_own_containers();
        let reason = match should_stop {
            true if is_stopped => STOPPED_REASON,
            true => "Stopping",
            false => "Restarting",
        };
        let message = &serde_json::to_string(&interruption).unwrap_or_default();
        let condition =
            TrueCondition { kind: STOPPED_CONDITION, reason, message, generation: None };
        condition.set_as(is_stopped, status, self.kubelet.clock.now());
    }

    /// Adds the containers that run or wait for a restart. A restart request also adds those that have ended.
    fn add_current_runs(&self, interruption: &mut Interruption) {
        let request = unanswered_restart_request(&self.model.pod);
        for unit in self.own_units() {
            let Some(container) = plan::newest(&self.attempts, unit.name()) else { continue };
            let is_affected = match container.state {
                State::Created => false,
                State::Running { .. } => true,
                State::Exited { .. } => {
                    self.waiting.contains_key(unit.name())
                        || (request.is_some() && unit.kind == ContainerKind::Regular)
                }
            };
            if is_affected {
                interruption.runs.insert(unit.name().to_owned(), plan::attempt_of(container));
            }
        }

        if let Some(request) = request {
            interruption.request = Some(request.to_owned());
        }
    }

    /// Whether every regular container has started, and every interrupted one has started again.
    fn has_resumed(&self, interruption: &Interruption) -> bool {
        self.own_units().all(|unit| match plan::newest(&self.attempts, unit.name()) {
            Some(container) if container.state != State::Created => {
                !interruption.covers(unit.name(), plan::attempt_of(container))
            }
            _ => unit.kind != ContainerKind::Regular,
        })
    }

    fn record_as_carried_out(&self, interruption: Interruption, status: &mut core::PodStatus) {
        let mut all = pods::last_interruption(&self.model.pod).unwrap_or_default();
        all.request = interruption.request.or(all.request);
        all.runs.extend(interruption.runs);

        remove_condition(status, STOPPED_CONDITION);
        remove_condition(status, RESTARTED_CONDITION);
        let message = &serde_json::to_string(&all).unwrap_or_default();
        TrueCondition { kind: RESTARTED_CONDITION, reason: "", message, generation: None }
            .set_in(status, self.kubelet.clock.now());
    }

    /// Iterates over the pod's containers, without those that were added for debugging.
    fn own_units(&self) -> impl Iterator<Item = &PodContainer> {
        self.model.units.iter().filter(|unit| unit.kind != ContainerKind::Ephemeral)
    }

    fn has_running_own_containers(&self) -> bool {
        self.own_units().any(|unit| plan::is_running(plan::newest(&self.attempts, unit.name())))
    }
}
