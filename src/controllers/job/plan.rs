//! Plans the next step of a Job from its status and its pods.
//!
//! Limits, deadlines and policies are checked in upstream's order (`job_controller.go`), and the first
//! that applies decides how the Job finishes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::backoff::{self, RecentFailures};
use super::job_pods;
use super::policy::{self, PolicyAction};
use super::queued;
use crate::controllers::common::completion_indexes::{CompletionIndexSet, pod_completion_index};
use crate::controllers::common::pods::{is_active, is_terminal, phase};
use crate::controllers::common::{BURST_PODS, duration, pod_budget};
use crate::object::well_known::finalizer::JOB_TRACKING;
use crate::reconcile::{CachedPod, EventType, Object};

/// The pod and Job status writes of one reconcile.
#[derive(Debug, Default)]
pub struct Plan {
    /// Pods to delete.
    pub delete: Vec<Arc<CachedPod>>,
    /// Whether the Job keeps running. The pods in `delete` then lose their tracking finalizer first, so
    /// that they do not count as failed. Otherwise they are deleted after the status has recorded the
    /// outcome.
    pub uncounted_delete: bool,
    /// Pods to create.
    pub create: Vec<Pod>,
    /// Whether more pods are missing than one reconcile creates.
    pub has_more_to_create: bool,
    /// The Job's new status.
    pub status: JobStatus,
    /// Events to record once the status is written.
    pub events: Vec<JobEvent>,
    /// Pods whose finalizer can be removed once the status is written.
    pub release: Vec<Arc<CachedPod>>,
    /// The delay after which to requeue the Job, for `activeDeadlineSeconds` or a failure backoff.
    pub requeue_after: Option<Duration>,
    /// The failures to pass to the next plan.
    pub(super) failures: RecentFailures,
}

#[derive(Debug)]
pub struct JobEvent {
    pub kind: EventType,
    pub reason: String,
    pub message: String,
}

impl JobEvent {
    pub fn new(kind: EventType, reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self { kind, reason: reason.into(), message: message.into() }
    }
}

/// Builds a Job condition with `lastProbeTime` and `lastTransitionTime` set to `now`.
pub fn new_job_condition(
    kind: &str,
    status: &str,
    reason: &str,
    text: &str,
    now: Timestamp,
) -> JobCondition {
    JobCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(text.to_owned()),
        last_probe_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    }
}

/// Returns the condition of this type if its status is True.
pub fn find<'a>(status: &'a JobStatus, kind: &str) -> Option<&'a JobCondition> {
    let mut conditions = status.conditions.iter().flatten();
    conditions.find(|condition| condition.type_ == kind && condition.status == "True")
}

/// Whether a Job is complete or has failed.
pub fn is_finished(job: &Job) -> bool {
    job.status
        .as_ref()
        .is_some_and(|it| find(it, "Complete").is_some() || find(it, "Failed").is_some())
}

/// Whether a pod still has the tracking finalizer.
pub fn has_tracking_finalizer(pod: &CachedPod) -> bool {
    pod.metadata.finalizers.iter().flatten().any(|name| name == JOB_TRACKING)
}

/// Plans the pod creations, pod deletions and status update of one Job reconcile, given all of the Job's
/// pods and the failures of the previous plan.
pub(super) fn plan(
    job: &Job,
    spec: &JobSpec,
    pods: &[Arc<CachedPod>],
    earlier: &RecentFailures,
    now: Timestamp,
) -> Plan {
    let mut planner = Planner::new(job, spec, pods, now);
    planner.collect_failures(earlier);
    planner.count_finished_pods();
    planner.decide_outcome();
    planner.compute_finished_indexes();

    if planner.outcome.is_some() {
        planner.delete_active();
    } else {
        planner.sync_running_job();
    }

    planner.track_finished_pods();
    queued::constrain_pods(job, &mut planner.plan);
    planner.plan
}

/// Whether and why a Job succeeds or fails. The Job first gets the SuccessCriteriaMet or FailureTarget
/// condition, and later Complete or Failed.
#[derive(Clone, Debug)]
pub(super) struct JobOutcome {
    pub(super) success: bool,
    pub(super) reason: String,
    pub(super) message: String,
}

impl JobOutcome {
    fn recorded_in(status: &JobStatus) -> Option<Self> {
        let success = find(status, "SuccessCriteriaMet");
        let condition = success.or_else(|| find(status, "FailureTarget"))?;

        Some(Self {
            success: success.is_some(),
            reason: condition.reason.clone().unwrap_or_default(),
            message: condition.message.clone().unwrap_or_default(),
        })
    }
}

/// The uids in `status.uncountedTerminatedPods`.
pub(super) struct UncountedPods {
    pub(super) succeeded: BTreeSet<String>,
    pub(super) failed: BTreeSet<String>,
}

pub(super) struct Planner<'a> {
    pub(super) job: &'a Job,
    pub(super) spec: &'a JobSpec,
    pub(super) pods: &'a [Arc<CachedPod>],
    pub(super) now: Timestamp,
    pub(super) plan: Plan,
    pub(super) active: Vec<Arc<CachedPod>>,
    pub(super) terminating: usize,
    pub(super) succeeded: i32,
    pub(super) failed: i32,
    /// The indexes in `status.completedIndexes`. Unlike `succeeded_indexes`, this excludes succeeded pods
    /// that are not yet recorded in the status.
    pub(super) counted_indexes: CompletionIndexSet,
    pub(super) succeeded_indexes: CompletionIndexSet,
    pub(super) failed_indexes: Option<CompletionIndexSet>,
    /// For each completion index that will be retried, the failed pod to replace.
    pub(super) replaced: BTreeMap<i32, Arc<CachedPod>>,
    pub(super) outcome: Option<JobOutcome>,
    /// Whether the stored status already has the outcome. An outcome that it has recorded is final.
    is_decided: bool,
}

impl<'a> Planner<'a> {
    fn new(job: &'a Job, spec: &'a JobSpec, pods: &'a [Arc<CachedPod>], now: Timestamp) -> Self {
        let mut status = job.status.clone().unwrap_or_default();
        status.uncounted_terminated_pods.get_or_insert_default();
        if status.start_time.is_none() && !suspended(job, spec) {
            status.start_time = Some(Time(now));
        }
        queued::forget_admission(job, &mut status);

        let outcome = JobOutcome::recorded_in(&status);
        let plan = Plan { status, ..Plan::default() };
        let active = pods.iter().filter(|pod| is_active(pod)).cloned().collect();
        let is_terminating = |pod: &&Arc<CachedPod>| pod.is_deleting() && !is_terminal(pod);
        let terminating = pods.iter().filter(is_terminating).count();

        Self {
            job,
            spec,
            pods,
            now,
            plan,
            active,
            terminating,
            succeeded: 0,
            failed: 0,
            counted_indexes: CompletionIndexSet::default(),
            succeeded_indexes: CompletionIndexSet::default(),
            failed_indexes: None,
            replaced: BTreeMap::new(),
            is_decided: outcome.is_some(),
            outcome,
        }
    }

    pub(super) fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    fn completions(&self) -> i32 {
        self.spec.completions.unwrap_or(0)
    }

    pub(super) fn uncounted_pod_uids(&self) -> UncountedPods {
        let uncounted = self.plan.status.uncounted_terminated_pods.clone().unwrap_or_default();
        UncountedPods {
            succeeded: uncounted.succeeded.into_iter().flatten().collect(),
            failed: uncounted.failed.into_iter().flatten().collect(),
        }
    }

    /// Whether the pod's completion index is below `spec.completions`. Always true for a non-indexed Job.
    pub(super) fn has_valid_index(&self, pod: &CachedPod) -> bool {
        !self.is_indexed()
            || pod_completion_index(pod).is_some_and(|index| index < self.completions())
    }

    /// Whether a pod has failed, or is terminating and counts as failed for that.
    pub(super) fn is_failed(&self, pod: &CachedPod) -> bool {
        // The controller deletes the remaining pods of a finishing Job. That is no failure of theirs.
        if self.is_decided && pod.is_deleting() {
            return false;
        }

        phase(pod) == "Failed"
            || (!self.only_replaces_failed() && pod.is_deleting() && phase(pod) != "Succeeded")
    }

    /// Whether a terminating pod is replaced only once it has failed.
    fn only_replaces_failed(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
            || self.spec.pod_failure_policy.is_some()
    }

    fn collect_failures(&mut self, earlier: &RecentFailures) {
        // A terminating pod without the finalizer is either known already, or the controller has deleted
        // it, for example to suspend the Job.
        let failures = earlier.updated(self.job.uid(), self.pods, |pod| {
            self.is_failed(pod) && (has_tracking_finalizer(pod) || !pod.is_deleting())
        });
        self.plan.failures = failures;
    }

    fn count_finished_pods(&mut self) {
        let UncountedPods { succeeded, failed } = self.uncounted_pod_uids();
        let tracked =
            self.pods.iter().filter(|pod| has_tracking_finalizer(pod) && self.has_valid_index(pod));

        let mut more_succeeded = succeeded.len();
        let mut more_failed = failed.len();
        for pod in tracked {
            let done = phase(pod) == "Succeeded";
            more_succeeded += usize::from(done && !succeeded.contains(pod.uid()));
            let newly_failed = self.is_failed(pod) && !failed.contains(pod.uid());
            more_failed += usize::from(
                newly_failed && policy::match_policy(self.job, pod).counts_as_failure(),
            );
        }

        let status = &self.plan.status;
        self.succeeded =
            status.succeeded.unwrap_or(0).saturating_add(saturating_i32(more_succeeded));
        self.failed = status.failed.unwrap_or(0).saturating_add(saturating_i32(more_failed));
    }

    fn backoff_limit(&self) -> i32 {
        // With `backoffLimitPerIndex`, `backoffLimit` defaults to unlimited.
        let default = if self.spec.backoff_limit_per_index.is_some() { i32::MAX } else { 6 };
        self.spec.backoff_limit.unwrap_or(default)
    }

    fn decide_outcome(&mut self) {
        if self.is_decided {
            return;
        }

        let failed = self.pods.iter().filter(|pod| self.is_failed(pod));
        let fatal = failed.filter(|_| self.spec.pod_failure_policy.is_some()).find_map(|pod| {
            match policy::match_policy(self.job, pod) {
                PolicyAction::FailJob(message) => Some(message),
                _ => None,
            }
        });

        if let Some(message) = fatal {
            self.fail("PodFailurePolicy", &message);
        } else if self.failed > self.backoff_limit() || self.restarts_exceed_limit() {
            self.fail("BackoffLimitExceeded", "Job has reached the specified backoff limit");
        } else if let Some(left) = self.time_until_deadline() {
            if left.is_zero() {
                self.fail("DeadlineExceeded", "Job was active longer than specified deadline");
            } else {
                self.requeue_within(left);
            }
        }
    }

    fn fail(&mut self, reason: &str, message: &str) {
        self.outcome = Some(JobOutcome {
            success: false,
            reason: reason.to_owned(),
            message: message.to_owned(),
        });
    }

    fn requeue_within(&mut self, after: Duration) {
        self.plan.requeue_after =
            Some(self.plan.requeue_after.map_or(after, |present| present.min(after)));
    }

    fn time_until_deadline(&self) -> Option<Duration> {
        let seconds =
            self.spec.active_deadline_seconds.filter(|_| !suspended(self.job, self.spec))?;
        let start = self.plan.status.start_time.as_ref()?.0;
        let deadline = start + duration::from_seconds(seconds);
        Some(Duration::try_from(deadline.duration_since(self.now)).unwrap_or(Duration::ZERO))
    }

    /// With `restartPolicy: OnFailure`, container restarts count towards the backoff limit.
    fn restarts_exceed_limit(&self) -> bool {
        let policy = self.spec.template.spec.as_ref().and_then(|it| it.restart_policy.as_deref());
        if policy != Some("OnFailure") {
            return false;
        }

        let live = self.pods.iter().filter(|pod| matches!(phase(pod), "Running" | "Pending"));
        let restarts: i64 = live.map(|pod| job_pods::restarts_after_failures(pod)).sum();
        let limit = i64::from(self.backoff_limit());
        if limit == 0 { restarts > 0 } else { restarts >= limit }
    }

    fn compute_finished_indexes(&mut self) {
        if !self.is_indexed() {
            return;
        }

        let completions = self.completions();
        let status = &self.plan.status;
        let text = status.completed_indexes.as_deref().unwrap_or("");
        self.counted_indexes = CompletionIndexSet::parse(text, completions);
        self.succeeded_indexes = self.counted_indexes.clone();

        let tracked: Vec<(i32, Arc<CachedPod>)> = self
            .pods
            .iter()
            .filter(|pod| has_tracking_finalizer(pod) && self.has_valid_index(pod))
            .filter_map(|pod| Some((pod_completion_index(pod)?, pod.clone())))
            .collect();
        for (index, _) in tracked.iter().filter(|(_, pod)| phase(pod) == "Succeeded") {
            self.succeeded_indexes.insert(*index);
        }
        self.succeeded = self.succeeded_indexes.len();

        if let Some(limit) = self.spec.backoff_limit_per_index {
            let text = self.plan.status.failed_indexes.as_deref().unwrap_or("");
            let mut failed = CompletionIndexSet::parse(text, completions);
            for (index, pod) in tracked.iter().filter(|(_, pod)| self.is_failed(pod)) {
                let action = policy::match_policy(self.job, pod);
                let exhausted =
                    action.counts_as_failure() && job_pods::failures(pod).counted >= limit;
                if action == PolicyAction::FailIndex || exhausted {
                    failed.insert(*index);
                }
            }

            self.check_failed_indexes(&failed);
            self.find_pods_to_replace(&tracked, &failed);
            self.failed_indexes = Some(failed);
        }

        if self.outcome.is_none()
            && let Some(message) = policy::success(self.job, &self.succeeded_indexes)
        {
            self.outcome =
                Some(JobOutcome { success: true, reason: "SuccessPolicy".to_owned(), message });
        }
    }

    fn check_failed_indexes(&mut self, failed: &CompletionIndexSet) {
        if self.outcome.is_some() {
            return;
        }

        let failed_count = failed.len();
        let done = self.succeeded_indexes.len();
        if self.spec.max_failed_indexes.is_some_and(|limit| failed_count > limit) {
            let text = "Job has exceeded the specified maximal number of failed indexes";
            self.fail("MaxFailedIndexesExceeded", text);
        } else if failed_count > 0 && failed_count + done >= self.completions() {
            self.fail("FailedIndexes", "Job has failed indexes");
        }
    }

    fn find_pods_to_replace(
        &mut self,
        tracked: &[(i32, Arc<CachedPod>)],
        failed: &CompletionIndexSet,
    ) {
        let active: BTreeSet<i32> =
            self.active.iter().filter_map(|pod| pod_completion_index(pod)).collect();

        let mut replaced: BTreeMap<i32, Arc<CachedPod>> = BTreeMap::new();
        for (index, pod) in tracked.iter().filter(|(_, pod)| self.is_failed(pod)) {
            if self.succeeded_indexes.contains(*index)
                || failed.contains(*index)
                || active.contains(index)
            {
                continue;
            }

            let rank =
                |pod: &CachedPod| (job_pods::failures(pod).total(), job_pods::finished_at(pod));
            if replaced.get(index).is_none_or(|other| rank(other) <= rank(pod)) {
                replaced.insert(*index, pod.clone());
            }
        }

        self.replaced = replaced;
    }

    /// The Job is finishing, so delete all active pods.
    fn delete_active(&mut self) {
        self.plan.delete = std::mem::take(&mut self.active);
    }

    fn sync_running_job(&mut self) {
        if self.job.is_deleting() {
            return;
        }

        self.create_and_delete_pods();
        let left = self.active.len() - self.plan.delete.len() + self.plan.create.len();
        let complete = match self.spec.completions {
            None => self.succeeded > 0 && left == 0,
            Some(wanted) => self.succeeded >= wanted && left == 0,
        };

        if complete {
            if queued::waits_in(self.job).is_some() {
                self.plan.status.start_time.get_or_insert(Time(self.now));
            }
            self.plan.create.clear();
            self.outcome = Some(JobOutcome {
                success: true,
                reason: "CompletionsReached".to_owned(),
                message: "Reached expected number of succeeded pods".to_owned(),
            });
        } else {
            self.sync_suspended_condition();
        }

        let deleted: BTreeSet<String> =
            self.plan.delete.iter().map(|pod| pod.uid().to_owned()).collect();
        self.active.retain(|pod| !deleted.contains(pod.uid()));
    }

    fn create_and_delete_pods(&mut self) {
        self.plan.uncounted_delete = true;

        let active = self.active.len();
        let parallelism = self.spec.parallelism.unwrap_or(1);
        let wanted = match self.spec.completions {
            _ if suspended(self.job, self.spec) => 0,
            None if self.succeeded > 0 => saturating_i32(active),
            None => parallelism,
            Some(completions) => (completions - self.succeeded).clamp(0, parallelism.max(0)),
        };
        let wanted = usize::try_from(wanted).unwrap_or(0);

        let mut surplus = self.select_pods_to_delete(active.saturating_sub(wanted));
        if !suspended(self.job, self.spec) {
            surplus.truncate(BURST_PODS);
        }
        if !surplus.is_empty() {
            self.plan.delete = surplus;
            return;
        }

        let not_yet_replaced = if self.only_replaces_failed() { self.terminating } else { 0 };
        let missing = wanted.saturating_sub(not_yet_replaced + active);
        if missing == 0 || suspended(self.job, self.spec) {
            return;
        }

        if self.spec.backoff_limit_per_index.is_none() {
            let wait = self.plan.failures.remaining(self.now);
            if !wait.is_zero() {
                self.requeue_within(wait);
                return;
            }
        }

        let burst = pod_budget::burst(&self.spec.template, missing.min(BURST_PODS));
        self.plan.has_more_to_create = burst < missing;
        if self.is_indexed() {
            self.create_indexed_pods(burst);
        } else {
            self.plan.create = vec![job_pods::pod(self.job, self.spec, None, None); burst];
        }
    }

    /// Selects at least `minimum` active pods to delete, starting with duplicate and out-of-range
    /// indexes.
    fn select_pods_to_delete(&self, minimum: usize) -> Vec<Arc<CachedPod>> {
        let mut left = self.active.clone();
        let mut surplus = Vec::new();
        job_pods::sort_by_progress(&mut left);

        if self.is_indexed() {
            let mut seen = BTreeSet::new();
            // Iterate in reverse deletion order, so that each completion index keeps the pod that would
            // be deleted last.
            left = left
                .into_iter()
                .rev()
                .filter(|pod| {
                    let keep = self.has_valid_index(pod)
                        && pod_completion_index(pod).is_some_and(|it| seen.insert(it));
                    if !keep {
                        surplus.push(pod.clone());
                    }
                    keep
                })
                .collect();
            left.reverse();
        }

        let more = minimum.saturating_sub(surplus.len());
        surplus.extend(left.into_iter().take(more));
        surplus
    }

    fn create_indexed_pods(&mut self, missing: usize) {
        let mut taken = self.succeeded_indexes.clone();
        let occupies_index = |pod: &&Arc<CachedPod>| {
            is_active(pod)
                || (self.only_replaces_failed() && pod.is_deleting() && !is_terminal(pod))
        };
        for index in
            self.pods.iter().filter(occupies_index).filter_map(|pod| pod_completion_index(pod))
        {
            taken.insert(index);
        }

        if let Some(failed) = &self.failed_indexes {
            taken.merge(failed);
        }

        let mut soonest = None;
        for index in taken.first_missing(missing, self.completions()) {
            let replaced = self.replaced.get(&index).map(|pod| &**pod);
            let wait = replaced.map_or(Duration::ZERO, |pod| {
                let failures = job_pods::failures(pod).total().unsigned_abs() + 1;
                backoff::remaining_after(job_pods::finished_at(pod), failures, self.now)
            });
            if wait.is_zero() {
                let pod = job_pods::pod(self.job, self.spec, Some(index), replaced);
                self.plan.create.push(pod);
            } else {
                soonest = Some(soonest.map_or(wait, |other: Duration| other.min(wait)));
            }
        }

        if let Some(wait) = soonest {
            self.requeue_within(wait);
        }
    }

    fn sync_suspended_condition(&mut self) {
        let is_suspended = suspended(self.job, self.spec);
        let queue = queued::waits_in(self.job).filter(|_| self.spec.suspend != Some(true));
        let queued = queue.map(|queue| format!("Job waits for admission by queue {queue}"));
        let (condition_status, reason, text) = match (is_suspended, &queued) {
            (true, Some(text)) => ("True", queued::QUEUED, text.as_str()),
            (true, None) => ("True", "JobSuspended", "Job suspended"),
            (false, _) => ("False", "JobResumed", "Job resumed"),
        };

        let conditions = self.plan.status.conditions.get_or_insert_default();
        let new = new_job_condition("Suspended", condition_status, reason, text, self.now);
        match conditions.iter_mut().find(|it| it.type_ == "Suspended") {
            Some(present) if present.status == condition_status => {
                if queued.is_some() || present.reason.as_deref() == Some(queued::QUEUED) {
                    present.reason = new.reason;
                    present.message = new.message;
                }
                return;
            }
            Some(present) => *present = new,
            None if is_suspended => conditions.push(new),
            None => return,
        }

        let event = if is_suspended { "Suspended" } else { "Resumed" };
        self.plan.events.push(JobEvent::new(EventType::Normal, event, text));
        self.plan.status.start_time = (!is_suspended).then_some(Time(self.now));
    }
}

fn suspended(job: &Job, spec: &JobSpec) -> bool {
    spec.suspend == Some(true) || queued::waits_in(job).is_some()
}

pub(super) fn saturating_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Maps a zero pod count to `None`, so that the Job status omits it, as upstream does.
pub(super) fn non_zero(count: i32) -> Option<i32> {
    (count != 0).then_some(count)
}
