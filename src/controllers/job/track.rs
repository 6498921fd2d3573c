//! Counts finished pods exactly once and finishes the Job when all are counted.
//!
//! Counting must survive pod deletion and controller crashes, so it takes three steps. The pod's uid is
//! added to `status.uncountedTerminatedPods`, then its finalizer is removed, and then the uid is moved
//! into the counter. Each reconcile takes the steps that it can, and the pod updates trigger the next.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::plan::{
    JobEvent, Planner, UncountedPods, find, has_tracking_finalizer, new_job_condition, non_zero,
    saturating_i32,
};
use super::policy;
use crate::controllers::common::completion_indexes::pod_completion_index;
use crate::controllers::common::pods::{is_ready, phase};
use crate::reconcile::{CachedPod, EventType, Object};

/// Maximum number of pod uids in `status.uncountedTerminatedPods`. Further pods wait for the next
/// reconcile.
const UNCOUNTED_PODS_MAX: usize = 500;

impl Planner<'_> {
    /// Counts finished pods, and finishes the Job when all are counted.
    pub(super) fn track_finished_pods(&mut self) {
        let tracked: BTreeSet<String> = self
            .pods
            .iter()
            .filter(|pod| has_tracking_finalizer(pod))
            .map(|pod| pod.uid().to_owned())
            .collect();
        self.flush_uncounted(&tracked);
        let full = self.record_finished();

        if self.is_indexed() {
            let text = self.counted_indexes.to_string();
            let status = &mut self.plan.status;
            status.succeeded = non_zero(self.counted_indexes.len());
            status.completed_indexes = Some(text).filter(|text| !text.is_empty());
            status.failed_indexes = self.failed_indexes.as_ref().map(ToString::to_string);
        }

        let deleted = self.plan.delete.len();
        let created = self.plan.create.len();
        let status = &mut self.plan.status;
        let ready = self.active.iter().filter(|pod| is_ready(pod)).count();
        status.active = non_zero(saturating_i32(self.active.len() + created));
        status.ready = Some(saturating_i32(ready));
        status.terminating = Some(saturating_i32(self.terminating + deleted));

        let waits = full || !self.plan.release.is_empty() || self.terminating + deleted > 0;
        self.set_final_conditions(waits);
    }

    /// Removes the pods that no longer have the tracking finalizer from `uncountedTerminatedPods`, and
    /// adds them to `status.succeeded` or `status.failed`.
    fn flush_uncounted(&mut self, tracked: &BTreeSet<String>) {
        let status = &mut self.plan.status;
        let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
        for (list, total) in [
            (&mut uncounted.succeeded, &mut status.succeeded),
            (&mut uncounted.failed, &mut status.failed),
        ] {
            let Some(uids) = list else { continue };
            let before = uids.len();
            uids.retain(|uid| tracked.contains(uid));

            let counted = before - uids.len();
            if counted > 0 {
                *total = non_zero(total.unwrap_or(0).saturating_add(saturating_i32(counted)));
            }
            if uids.is_empty() {
                *list = None;
            }
        }
    }

    /// Adds finished pods to `uncountedTerminatedPods`. Returns whether that list reached its size limit.
    fn record_finished(&mut self) -> bool {
        let UncountedPods { mut succeeded, mut failed } = self.uncounted_pod_uids();
        let mut new_indexes = 0;
        let mut full = false;
        let failing = self.outcome.as_ref().is_some_and(|outcome| !outcome.success);

        for pod in self.pods.iter().filter(|pod| has_tracking_finalizer(pod)) {
            let pod_failed = self.is_failed(pod);
            if !self.may_remove_finalizer(pod, pod_failed) {
                continue;
            }
            self.plan.release.push(pod.clone());

            let uid = pod.uid();
            if phase(pod) == "Succeeded" && !failed.contains(uid) {
                if !self.is_indexed() {
                    succeeded.insert(uid.to_owned());
                } else if self.has_valid_index(pod)
                    && let Some(index) = pod_completion_index(pod)
                {
                    new_indexes += usize::from(!self.counted_indexes.contains(index));
                    self.counted_indexes.insert(index);
                }
            } else if (pod_failed || failing)
                && self.has_valid_index(pod)
                && policy::match_policy(self.job, pod).counts_as_failure()
            {
                failed.insert(uid.to_owned());
            }

            if new_indexes + succeeded.len() + failed.len() >= UNCOUNTED_PODS_MAX {
                full = true;
                break;
            }
        }

        let uncounted = self.plan.status.uncounted_terminated_pods.get_or_insert_default();
        uncounted.succeeded = non_empty_list(succeeded);
        uncounted.failed = non_empty_list(failed);
        full
    }

    fn may_remove_finalizer(&self, pod: &CachedPod, pod_failed: bool) -> bool {
        if self.job.is_deleting() || self.outcome.is_some() || phase(pod) == "Succeeded" {
            return true;
        }

        // A failed pod keeps its finalizer until its replacement has inherited the failure count.
        let awaited = pod_completion_index(pod)
            .and_then(|index| self.replaced.get(&index))
            .map(|pod| pod.uid());
        pod_failed && awaited != Some(pod.uid())
    }

    fn set_final_conditions(&mut self, waits: bool) {
        let Some(outcome) = self.outcome.clone() else { return };
        let status = &mut self.plan.status;
        let (interim, terminal) = match outcome.success {
            true => ("SuccessCriteriaMet", "Complete"),
            false => ("FailureTarget", "Failed"),
        };

        let uncounted = status.uncounted_terminated_pods.clone().unwrap_or_default();
        let counting = uncounted.succeeded.is_some() || uncounted.failed.is_some();
        let known = find(status, interim).is_some();
        let new_condition = |kind: &str| {
            new_job_condition(kind, "True", &outcome.reason, &outcome.message, self.now)
        };

        if !known {
            tracing::debug!(condition = interim, reason = %outcome.reason, "the Job is ending");
            status.conditions.get_or_insert_default().push(new_condition(interim));
        }

        if waits || counting {
            tracing::debug!("the Job waits until all its pods have ended and are counted");
            return;
        }

        status.conditions.get_or_insert_default().push(new_condition(terminal));
        if outcome.success {
            status.completion_time = Some(Time(self.now));
            let done = status.succeeded.unwrap_or(0);
            if self.spec.completions.is_some_and(|wanted| done > wanted) {
                let text = "Too many succeeded pods running after completion count reached";
                self.plan.events.push(JobEvent::new(
                    EventType::Warning,
                    "TooManySucceededPods",
                    text,
                ));
            }
            self.plan.events.push(JobEvent::new(EventType::Normal, "Completed", "Job completed"));
        } else {
            self.plan.events.push(JobEvent::new(
                EventType::Warning,
                outcome.reason,
                outcome.message,
            ));
        }
    }
}

fn non_empty_list(uids: BTreeSet<String>) -> Option<Vec<String>> {
    (!uids.is_empty()).then(|| uids.into_iter().collect())
}
