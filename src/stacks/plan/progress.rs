//! Derives the state of a service from its workload and its pods.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::{Facts, PROPAGATION, Planner, Step};
use crate::compose::record::ServiceRecord;
use crate::model::stack::kind::{Phase, ServiceProgress};
use crate::model::stack::operation::stop_mark;
use crate::model::stack::pods::{self, Counts, Health, condition_of, has_condition};
use crate::model::stack::restarts;
use crate::model::stack::schedule::is_scheduled;
use crate::object::annotations::{Restart, TRIAL, trial_ports};
use crate::object::rollout::{AUTO_ROLLBACK, ROLLED_BACK};
use crate::object::{Value, meta, time};
use crate::reconcile::Object;
use crate::stacks::objects::{annotation, kind, template_hash};

/// A container that has run for this long does not crash at its start.
pub(in crate::stacks) const SETTLE_TIME: Duration = Duration::from_secs(10);
/// How long it may take until a pod that has passed its trial is reported as ready.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// After a crash, a container must also outlast its previous run, up to this time.
const PREVIOUS_RUN_MAX: Duration = Duration::from_secs(50);
/// An application often crashes until its database is up, so it gets both these restarts and this time.
const RESTARTS_MAX: u32 = 4;
const CRASH_TIME_MAX: Duration = Duration::from_secs(60);
/// How long a pod that was crashing before the deployment has for one more crash and a run that settles.
const RECOVERY_TIME: Duration = Duration::from_secs(120);
/// The deadline of a workload that has no `progressDeadlineSeconds`.
const DEADLINE_SECONDS: u64 = 600;
/// How long to wait for the automatic rollback of an overdue update. A first deployment is never rolled back.
const ROLLBACK_WAIT: Duration = Duration::from_secs(15);
const MESSAGE_LENGTH_MAX: usize = 500;

struct State {
    phase: Phase,
    text: String,
}

impl State {
    fn new(phase: Phase, text: impl Into<String>) -> Self {
        Self { phase, text: text.into() }
    }

    fn because(self, problem: Option<String>) -> Self {
        match problem {
            Some(problem) => Self::new(self.phase, format!("{}: {problem}", self.text)),
            None => self,
        }
    }
}

impl Planner<'_> {
    /// Updates the progress of the applied services, and returns those to which host names can move.
    pub(super) fn follow_services(&mut self) -> BTreeSet<String> {
        let mut serving = BTreeSet::new();
        for (name, service) in &self.facts.record.services {
            let Some(mut progress) = self.rollout.services.get(name).cloned() else { continue };

            // A service without a template has not been applied.
            if !progress.template.is_empty() {
                self.follow(service, &mut progress);
            }

            if progress.is_settled && self.clocks.has_lasted(format!("settled {name}"), PROPAGATION)
            {
                serving.insert(name.clone());
            }
            self.rollout.services.insert(name.clone(), progress);
        }
        serving
    }

    fn follow(&mut self, service: &ServiceRecord, progress: &mut ServiceProgress) {
        let live = self.facts.live;
        let workload = live.get(&service.manifest).filter(|workload| !meta::is_deleting(workload));

        // The pods of another template say nothing about this revision, however well they run.
        let Some(workload) =
            workload.filter(|workload| template_hash(workload) == progress.template)
        else {
            return fail(
                progress,
                match workload.map(|workload| annotation(workload, ROLLED_BACK)) {
                    None => "was deleted",
                    Some("") => "was changed by somebody else during the deployment",
                    Some(rollback) => rollback,
                },
            );
        };

        if progress.stays_stopped && stop_mark(workload).is_some() {
            return self.follow_stopped(workload, progress);
        }

        // Nor does a version become a good one because somebody has taken its pods away.
        let is_off = Counts::of(workload).wanted == 0;
        if is_off && (!progress.pod.is_empty() || progress.phase == Phase::Failed) {
            return fail(progress, "was scaled to 0 before it had kept running");
        }

        let current = live.current_pods(workload);
        let mut state = self.state(service, workload, &current);
        // The workload's numbers still count the pods that have just been deleted or told to restart.
        let is_pending = |pod: &&Pod| pods::is_resuming(pod) || pods::should_be_stopped(pod);
        let is_replacing = progress.runs_again
            && !is_off
            && !live.pods_of(workload).is_empty()
            && !current.iter().any(|pod| pods::is_running(pod));
        let is_early = is_replacing || current.iter().any(is_pending);
        if is_early && matches!(state.phase, Phase::Ready | Phase::Started) {
            state = State::new(Phase::Starting, "starting");
        }

        let keeps_running = self.keeps_running(workload, &current);
        progress.is_settled = match state.phase {
            Phase::Ready => keeps_running && !service.workload.runs_to_completion,
            phase => phase == Phase::Completed,
        };
        if state.phase == Phase::Completed {
            self.end_earlier_sets(workload);
        }

        let suspect = live.new_pods(workload).into_iter().min_by_key(|pod| pods::is_ready(pod));
        progress.pod = match suspect {
            _ if progress.is_settled || is_off => String::new(),
            Some(pod) => pod.name().to_owned(),
            None => std::mem::take(&mut progress.pod),
        };

        // A crashing container runs now and then, which is no recovery.
        if progress.phase != Phase::Failed || progress.is_settled {
            progress.phase = state.phase;
            progress.message = state.text.chars().take(MESSAGE_LENGTH_MAX).collect();
        }
    }

    /// The earlier pods go, or a later start would run both versions.
    fn follow_stopped(&mut self, workload: &Value, progress: &mut ServiceProgress) {
        let live = self.facts.live;
        self.end_earlier_sets(workload);

        progress.is_settled =
            Counts::of(workload).is_observed && live.running_pods(workload).is_empty();
        if progress.is_settled {
            progress.phase = Phase::Stopped;
            "not started".clone_into(&mut progress.message);
        }
    }

    /// A pod that has ended is never available, so its Deployment would keep the earlier pods for ever.
    fn end_earlier_sets(&mut self, workload: &Value) {
        let live = self.facts.live;
        let Some(current) = live.current_set(workload) else { return };

        let earlier =
            live.sets_of(workload).into_iter().filter(|set| meta::uid(set) != meta::uid(current));
        let active = earlier.filter(|set| set["spec"]["replicas"] != 0 && !meta::is_deleting(set));
        self.steps.extend(active.cloned().map(Step::Delete));
    }

    fn state(&mut self, service: &ServiceRecord, workload: &Value, current: &[&Pod]) -> State {
        let live = self.facts.live;
        let counts = Counts::of(workload);
        let new_pods = live.new_pods(workload);
        let refusal =
            condition_of(workload, "ReplicaFailure")["message"].as_str().map(str::to_owned);
        let problem = new_pods.iter().find_map(|pod| pods::problem(pod)).or(refusal);

        if live.has_finished(workload) {
            return State::new(Phase::Completed, "completed");
        }
        if has_condition(workload, "Failed") {
            return State::new(Phase::Failed, "failed").because(problem);
        }

        // The Deployment controller's report of its rollback says more, so a failure is left to it.
        let progressing = condition_of(workload, "Progressing");
        let rolls_back = annotation(workload, AUTO_ROLLBACK) == "true"
            && progressing["reason"] != "NewReplicaSetAvailable";
        let failure = current.iter().find_map(|pod| crash(workload, pod, self.is_recovering(pod)));
        if !rolls_back && let Some(text) = failure {
            return State::new(Phase::Failed, text);
        }
        if is_scheduled(workload) && counts.is_ready() {
            return State::new(Phase::Ready, "scheduled");
        }
        if let Some(text) = readiness(&counts, current) {
            return State::new(Phase::Ready, text);
        }

        let has_run = current.iter().any(|pod| pods::phase(pod) == "Running");
        let Counts { wanted, updated, available, present, .. } = counts;
        let text = match present > updated {
            _ if !counts.is_observed => "applied".to_owned(),
            true => format!("{updated}/{wanted} updated"),
            false => format!("{available}/{wanted} ready"),
        };
        let mut state = State::new(if has_run { Phase::Started } else { Phase::Starting }, text);

        let patience = if rolls_back { Duration::MAX } else { self.start_timeout() };
        let obstacle = current.iter().find_map(|pod| self.obstacle(service, pod, patience));
        let is_overdue =
            !(kind(workload) == "Job" && has_run) && self.is_overdue(workload, &counts);

        let set = live.current_set(workload).map(|set| format!("{:?}", meta::name(set)));
        let names_set = set.is_some_and(|set| meta::text(progressing, &["message"]).contains(&set));
        if is_overdue
            || (rolls_back && names_set && progressing["reason"] == "ProgressDeadlineExceeded")
        {
            state = State::new(
                if is_overdue { Phase::Failed } else { state.phase },
                "made no progress in time",
            );
        }

        match obstacle {
            Some(failed) if failed.phase == Phase::Failed => failed,
            obstacle => state.because(problem.or(obstacle.map(|obstacle| obstacle.text))),
        }
    }

    /// The workload's own condition cannot tell, because it may stem from an earlier deployment.
    fn is_overdue(&mut self, workload: &Value, counts: &Counts) -> bool {
        let seconds =
            workload["spec"]["progressDeadlineSeconds"].as_u64().unwrap_or(DEADLINE_SECONDS);
        let step = format!("step {} {} {}", meta::uid(workload), counts.updated, counts.available);
        self.clocks.has_lasted(step, Duration::from_secs(seconds) + ROLLBACK_WAIT)
    }

    /// Returns what keeps a pod that runs from being ready. It is a failure once `patience` has run out.
    fn obstacle(
        &mut self,
        service: &ServiceRecord,
        pod: &Pod,
        patience: Duration,
    ) -> Option<State> {
        if !pods::is_running(pod) || pods::is_ready(pod) {
            return None;
        }

        // Until its health check has passed, the node does not look at a container's ports.
        if pods::container(pod)?.started != Some(true) {
            let limit = patience.saturating_add(Duration::from_secs(service.health_seconds));
            let phase = if self.has_run_for(pod, limit) { Phase::Failed } else { Phase::Started };

            self.facts.live.failed_checks.get(pod.uid())?;
            return Some(
                State::new(phase, "its health check fails").because(self.check_output(pod)),
            );
        }

        match pods::health(pod).filter(|_health| pods::trial_needs_health(pod)) {
            Some(Health::Unhealthy) => {
                let phase = if patience == Duration::MAX { Phase::Started } else { Phase::Failed };
                let text = "fails the HEALTHCHECK of its image, which the earlier version passes; if \
                            the check no longer fits, set `healthcheck: {disable: true}`";
                return Some(State::new(phase, text).because(self.check_output(pod)));
            }
            Some(Health::Starting) => {
                return Some(State::new(
                    Phase::Started,
                    "waiting for the health check of its image",
                ));
            }
            _ if pods::health(pod) == Some(Health::Unhealthy) => {
                let phase =
                    if self.has_run_for(pod, patience) { Phase::Failed } else { Phase::Started };
                return Some(State::new(phase, "is unhealthy").because(self.check_output(pod)));
            }
            _ => {}
        }

        let ports =
            Vec::from_iter(trial_ports(pod.annotation(TRIAL)?).map(|port| port.to_string()));
        let expected = pods::longest_trial(pod) + REPORT_DELAY;
        if ports.is_empty() || !self.has_run_for(pod, expected) {
            return None;
        }

        let ports = ports.join(" and ");
        Some(match self.has_run_for(pod, patience) {
            true => State::new(Phase::Failed, format!("does not listen on port {ports}")),
            false => {
                State::new(Phase::Started, format!("waiting until it listens on port {ports}"))
            }
        })
    }

    fn check_output(&self, pod: &Pod) -> Option<String> {
        self.facts.live.failed_checks.get(pod.uid()).filter(|output| !output.is_empty()).cloned()
    }

    /// Whether every container that has not ended has run long enough not to be crashing.
    fn keeps_running(&mut self, workload: &Value, current: &[&Pod]) -> bool {
        // The lists are not of one moment, so a ready workload may have only pods that have ended. A
        // federated one may have none here.
        let has_no_pods =
            self.facts.live.pods_of(workload).is_empty() || Counts::of(workload).wanted == 0;
        let mut keeps_running = !current.is_empty() || has_no_pods;

        for pod in current.iter().filter(|pod| pods::exit_code_if_final(pod).is_none()) {
            keeps_running &= self.has_settled(pod);
        }
        keeps_running
    }

    fn has_settled(&mut self, pod: &Pod) -> bool {
        let crash = pods::previous_run(pod).filter(|run| run.exit_code != 0);
        let crashed_after = crash.and_then(pods::run_time).unwrap_or_default();
        self.has_run_for(pod, SETTLE_TIME + crashed_after.min(PREVIOUS_RUN_MAX))
    }

    /// Whether a pod's past crashes count for nothing. A pod that is restarted at once is not replaced, and
    /// keeps its count of restarts, although this deployment may repair its database.
    fn is_recovering(&mut self, pod: &Pod) -> bool {
        let has_time = self.is_earlier(pod)
            && pods::restart_count(pod) >= RESTARTS_MAX
            && !self.clocks.has_lasted(format!("recovery {}", pod.uid()), RECOVERY_TIME);
        self.has_settled(pod) || (has_time && !pods::is_backing_off(pod))
    }

    /// Whether a pod is from before this deployment.
    fn is_earlier(&self, pod: &Pod) -> bool {
        let created = pod.metadata.creation_timestamp.as_ref().map(|created| created.0);
        created < time::parse(&self.rollout.author.time)
    }

    /// The node's clock may be wrong, so it counts only for a pod from before this deployment.
    fn has_run_for(&mut self, pod: &Pod, duration: Duration) -> bool {
        let Facts { now, .. } = self.facts;
        let Some(container) = pods::container(pod) else { return false };
        let running = container.state.as_ref().and_then(|state| state.running.as_ref());
        let Some(started) = running.and_then(|running| running.started_at.as_ref()) else {
            return false;
        };

        let reported = Duration::try_from(now.duration_since(started.0)).unwrap_or_default();

        let run = format!("run {} {}", pod.uid(), container.restart_count);
        self.clocks.has_lasted(run, duration) || (self.is_earlier(pod) && reported >= duration)
    }
}

fn fail(progress: &mut ServiceProgress, reason: &str) {
    progress.is_settled = false;
    progress.phase = Phase::Failed;
    reason.clone_into(&mut progress.message);
}

/// Describes a workload whose pods are all ready, apart from those that have completed.
fn readiness(counts: &Counts, current: &[&Pod]) -> Option<String> {
    let wanted = counts.wanted;
    let ended = current.iter().filter(|pod| pods::has_completed(pod)).count() as i64;
    let ready = current.iter().filter(|pod| pods::is_ready(pod)).count() as i64;

    match ended {
        0 => counts.is_ready().then(|| format!("{wanted}/{wanted} ready")),
        _ => {
            (ended + ready >= wanted).then(|| format!("{ready}/{wanted} ready, {ended} completed"))
        }
    }
}

/// Describes a pod that has failed for good, or that keeps crashing.
fn crash(workload: &Value, pod: &Pod, is_recovering: bool) -> Option<String> {
    if let Some(failure) = pods::failed_hook(pod) {
        return Some(failure);
    }
    if let Some(code) = pods::exit_code_if_final(pod) {
        return (code != 0).then(|| format!("failed: exited with code {code}"));
    }

    // A service with a limit of restarts gets all of them.
    let policy = pods::restart_policy(pod);
    let has_limit = matches!(policy, Some(Restart::OnFailure(Some(_)) | Restart::Always(Some(_))))
        || workload["spec"]["backoffLimit"].as_i64().is_some_and(|limit| limit < i32::MAX.into());
    if has_limit || is_recovering || !has_used_up_restarts(pod) {
        return None;
    }

    let code = pods::previous_run(pod)?.exit_code;
    let advice = if code == 0 { "; if it runs once, set restart: \"no\"" } else { "" };
    Some(format!("keeps exiting with code {code}, and is still being restarted{advice}"))
}

/// Whether a container has failed again after all the restarts that a deployment waits for.
fn has_used_up_restarts(pod: &Pod) -> bool {
    let Some(last) = pods::previous_run(pod) else { return false };
    let run = pods::run_time(last);

    // A container that fails after a longer run is restarted at once, and is never seen to back off.
    let slow_crashes = restarts::GOOD_RUN..SETTLE_TIME + PREVIOUS_RUN_MAX;
    let crashes_slowly = last.exit_code != 0 && run.is_some_and(|run| slow_crashes.contains(&run));

    // The current run may yet succeed.
    let failed = pods::restart_count(pod).saturating_sub(u32::from(pods::is_running(pod)));
    (pods::is_backing_off(pod) || crashes_slowly)
        && failed >= RESTARTS_MAX
        && run.is_none_or(|run| restarts::have_taken(failed, run, CRASH_TIME_MAX))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::compose::record::Record;
    use crate::model::stack::kind::Rollout;
    use crate::object::annotations::RESTART;
    use crate::stacks::live::Live;
    use crate::stacks::plan::clocks::Clocks;

    /// Returns the phases of a service whose pod was `created` then, and keeps crashing after 15 seconds. The
    /// deployment is submitted at 01:00, and looks at the pod after each of the `delays`.
    fn phases_of_crashing_pod(created: &str, delays: [Duration; 3]) -> [Phase; 3] {
        let submitted = "2026-01-01T01:00:00Z";
        let last = json!({"exitCode": 1, "startedAt": "2026-01-01T00:59:00Z",
            "finishedAt": "2026-01-01T00:59:15Z"});
        let mut rollout = Rollout::default();
        rollout.author.time = submitted.to_owned();
        let mut clocks = Clocks::default();

        let mut restarts = 20;
        delays.map(|delay| {
            let now = time::parse(submitted).unwrap() + delay;
            restarts += 1;
            let status = json!({"state": {"running": {"startedAt": time::seconds(now)}},
                "lastState": {"terminated": last}, "restartCount": restarts});
            let pod = json!({"metadata": {"uid": "web", "creationTimestamp": created},
                "status": {"phase": "Running", "containerStatuses": [status]}});
            let pod = Pod::from_value(pod).unwrap();

            let facts = Facts {
                record: &Record::default(),
                live: &Live::default(),
                is_rollback: false,
                is_restore: false,
                unstored_builds: &[],
                now,
            };
            clocks.begin(delay);
            let mut planner =
                Planner { facts, rollout: &mut rollout, clocks: &mut clocks, steps: Vec::new() };
            let workload = json!({"kind": "Deployment", "spec": {"replicas": 1}});
            planner.state(&ServiceRecord::default(), &workload, &[&pod]).phase
        })
    }

    #[test]
    fn only_a_pod_that_was_crashing_before_the_deployment_gets_time_to_recover() {
        let delays = [Duration::ZERO, RECOVERY_TIME / 2, RECOVERY_TIME];
        assert_eq!(
            phases_of_crashing_pod("2026-01-01T00:00:00Z", delays),
            [Phase::Started, Phase::Started, Phase::Failed]
        );
        assert_eq!(phases_of_crashing_pod("2026-01-01T01:00:00Z", delays), [Phase::Failed; 3]);
    }

    fn pod(policy: &str, state: Value, restarts: u32) -> Pod {
        let status = json!({"state": state, "lastState": {"terminated": {"exitCode": 1}}, "restartCount": restarts});
        let pod = json!({"metadata": {"annotations": {RESTART: policy}}, "status": {"containerStatuses": [status]}});
        Pod::from_value(pod).unwrap()
    }

    #[test]
    fn a_service_fails_by_its_restart_policy() {
        let exited = |code: i32| json!({"terminated": {"exitCode": code}});
        let backing_off = || json!({"waiting": {"reason": "CrashLoopBackOff"}});
        for (pod, has_failed) in [
            (pod("on-failure", exited(0), 0), false),
            (pod("on-failure", exited(1), 0), false),
            (pod("no", exited(1), 0), true),
            (pod("on-failure:2", exited(1), 2), true),
            (pod("", backing_off(), 3), false),
            (pod("", backing_off(), 4), true),
            (pod("on-failure:9", backing_off(), 4), false),
        ] {
            assert_eq!(crash(&Value::Null, &pod, false).is_some(), has_failed, "{pod:?}");
        }
    }

    #[test]
    fn a_service_may_crash_for_a_minute_however_quickly_it_is_restarted() {
        let running = json!({"running": {}});
        let backing_off = json!({"waiting": {"reason": "CrashLoopBackOff"}});

        for (state, code, seconds, restarts, has_failed) in [
            (&backing_off, 1, 0, 9, false),
            (&backing_off, 1, 0, 10, true),
            (&running, 1, 0, 50, false),
            (&running, 1, 15, 4, false),
            (&running, 1, 15, 5, true),
            (&running, 0, 15, 50, false),
        ] {
            let last = json!({"exitCode": code, "startedAt": "2026-01-01T00:00:00Z",
                "finishedAt": format!("2026-01-01T00:00:{seconds:02}Z")});
            let status = json!({"state": state, "lastState": {"terminated": last},
                "restartCount": restarts});
            let pod = json!({"metadata": {}, "status": {"containerStatuses": [status]}});
            let pod = Pod::from_value(pod).unwrap();

            assert_eq!(crash(&Value::Null, &pod, false).is_some(), has_failed, "{pod:?}");
            assert_eq!(crash(&Value::Null, &pod, true), None);
        }
    }
}
