//! The pod garbage collector. It deletes pods on deleted nodes, terminating pods that are unscheduled or
//! on out-of-service nodes, and the oldest terminated pods above a threshold.
//!
//! It checks periodically, because no single event signals these states (upstream's
//! `gc_controller.go`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use serde_json::json;

use super::common::pods::{self, is_terminal, node_name};
use crate::client::{DeleteOptions, PatchKind};
use crate::object::status::Result;
use crate::object::well_known::taint;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, IndexBy, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::reflector::work_on_objects;
use crate::reconcile::{CachedPod, Change, Object, ObjectKey};
use crate::stdx::clock::SharedClock;

/// The number of terminated pods to retain (upstream's `--terminated-pod-gc-threshold`).
const TERMINATED_PODS_MAX: usize = 12_500;
/// How often pods are collected.
const PERIOD: Duration = Duration::from_secs(20);
/// How long a node must be missing before its pods are deleted.
const QUARANTINE: Duration = Duration::from_secs(40);

/// The terminated and the terminating pods, all under "".
static ENDED: IndexBy<CachedPod> =
    IndexBy(|pod| Vec::from_iter((!pods::is_active(pod)).then(String::new)));

/// A pod to remove, with the message of its DisruptionTarget condition if it gets one.
#[derive(Debug, PartialEq)]
struct PodRemoval {
    pod: Arc<CachedPod>,
    disruption: Option<&'static str>,
}

/// Whether the node is not ready and has the out-of-service taint.
fn is_out_of_service(node: &Node) -> bool {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.into_iter().any(|it| it.type_ == "Ready" && it.status == "True");
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    !ready && taints.any(|taint| taint.key == taint::OUT_OF_SERVICE)
}

/// Selects the pods to delete. `deleted` names the nodes that have been missing for at least
/// [`QUARANTINE`].
fn plan(
    pods: &[Arc<CachedPod>],
    deleted: &BTreeSet<String>,
    out_of_service: &BTreeSet<String>,
    threshold: usize,
) -> Vec<PodRemoval> {
    let mut removals = Vec::new();
    let mut finished: Vec<&Arc<CachedPod>> = Vec::new();
    for pod in pods {
        let node = node_name(pod);
        if deleted.contains(node) {
            tracing::debug!(pod = %pod.key(), node, "removing a pod whose node no longer exists");
            let disruption = (!is_terminal(pod)).then_some("PodGC: node no longer exists");
            removals.push(PodRemoval { pod: pod.clone(), disruption });
        } else if pod.is_deleting() && (node.is_empty() || out_of_service.contains(node)) {
            tracing::debug!(pod = %pod.key(), node, "removing a deleted pod that no node can stop");
            removals.push(PodRemoval { pod: pod.clone(), disruption: None });
        } else if is_terminal(pod) && !pod.is_deleting() {
            finished.push(pod);
        }
    }

    if finished.len() <= threshold {
        return removals;
    }

    // Evicted pods go first, then the oldest.
    finished.sort_by_cached_key(|pod| {
        let created = pod.metadata.creation_timestamp.as_ref().map(|at| at.0);
        (pod.status.reason != "Evicted", created, pod.name().to_owned())
    });
    let surplus = finished.len() - threshold;
    tracing::debug!(surplus, threshold, "removing the terminated pods beyond the threshold");
    removals.extend(
        finished[..surplus].iter().map(|pod| PodRemoval { pod: (*pod).clone(), disruption: None }),
    );
    removals
}

/// The pod garbage collector.
pub struct PodGc {
    pods: Informer<CachedPod>,
    nodes: Informer<Node>,
    clock: SharedClock,
    /// When each node that pods reference was first found missing. A restart only delays the deletion.
    missing: Mutex<HashMap<String, Duration>>,
}

impl PodGc {
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        let pods = informers.of::<CachedPod>();
        let nodes = informers.of();
        pods::index_by_node(&pods);
        pods.add_index(&ENDED);
        Self { pods, nodes, clock, missing: Mutex::default() }
    }

    /// The nodes that have been missing for [`QUARANTINE`], confirmed by a GET that bypasses the informer
    /// cache.
    async fn deleted_nodes(&self, pass: &Pass) -> BTreeSet<String> {
        let now = self.clock.monotonic();
        let mut absent = BTreeSet::new();
        work_on_objects(self.nodes.len(), &mut || {
            let named = pods::nodes_with_pods(&self.pods).into_iter();
            absent.extend(named.filter(|name| self.nodes.get("", name).is_none()));
        });

        let due: Vec<String> = {
            let mut missing = self.missing.lock();
            missing.retain(|name, _| absent.contains(name));
            for name in absent {
                missing.entry(name).or_insert(now);
            }
            let due = missing.iter().filter(|(_, since)| now.saturating_sub(**since) >= QUARANTINE);
            due.map(|(name, _)| name.clone()).collect()
        };

        let mut deleted = BTreeSet::new();
        for name in due {
            let target = crate::client::Target::object(&Node::gvr(), "", &name);
            if pass.client().get(&target).await.is_err_and(|status| status.is_not_found()) {
                deleted.insert(name);
            }
        }
        deleted
    }

    async fn remove(&self, pass: &Pass, removal: &PodRemoval, now: Timestamp) -> Result<()> {
        let pod = &removal.pod;
        if !is_terminal(pod) {
            let conditions = removal.disruption.map(|message| {
                vec![pods::disruption_target_condition(pod, "DeletionByPodGC", message, now)]
            });
            let body = json!({"metadata": {"uid": pod.uid()},
                "status": {"phase": "Failed", "observedGeneration": pod.metadata.generation,
                    "conditions": conditions.unwrap_or_default()}});
            let target = pod.target().sub("status");
            let change = Change::Patch { target, kind: PatchKind::Strategic, body };
            match pass.apply(change).await {
                Err(status) if status.is_not_found() => return Ok(()),
                other => other?,
            };
        }

        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            uid: Some(pod.uid().to_owned()),
            ..DeleteOptions::default()
        };
        pass.apply(Change::Delete { target: pod.target(), options }).await?;
        Ok(())
    }
}

#[async_trait]
impl Controller for PodGc {
    fn name(&self) -> &'static str {
        "pod-garbage-collector"
    }

    fn workers(&self) -> usize {
        1
    }

    fn period(&self) -> Duration {
        PERIOD
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.pods.clone()), Arc::new(self.nodes.clone())]
    }

    /// Returns a single work queue key, because one reconcile handles all pods.
    fn keys(&self) -> Vec<ObjectKey> {
        vec![ObjectKey::default()]
    }

    fn watch(&self, _queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        Vec::new()
    }

    async fn reconcile(&self, _key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let deleted = self.deleted_nodes(pass).await;
        let mut pods = self.pods.by_index(&ENDED, "");
        pods.retain(|pod| !deleted.contains(node_name(pod)));
        pods.extend(deleted.iter().flat_map(|node| pods::on_node(&self.pods, node)));

        let terminating = pods.iter().filter(|pod| pod.is_deleting());
        let nodes: Vec<_> =
            terminating.filter_map(|pod| self.nodes.get("", node_name(pod))).collect();
        let out_of_service = nodes.iter().filter(|node| is_out_of_service(node));
        let out_of_service = out_of_service.map(|node| node.name().to_owned()).collect();

        let mut failure = Ok(());
        for removal in plan(&pods, &deleted, &out_of_service, TERMINATED_PODS_MAX) {
            failure = failure.and(self.remove(pass, &removal, self.clock.now()).await);
        }
        failure.map(|()| Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, node: &str, phase: &str, deleting: bool) -> Arc<CachedPod> {
        let deleted_at = deleting.then_some("2026-01-01T00:00:00Z");
        let pod = json!({"metadata": {"name": name, "deletionTimestamp": deleted_at,
            "creationTimestamp": format!("2026-01-01T00:00:{:02}Z", name.len())},
            "spec": {"containers": [], "nodeName": node}, "status": {"phase": phase}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn orphaned_stuck_and_surplus_pods_are_removed() {
        let pods = [
            pod("lost", "gone", "Running", false),
            pod("never-placed", "", "Pending", true),
            pod("waiting", "", "Pending", false),
            pod("ending", "n", "Running", true),
            pod("stuck", "dead", "Running", true),
            pod("unaware", "dead", "Running", false),
            pod("a", "n", "Succeeded", false),
            pod("ab", "n", "Failed", false),
        ];
        let deleted = BTreeSet::from(["gone".to_owned()]);
        let out_of_service = BTreeSet::from(["dead".to_owned()]);
        let removals = plan(&pods, &deleted, &out_of_service, 1);
        let names: Vec<&str> = removals.iter().map(|it| it.pod.name()).collect();
        assert_eq!(names, ["lost", "never-placed", "stuck", "a"]);
        assert_eq!(removals[0].disruption, Some("PodGC: node no longer exists"));
        assert_eq!(removals[1].disruption, None);
    }

    #[test]
    fn terminated_pods_are_kept_up_to_the_threshold() {
        let none = BTreeSet::new();
        for (count, removed) in [(12_500, 0), (12_501, 1)] {
            let pods = vec![pod("a", "n", "Succeeded", false); count];
            assert_eq!(plan(&pods, &none, &none, TERMINATED_PODS_MAX).len(), removed);
        }
    }
}
