//! Decides the next steps of an operation. Pure functions.
//!
//! Services stop in the reverse order of `depends_on`, and start once their conditions are met. As for a
//! deployment, the progress is stored only after the steps have been taken, so each step can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::choice::{Dependencies, STARTED, Services};
use super::state::{self, COMPLETED, HEALTHY, Verdict};
use crate::compose::names::label_value;
use crate::compose::submission::start_timeout;
use crate::model::stack::kind::{Phase, ServiceProgress, StackSpec};
use crate::model::stack::operation::{
    Action, Operation, OperationOutcome, OperationProgress, is_off,
};
use crate::model::stack::pods;
use crate::model::stack::schedule::is_scheduled;
use crate::object::annotations::ENDED;
use crate::object::{Value, meta};
use crate::stacks::objects::{annotation, service_label};
use crate::stacks::plan::clocks::Clocks;
use crate::stacks::stop_marks::{has_ended, is_stuck};

/// A node that has not confirmed a stop this long after the grace period does not answer.
const NODE_PATIENCE: Duration = Duration::from_secs(60);
const MESSAGE_LENGTH_MAX: usize = 500;

type Progresses = BTreeMap<String, ServiceProgress>;

pub(super) enum Step<'a> {
    Stop(&'a Value),
    Start(Start<'a>),
    /// Deletes a Job that has ended, because its pod cannot start again.
    Delete(&'a Value),
    Create(&'a Value),
}

pub(super) struct Start<'a> {
    pub workload: &'a Value,
    /// Whether the workload is marked as a finished task, and must lose that mark.
    pub runs_again: bool,
    /// The number of pods for a workload that somebody has scaled to zero.
    pub replicas: Option<i64>,
    /// The pods that only lose the mark of a stop.
    pub resumed: Vec<&'a Pod>,
    pub restarted: Vec<&'a Pod>,
}

pub(super) struct Planner<'a, 'c> {
    operation: &'a Operation,
    services: &'a Services<'a>,
    clocks: &'c mut Clocks,
    steps: Vec<Step<'a>>,
}

fn set(progress: &mut ServiceProgress, phase: Phase, message: &str) {
    progress.phase = phase;
    progress.message = message.chars().take(MESSAGE_LENGTH_MAX).collect();
    progress.is_settled = !matches!(phase, Phase::Waiting | Phase::Starting | Phase::Stopping);
}

impl<'a, 'c> Planner<'a, 'c> {
    pub(super) fn new(
        operation: &'a Operation,
        services: &'a Services<'a>,
        clocks: &'c mut Clocks,
    ) -> Self {
        Self { operation, services, clocks, steps: Vec::new() }
    }

    /// Returns the next steps, and advances the progress.
    pub(super) fn plan(mut self, progress: &mut OperationProgress) -> Vec<Step<'a>> {
        let all = &mut progress.services;
        match self.operation.action {
            Action::Stop => self.stop(all),
            Action::Start | Action::Restart => self.start(all),
        }

        if !all.values().all(|service| service.is_settled) {
            return self.steps;
        }
        let failed =
            all.iter().filter(|(_, own)| matches!(own.phase, Phase::Failed | Phase::Skipped));
        let failed = Vec::from_iter(failed.map(|(label, _)| label.as_str())).join(", ");

        let mut verdict = Verdict::Met;
        if !failed.is_empty() {
            verdict =
                Verdict::Failed(format!("failed to {} {failed}", self.operation.action.verb()));
        } else if self.operation.only_deps {
            let labels = self.operation.services.iter().map(|name| label_value(name));
            let needed = labels.flat_map(|label| self.services.dependencies(&label)).collect();
            verdict = self.check_dependencies(&needed, all);
        }

        match verdict {
            Verdict::Met => progress.outcome = OperationOutcome::Succeeded,
            Verdict::Pending(reason) => progress.message = reason.unwrap_or_default(),
            Verdict::Failed(reason) => progress.fail(reason),
        }
        self.steps
    }

    fn stop(&mut self, all: &mut Progresses) {
        for (label, progress) in all.iter_mut().filter(|(_, own)| own.phase == Phase::Stopping) {
            let workload = self.services.workloads.get(label.as_str());
            let Some(running) = workload.filter(|own| !state::has_stopped(self.services.live, own))
            else {
                set(progress, Phase::Stopped, "stopped");
                continue;
            };

            let limit = state::stop_time(running, self.operation.timeout_seconds);
            if self.clocks.has_lasted(format!("stop {label}"), limit.saturating_add(NODE_PATIENCE))
            {
                let text = "its node has not confirmed the stop, and will stop it once it answers";
                set(progress, Phase::Failed, text);
            }
        }

        let left = Vec::from_iter(all.iter().filter(|(_, own)| !own.is_settled));
        let needed =
            left.iter().flat_map(|(label, _)| self.services.dependencies(label).into_keys());
        let needed = BTreeSet::from_iter(needed);
        // Services from different revisions can depend on each other in a circle.
        let is_circle =
            left.iter().all(|(label, own)| own.phase == Phase::Waiting && needed.contains(*label));

        for (label, progress) in all.iter_mut().filter(|(_, own)| own.phase == Phase::Waiting) {
            if is_circle || !needed.contains(label) {
                self.steps
                    .extend(self.services.workloads.get(label.as_str()).copied().map(Step::Stop));
                set(progress, Phase::Stopping, "stopping");
                self.clocks.wake_within(Duration::ZERO);
            }
        }
    }

    fn start(&mut self, all: &mut Progresses) {
        for (label, progress) in all.iter_mut().filter(|(_, own)| own.phase == Phase::Starting) {
            self.follow_start(label, progress);
        }

        let waiting = all.iter().filter(|(_, own)| own.phase == Phase::Waiting);
        let waiting = Vec::from_iter(waiting.map(|(label, _)| label.clone()));
        let waits_for_another = |label: &String| {
            self.dependencies(label).keys().any(|other| waiting.binary_search(other).is_ok())
        };
        let is_circle = waiting.iter().all(waits_for_another);

        // A service that is started in this pass still shows the state of its earlier run.
        let before = all.clone();
        for label in &waiting {
            let needed = if is_circle { Dependencies::new() } else { self.dependencies(label) };
            let verdict = self.check_dependencies(&needed, &before);
            let Some(progress) = all.get_mut(label) else { continue };

            match verdict {
                Verdict::Met => self.begin_start(label, progress),
                Verdict::Pending(reason) => progress.message = reason.unwrap_or_default(),
                Verdict::Failed(reason) => set(progress, Phase::Skipped, &reason),
            }
            if progress.phase != Phase::Waiting {
                self.clocks.wake_within(Duration::ZERO);
            }
        }
    }

    /// As in Compose, a restart keeps only the order that `restart: true` asks for.
    fn dependencies(&self, label: &str) -> Dependencies {
        let mut all = self.services.dependencies(label);
        all.retain(|_, edge| edge.restart || self.operation.action == Action::Start);
        all
    }

    /// Dependencies that the operation does not apply to are not waited for.
    fn check_dependencies(&mut self, needed: &Dependencies, all: &Progresses) -> Verdict {
        let mut result = Verdict::Met;
        for (other, dependency) in needed {
            let verdict = match all.get(other).map(|progress| progress.phase) {
                None => Verdict::Met,
                Some(Phase::Waiting) => Verdict::Pending(None),
                Some(Phase::Failed | Phase::Skipped) => Verdict::Failed("has failed".to_owned()),
                Some(_) => self.verdict(other, &dependency.condition),
            };

            match verdict {
                Verdict::Failed(reason) if dependency.required => {
                    return Verdict::Failed(format!("not started, as {other} {reason}"));
                }
                Verdict::Pending(_) => {
                    result = Verdict::Pending(Some(format!("waiting for {other}")))
                }
                Verdict::Met | Verdict::Failed(_) => {}
            }
        }
        result
    }

    /// Like [`state::verdict`], with the time limit of a deployment. A task that runs may take any time.
    fn verdict(&mut self, label: &str, condition: &str) -> Verdict {
        let Services { record, live, workloads, recorded } = self.services;
        let Some(workload) = workloads.get(label) else {
            return Verdict::Failed("was deleted".to_owned());
        };
        let problem = match state::verdict(live, workload, condition) {
            Verdict::Pending(None) if condition == COMPLETED => return Verdict::Pending(None),
            Verdict::Pending(problem) => problem,
            decided => return decided,
        };

        let check = Duration::from_secs(recorded.get(label).map_or(0, |own| own.health_seconds));
        let mut limit = start_timeout(record.spec.as_ref().unwrap_or(&StackSpec::default()));
        limit = limit.saturating_add(check);
        if self.operation.action == Action::Restart {
            limit =
                limit.saturating_add(state::stop_time(workload, self.operation.timeout_seconds));
        }

        if !self.clocks.has_lasted(format!("{condition} {label}"), limit) {
            return Verdict::Pending(problem);
        }
        let goal = if condition == HEALTHY { "become healthy" } else { "started" };
        let cause = problem.map(|problem| format!(": {problem}")).unwrap_or_default();
        Verdict::Failed(format!("has not {goal} in time{cause}"))
    }

    fn begin_start(&mut self, label: &str, progress: &mut ServiceProgress) {
        if !progress.replaces.is_empty() {
            return self.replace_job(label, progress);
        }
        let Services { live, workloads, recorded, .. } = self.services;
        let Some(&workload) = workloads.get(label) else {
            return set(progress, Phase::Failed, "was deleted");
        };

        let is_left = live.has_finished(workload) && !progress.runs_again;
        let is_restart = self.operation.action == Action::Restart;
        let needs_request =
            |pod: &&Pod| !is_left && (is_restart || has_ended(pod) || is_stuck(pod));
        let (restarted, mut resumed): (Vec<_>, Vec<_>) =
            state::startable_pods(live, workload).into_iter().partition(needs_request);
        resumed.retain(|pod| pods::should_be_stopped(pod));

        let in_file = recorded.get(label).and_then(|own| own.manifest["spec"]["replicas"].as_i64());
        // A service that the request names starts even if its last deployment has scaled it to zero.
        let least =
            i64::from(self.operation.services.iter().any(|name| label_value(name) == label));
        let replicas = (workload["spec"]["replicas"] == 0 && !is_scheduled(workload))
            .then(|| in_file.unwrap_or(1).max(least));

        let runs_again = !is_left && !annotation(workload, ENDED).is_empty();
        progress.is_changed =
            is_off(workload) || runs_again || !(resumed.is_empty() && restarted.is_empty());
        self.steps.push(Step::Start(Start { workload, runs_again, replicas, resumed, restarted }));

        if is_left {
            let text = "has completed; name it to run it again";
            set(progress, Phase::Completed, if self.operation.only_deps { "" } else { text });
        } else if progress.is_changed {
            set(progress, Phase::Starting, if is_restart { "restarting" } else { "starting" });
        } else {
            set(progress, Phase::Starting, "");
        }
    }

    fn replace_job(&mut self, label: &str, progress: &mut ServiceProgress) {
        let Some(service) = self.services.recorded.get(label) else {
            return set(progress, Phase::Failed, "is no longer in the file; deploy it");
        };

        let is_replaced = |job: &&Value| {
            service_label(job) == label && progress.replaces.contains(meta::uid(job))
        };
        match self.services.live.workloads().find(is_replaced) {
            Some(job) if meta::is_deleting(job) => {}
            Some(job) => self.steps.push(Step::Delete(job)),
            None => {
                self.steps.push(Step::Create(&service.manifest));
                progress.is_changed = true;
                set(progress, Phase::Starting, "starting");
            }
        }
    }

    fn follow_start(&mut self, label: &str, progress: &mut ServiceProgress) {
        let is_task =
            self.services.recorded.get(label).is_some_and(|own| own.workload.runs_to_completion);
        let (condition, phase, text) = match self.operation.wait {
            false if !progress.is_changed => (STARTED, Phase::Started, ""),
            false if self.operation.action == Action::Restart => {
                (STARTED, Phase::Started, "restarted")
            }
            false => (STARTED, Phase::Started, "started"),
            true if is_task => (COMPLETED, Phase::Completed, "completed"),
            true => (HEALTHY, Phase::Ready, "ready"),
        };

        match self.verdict(label, condition) {
            Verdict::Met => set(progress, phase, text),
            Verdict::Pending(Some(problem)) => set(progress, Phase::Starting, &problem),
            Verdict::Pending(None) => {}
            Verdict::Failed(reason) => set(progress, Phase::Failed, &reason),
        }
    }
}
