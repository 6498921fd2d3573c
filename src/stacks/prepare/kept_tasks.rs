//! Chooses the tasks that a rollback or a change of variables does not run.
//!
//! Such a task may be a migration that is outdated, or that belongs to a version which the user has given up.

use super::Preparation;
use crate::compose::record::Record;
use crate::model::stack::kind::{Phase, Revision, ServiceProgress};
use crate::model::stack::pods::has_condition;
use crate::object::{Value, meta};
use crate::stacks::history::Acceptance;
use crate::stacks::objects::{kind, service_label};

const NOT_AGAIN: &str = "is a task, and does not run again";

impl Preparation<'_> {
    /// Leaves out the tasks of the restored revision, and stops those that are still trying to finish.
    pub(super) fn tasks_of_rollback(
        &self,
        revision: &Revision,
        record: &Record,
        latest: Option<&Record>,
    ) -> Acceptance {
        let mut found = Acceptance { tasks: revision.tasks.clone(), ..Acceptance::default() };
        let is_unfinished = |live: &&Value| {
            !(self.live.has_finished(live)
                || meta::is_deleting(live)
                || live["spec"]["suspend"] == true)
        };

        for (name, service) in &record.services {
            // With `restart: "no"`, a Job may also be a server. Release 0.4.0 did not record which it was.
            let live = self.live.get(&service.manifest);
            let has_ended = live.is_some_and(|live| has_condition(live, "Complete"));
            let may_be_server =
                !service.workload.runs_to_completion && record.spec.is_some() && !has_ended;

            let is_job = kind(&service.manifest) == "Job" && !may_be_server;
            if is_job || revision.tasks.contains(service_label(&service.manifest)) {
                found.services.insert(name.clone(), left_alone(NOT_AGAIN));
                found.abandoned_tasks.extend(live.filter(is_unfinished).map(uid));
            }
        }

        let added = latest.into_iter().flat_map(|latest| &latest.services);
        let added = added.filter(|(name, service)| {
            service.workload.runs_to_completion && !record.services.contains_key(*name)
        });
        let live = added.filter_map(|(_, service)| self.live.get(&service.manifest));
        found.abandoned_tasks.extend(live.filter(is_unfinished).map(uid));
        found
    }

    /// Leaves out the finished tasks of the latest revision whose settings are the same.
    pub(super) fn keep_unchanged_tasks(
        &self,
        record: &mut Record,
        latest: &Record,
        found: &mut Acceptance,
    ) {
        let Some(revision) = self.stack.status.latest_accepted() else { return };
        for (name, service) in &mut record.services {
            let label = service_label(&service.manifest).to_owned();
            let same = latest.services.get(name).filter(|earlier| {
                earlier.workload.object == service.workload.object
                    && revision.tasks.contains(&label)
            });

            if let Some(earlier) = same {
                *service = earlier.clone();
                found.services.insert(name.clone(), left_alone(NOT_AGAIN));
                found.tasks.insert(label);
            }
        }
    }
}

fn uid(workload: &Value) -> String {
    meta::uid(workload).to_owned()
}

/// Returns the progress of a task that a deployment does not apply.
pub(super) fn left_alone(message: &str) -> ServiceProgress {
    ServiceProgress {
        phase: Phase::Completed,
        is_settled: true,
        message: message.to_owned(),
        ..ServiceProgress::default()
    }
}
