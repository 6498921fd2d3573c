//! Decides which services of a deployment stay stopped, get new pods without a change, or restart in place.

use std::collections::BTreeMap;

use super::Preparation;
use super::forms::Adapted;
use super::kept_tasks::left_alone;
use crate::compose::record::Record;
use crate::model::stack::kind::{Phase, ServiceProgress};
use crate::model::stack::operation::stop_mark;
use crate::object::meta;
use crate::stacks::execute::uids;
use crate::stacks::objects::kind;

impl Preparation<'_> {
    /// Carries out `forceRecreate`. As in Compose, it does not extend to the dependencies of named services.
    pub(super) fn force_new_pods(&self, name: &str, adapted: &mut Adapted) {
        let Adapted { manifest, progress, .. } = adapted;
        let spec = &self.stack.spec;
        let is_named = spec.services.is_empty() || spec.services.iter().any(|own| own == name);
        let Some(current) = self.live.get(manifest) else { return };
        if !(spec.force_recreate && is_named) || progress.is_changed {
            return;
        }

        *progress = ServiceProgress { runs_again: true, ..ServiceProgress::default() };
        match kind(current) {
            "Job" => _ = progress.replaces.insert(meta::uid(current).to_owned()),
            _ => progress.replaces.extend(uids(self.live.pods_of(current))),
        }
    }

    /// Only `deploy` starts a service that has been stopped. With `noStart`, it starts nothing.
    pub(super) fn keep_stopped(&self, adapted: &mut Adapted) {
        let Adapted { manifest, progress, .. } = adapted;
        let spec = &self.stack.spec;
        let is_stopped = self.live.get(manifest).and_then(stop_mark).is_some();
        let starts_nothing = spec.variables_only || spec.update.is_some() || spec.commit.is_some();
        let is_rollback = self.is_rollback() && spec.restore().is_none();

        let gets_new_pods = progress.is_changed || spec.force_recreate && progress.runs_again;
        if spec.no_start && !is_stopped && !gets_new_pods {
            *progress = left_alone("is up to date");
        } else {
            progress.stays_stopped =
                spec.no_start || (is_stopped && (starts_nothing || is_rollback));
        }
    }

    /// Marks the unchanged services that run, and that have `restart: true` for a dependency whose pods go.
    pub(super) fn restart_dependents(
        &self,
        record: &Record,
        services: &mut BTreeMap<String, ServiceProgress>,
    ) {
        let is_replaced = |name: &String, progress: &ServiceProgress| {
            let has_new_pods = progress.is_changed || !progress.replaces.is_empty();
            has_new_pods && !self.live.pods_of(&record.services[name].manifest).is_empty()
        };

        let before = services.clone();
        for (name, progress) in services.iter_mut().filter(|(_, own)| own.phase == Phase::Waiting) {
            let service = &record.services[name];
            let follows = service.depends_on.iter().any(|(other, dependency)| {
                let theirs = before.get(other).filter(|theirs| !theirs.stays_stopped);
                dependency.restart && theirs.is_some_and(|theirs| is_replaced(other, theirs))
            });

            let runs = !self.live.running_pods(&service.manifest).is_empty();
            progress.restarts =
                follows && runs && !is_replaced(name, progress) && !progress.stays_stopped;
        }
    }
}
