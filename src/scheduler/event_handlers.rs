//! What informers tell, put into the cluster and the queue.
//!
//! Why events are told apart so finely: thousands of refused pods may wait, and only a change that
//! one of their plug-ins cares for may cost an attempt.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, ReplicationController, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use super::cluster::Cluster;
use super::cluster::podset::selector_of;
use super::cluster::workloads::Budget;
use super::framework::ClusterEvent;
use super::pod::PodInfo;
use super::run::{NAME, Scheduler};
use crate::object::selector::Selector;
use crate::reconcile::Object;
use crate::reconcile::informer::{Followed, Notice, Subscription};
use crate::reconcile::predicates::is_terminal;

/// What the scheduler reads; it ends when dropped.
#[derive(Default)]
pub(super) struct Following {
    informers: Vec<Arc<dyn Followed>>,
    _subscriptions: Vec<Subscription>,
}

impl Following {
    /// Waits for the first full picture.
    pub(super) async fn synced(&self) {
        for informer in &self.informers {
            informer.synced().await;
        }
    }
}

fn wanted(pod: &Pod) -> bool {
    let spec = pod.spec.as_ref();
    let scheduler = spec.and_then(|spec| spec.scheduler_name.as_deref()).unwrap_or(NAME);
    scheduler == NAME && pod.metadata.deletion_timestamp.is_none() && !is_terminal(pod)
}

/// Whether a node changed in something that a plug-in looks at. Heartbeats do not.
fn matters(old: &Node, new: &Node) -> bool {
    let (was, is) = (old.status.as_ref(), new.status.as_ref());
    old.spec != new.spec
        || old.metadata.labels != new.metadata.labels
        || was.map(|was| &was.allocatable) != is.map(|is| &is.allocatable)
        || was.map(|was| &was.images) != is.map(|is| &is.images)
}

impl Scheduler {
    /// Follows all that decisions look at.
    pub(super) fn follow(self: &Arc<Self>) -> Following {
        let mut all = Following::default();
        self.on::<Namespace>(&mut all, |this, notice| this.learn(notice, namespace_changed));
        self.on::<Service>(&mut all, |this, notice| this.learn(notice, service_changed));
        self.on::<ReplicaSet>(&mut all, |this, notice| this.learn(notice, replica_set_changed));
        self.on::<StatefulSet>(&mut all, |this, notice| this.learn(notice, stateful_set_changed));
        self.on::<ReplicationController>(&mut all, |this, notice| {
            this.learn(notice, replication_controller_changed);
        });
        self.on::<PodDisruptionBudget>(&mut all, |this, notice| {
            this.learn(notice, budget_changed);
        });
        self.follow_storage(&mut all);
        self.on::<Node>(&mut all, Self::node_changed);
        self.on::<Pod>(&mut all, Self::pod_changed);
        all
    }

    pub(super) fn on<T: Object>(
        self: &Arc<Self>,
        all: &mut Following,
        change: fn(&Self, Notice<'_, T>),
    ) {
        let (informer, this) = (self.context.informers.of::<T>(), self.clone());
        all._subscriptions.push(informer.subscribe(move |notice| change(&this, notice)));
        all.informers.push(Arc::new(informer));
    }

    fn learn<T>(&self, notice: Notice<'_, T>, how: fn(&mut Cluster, Notice<'_, T>)) {
        how(&mut self.state.lock().cluster, notice);
    }

    fn node_changed(&self, notice: Notice<'_, Node>) {
        let now = self.context.clock.monotonic();
        let (old, new) = (notice.old.map(|node| &**node), notice.new.map(|node| &**node));
        if let (Some(old), Some(new)) = (old, new)
            && !matters(old, new)
        {
            return;
        }
        let mut state = self.state.lock();
        match (notice.old, notice.new) {
            (_, Some(node)) => state.cluster.set_node(node.clone()),
            (Some(old), None) => state.cluster.table.remove_node(old.name()),
            (None, None) => return,
        }
        state.happened(&ClusterEvent::Node { old, new }, &self.plugins, now);
        drop(state);
        self.wake.notify_one();
    }

    fn pod_changed(&self, notice: Notice<'_, Pod>) {
        // A list that is read anew shows a pod in the place of another as its change.
        if let (Some(old), Some(new)) = (notice.old, notice.new)
            && old.uid() != new.uid()
        {
            self.pod_left(&PodInfo::new(old.clone()));
            return self.pod_changed(Notice { old: None, ..notice });
        }
        let Some(newest) = notice.newest() else { return };
        let info = Arc::new(PodInfo::new(newest.clone()));
        if notice.new.is_none() || is_terminal(newest) {
            self.pod_left(&info);
        } else if !info.node().is_empty() {
            self.pod_runs(info);
        } else if wanted(newest) {
            self.pod_waits(info, notice.old);
        } else {
            self.pod_left(&info);
        }
        self.wake.notify_one();
    }

    /// A pod is gone, has ended, or is no longer ours to place.
    fn pod_left(&self, info: &PodInfo) {
        let now = self.context.clock.monotonic();
        let mut state = self.state.lock();
        state.queue.remove(&info.uid);
        state.cluster.doomed.remove(&info.uid);
        let was_nominated = state.cluster.nominated.node_of(&info.uid).is_some();
        state.cluster.nominated.remove(&info.uid);
        let gone = state.cluster.remove_pod(&info.uid);
        self.volumes.notify(&info.uid);
        // Room that was kept for a pod is free with its end, too.
        let gone = gone.as_deref().or(was_nominated.then_some(info));
        if gone.is_some() {
            state.happened(&ClusterEvent::Pod { old: gone, new: None }, &self.plugins, now);
        }
    }

    fn pod_runs(&self, info: Arc<PodInfo>) {
        let now = self.context.clock.monotonic();
        let mut state = self.state.lock();
        let node = info.node().to_owned();
        state.queue.remove(&info.uid);
        state.cluster.nominated.remove(&info.uid);
        if info.terminating {
            state.cluster.doomed.remove(&info.uid);
        }
        let old = state.cluster.table.counted(&info.uid).cloned();
        state.cluster.add_pod(info.clone(), &node);
        // An assumed pod counted from its decision on; for others it is news only now.
        let news = old.as_ref().is_none_or(|old| old.node().is_empty() || !old.weighs_as(&info));
        if news {
            let old = old.as_deref().filter(|old| !old.node().is_empty());
            state.happened(&ClusterEvent::Pod { old, new: Some(&info) }, &self.plugins, now);
        }
    }

    fn pod_waits(&self, info: Arc<PodInfo>, old: Option<&Arc<Pod>>) {
        let gated = self.plugins.iter().any(|plugin| plugin.pre_enqueue(&info).is_some());
        let mut state = self.state.lock();
        // An assumed pod is on its way to a node already.
        if state.cluster.table.counted(&info.uid).is_some() {
            state.queue.renew(info);
            return;
        }
        let before =
            old.map(|old| old.status.as_ref().and_then(|all| all.nominated_node_name.as_deref()));
        match (before.flatten().unwrap_or(""), info.nominated_node()) {
            (old, new) if old == new => {}
            (_, "") => state.cluster.nominated.remove(&info.uid),
            (_, node) => state.cluster.nominated.set(info.clone(), node),
        }
        let changed = |old: &Arc<Pod>| {
            old.spec != info.pod.spec || old.metadata.labels != info.pod.metadata.labels
        };
        // Its own condition coming back is no reason to try it again.
        if old.is_none_or(changed) {
            state.queue.put(info, gated);
        } else {
            state.queue.renew(info);
        }
    }
}

fn namespace_changed(cluster: &mut Cluster, notice: Notice<'_, Namespace>) {
    let Some(newest) = notice.newest() else { return };
    let labels = |namespace: &Arc<Namespace>| namespace.metadata.labels.clone().unwrap_or_default();
    cluster.set_namespace(newest.name(), notice.new.map(labels));
}

fn service_changed(cluster: &mut Cluster, notice: Notice<'_, Service>) {
    let Some(newest) = notice.newest() else { return };
    let selector = notice.new.and_then(|service| service.spec.as_ref()?.selector.as_ref());
    cluster.workloads.set_service(newest.namespace(), newest.name(), selector);
}

fn replica_set_changed(cluster: &mut Cluster, notice: Notice<'_, ReplicaSet>) {
    let selector =
        |set: &Arc<ReplicaSet>| selector_of(set.spec.as_ref().map(|spec| &spec.selector));
    owner_changed(cluster, notice, selector);
}

fn stateful_set_changed(cluster: &mut Cluster, notice: Notice<'_, StatefulSet>) {
    let selector =
        |set: &Arc<StatefulSet>| selector_of(set.spec.as_ref().map(|spec| &spec.selector));
    owner_changed(cluster, notice, selector);
}

fn replication_controller_changed(
    cluster: &mut Cluster,
    notice: Notice<'_, ReplicationController>,
) {
    let selector = |controller: &Arc<ReplicationController>| {
        let selector = controller.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        Selector::from_pairs(selector.into_iter().flatten())
    };
    owner_changed(cluster, notice, selector);
}

fn owner_changed<T: Object>(
    cluster: &mut Cluster,
    notice: Notice<'_, T>,
    selector: impl Fn(&Arc<T>) -> Selector,
) {
    let Some(newest) = notice.newest() else { return };
    let (namespace, name) = (newest.namespace(), newest.name());
    cluster.workloads.set_owner(T::KIND, namespace, name, notice.new.map(selector));
}

fn budget_changed(cluster: &mut Cluster, notice: Notice<'_, PodDisruptionBudget>) {
    let Some(newest) = notice.newest() else { return };
    let key = (newest.namespace().to_owned(), newest.name().to_owned());
    match notice.new {
        Some(budget) => cluster.budgets.insert(key, Budget::of(budget)),
        None => cluster.budgets.remove(&key),
    };
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::scheduler::testing::{idle, made};
    use crate::stdx::tasks::Tasks;

    #[tokio::test]
    async fn a_pod_in_the_place_of_another_takes_no_room_twice() {
        let scheduler = idle(&Tasks::new());
        let running = |uid: &str| {
            let metadata = json!({"name": "db-0", "namespace": "default", "uid": uid});
            let spec = json!({"nodeName": "n", "containers": []});
            made(json!({"metadata": metadata, "spec": spec})).pod.clone()
        };
        let (old, new) = (running("1"), running("2"));
        scheduler.pod_changed(Notice { old: None, new: Some(&old) });
        scheduler.pod_changed(Notice { old: Some(&old), new: Some(&new) });
        let state = scheduler.state.lock();
        let counted = ["1", "2"].map(|uid| state.cluster.table.counted(uid).is_some());
        assert_eq!(counted, [false, true]);
    }
}
