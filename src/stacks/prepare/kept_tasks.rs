//! Chooses the tasks that a rollback or a change of variables does not run.
//!
//! Such a task may be a migration that is outdated, or that belongs to a version which the user has given up.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::Preparation;
use crate::compose::record::{Record, ServiceRecord};
use crate::model::stack::kind::{Phase, Revision, ServiceProgress};
use crate::model::stack::pods;
use crate::object::{Value, meta};
use crate::stacks::history::Acceptance;
use crate::stacks::objects::{kind, service_label};
use crate::stacks::plan::SETTLE_TIME;

const NOT_AGAIN: &str = "is a task, and does not run again";
/// A container that has run for this long since its last crash is taken for a server that works.
const ATTEMPT_MAX: Duration = Duration::from_secs(300);

impl Preparation<'_> {
    /// Leaves out the tasks of the restored revision, and stops those that are still trying to finish.
    pub(super) fn tasks_of_rollback(
        &self,
        revision: &Revision,
        record: &Record,
        latest: Option<&Record>,
    ) -> Acceptance {
        let mut found = Acceptance::default();
        for (name, service) in record.services.iter().filter(|(_, own)| !own.is_dormant) {
            // With `restart: "no"`, a Job may also be a server. Release 0.4.0 did not record which it was.
            let is_task = kind(&service.manifest) == "Job"
                && (service.workload.runs_to_completion || record.spec.is_none());
            if self.is_done(revision, service, &mut found) || is_task {
                found.services.insert(name.clone(), left_alone(NOT_AGAIN));
            }
        }

        for (name, service) in latest.into_iter().flat_map(|latest| &latest.services) {
            let Some(live) = self.live.get(&service.manifest) else { continue };
            let is_unfinished = !self.live.has_finished(live) && live["spec"]["suspend"] != true;

            // This deletes a workload, so whatever may be a server that runs well must stay.
            let is_task = service.workload.runs_to_completion;
            let is_abandoned = match record.services.contains_key(name) {
                true => {
                    let label = service_label(live);
                    let was_short =
                        found.tasks.contains(label) && !found.long_tasks.contains(label);
                    found.services.contains_key(name)
                        && (is_task || was_short || self.keeps_failing(live))
                }
                false => is_task || self.keeps_failing(live),
            };
            found
                .abandoned_tasks
                .extend((is_unfinished && is_abandoned).then(|| meta::uid(live).to_owned()));
        }
        found
    }

    /// Whether a service has finished in `revision`, which `found` then records. One that may have been a
    /// server counts only while no version of it runs.
    fn is_done(
        &self,
        revision: &Revision,
        service: &ServiceRecord,
        found: &mut Acceptance,
    ) -> bool {
        let label = service_label(&service.manifest).to_owned();
        let has_ended =
            self.live.get(&service.manifest).is_none_or(|live| self.live.has_finished(live));
        let [is_task, was_long] =
            [&revision.tasks, &revision.long_tasks].map(|set| set.contains(&label));

        let is_done = is_task || (was_long && has_ended);
        found.tasks.extend(is_task.then(|| label.clone()));
        found.long_tasks.extend((is_done && was_long).then_some(label));
        is_done
    }

    /// Whether every pod of a workload's service has failed, and has not yet outlasted that run.
    fn keeps_failing(&self, workload: &Value) -> bool {
        let now = self.scope().context.clock.now();
        let is_failing = |pod: &Pod| {
            let running = pods::container(pod)
                .and_then(|container| container.state.as_ref()?.running.as_ref());
            let started = running.and_then(|running| running.started_at.as_ref());
            let Some(failure) = pods::previous_run(pod).filter(|run| run.exit_code != 0) else {
                return false;
            };
            let failed_after = pods::run_time(failure).unwrap_or_default().min(ATTEMPT_MAX);
            started.is_none_or(|started| now < started.0 + failed_after + SETTLE_TIME)
        };

        let all = self.live.pods_of(workload);
        !all.is_empty() && all.into_iter().all(is_failing)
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
            if record.untouched.services.contains(service_label(&service.manifest)) {
                continue;
            }
            let same = latest
                .services
                .get(name)
                .filter(|earlier| earlier.workload.object == service.workload.object);
            if let Some(earlier) = same.filter(|earlier| self.is_done(revision, earlier, found)) {
                *service = earlier.clone();
                found.services.insert(name.clone(), left_alone(NOT_AGAIN));
            }
        }
    }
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
