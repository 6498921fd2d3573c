//! The Job controller: runs pods to completion and counts each exactly once.
//!
//! The decisions are a pure function of the Job, its pods and the time (`plan.rs`, with failure and
//! success policies in `policy.rs`). This file reads the caches and applies
//! the plan in a crash-safe order.

mod backoff;
mod job_pods;
mod plan;
mod policy;
mod queued;
#[cfg(test)]
mod tests;
mod track;

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use parking_lot::Mutex;
use serde_json::json;

use super::common::controller_ref::{claim_objects, selector_of};
use super::common::handlers;
use super::common::pods;
use super::common::workload::{LocalWorkload, WorkloadController};
use crate::client::PatchKind;
use crate::object::selector::Selector;
use crate::object::status::Result;
use crate::object::well_known::finalizer::JOB_TRACKING;
use crate::object::well_known::label::JOB_NAME;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::Action;
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{CacheSync, IndexBy, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;
use backoff::RecentFailures;
use plan::{JobEvent, Plan, has_tracking_finalizer, is_finished, non_zero, saturating_i32};

pub(super) use plan::new_job_condition;

/// The value of `spec.managedBy` that means this controller.
const MANAGED_BY_US: &str = "kubernetes.io/job-controller";

/// The pods with the tracking finalizer, by the "namespace/name" of the Job that controls them, or else
/// of the Job in their label.
static TRACKED_BY_JOB: IndexBy<CachedPod> = IndexBy(|pod| {
    let owner = pod.controller().filter(|owner| owner.kind == "Job");
    let name = owner.map(|owner| owner.name.as_str()).or_else(|| pod.label(JOB_NAME));
    let name = name.filter(|_| has_tracking_finalizer(pod));
    Vec::from_iter(name.map(|name| ObjectKey::new(pod.namespace(), name).to_string()))
});

/// The Job controller.
pub struct JobController {
    jobs: Informer<Job>,
    pods: Informer<CachedPod>,
    /// The recent pod failures of each running Job that has some.
    failures: Mutex<HashMap<ObjectKey, RecentFailures>>,
    clock: SharedClock,
}

impl JobController {
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        let pods = informers.of::<CachedPod>();
        pods.add_index(&TRACKED_BY_JOB);
        Self { jobs: informers.of(), pods, failures: Mutex::default(), clock }
    }

    /// Returns the pods of the Job named by `key` that still have the tracking finalizer but will never
    /// be counted, because the Job is deleted or finished, or they were orphaned.
    fn abandoned_pods(&self, key: &ObjectKey, job: Option<&Job>) -> Vec<Arc<CachedPod>> {
        let live = job.filter(|job| !is_finished(job)).map(|job| job.uid());
        let mut pods = self.pods.by_index(&TRACKED_BY_JOB, &key.to_string());
        pods.retain(|pod| {
            let owner = pod.controller().filter(|owner| owner.kind == "Job");
            let counted = owner.is_some_and(|owner| Some(owner.uid.as_str()) == live);
            // An orphaned pod that matches a running Job will be adopted and counted.
            let adopted = owner.is_none() && live.is_some();
            !counted && !adopted
        });
        pods
    }

    async fn apply_plan(
        &self,
        pass: &Pass,
        workload: &LocalWorkload<Job>,
        mut plan: Plan,
    ) -> Result<()> {
        let job = workload.object();

        // If deleting the pods fails, skip the Job status update, which assumes that they are gone. The
        // next reconcile counts them again.
        if plan.uncounted_delete {
            let released = remove_finalizers(pass, &std::mem::take(&mut plan.delete)).await;
            released.result.and(pods::delete(pass, job, &released.pods).await)?;
        }

        let planned = plan.create.len();
        let results = pods::create(pass, &self.pods, job, plan.create).await;
        let created = results.iter().filter(|result| result.is_ok()).count();
        let create_error = results.into_iter().find_map(Result::err);
        let create_error = create_error.filter(|status| !is_namespace_terminating(status));

        // A failure to create pods, for example on quota, must not prevent the status update: it sets the
        // start time for the deadline and counts finished pods.
        let active = plan.status.active.unwrap_or(0) - saturating_i32(planned - created);
        plan.status.active = non_zero(active);
        if job.status.as_ref() != Some(&plan.status) {
            let changed = Job { status: Some(plan.status), ..job.clone() };
            workload.update_status(pass, &changed).await?;
        }

        for JobEvent { kind, reason, message } in plan.events {
            pass.event(job, kind, &reason, message);
        }

        // Finalizers go after the status, so that a crash cannot lose a pod that it has not recorded. So do
        // the pods of a finishing Job, which would otherwise count as failed and could change the outcome.
        let released = remove_finalizers(pass, &plan.release).await;
        let deleted = pods::delete(pass, job, &plan.delete).await;
        released.result.and(deleted).and(create_error.map_or(Ok(()), Err))
    }
}

/// The outcome of [`remove_finalizers`].
struct Released {
    /// The pods that no longer have the tracking finalizer.
    pods: Vec<Arc<CachedPod>>,
    /// The first error.
    result: Result<()>,
}

/// Removes the tracking finalizer from pods. The patch names only that finalizer and no version, so it also
/// succeeds if a pod has changed since it was cached.
async fn remove_finalizers(pass: &Pass, pods: &[Arc<CachedPod>]) -> Released {
    let (tracked, untracked): (Vec<_>, Vec<_>) =
        pods.iter().cloned().partition(|pod| has_tracking_finalizer(pod));
    let changes = tracked.iter().map(|pod| {
        let metadata =
            json!({"uid": pod.uid(), "$deleteFromPrimitiveList/finalizers": [JOB_TRACKING]});
        let body = json!({"metadata": metadata});
        Change::Patch { target: pod.target(), kind: PatchKind::Strategic, body }
    });
    let responses = pass.apply_each(changes.collect()).await;

    let mut released = Released { pods: untracked, result: Ok(()) };
    for (pod, response) in tracked.into_iter().zip(responses) {
        match response {
            Err(status) if !status.is_not_found() => {
                released.result = released.result.and(Err(status))
            }
            _ => released.pods.push(pod),
        }
    }
    released
}

impl WorkloadController for JobController {
    type Workload = Job;

    const NAME: &'static str = "job";

    fn workloads(&self) -> &Informer<Job> {
        &self.jobs
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.jobs.clone()), Arc::new(self.pods.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let tracked = self.pods.indexed(&TRACKED_BY_JOB).into_iter();
        let of_pods = tracked.filter_map(|pod| owning_job_key(&pod));
        self.jobs.keys().into_iter().chain(of_pods).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let jobs = handlers::enqueue_workload(&self.jobs, queue);

        let all = self.jobs.clone();
        let queue = queue.clone();
        let pods = self.pods.subscribe_to_changes(move |event| {
            let keys_of = |pod: &Arc<CachedPod>| match owning_job_key(pod) {
                Some(key) => vec![key],
                None => handlers::owner_keys(&**pod, &all, selector),
            };
            let mut keys: Vec<ObjectKey> = event.old_and_new().flat_map(keys_of).collect();
            keys.dedup();
            keys.into_iter().for_each(|key| queue.add_batched(key));
        });

        vec![jobs, pods]
    }

    async fn clean_up(&self, key: &ObjectKey, pass: &Pass) -> Result<()> {
        self.failures.lock().remove(key);
        remove_finalizers(pass, &self.abandoned_pods(key, None)).await.result
    }

    async fn reconcile(
        &self,
        key: &ObjectKey,
        workload: &LocalWorkload<Job>,
        pass: &Pass,
    ) -> Result<Action> {
        let job = workload.object();
        let external = job.spec.as_ref().and_then(|spec| spec.managed_by.as_deref());
        if external.is_some_and(|manager| manager != MANAGED_BY_US) {
            return Ok(Action::Await);
        }

        remove_finalizers(pass, &self.abandoned_pods(key, Some(job))).await.result?;
        if is_finished(job) {
            self.failures.lock().remove(key);
            return Ok(Action::Await);
        }

        let Some(spec) = &job.spec else { return Ok(Action::Await) };
        if workload.runs_elsewhere() && self.pods.count_owned_by(job.uid()) == 0 {
            return Ok(Action::Await);
        }

        let known = ["NonIndexed", "Indexed"];
        if spec.completion_mode.as_deref().is_some_and(|mode| !known.contains(&mode)) {
            let text = "Skipped Job sync because completion mode is unknown".to_owned();
            pass.event(job, EventType::Warning, "UnknownCompletionMode", text);
            return Ok(Action::Await);
        }

        let Some(selector) = &spec.selector else { return Ok(Action::Await) };
        let selector = selector_of(selector);
        let candidates = self.pods.claimable(&key.namespace, job.uid(), &selector);
        pass.record_objects(candidates.len());
        let pods = claim_objects(pass, job, &selector, candidates, Some(JOB_TRACKING)).await?;

        let earlier = self.failures.lock().remove(key).unwrap_or_default();
        let plan = plan::plan(job, spec, &pods, &earlier, self.clock.now());
        if !plan.failures.is_empty() {
            self.failures.lock().insert(key.clone(), plan.failures.clone());
        }

        let requeue_after = plan.requeue_after;
        self.apply_plan(pass, workload, plan).await?;
        Ok(requeue_after.map_or(Action::Await, Action::After))
    }
}

/// Whether this controller manages a Job, and the Job is neither being deleted nor about to finish.
pub(super) fn may_create_pods(job: &Job) -> bool {
    let manager = job.spec.as_ref().and_then(|spec| spec.managed_by.as_deref());
    let has = |kind: &str| job.status.as_ref().is_some_and(|it| plan::find(it, kind).is_some());
    manager.is_none_or(|manager| manager == MANAGED_BY_US)
        && !job.is_deleting()
        && !["SuccessCriteriaMet", "FailureTarget", "Complete", "Failed"].into_iter().any(has)
}

fn selector(job: &Job) -> Selector {
    let selector = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.map_or_else(Selector::nothing, selector_of)
}

/// The key of the Job that owns a pod. For an orphan with the tracking finalizer, the Job named in its
/// job-name label.
fn owning_job_key(pod: &CachedPod) -> Option<ObjectKey> {
    let name = match pod.controller() {
        Some(owner) if owner.kind == "Job" => owner.name.as_str(),
        Some(_) => return None,
        None => pod.label(JOB_NAME).filter(|_| has_tracking_finalizer(pod))?,
    };
    Some(ObjectKey::new(pod.namespace(), name))
}
