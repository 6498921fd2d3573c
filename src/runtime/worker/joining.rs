//! Tells a container that had to leave the namespaces of another service from one that has crashed or ended.

use std::collections::BTreeMap;

use super::Worker;
use super::plan;
use super::status::Waiting;
use crate::model::stack::pods::is_true;
use crate::object::annotations::ENDED_CONDITION;
use crate::object::container_settings::ContainerSettings;
use crate::runtime::labels;
use crate::runtime::pod::joined::WAITING_REASON;
use crate::runtime::pod::model::ContainerKind;

impl Worker {
    /// Lets the containers start at once in a new sandbox. The owner's own backoff limits how often that is.
    pub(super) fn forget_backoff_if_joining(&mut self) {
        if !ContainerSettings::of(&self.model.pod).joins.is_empty() {
            self.restarts.clear();
        }
    }

    /// Shows the containers that have exited in an earlier sandbox as waiting, until they run again.
    pub(super) fn add_waits_for_owners(&self, waiting: &mut BTreeMap<String, Waiting>) {
        let Some(join) = ContainerSettings::of(&self.model.pod).joins.into_values().next() else {
            return;
        };
        if self.has_ended_for_good() || is_true(&self.model.pod, ENDED_CONDITION) {
            return;
        }

        let sandbox = self.sandbox.as_ref().filter(|sandbox| plan::is_running(Some(sandbox)));
        for unit in self.model.of(ContainerKind::Regular) {
            let Some(last) = plan::newest(&self.attempts, unit.name()) else { continue };
            let is_current = last.labels.get(labels::SANDBOX_ID) == sandbox.map(|one| &one.id);
            if is_current || plan::exit_code(Some(last)).is_none() {
                continue;
            }

            // Once the pod has joined again, an error of the start tells more.
            if sandbox.is_none() || !waiting.contains_key(unit.name()) {
                let message = format!("it starts again after {}", join.service);
                let reason = WAITING_REASON.to_owned();
                waiting.insert(unit.name().to_owned(), Waiting { reason, message });
            }
        }
    }
}
