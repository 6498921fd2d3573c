//! The Deployment controller: rolls out template changes by scaling ReplicaSets.
//!
//! The decisions are a pure function of the Deployment, its ReplicaSets and the time (`plan.rs`, with the
//! arithmetic in `scale.rs` and the status in `progress.rs`). This file reads the caches and applies the
//! plan.

mod plan;
mod progress;
mod rollback;
mod scale;
mod sets;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::common::controller_ref::{claim_objects, selector_of};
use super::common::handlers;
use super::common::pods;
use super::common::workload::{LocalWorkload, WorkloadController};
use crate::object::selector::Selector;
use crate::object::status::Result;
use crate::object::well_known::annotation::REVISION;
use crate::object::{Status, Value, meta};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::Action;
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;
use plan::{Plan, Step, is_recreate};

/// The Deployment controller.
pub struct DeploymentController {
    deployments: Informer<Deployment>,
    sets: Informer<ReplicaSet>,
    pods: Informer<CachedPod>,
    clock: SharedClock,
    started: Timestamp,
}

impl DeploymentController {
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        Self {
            deployments: informers.of(),
            sets: informers.of(),
            pods: informers.of(),
            started: clock.now(),
            clock,
        }
    }

    /// Whether an old ReplicaSet still has running pods. Only the Recreate strategy needs this.
    fn old_pods_run(&self, sets: &[Arc<ReplicaSet>], newest: Option<&str>) -> bool {
        let old = sets.iter().map(|set| set.uid()).filter(|uid| Some(*uid) != newest);
        old.flat_map(|uid| self.pods.owned_by(uid)).any(|pod| !pods::is_terminal(&pod))
    }

    async fn apply_plan(
        &self,
        pass: &Pass,
        workload: &LocalWorkload<Deployment>,
        plan: Plan,
    ) -> Result<()> {
        let deployment = workload.object();

        for step in plan.steps {
            let Step { change, event } = step;
            let creates = match &change {
                Change::Create { object, .. } => Some(object.clone()),
                _ => None,
            };
            match (pass.apply(change).await, creates) {
                (Ok(_), _) => {}
                (Err(status), Some(set)) => {
                    return self.handle_create_failure(pass, workload, &set, status).await;
                }
                (Err(status), None) => return Err(status),
            }

            if let Some(message) = event {
                pass.event(deployment, EventType::Normal, "ScalingReplicaSet", message);
            }
        }

        if plan.revision.is_none() && plan.status.is_none() {
            return Ok(());
        }

        // The revision is written with the status, because an ordinary update would start a new generation.
        let mut changed = deployment.clone();
        if let Some(revision) = plan.revision {
            let annotations = changed.metadata.annotations.get_or_insert_default();
            annotations.insert(REVISION.to_owned(), revision);
        }
        changed.status = plan.status.or(changed.status);
        workload.update_status(pass, &changed).await
    }

    /// Handles a failure to create a ReplicaSet. A hash collision increments `collisionCount`, which
    /// changes the next name; other errors are reported in a condition.
    async fn handle_create_failure(
        &self,
        pass: &Pass,
        workload: &LocalWorkload<Deployment>,
        set: &Value,
        status: Status,
    ) -> Result<()> {
        let deployment = workload.object();
        let mut changed = deployment.clone();
        let now = self.clock.now();

        if status.is_already_exists() {
            let set = ReplicaSet::from_value(set.clone()).map_err(Status::internal)?;
            let existing = pass.client().get(&set.target()).await?;
            let existing = ReplicaSet::from_value(existing).map_err(Status::internal)?;

            let ours = existing.controller().is_some_and(|owner| owner.uid == deployment.uid());
            if !(ours && sets::has_template(&existing, deployment)) {
                let inner = changed.status.get_or_insert_default();
                inner.collision_count = Some(inner.collision_count.unwrap_or(0) + 1);
                workload.update_status(pass, &changed).await?;
            }
            return Err(status);
        }

        if is_namespace_terminating(&status) {
            return Ok(());
        }

        let name = meta::name(set);
        let message = format!("Failed to create new replica set {name:?}: {status}");
        if progress::deadline(deployment).is_some() {
            let inner = changed.status.get_or_insert_default();
            let reason = "ReplicaSetCreateError";
            let condition = progress::new_condition("Progressing", "False", reason, &message, now);
            progress::set_condition(&mut inner.conditions, condition);
            workload.update_status(pass, &changed).await?;
        }

        pass.event(deployment, EventType::Warning, "ReplicaSetCreateError", message);
        Err(status)
    }
}

fn selector(deployment: &Deployment) -> Selector {
    deployment.spec.as_ref().map_or_else(Selector::nothing, |spec| selector_of(&spec.selector))
}

impl WorkloadController for DeploymentController {
    type Workload = Deployment;

    const NAME: &'static str = "deployment";

    fn workloads(&self) -> &Informer<Deployment> {
        &self.deployments
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.deployments.clone()),
            Arc::new(self.sets.clone()),
            Arc::new(self.pods.clone()),
        ]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let deployments = handlers::enqueue_self(&self.deployments, queue);
        let sets = handlers::enqueue_owners(&self.sets, &self.deployments, selector, queue);

        // A Recreate rollout continues when the last old pod has terminated.
        let all = self.deployments.clone();
        let sets_of_pods = self.sets.clone();
        let queue = queue.clone();
        let pods = self.pods.subscribe_to_changes(move |event| {
            let terminated = event.new.is_none_or(|pod| pods::is_terminal(pod));
            let pod = event.newest().filter(|_| terminated);
            let owner = pod.and_then(|pod| {
                let owner = pod.controller().filter(|owner| owner.kind == "ReplicaSet")?;
                sets_of_pods.get(pod.namespace(), &owner.name)
            });

            for key in owner.iter().flat_map(|set| handlers::owner_keys(&**set, &all, selector)) {
                if all.get_by_key(&key).is_some_and(|deployment| is_recreate(&deployment)) {
                    queue.add(key);
                }
            }
        });

        vec![deployments, sets, pods]
    }

    async fn reconcile(
        &self,
        key: &ObjectKey,
        workload: &LocalWorkload<Deployment>,
        pass: &Pass,
    ) -> Result<Action> {
        let deployment = workload.object();
        let Some(spec) = &deployment.spec else { return Ok(Action::Await) };
        if spec.selector == LabelSelector::default() {
            let text = "This deployment is selecting all pods. A non-empty selector is required.";
            pass.event(deployment, EventType::Warning, "SelectingAll", text.to_owned());
            return Ok(Action::Await);
        }

        let selector = selector_of(&spec.selector);
        let candidates = self.sets.claimable(&key.namespace, deployment.uid(), &selector);
        let owned = claim_objects(pass, deployment, &selector, candidates, None).await?;

        // A propagated Deployment is rolled back as a whole, judged by the status of all clusters.
        let propagated = self.deployments.get_by_key(key).filter(|it| rollback::is_propagated(it));
        let subject = propagated.as_deref().unwrap_or(deployment);
        let rollback = rollback::plan(subject, &owned, self.started, self.clock.now());
        let is_replaced = rollback.write.is_some();
        pass.apply_all(rollback.write.into_iter().chain(rollback.event)).await?;
        if is_replaced {
            return Ok(Action::Await);
        }

        // The plan below would conflict with these writes, whose informer events trigger the next reconcile.
        let marks = rollback::mark_failures(deployment, &owned, self.clock.now());
        if !marks.is_empty() {
            return pass.apply_all(marks).await.map(|()| Action::Await);
        }

        let newest = sets::newest(deployment, &owned).map(|set| set.uid().to_owned());
        let old_pods_run = is_recreate(deployment) && self.old_pods_run(&owned, newest.as_deref());
        let plan = plan::plan(deployment, &owned, old_pods_run, self.clock.now());
        let requeue_after = rollback.due_in.or(plan.requeue_after);

        self.apply_plan(pass, workload, plan).await?;
        Ok(requeue_after.map_or(Action::Await, Action::After))
    }
}
