//! DaemonSets: one pod on each node that fits.
//!
//! Why a plan apart: which pods are missing, too many or outdated is a function of the nodes, the
//! pods and the time (`place.rs`, `plan.rs`, `update.rs`); this file gathers and writes, and keeps
//! the history of templates (upstream's `pkg/controller/daemon`).

mod placement;
mod plan;
#[cfg(test)]
mod tests;
mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetSpec, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use parking_lot::Mutex;
use serde_json::json;

use super::common::controller_ref::{claim, selector_of};
use super::common::{pods, revisions};
use crate::object::Status;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{Followed, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;
use placement::{Fit, Placement};
use plan::{ByNode, Daemon, Failures, Steps};

/// Pods made or deleted in one step of a pass (upstream's `BurstReplicas`).
const BURST_PODS: usize = 250;

/// The controller.
pub struct DaemonSets {
    sets: Informer<DaemonSet>,
    revisions: Informer<ControllerRevision>,
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    clock: SharedClock,
    failures: Mutex<Failures>,
}

/// The revision of the present template, and those of earlier ones.
struct History {
    current: Arc<ControllerRevision>,
    old: Vec<Arc<ControllerRevision>>,
}

impl DaemonSets {
    /// Over shared informers.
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

    /// The history, with a revision of the present template as its newest.
    async fn history(
        &self,
        pass: &Pass,
        set: &DaemonSet,
        spec: &DaemonSetSpec,
        own: &[Arc<Pod>],
    ) -> Result<History> {
        let candidates = self.revisions.list(set.namespace());
        let all = claim(pass, set, &selector_of(&spec.selector), candidates, None).await?;
        let data = revisions::data(&spec.template);
        let (mut same, old): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|revision| revisions::holds(revision, &data));
        let next = revisions::newest(&old) + 1;
        same.sort_by_key(|revision| revision.revision);
        let Some(current) = same.pop() else {
            let current = self.remember(pass, set, spec, next).await?;
            return Ok(History { current, old });
        };
        // Several of one template: their pods are told apart for nothing.
        for double in same {
            for pod in
                own.iter().filter(|pod| pod.label(revisions::HASH) == double.label(revisions::HASH))
            {
                let labels = json!({revisions::HASH: revisions::hash(&current)});
                pass.apply(Change::merge(&**pod, json!({"metadata": {"labels": labels}}))).await?;
            }
            pass.apply(Change::delete(&*double)).await?;
        }
        if current.revision < next {
            revisions::renumber(pass, &current, next).await?;
        }
        Ok(History { current, old })
    }

    async fn remember(
        &self,
        pass: &Pass,
        set: &DaemonSet,
        spec: &DaemonSetSpec,
        number: i64,
    ) -> Result<Arc<ControllerRevision>> {
        let collisions = set.status.as_ref().and_then(|status| status.collision_count);
        let revision = revisions::make(set, &spec.template, number, collisions, revisions::HASH);
        if let Some(stored) = revisions::store(pass, &revision).await? {
            return Ok(stored);
        }
        let mut changed = set.clone();
        let status = changed.status.get_or_insert_default();
        status.collision_count = Some(collisions.unwrap_or(0) + 1);
        pass.apply(Change::update_status(&changed)).await?;
        Err(Status::already_exists(&ControllerRevision::gvr(), revision.name()))
    }

    async fn carry_out(
        &self,
        pass: &Pass,
        set: &DaemonSet,
        place: &Placement,
        steps: Steps,
    ) -> Result<()> {
        for (kind, reason, message) in steps.events {
            pass.event(set, kind, reason, message);
        }
        let nodes = steps.create.iter().take(BURST_PODS);
        let made = pods::create(pass, set, nodes.map(|node| place.pod_for(node)).collect()).await;
        let refused = made.into_iter().find_map(Result::err);
        let refused = refused.filter(|status| !pods::namespace_is_ending(status));
        let surplus = &steps.delete[..steps.delete.len().min(BURST_PODS)];
        pods::delete(pass, set, surplus).await.and(refused.map_or(Ok(()), Err))
    }

    /// Everything but the status.
    async fn manage(
        &self,
        pass: &Pass,
        set: &DaemonSet,
        daemon: &Daemon<'_>,
        by_node: &ByNode,
    ) -> Result<Option<Duration>> {
        let nodes = self.nodes.list("");
        let clock = self.clock.monotonic();
        let steps = daemon.plan(&nodes, by_node, &mut self.failures.lock(), clock);
        let again = steps.again;
        if !steps.is_empty() {
            // An update counts pods: it waits until these are seen.
            self.carry_out(pass, set, daemon.place, steps).await?;
        } else if update::is_rolling(set) {
            let steps = daemon.roll(set, &nodes, by_node);
            self.carry_out(pass, set, daemon.place, steps).await?;
        }
        Ok(again)
    }

    fn count(&self, set: &DaemonSet, daemon: &Daemon<'_>, by_node: &ByNode) -> DaemonSetStatus {
        let [mut wanted, mut there, mut misplaced, mut ready, mut updated, mut available] = [0; 6];
        for node in self.nodes.list("") {
            let first = by_node.get(node.name()).and_then(|pods| pods.first());
            if daemon.place.fit(&node) != Fit::Run {
                misplaced += i32::from(first.is_some());
                continue;
            }
            wanted += 1;
            let Some(pod) = first else { continue };
            there += 1;
            ready += i32::from(pods::is_ready(pod));
            available += i32::from(daemon.is_available(pod));
            updated += i32::from(daemon.place.is_updated(pod));
        }
        let some = |number: i32| (number != 0).then_some(number);
        let present = set.status.clone().unwrap_or_default();
        DaemonSetStatus {
            desired_number_scheduled: wanted,
            current_number_scheduled: there,
            number_misscheduled: misplaced,
            number_ready: ready,
            updated_number_scheduled: some(updated),
            number_available: some(available),
            number_unavailable: some(wanted - available),
            observed_generation: set.metadata.generation,
            ..present
        }
    }

    /// Deletes revisions beyond the limit that no pod is of.
    async fn forget(
        &self,
        pass: &Pass,
        spec: &DaemonSetSpec,
        old: &[Arc<ControllerRevision>],
        own: &[Arc<Pod>],
    ) -> Result<()> {
        let live: BTreeSet<&str> =
            own.iter().filter_map(|pod| pod.label(revisions::HASH)).collect();
        let limit = spec.revision_history_limit.unwrap_or(10);
        revisions::truncate(pass, old, limit, |it| live.contains(revisions::hash(it))).await
    }

    /// The DaemonSets that an object concerns: its owner, or for an orphan all that match.
    fn concerned<T: Object>(sets: &Informer<DaemonSet>, object: &T) -> Vec<ObjectKey> {
        match object.controller() {
            Some(owner) if owner.kind == "DaemonSet" => {
                vec![ObjectKey::new(object.namespace(), owner.name.as_str())]
            }
            Some(_) => Vec::new(),
            None => {
                let mut matching = sets.list(object.namespace());
                matching.retain(|set| {
                    let selector = set.spec.as_ref().map(|spec| selector_of(&spec.selector));
                    let labels = object.metadata().labels.as_ref();
                    selector.is_some_and(|selector| selector.matches_labels(labels))
                });
                matching.iter().map(|set| set.key()).collect()
            }
        }
    }
}

/// What of a node decides about daemons.
fn traits(node: &Node) -> (Option<BTreeMap<String, String>>, Option<Vec<Taint>>) {
    (node.metadata.labels.clone(), node.spec.as_ref().and_then(|spec| spec.taints.clone()))
}

#[async_trait]
impl Controller for DaemonSets {
    fn name(&self) -> &'static str {
        "daemonset"
    }

    fn reads(&self) -> Vec<Arc<dyn Followed>> {
        vec![
            Arc::new(self.sets.clone()),
            Arc::new(self.revisions.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.nodes.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.sets.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let own = queue.clone();
        let sets = self.sets.subscribe(move |notice| {
            own.add(notice.newest().map(|set| set.key()).unwrap_or_default());
        });
        let (all, of_pods) = (self.sets.clone(), queue.clone());
        let pods = self.pods.subscribe(move |notice| {
            let concerned = notice.both().flat_map(|pod| Self::concerned(&all, &**pod));
            concerned.for_each(|key| of_pods.add(key));
        });
        let (all, of_revisions) = (self.sets.clone(), queue.clone());
        let revisions = self.revisions.subscribe(move |notice| {
            // A new one with an owner is our own, or one that somebody is about to work with.
            let owned = notice.new.is_some_and(|revision| revision.controller().is_some());
            if notice.old.is_none() && owned {
                return;
            }
            let concerned = notice.both().flat_map(|it| Self::concerned(&all, &**it));
            concerned.for_each(|key| of_revisions.add(key));
        });
        let (all, queue) = (self.sets.clone(), queue.clone());
        let nodes = self.nodes.subscribe(move |notice| {
            if notice.old.map(|node| traits(node)) != notice.new.map(|node| traits(node)) {
                all.keys().into_iter().for_each(|key| queue.add(key));
            }
        });
        vec![sets, pods, revisions, nodes]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(set) = self.sets.at(key).filter(|set| !set.is_deleting()) else {
            return Ok(Action::Await);
        };
        let Some(spec) = &set.spec else { return Ok(Action::Await) };
        if spec.selector == LabelSelector::default() {
            let text = "This daemon set is selecting all pods. A non-empty selector is required.";
            pass.event(&*set, EventType::Warning, "SelectingAll", text.to_owned());
            return Ok(Action::Await);
        }
        let candidates = self.pods.list(&key.namespace);
        let own = claim(pass, &*set, &selector_of(&spec.selector), candidates, None).await?;
        let history = self.history(pass, &set, spec, &own).await?;
        let place = Placement::new(&set, revisions::hash(&history.current));
        let daemon = Daemon {
            uid: set.uid(),
            generation: set.metadata.generation.unwrap_or(0),
            min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
            surges: update::bounds(&set, 1).0 > 0,
            place: &place,
            now: self.clock.now(),
        };
        let by_node = placement::by_node(&own);
        let managed = self.manage(pass, &set, &daemon, &by_node).await;
        let forgotten = self.forget(pass, spec, &history.old, &own).await;
        let status = self.count(&set, &daemon, &by_node);
        if set.status.as_ref() != Some(&status) {
            let changed = DaemonSet { status: Some(status), ..(*set).clone() };
            match pass.apply(Change::update_status(&changed)).await {
                // Gone meanwhile: nothing to tell.
                Err(status) if status.is_not_found() => return Ok(Action::Await),
                other => other?,
            };
        }
        let again = managed?;
        forgotten?;
        let until =
            |pod: &Arc<Pod>| pods::until_available(pod, daemon.min_ready_seconds, daemon.now);
        let waits = own.iter().filter_map(until).filter(|wait| !wait.is_zero());
        Ok(waits.chain(again).min().map_or(Action::Await, Action::After))
    }
}
