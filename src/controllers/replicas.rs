//! The ReplicaSet and ReplicationController controllers.
//!
//! They share one implementation, as upstream, because the kinds differ only in their selector and status
//! types.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition};
use k8s_openapi::api::core::v1::{
    PodTemplateSpec, ReplicationController, ReplicationControllerCondition,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::common::controller_ref::{claim_objects, selector_of};
use super::common::failure_backoff::{self, FailureBackoff};
use super::common::pods::{self, is_active, time_until_available};
use super::common::workload::{LocalWorkload, WorkloadController};
use super::common::{BURST_PODS, first_pod, handlers, pod_budget};
use crate::object::annotations::{ENDED, ended_mark};
use crate::object::selector::Selector;
use crate::object::status::Result;
use crate::object::well_known::label::POD_TEMPLATE_HASH;
use crate::reconcile::batching::BATCH_PERIOD;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::Action;
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Change, Object, ObjectKey};
use crate::stdx::clock::SharedClock;

/// A status condition of a ReplicaSet or ReplicationController.
#[derive(Clone, Debug, PartialEq)]
pub struct Condition {
    kind: String,
    status: String,
    reason: Option<String>,
    message: Option<String>,
    since: Option<Time>,
}

/// The status of a ReplicaSet or ReplicationController.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplicaStatus {
    replicas: i32,
    fully_labeled: i32,
    ready: i32,
    available: i32,
    /// The pods that are being deleted and may still run. ReplicationControllers have no such field.
    terminating: Option<i32>,
    observed_generation: i64,
    conditions: Vec<Condition>,
}

/// The fields common to ReplicaSet and ReplicationController, so that one controller can serve both.
pub trait ReplicatedWorkload: Object {
    /// The controller's name.
    const CONTROLLER: &'static str;
    /// Whether the status has the field `terminatingReplicas`.
    const COUNTS_TERMINATING: bool;
    /// Returns the workload's `spec.replicas`.
    fn replicas(&self) -> i32;
    /// Returns the workload's `spec.selector`. An empty selector matches no pods.
    fn selector(&self) -> Selector;
    /// Returns the workload's pod template.
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// Returns the workload's `spec.minReadySeconds`.
    fn min_ready_seconds(&self) -> i32;
    /// Returns the replica counts and conditions in the workload's status.
    fn counts(&self) -> ReplicaStatus;
    /// Returns a copy of the workload with its status set to `counts`.
    fn with_counts(&self, counts: &ReplicaStatus) -> Self;
}

macro_rules! status_of {
    ($status:expr) => {{
        let status = $status;
        ReplicaStatus {
            replicas: status.replicas,
            fully_labeled: status.fully_labeled_replicas.unwrap_or(0),
            ready: status.ready_replicas.unwrap_or(0),
            available: status.available_replicas.unwrap_or(0),
            terminating: None,
            observed_generation: status.observed_generation.unwrap_or(0),
            conditions: status
                .conditions
                .unwrap_or_default()
                .into_iter()
                .map(|it| Condition {
                    kind: it.type_,
                    status: it.status,
                    reason: it.reason,
                    message: it.message,
                    since: it.last_transition_time,
                })
                .collect(),
        }
    }};
}

macro_rules! fill_status {
    ($object:expr, $counts:expr, $condition:ident) => {{
        let mut object = $object.clone();
        let counts = $counts;
        let status = object.status.get_or_insert_default();

        // Upstream omits zero replica counts from the status.
        let some = |number: i32| (number != 0).then_some(number);
        status.replicas = counts.replicas;
        status.fully_labeled_replicas = some(counts.fully_labeled);
        status.ready_replicas = some(counts.ready);
        status.available_replicas = some(counts.available);
        status.observed_generation = Some(counts.observed_generation);

        let conditions = counts.conditions.iter().cloned().map(|it| $condition {
            type_: it.kind,
            status: it.status,
            reason: it.reason,
            message: it.message,
            last_transition_time: it.since,
        });
        let conditions: Vec<_> = conditions.collect();
        status.conditions = (!conditions.is_empty()).then_some(conditions);

        object
    }};
}

impl ReplicatedWorkload for ReplicaSet {
    const CONTROLLER: &'static str = "replicaset";
    const COUNTS_TERMINATING: bool = true;

    fn replicas(&self) -> i32 {
        self.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
    }
    fn selector(&self) -> Selector {
        match &self.spec {
            Some(spec) => selector_of(&spec.selector),
            None => Selector::nothing(),
        }
    }

    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref()?.template.as_ref()
    }

    fn min_ready_seconds(&self) -> i32 {
        self.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0)
    }

    fn counts(&self) -> ReplicaStatus {
        let status = self.status.clone().unwrap_or_default();
        let terminating = status.terminating_replicas;
        ReplicaStatus { terminating, ..status_of!(status) }
    }

    fn with_counts(&self, counts: &ReplicaStatus) -> Self {
        let mut set = fill_status!(self, counts, ReplicaSetCondition);
        set.status.get_or_insert_default().terminating_replicas = counts.terminating;
        set
    }
}

impl ReplicatedWorkload for ReplicationController {
    const CONTROLLER: &'static str = "replication";
    const COUNTS_TERMINATING: bool = false;

    fn replicas(&self) -> i32 {
        self.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
    }

    fn selector(&self) -> Selector {
        let pairs = self.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        match pairs {
            Some(pairs) if !pairs.is_empty() => Selector::from_pairs(pairs),
            _ => Selector::nothing(),
        }
    }

    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref()?.template.as_ref()
    }

    fn min_ready_seconds(&self) -> i32 {
        self.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0)
    }

    fn counts(&self) -> ReplicaStatus {
        status_of!(self.status.clone().unwrap_or_default())
    }

    fn with_counts(&self, counts: &ReplicaStatus) -> Self {
        fill_status!(self, counts, ReplicationControllerCondition)
    }
}

/// The pods to create or delete.
#[derive(Debug, PartialEq)]
enum Plan {
    Nothing,
    Create(usize),
    Delete(Vec<Arc<CachedPod>>),
}

/// Plans the pod creations or deletions that leave `wanted` active pods. `related` has the pods of all
/// ReplicaSets with the same owner, and is used to rank pods for deletion.
fn plan(
    wanted: i32,
    mut active: Vec<Arc<CachedPod>>,
    related: &[Arc<CachedPod>],
    now: Timestamp,
) -> Plan {
    let wanted = usize::try_from(wanted).unwrap_or(0);
    if active.len() < wanted {
        return Plan::Create((wanted - active.len()).min(BURST_PODS));
    }

    let surplus = (active.len() - wanted).min(BURST_PODS);
    if surplus == 0 {
        return Plan::Nothing;
    }

    pods::rank_for_deletion(&mut active, related, now);
    active.truncate(surplus);
    Plan::Delete(active)
}

/// Whether the set's pods were a task that has done its work. A new pod would do that work again.
fn has_ended<T: ReplicatedWorkload>(set: &T) -> bool {
    let marked = set.annotation(ENDED).zip(set.label(POD_TEMPLATE_HASH));
    marked.is_some_and(|(mark, hash)| mark == ended_mark(hash, set.replicas()))
}

/// Computes the status of a ReplicaSet or ReplicationController. `failure` is the error from creating or
/// deleting pods, if any.
fn compute_status<T: ReplicatedWorkload>(
    set: &T,
    active: &[Arc<CachedPod>],
    failure: Option<String>,
    now: Timestamp,
) -> ReplicaStatus {
    let mut counts = set.counts();
    let failed = counts.conditions.iter().any(|it| it.kind == "ReplicaFailure");
    match failure {
        Some(message) if !failed => {
            let short = active.len() < usize::try_from(set.replicas()).unwrap_or(0);
            let reason = if short { "FailedCreate" } else { "FailedDelete" };
            counts.conditions.push(Condition {
                kind: "ReplicaFailure".to_owned(),
                status: "True".to_owned(),
                reason: Some(reason.to_owned()),
                message: Some(message),
                since: Some(Time(now)),
            });
        }
        None => counts.conditions.retain(|it| it.kind != "ReplicaFailure"),
        Some(_) => {}
    }

    let labels = set.template().and_then(|template| template.metadata.as_ref()?.labels.clone());
    let template = Selector::from_pairs(labels.unwrap_or_default());
    let available = |pod: &CachedPod| time_until_available(pod, set.min_ready_seconds(), now);

    counts.replicas = count_pods(active, |_| true);
    counts.fully_labeled =
        count_pods(active, |pod| template.matches_labels(pod.metadata.labels.as_ref()));
    counts.ready = count_pods(active, pods::is_ready);
    counts.available = count_pods(active, |pod| available(pod) == Some(Duration::ZERO));
    counts.observed_generation = set.metadata().generation.unwrap_or(0);
    counts
}

/// Counts the set's pods that are being deleted and have not ended yet, if its status has a field for them.
fn count_terminating<T: ReplicatedWorkload>(
    set: &T,
    selector: &Selector,
    pods: &[Arc<CachedPod>],
) -> Option<i32> {
    let is_terminating = |pod: &CachedPod| {
        pod.is_deleting()
            && !pod.is_terminal()
            && pod.controller().is_some_and(|owner| owner.uid == set.uid())
            && selector.matches_labels(pod.metadata.labels.as_ref())
    };
    T::COUNTS_TERMINATING.then(|| count_pods(pods, is_terminating))
}

fn count_pods(pods: &[Arc<CachedPod>], predicate: impl Fn(&CachedPod) -> bool) -> i32 {
    i32::try_from(pods.iter().filter(|pod| predicate(pod)).count()).unwrap_or(i32::MAX)
}

/// The controller for ReplicaSets or for ReplicationControllers.
pub struct ReplicasController<T: ReplicatedWorkload> {
    sets: Informer<T>,
    pods: Informer<CachedPod>,
    backoff: FailureBackoff,
    /// Until when the status of each set that has just replaced pods is not written.
    postponed: Mutex<BTreeMap<ObjectKey, Instant>>,
    clock: SharedClock,
}

impl<T: ReplicatedWorkload> ReplicasController<T> {
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        let pods: Informer<CachedPod> = informers.of();
        pods.index_labels();
        pods.index_owners();
        let backoff = FailureBackoff::new(clock.clone());
        Self { sets: informers.of(), pods, backoff, postponed: Mutex::default(), clock }
    }

    /// The pods of all ReplicaSets with the same controlling owner, usually a Deployment, as `set`.
    fn pods_of_related_sets(&self, set: &T) -> Vec<Arc<CachedPod>> {
        let siblings = match set.controller() {
            Some(owner) => self.sets.owned_by(&owner.uid),
            None => self.sets.get_by_key(&set.key()).into_iter().collect(),
        };
        let uids = siblings.iter().map(|sibling| sibling.uid());
        uids.flat_map(|uid| self.pods.owned_by(uid)).collect()
    }

    async fn manage_replicas(
        &self,
        pass: &Pass,
        set: &T,
        active: &[Arc<CachedPod>],
        delayed: bool,
    ) -> Result<()> {
        let now = self.clock.now();
        let has_surplus = active.len() > usize::try_from(set.replicas()).unwrap_or(0);
        let related = if has_surplus { self.pods_of_related_sets(set) } else { Vec::new() };

        let plan = plan(set.replicas(), active.to_vec(), &related, now);
        if !matches!(plan, Plan::Nothing) {
            tracing::debug!(
                active = active.len(),
                wanted = set.replicas(),
                is_backing_off = delayed,
                "the number of active pods differs from spec.replicas"
            );
        }

        match plan {
            Plan::Nothing => Ok(()),
            Plan::Create(_) if delayed || has_ended(set) => Ok(()),
            Plan::Create(number) => {
                let Some(template) = set.template() else { return Ok(()) };
                let pod = pods::from_template(template, set);
                let number = pod_budget::burst(template, number);
                let new = first_pod::pods_to_create(pod, number, active);
                let results = pods::create(pass, &self.pods, set, new).await;
                match results.into_iter().find_map(Result::err) {
                    Some(status) if !is_namespace_terminating(&status) => Err(status),
                    _ => Ok(()),
                }
            }
            Plan::Delete(pods) => pods::delete(pass, set, &pods).await,
        }
    }
}

impl<T: ReplicatedWorkload> WorkloadController for ReplicasController<T> {
    type Workload = T;

    const NAME: &'static str = T::CONTROLLER;

    fn workloads(&self) -> &Informer<T> {
        &self.sets
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.sets.clone()), Arc::new(self.pods.clone())]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let failures = self.backoff.watch(&self.pods, T::KIND, failure_backoff::failure);
        let sets = handlers::enqueue_workload(&self.sets, queue);
        let pods = handlers::enqueue_pod_owners(&self.pods, &self.sets, T::selector, queue);
        vec![failures, sets, pods]
    }

    async fn clean_up(&self, key: &ObjectKey, _pass: &Pass) -> Result<()> {
        self.postponed.lock().remove(key);
        Ok(())
    }

    async fn reconcile(
        &self,
        key: &ObjectKey,
        workload: &LocalWorkload<T>,
        pass: &Pass,
    ) -> Result<Action> {
        let set = workload.object();
        let postponed = self.postponed.lock().remove(key);

        let selector = set.selector();
        let mut candidates = self.pods.claimable(&key.namespace, set.uid(), &selector);
        pass.record_objects(candidates.len());
        let terminating = count_terminating(set, &selector, &candidates);
        candidates.retain(|pod| is_active(pod));
        let active = claim_objects(pass, set, &selector, candidates, None).await?;

        let delay = self.backoff.wait(pass, set);
        let managed = match set.is_deleting() {
            true => Ok(()),
            false => self.manage_replicas(pass, set, &active, delay.is_some()).await,
        };

        let now = self.clock.now();
        let failure = managed.as_ref().err().map(|status| status.message.clone());
        let counts = ReplicaStatus { terminating, ..compute_status(set, &active, failure, now) };
        let written = set.counts();

        // Under load, the status waits one batch for the replacement of a lost pod. If that is ready by
        // then, neither this status nor the Deployment's has to be written.
        let is_replacing =
            pass.is_busy() && pass.has_written() && counts.replicas < written.replicas;
        let postponed =
            postponed.or(is_replacing.then(|| Instant::now() + BATCH_PERIOD)).filter(|until| {
                *until > Instant::now()
                    && counts.observed_generation == written.observed_generation
                    && counts.conditions == written.conditions
            });

        if let Some(until) = postponed {
            self.postponed.lock().insert(key.clone(), until);
        } else if counts != written {
            match workload.update_status(pass, &set.with_counts(&counts)).await {
                // The object was deleted in the meantime.
                Err(status) if status.is_not_found() => return Ok(Action::Await),
                other => other?,
            };
        }

        if !set.is_deleting() {
            let failed = failure_backoff::excess_terminated_pods(&self.pods, set.uid());
            let deletions =
                failed.iter().take(BURST_PODS).map(|pod| Change::delete(&**pod)).collect();
            pass.apply_each(deletions).await.into_iter().try_for_each(|done| done.map(drop))?;
        }

        // A failure to manage pods is returned only now, after the status has reported it.
        managed?;

        let difference = usize::try_from(set.replicas()).unwrap_or(0).abs_diff(active.len());
        if difference > BURST_PODS && pass.has_written() {
            // The next burst does not wait for batched events.
            return Ok(Action::After(Duration::ZERO));
        }

        let waits = active.iter().filter_map(|pod| {
            time_until_available(pod, set.min_ready_seconds(), now).filter(|wait| !wait.is_zero())
        });
        let postponed = postponed.map(|until| until.saturating_duration_since(Instant::now()));
        Ok(waits.chain(delay).chain(postponed).min().map_or(Action::Await, Action::After))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(name: &str, ready: bool) -> Arc<CachedPod> {
        let status = if ready { "True" } else { "False" };
        let pod = json!({"metadata": {"name": name, "uid": name, "labels": {"app": "web"}},
            "spec": {"containers": [], "nodeName": "n"},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": status,
                "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn plan_creates_missing_pods_and_deletes_unready_ones_first() {
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        let pods = vec![pod("a", true), pod("b", false), pod("c", true)];
        assert_eq!(plan(5, pods.clone(), &[], now), Plan::Create(2));
        assert_eq!(plan(3, pods.clone(), &[], now), Plan::Nothing);
        assert_eq!(plan(2, pods.clone(), &[], now), Plan::Delete(vec![pods[1].clone()]));
        assert_eq!(plan(9_000, pods, &[], now), Plan::Create(500));
    }

    #[test]
    fn status_counts_and_keeps_the_first_failure() {
        let now = "2026-01-01T00:00:05Z".parse().unwrap();
        let set = json!({"metadata": {"name": "web", "generation": 3}, "spec": {"replicas": 3,
            "minReadySeconds": 10, "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}}}});
        let set: ReplicaSet = serde_json::from_value(set).unwrap();
        let active = [pod("a", true), pod("b", false)];
        let counts = compute_status(&set, &active, Some("no quota".to_owned()), now);
        assert_eq!((counts.replicas, counts.fully_labeled, counts.ready), (2, 2, 1));
        assert_eq!(counts.available, 0);
        assert_eq!(counts.conditions[0].reason.as_deref(), Some("FailedCreate"));
        let later = now + Duration::from_secs(60);
        let failed = set.with_counts(&counts);
        assert_eq!(failed.counts(), counts);
        let requeue_after = compute_status(&failed, &active, Some("other".to_owned()), later);
        assert_eq!(requeue_after.conditions, counts.conditions);
        let recovered = compute_status(&failed, &active, None, later);
        assert!(recovered.conditions.is_empty());
        assert_eq!(recovered.available, 1);
    }
}
