//! Records that a pod was a task that has done its work, so that a reboot does not run it again.
//!
//! A server also exits with 0 when it is stopped, and must then come back. So an exit counts only if Docker
//! sent the container no signal, and the pod's sandbox still runs a moment later. A host that shuts down
//! stops both together.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::Worker;
use super::plan::{self, Sandbox};
use super::status::TrueCondition;
use crate::model::stack::one_off::is_one_off;
use crate::model::stack::pods::restart_policy;
use crate::object::annotations::{ENDED_CONDITION, Restart};
use crate::object::lifecycle::INTERRUPTED_CONDITION;
use crate::runtime::engine::{Container, State};
use crate::runtime::labels;
use crate::runtime::pod::model::ContainerKind;

/// How long the sandbox must outlive the containers.
const PROOF: Duration = Duration::from_secs(2);

impl Worker {
    /// Returns when the pod counts as ended, if all its containers have exited with 0 by themselves.
    pub(super) fn time_of_task_end(&self) -> Option<Timestamp> {
        let policy = restart_policy(&self.model.pod)?;
        let Sandbox::Ready { id: sandbox, .. } = self.sandbox_state() else { return None };
        if matches!(policy, Restart::Always(_)) || self.is_stopping() || self.is_suspended {
            return None;
        }
        if !plan::is_running(self.sandbox.as_ref()) {
            return None;
        }

        let mut last_exit = None;
        for unit in self.model.of(ContainerKind::Regular) {
            let container = plan::newest(&self.attempts, unit.name())?;
            let State::Exited { code: 0, finished_at, .. } = container.state else { return None };

            let was_signalled = self.signalled.get(unit.name()) == Some(&container.id)
                || plan::is_interrupted(&self.model, &self.attempts, unit.name());
            if was_signalled || container.labels.get(labels::SANDBOX_ID) != Some(&sandbox) {
                return None;
            }
            last_exit = last_exit.max(Some(finished_at));
        }
        Some(last_exit? + PROOF)
    }

    /// Records that Docker has sent the command of a one-off pod a signal. If this process missed that, as at
    /// a reboot, the sandbox has ended first. Otherwise the node ends that only after the command.
    pub(super) fn record_if_command_interrupted(&self, status: &mut core::PodStatus) {
        if !is_one_off(&*self.model.pod) {
            return;
        }

        let end_of = |container: &Container| match container.state {
            State::Exited { finished_at, .. } => Some(finished_at),
            _ => None,
        };
        let sandbox_end = self.sandbox.as_ref().and_then(end_of);

        let mut commands = self.model.of(ContainerKind::Regular);
        let is_interrupted = commands.any(|unit| {
            let Some(container) = plan::newest(&self.attempts, unit.name()) else { return false };
            let has_outlived_sandbox = sandbox_end.is_some() && sandbox_end <= end_of(container);

            // The sandbox gets a signal at the end of every command, so only the command's own counts.
            has_outlived_sandbox || self.signalled.get(unit.name()) == Some(&container.id)
        });

        if is_interrupted {
            TrueCondition {
                kind: INTERRUPTED_CONDITION,
                reason: "",
                message: "",
                generation: None,
            }
            .set_in(status, self.kubelet.clock.now());
        }
    }

    pub(super) fn record_if_task_ended(&self, status: &mut core::PodStatus) {
        let now = self.kubelet.clock.now();
        if self.time_of_task_end().is_some_and(|end| end <= now) {
            TrueCondition { kind: ENDED_CONDITION, reason: "", message: "", generation: None }
                .set_in(status, now);
        }
    }
}
