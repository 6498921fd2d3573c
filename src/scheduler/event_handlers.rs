//! Informer event handlers that update the scheduler cache and the scheduling queue.
//!
//! Events are filtered carefully because thousands of pods may be unschedulable, and a pod should be
//! retried only after a change that matters to a plugin that rejected it.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, Node, ReplicationController, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use super::advice::EXTENDER;
use super::cluster::Cluster;
use super::cluster::podset::selector_of;
use super::cluster::workloads::Budget;
use super::framework::ClusterEvent;
use super::pod::PodInfo;
use super::run::{ClusterAndQueue, Scheduler};
use crate::object::queue::GANG;
use crate::object::selector::Selector;
use crate::reconcile::informer::{CacheSync, InformerEvent, Subscription};
use crate::reconcile::{CachedPod, Object};

/// The scheduler's informers and event handlers. Dropping it unregisters the handlers.
#[derive(Default)]
pub(super) struct EventHandlers {
    informers: Vec<Arc<dyn CacheSync>>,
    _subscriptions: Vec<Subscription>,
}

impl EventHandlers {
    /// Waits until all caches have synced.
    pub(super) async fn wait_for_cache_sync(&self) {
        for informer in &self.informers {
            informer.synced().await;
        }
    }
}

/// Whether an update of a pending pod changed a field that plugins read.
fn affects_pod_scheduling(old: &PodInfo, new: &PodInfo) -> bool {
    let was = old.pod.status.as_ref().and_then(|it| it.resource_claim_statuses.as_ref());
    let is = new.pod.status.as_ref().and_then(|it| it.resource_claim_statuses.as_ref());
    old.pod.spec != new.pod.spec || old.labels() != new.labels() || was != is
}

/// Whether a node update changed a field that plugins read. Heartbeats do not.
fn affects_scheduling(old: &Node, new: &Node) -> bool {
    let was = old.status.as_ref();
    let is = new.status.as_ref();
    old.spec != new.spec
        || old.metadata.labels != new.metadata.labels
        || was.map(|was| &was.allocatable) != is.map(|is| &is.allocatable)
        || was.map(|was| &was.images) != is.map(|is| &is.images)
        || was.map(|was| &was.declared_features) != is.map(|is| &is.declared_features)
}

impl Scheduler {
    /// Registers the event handlers for everything that scheduling depends on.
    pub(super) fn add_event_handlers(self: &Arc<Self>) -> EventHandlers {
        let mut handlers = EventHandlers::default();
        self.register_handler::<Namespace>(&mut handlers, |this, event| {
            this.update_cache(event, namespace_changed)
        });
        self.register_handler::<Service>(&mut handlers, |this, event| {
            this.update_cache(event, service_changed)
        });
        self.register_handler::<ReplicaSet>(&mut handlers, |this, event| {
            this.update_cache(event, replica_set_changed)
        });
        self.register_handler::<StatefulSet>(&mut handlers, |this, event| {
            this.update_cache(event, stateful_set_changed)
        });
        self.register_handler::<ReplicationController>(&mut handlers, |this, event| {
            this.update_cache(event, replication_controller_changed);
        });
        self.register_handler::<PodDisruptionBudget>(&mut handlers, |this, event| {
            this.update_cache(event, budget_changed);
        });

        self.add_storage_handlers(&mut handlers);
        self.register_handler::<Node>(&mut handlers, Self::node_changed);
        self.register_handler::<CachedPod>(&mut handlers, Self::pod_changed);
        handlers
    }

    pub(super) fn register_handler<T: Object>(
        self: &Arc<Self>,
        handlers: &mut EventHandlers,
        handler: fn(&Self, InformerEvent<'_, T>),
    ) {
        let informer = self.context.informers.of::<T>();
        let this = self.clone();
        handlers._subscriptions.push(informer.subscribe(move |event| handler(&this, event)));
        handlers.informers.push(Arc::new(informer));
    }

    fn update_cache<T>(
        &self,
        event: InformerEvent<'_, T>,
        update: fn(&mut Cluster, InformerEvent<'_, T>),
    ) {
        update(&mut self.state.lock().cluster, event);
    }

    fn node_changed(&self, event: InformerEvent<'_, Node>) {
        let now = self.context.clock.monotonic();
        let old = event.old.map(|node| &**node);
        let new = event.new.map(|node| &**node);
        if let (Some(old), Some(new)) = (old, new)
            && !affects_scheduling(old, new)
        {
            // Extenders often keep their state in annotations.
            if !self.extenders.is_empty() && old.metadata.annotations != new.metadata.annotations {
                self.requeue_rejected_by(EXTENDER);
            }
            return;
        }

        let mut state = self.state.lock();
        match (event.old, event.new) {
            (_, Some(node)) => state.cluster.set_node(node.clone()),
            (Some(old), None) => state.cluster.table.remove_node(old.name()),
            (None, None) => return,
        }

        state.on_cluster_event(&ClusterEvent::Node { old, new }, &self.profiles, now);
        drop(state);
        self.wake.notify_one();
    }

    fn pod_changed(&self, event: InformerEvent<'_, CachedPod>) {
        if event.old_and_new().any(|pod| pod.annotation(GANG).is_some()) {
            let gangs = &mut self.state.lock().gangs;
            event.old.into_iter().for_each(|pod| gangs.remove(pod));
            event.new.into_iter().for_each(|pod| gangs.add(pod));
        }

        // After a relist, a recreated pod appears as an update with a different uid.
        if let (Some(old), Some(new)) = (event.old, event.new)
            && old.uid() != new.uid()
        {
            self.remove_pod(old.uid());
        }

        let Some(newest) = event.newest() else { return };
        if event.new.is_none() || newest.is_terminal() {
            self.remove_pod(newest.uid());
        } else if !newest.node_name.is_empty() {
            self.add_assigned_pod(newest);
        } else if newest.is_deleting() || self.profiles.find(newest.shared()).is_none() {
            self.remove_pod(newest.uid());
        } else if let Some(pod) = newest.decode_without_node_fields() {
            self.enqueue_pod(Arc::new(PodInfo::new(Arc::new(pod))));
            self.wake.notify_one();
        }
    }

    /// Removes a pod that was deleted, has finished, or is no longer this scheduler's responsibility.
    fn remove_pod(&self, uid: &str) {
        let mut state = self.state.lock();

        // Deleting a nominated pod also frees resources.
        let was_nominated = state.cluster.nominated.node_of(uid).is_some();
        let nominated = state.queue.get(uid).filter(|_| was_nominated).cloned();

        state.queue.remove(uid);
        state.cluster.doomed.remove(uid);
        state.cluster.nominated.remove(uid);
        let removed = state.cluster.remove_pod(uid);
        self.volumes.wake_waiting_pod(uid);

        if let Some(removed) = removed.or(nominated) {
            state.cluster.groups.forget_emptied_by(&removed);
            self.requeue_after(&mut state, &ClusterEvent::Pod { old: Some(&removed), new: None });
        }
    }

    fn add_assigned_pod(&self, object: &Arc<CachedPod>) {
        let uid = object.uid();
        let mut state = self.state.lock();
        state.queue.remove(uid);
        state.cluster.nominated.remove(uid);
        if object.is_deleting() {
            state.cluster.doomed.remove(uid);
        }

        // An assumed pod is already in the scheduler cache, but unschedulable pods are requeued for it
        // only once it is bound.
        let old = state.cluster.table.assigned_pod(uid).filter(|old| !old.is_assumed());
        let old = old.map(|old| old.info.clone());
        let new = state.cluster.add_bound_pod(object);
        if old.as_ref().is_none_or(|old| !old.has_same_footprint(&new)) {
            let event = ClusterEvent::Pod { old: old.as_deref(), new: Some(&new) };
            self.requeue_after(&mut state, &event);
        }
    }

    fn requeue_after(&self, state: &mut ClusterAndQueue, event: &ClusterEvent<'_>) {
        if !state.queue.is_empty() {
            state.on_cluster_event(event, &self.profiles, self.context.clock.monotonic());
            self.wake.notify_one();
        }
    }

    fn enqueue_pod(&self, info: Arc<PodInfo>) {
        let gated = self.profiles.of(&info).is_gated(&info);
        let mut state = self.state.lock();
        // An assumed pod is already being bound.
        if state.cluster.table.pod(&info.uid).is_some() {
            state.queue.update(info);
            return;
        }

        let old = state.queue.get(&info.uid).cloned();
        match (old.as_ref().map_or("", |old| old.nominated_node()), info.nominated_node()) {
            (old, new) if old == new => {}
            (_, "") => state.cluster.nominated.remove(&info.uid),
            (_, node) => state.cluster.nominated.set(info.clone(), node),
        }

        // The room that was reserved on the former nominated node is free for other pods.
        if let Some(old) = old.as_deref()
            && !["", info.nominated_node()].contains(&old.nominated_node())
        {
            self.requeue_after(&mut state, &ClusterEvent::Pod { old: Some(old), new: None });
        }

        // A pod status update, such as the scheduler's own PodScheduled condition, does not trigger
        // another scheduling attempt.
        if old.is_none_or(|old| affects_pod_scheduling(&old, &info)) {
            state.queue.put(info, gated);
        } else {
            state.queue.update(info);
        }
    }
}

fn namespace_changed(cluster: &mut Cluster, event: InformerEvent<'_, Namespace>) {
    let Some(newest) = event.newest() else { return };
    let labels = |namespace: &Arc<Namespace>| namespace.metadata.labels.clone().unwrap_or_default();
    cluster.set_namespace(newest.name(), event.new.map(labels));
}

fn service_changed(cluster: &mut Cluster, event: InformerEvent<'_, Service>) {
    let Some(newest) = event.newest() else { return };
    let selector = event.new.and_then(|service| service.spec.as_ref()?.selector.as_ref());
    cluster.workloads.set_service(newest.namespace(), newest.name(), selector);
}

fn replica_set_changed(cluster: &mut Cluster, event: InformerEvent<'_, ReplicaSet>) {
    let selector =
        |set: &Arc<ReplicaSet>| selector_of(set.spec.as_ref().map(|spec| &spec.selector));
    owner_changed(cluster, event, selector);
}

fn stateful_set_changed(cluster: &mut Cluster, event: InformerEvent<'_, StatefulSet>) {
    let selector =
        |set: &Arc<StatefulSet>| selector_of(set.spec.as_ref().map(|spec| &spec.selector));
    owner_changed(cluster, event, selector);
}

fn replication_controller_changed(
    cluster: &mut Cluster,
    event: InformerEvent<'_, ReplicationController>,
) {
    let selector = |controller: &Arc<ReplicationController>| {
        let selector = controller.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        Selector::from_pairs(selector.into_iter().flatten())
    };
    owner_changed(cluster, event, selector);
}

fn owner_changed<T: Object>(
    cluster: &mut Cluster,
    event: InformerEvent<'_, T>,
    selector: impl Fn(&Arc<T>) -> Selector,
) {
    let Some(newest) = event.newest() else { return };
    // Most events are status updates, which keep the generation.
    if let (Some(old), Some(new)) = (event.old, event.new)
        && old.uid() == new.uid()
        && old.metadata().generation.is_some_and(|it| new.metadata().generation == Some(it))
    {
        return;
    }

    let namespace = newest.namespace();
    let name = newest.name();
    cluster.workloads.set_owner(T::KIND, namespace, name, event.new.map(selector));
}

fn budget_changed(cluster: &mut Cluster, event: InformerEvent<'_, PodDisruptionBudget>) {
    let Some(newest) = event.newest() else { return };
    let key = (newest.namespace().to_owned(), newest.name().to_owned());
    match event.new {
        Some(budget) => cluster.budgets.insert(key, Budget::of(budget)),
        None => cluster.budgets.remove(&key),
    };
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::scheduler::testing::{cached_pod, idle_scheduler};
    use crate::stdx::tasks::Tasks;

    #[tokio::test]
    async fn a_recreated_pod_replaces_the_old_one_in_the_cache() {
        let scheduler = idle_scheduler(&Tasks::new());
        let running = |uid: &str| {
            let metadata = json!({"name": "db-0", "namespace": "default", "uid": uid});
            let spec = json!({"nodeName": "n", "containers": []});
            cached_pod(json!({"metadata": metadata, "spec": spec}))
        };
        let (old, new) = (running("1"), running("2"));
        scheduler.pod_changed(InformerEvent { old: None, new: Some(&old) });
        scheduler.pod_changed(InformerEvent { old: Some(&old), new: Some(&new) });
        let state = scheduler.state.lock();
        let counted = ["1", "2"].map(|uid| state.cluster.table.pod(uid).is_some());
        assert_eq!(counted, [false, true]);
    }
}
