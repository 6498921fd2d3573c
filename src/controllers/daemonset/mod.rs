//! The DaemonSet controller: runs one pod on each eligible node.
//!
//! Which pods to create and delete is a function of the nodes, the pods and the time (`placement.rs`,
//! `plan.rs`, `update.rs`). This file reads the informer caches, applies the result and maintains the
//! ControllerRevisions (upstream's `pkg/controller/daemon`).

mod placement;
mod plan;
#[cfg(test)]
mod tests;
mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetSpec, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use parking_lot::Mutex;
use serde_json::json;

use super::common::controller_ref::{claim_objects, selector_of};
use super::common::handlers;
use super::common::workload::{LocalWorkload, WorkloadController};
use super::common::{pod_budget, pods, revisions};
use crate::object::Status;
use crate::object::selector::Selector;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::Action;
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;
use crate::stdx::sort::StableSort;
use placement::{NodeEligibility, Placement};
use plan::{ByNode, FailedPodBackoff, PlannedPodChanges, Planner};

/// Maximum number of pods created or deleted in one reconcile (upstream's `BurstReplicas`).
const BURST_PODS: usize = 250;

/// The DaemonSet controller.
pub struct DaemonSetController {
    sets: Informer<DaemonSet>,
    revisions: Informer<ControllerRevision>,
    pods: Informer<CachedPod>,
    nodes: Informer<Node>,
    clock: SharedClock,
    failures: Mutex<FailedPodBackoff>,
}

/// The ControllerRevisions of the current template and of earlier ones.
struct RevisionHistory {
    current: Arc<ControllerRevision>,
    old: Vec<Arc<ControllerRevision>>,
}

impl DaemonSetController {
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        Self {
            sets: informers.of(),
            revisions: informers.of(),
            pods: informers.of(),
            nodes: informers.of(),
            clock,
            failures: Mutex::default(),
        }
    }

    /// Returns the revision history, after making the current template its newest revision.
    async fn sync_revision_history(
        &self,
        pass: &Pass,
        workload: &LocalWorkload<DaemonSet>,
        spec: &DaemonSetSpec,
        own: &[Arc<CachedPod>],
    ) -> Result<RevisionHistory> {
        let set = workload.object();
        let selector = selector_of(&spec.selector);
        let candidates = self.revisions.claimable(set.namespace(), set.uid(), &selector);
        let all = claim_objects(pass, set, &selector, candidates, None).await?;

        let data = revisions::data(&spec.template);
        let (mut same, old): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|revision| revisions::has_data(revision, &data));
        let next = revisions::highest_revision_number(&old) + 1;
        same.sort_stable_by_key(|revision| revision.revision);

        let Some(current) = same.pop() else {
            let current = self.create_revision(pass, workload, spec, next).await?;
            return Ok(RevisionHistory { current, old });
        };

        // Merge duplicate revisions of the current template: relabel their pods and delete them.
        for duplicate in same {
            for pod in own
                .iter()
                .filter(|pod| pod.label(revisions::HASH) == duplicate.label(revisions::HASH))
            {
                let labels = json!({revisions::HASH: revisions::hash(&current)});
                pass.apply(Change::merge(&**pod, json!({"metadata": {"labels": labels}}))).await?;
            }
            pass.apply(Change::delete(&*duplicate)).await?;
        }

        if current.revision < next {
            revisions::renumber(pass, &current, next).await?;
        }
        Ok(RevisionHistory { current, old })
    }

    async fn create_revision(
        &self,
        pass: &Pass,
        workload: &LocalWorkload<DaemonSet>,
        spec: &DaemonSetSpec,
        number: i64,
    ) -> Result<Arc<ControllerRevision>> {
        let set = workload.object();
        let collisions = set.status.as_ref().and_then(|status| status.collision_count);
        let revision =
            revisions::new_revision(set, &spec.template, number, collisions, revisions::HASH);

        if let Some(stored) = revisions::create(pass, &revision).await? {
            return Ok(stored);
        }

        // The name is taken by another template. A higher count changes the hash for the retry.
        let mut changed = set.clone();
        let status = changed.status.get_or_insert_default();
        status.collision_count = Some(collisions.unwrap_or(0) + 1);
        workload.update_status(pass, &changed).await?;
        Err(Status::already_exists(&ControllerRevision::gvr(), revision.name()))
    }

    async fn apply_steps(
        &self,
        pass: &Pass,
        set: &DaemonSet,
        placement: &Placement,
        steps: PlannedPodChanges,
    ) -> Result<()> {
        for (kind, reason, message) in steps.events {
            pass.event(set, kind, reason, message);
        }

        let burst = pod_budget::burst(&set.spec, steps.create.len().min(BURST_PODS));
        let nodes = steps.create.iter().take(burst);
        let new_pods = nodes.map(|node| placement.build_pod_for_node(node)).collect();
        let results = pods::create(pass, &self.pods, set, new_pods).await;
        let create_error = results.into_iter().find_map(Result::err);
        let create_error = create_error.filter(|status| !is_namespace_terminating(status));

        let surplus = &steps.delete[..steps.delete.len().min(BURST_PODS)];
        pods::delete(pass, set, surplus).await.and(create_error.map_or(Ok(()), Err))
    }

    /// Creates and deletes pods. Returns the requeue delay, if a failed pod is in backoff.
    async fn create_and_delete_pods(
        &self,
        pass: &Pass,
        set: &DaemonSet,
        planner: &Planner<'_>,
        by_node: &ByNode,
    ) -> Result<Option<Duration>> {
        let nodes = self.nodes.list("");
        let clock = self.clock.monotonic();
        let steps = planner.plan(&nodes, by_node, &mut self.failures.lock(), clock);
        let requeue_after = steps.requeue_after;

        if !steps.is_empty() {
            // A rolling update counts pods, so skip it until the informer has seen these creations and
            // deletions.
            self.apply_steps(pass, set, planner.placement, steps).await?;
        } else if update::is_rolling(set) {
            let steps = planner.rolling_update(set, &nodes, by_node);
            self.apply_steps(pass, set, planner.placement, steps).await?;
        }

        Ok(requeue_after)
    }

    fn compute_status(
        &self,
        set: &DaemonSet,
        planner: &Planner<'_>,
        by_node: &ByNode,
    ) -> DaemonSetStatus {
        let mut desired = 0;
        let mut scheduled = 0;
        let mut misscheduled = 0;
        let mut ready = 0;
        let mut updated = 0;
        let mut available = 0;

        for node in self.nodes.list("") {
            let oldest = by_node.get(node.name()).and_then(|pods| pods.first());
            if planner.placement.node_eligibility(&node) != NodeEligibility::Run {
                misscheduled += i32::from(oldest.is_some());
                continue;
            }

            desired += 1;
            let Some(pod) = oldest else { continue };
            scheduled += 1;
            ready += i32::from(pods::is_ready(pod));
            available += i32::from(planner.is_available(pod));
            updated += i32::from(planner.placement.is_updated(pod));
        }

        let some = |number: i32| (number != 0).then_some(number);
        let present = set.status.clone().unwrap_or_default();
        DaemonSetStatus {
            desired_number_scheduled: desired,
            current_number_scheduled: scheduled,
            number_misscheduled: misscheduled,
            number_ready: ready,
            updated_number_scheduled: some(updated),
            number_available: some(available),
            number_unavailable: some(desired - available),
            observed_generation: set.metadata.generation,
            ..present
        }
    }

    /// Deletes the revisions beyond the history limit that no pod uses.
    async fn truncate_history(
        &self,
        pass: &Pass,
        spec: &DaemonSetSpec,
        old: &[Arc<ControllerRevision>],
        own: &[Arc<CachedPod>],
    ) -> Result<()> {
        let live: BTreeSet<&str> =
            own.iter().filter_map(|pod| pod.label(revisions::HASH)).collect();
        let limit = spec.revision_history_limit.unwrap_or(10);
        revisions::truncate_history(pass, old, limit, |it| live.contains(revisions::hash(it))).await
    }
}

fn selector(set: &DaemonSet) -> Selector {
    set.spec.as_ref().map_or_else(Selector::nothing, |spec| selector_of(&spec.selector))
}

/// Returns a node's labels and taints, which decide whether it runs a daemon pod.
fn node_labels_and_taints(node: &Node) -> (Option<&BTreeMap<String, String>>, Option<&[Taint]>) {
    (node.metadata.labels.as_ref(), node.spec.as_ref().and_then(|spec| spec.taints.as_deref()))
}

impl WorkloadController for DaemonSetController {
    type Workload = DaemonSet;

    const NAME: &'static str = "daemonset";

    fn workloads(&self) -> &Informer<DaemonSet> {
        &self.sets
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.sets.clone()),
            Arc::new(self.revisions.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.nodes.clone()),
        ]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let sets = handlers::enqueue_workload(&self.sets, queue);
        let pods = handlers::enqueue_pod_owners(&self.pods, &self.sets, selector, queue);

        let all = self.sets.clone();
        let of_revisions = queue.clone();
        let revisions = self.revisions.subscribe(move |event| {
            // Ignore the creation of a ControllerRevision that has a ControllerRef: either this
            // controller just created it, or it belongs to another controller.
            let owned = event.new.is_some_and(|revision| revision.controller().is_some());
            if event.old.is_none() && owned {
                return;
            }
            let keys =
                event.old_and_new().flat_map(|it| handlers::owner_keys(&**it, &all, selector));
            keys.for_each(|key| of_revisions.add(key));
        });

        let all = self.sets.clone();
        let queue = queue.clone();
        let nodes = self.nodes.subscribe_to_changes(move |event| {
            if event.old.map(|node| node_labels_and_taints(node))
                != event.new.map(|node| node_labels_and_taints(node))
            {
                all.keys().into_iter().for_each(|key| queue.add_batched(key));
            }
        });

        vec![sets, pods, revisions, nodes]
    }

    async fn reconcile(
        &self,
        key: &ObjectKey,
        workload: &LocalWorkload<DaemonSet>,
        pass: &Pass,
    ) -> Result<Action> {
        let set = workload.object();
        if set.is_deleting() {
            return Ok(Action::Await);
        }
        let Some(spec) = &set.spec else { return Ok(Action::Await) };
        if spec.selector == LabelSelector::default() {
            let text = "This daemon set is selecting all pods. A non-empty selector is required.";
            pass.event(set, EventType::Warning, "SelectingAll", text.to_owned());
            return Ok(Action::Await);
        }

        let selector = selector_of(&spec.selector);
        let candidates = self.pods.claimable(&key.namespace, set.uid(), &selector);
        pass.record_objects(candidates.len() + self.nodes.len());
        let own = claim_objects(pass, set, &selector, candidates, None).await?;

        let history = self.sync_revision_history(pass, workload, spec, &own).await?;
        let mut placement = Placement::new(set, revisions::hash(&history.current));
        placement.runs_elsewhere = workload.runs_elsewhere();
        let planner = Planner {
            uid: set.uid(),
            generation: set.metadata.generation.unwrap_or(0),
            min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
            surges: update::max_surge_and_unavailable(set, 1).0 > 0,
            placement: &placement,
            now: self.clock.now(),
        };

        // Errors are returned only after the status has been written.
        let by_node = placement::group_pods_by_node(&own);
        let managed = self.create_and_delete_pods(pass, set, &planner, &by_node).await;
        let truncated = self.truncate_history(pass, spec, &history.old, &own).await;

        let status = self.compute_status(set, &planner, &by_node);
        if set.status.as_ref() != Some(&status) {
            let changed = DaemonSet { status: Some(status), ..set.clone() };
            match workload.update_status(pass, &changed).await {
                // The DaemonSet was deleted in the meantime.
                Err(status) if status.is_not_found() => return Ok(Action::Await),
                other => other?,
            };
        }

        let requeue_after = managed?;
        truncated?;
        pass.apply_all(revisions::mark_failures(&history.old, &own, planner.now)).await?;

        let until = |pod: &Arc<CachedPod>| {
            pods::time_until_available(pod, planner.min_ready_seconds, planner.now)
        };
        let waits = own.iter().filter_map(until).filter(|wait| !wait.is_zero());
        Ok(waits.chain(requeue_after).min().map_or(Action::Await, Action::After))
    }
}
