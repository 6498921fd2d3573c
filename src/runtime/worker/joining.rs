//! Tells a container that had to leave the namespaces of another service from one that has crashed or ended.

use std::collections::BTreeMap;

use super::Worker;
use super::plan::{self, Sandbox};
use super::status::Waiting;
use crate::model::stack::pods::is_true;
use crate::object::annotations::ENDED_CONDITION;
use crate::runtime::pod::joined::WAITING_REASON;
use crate::runtime::pod::model::ContainerKind;
use crate::runtime::pod::settings;

impl Worker {
    /// Lets the containers start at once in a new sandbox. The owner's own backoff limits how often that is.
    pub(super) fn forget_backoff_if_joining(&mut self) {
        if !settings::of(&self.model.pod).joins.is_empty() {
            self.restarts.clear();
        }
    }

    /// Shows the containers that have exited as waiting, until the pod has joined its owners again.
    pub(super) fn add_waits_for_owners(&self, waiting: &mut BTreeMap<String, Waiting>) {
        if !matches!(self.sandbox_state(), Sandbox::None { .. })
            || self.has_ended_for_good()
            || is_true(&self.model.pod, ENDED_CONDITION)
        {
            return;
        }
        let Some(join) = settings::of(&self.model.pod).joins.into_values().next() else { return };

        for unit in self.model.of(ContainerKind::Regular) {
            if plan::exit_code(plan::newest(&self.attempts, unit.name())).is_some() {
                let message = format!("it starts again after {}", join.service);
                let reason = WAITING_REASON.to_owned();
                waiting.insert(unit.name().to_owned(), Waiting { reason, message });
            }
        }
    }
}
