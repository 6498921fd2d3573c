//! Plans the pod creations and deletions that leave one daemon pod on each eligible node.
//!
//! Failed pods are replaced with backoff, because a daemon that fails at once on every node of a large
//! cluster would overload the API server (upstream's `podsShouldBeOnNode`).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;

use super::placement::{NodeEligibility, Placement};
use crate::controllers::common::pods::{is_ready, node_name, phase, time_until_available};
use crate::reconcile::{CachedPod, EventType, Object};

/// The initial backoff for replacing a failed pod on one node. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// The maximum backoff for replacing a failed daemon pod. The backoff is reset after twice this time
/// without a failure.
const RETRY_MAX: Duration = Duration::from_secs(15 * 60);

/// A DaemonSet's pods by the node that they are bound or pinned to.
pub type ByNode = BTreeMap<String, Vec<Arc<CachedPod>>>;

/// The key of a failed pod's backoff: DaemonSet UID, DaemonSet generation and node name.
pub type FailureKey = (String, i64, String);

/// The backoff state of failed pods. It is in memory only, so a restart resets the backoff.
#[derive(Default)]
pub struct FailedPodBackoff {
    entries: HashMap<FailureKey, Replacement>,
}

/// The last replacement of a failed pod on a node.
struct Replacement {
    /// Monotonic time.
    at: Duration,
    /// How long the next replacement must wait.
    delay: Duration,
}

impl FailedPodBackoff {
    /// Records that a failed pod is being replaced, or returns the remaining backoff as the error if it
    /// is too early. `now` is monotonic time.
    fn try_replace(&mut self, key: FailureKey, now: Duration) -> Result<(), Duration> {
        self.entries.retain(|_, last| now.saturating_sub(last.at) <= 2 * RETRY_MAX);

        let delay = match self.entries.get(&key) {
            Some(last) if now.saturating_sub(last.at) < last.delay => {
                return Err(last.at + last.delay - now);
            }
            Some(last) => (last.delay * 2).min(RETRY_MAX),
            None => RETRY_MIN,
        };

        self.entries.insert(key, Replacement { at: now, delay });
        Ok(())
    }
}

/// The pod creations, pod deletions and events planned by one DaemonSet reconcile.
#[derive(Debug, Default)]
pub struct PlannedPodChanges {
    /// The nodes to create a pod on.
    pub create: Vec<String>,
    /// The pods to delete.
    pub delete: Vec<Arc<CachedPod>>,
    /// The events to record on the DaemonSet, as (type, reason, message).
    pub events: Vec<(EventType, &'static str, String)>,
    /// The delay until a failed pod may be replaced.
    pub requeue_after: Option<Duration>,
}

impl PlannedPodChanges {
    /// Whether the plan has no changes to apply.
    pub fn is_empty(&self) -> bool {
        self.create.is_empty() && self.delete.is_empty()
    }
}

/// The inputs for planning one DaemonSet's pod creations and deletions.
pub struct Planner<'a> {
    pub uid: &'a str,
    pub generation: i64,
    pub min_ready_seconds: i32,
    /// Whether `maxSurge` is positive, so that a new pod starts next to the old one.
    pub surges: bool,
    pub placement: &'a Placement,
    /// The current wall-clock time.
    pub now: Timestamp,
}

impl Planner<'_> {
    /// Whether a pod has been ready for `minReadySeconds`.
    pub fn is_available(&self, pod: &CachedPod) -> bool {
        time_until_available(pod, self.min_ready_seconds, self.now) == Some(Duration::ZERO)
    }

    /// Plans the daemon pod creations and deletions for all nodes. `clock` is the monotonic time, used
    /// for the failed-pod backoff.
    pub fn plan(
        &self,
        nodes: &[Arc<Node>],
        pods: &ByNode,
        failures: &mut FailedPodBackoff,
        clock: Duration,
    ) -> PlannedPodChanges {
        let mut steps = PlannedPodChanges::default();
        for node in nodes {
            let node_pods = pods.get(node.name());
            match self.placement.node_eligibility(node) {
                NodeEligibility::Run if node_pods.is_none() => {
                    steps.create.push(node.name().to_owned())
                }
                NodeEligibility::None => {
                    let live = node_pods.into_iter().flatten().filter(|pod| !pod.is_deleting());
                    steps.delete.extend(live.cloned());
                }
                fit => {
                    let node_pods = node_pods.map(Vec::as_slice).unwrap_or_default();
                    let running =
                        self.delete_finished(node, node_pods, failures, clock, &mut steps);
                    if self.surges && running.is_empty() && fit == NodeEligibility::Run {
                        steps.create.push(node.name().to_owned());
                    }
                    self.delete_duplicates(&running, &mut steps);
                }
            }
        }

        // Delete unscheduled pods that are pinned to a deleted node.
        let names: HashSet<&str> = nodes.iter().map(|node| node.name()).collect();
        let on_deleted_nodes = pods.iter().filter(|(name, _)| !names.contains(name.as_str()));
        let waiting =
            on_deleted_nodes.flat_map(|(_, pods)| pods).filter(|pod| node_name(pod).is_empty());
        steps.delete.extend(waiting.cloned());
        steps
    }

    /// Plans the deletion of a node's Failed and Succeeded daemon pods, and returns the remaining pods.
    fn delete_finished(
        &self,
        node: &Node,
        node_pods: &[Arc<CachedPod>],
        failures: &mut FailedPodBackoff,
        clock: Duration,
        steps: &mut PlannedPodChanges,
    ) -> Vec<Arc<CachedPod>> {
        let mut running = Vec::new();
        for pod in node_pods.iter().filter(|pod| !pod.is_deleting()) {
            let key = pod.key();
            let node = node.name();

            match phase(pod) {
                "Failed" => {
                    let failure_key = (self.uid.to_owned(), self.generation, node.to_owned());
                    if let Err(wait) = failures.try_replace(failure_key, clock) {
                        steps.requeue_after = Some(
                            steps
                                .requeue_after
                                .map_or(wait, |requeue_after| requeue_after.min(wait)),
                        );
                        continue;
                    }

                    let text = format!(
                        "Found failed daemon pod {key} on node {node}, will try to kill it"
                    );
                    steps.events.push((EventType::Warning, "FailedDaemonPod", text));
                    steps.delete.push(pod.clone());
                }
                "Succeeded" => {
                    let text = format!(
                        "Found succeeded daemon pod {key} on node {node}, will try to delete it"
                    );
                    steps.events.push((EventType::Normal, "SucceededDaemonPod", text));
                    steps.delete.push(pod.clone());
                }
                _ => running.push(pod.clone()),
            }
        }

        running
    }

    /// Plans the deletion of surplus daemon pods on a node. With `maxSurge`, one old and one new pod are
    /// kept until the new one is available.
    fn delete_duplicates(&self, running: &[Arc<CachedPod>], steps: &mut PlannedPodChanges) {
        if !self.surges {
            steps.delete.extend(running.iter().skip(1).cloned());
            return;
        }

        let mut new = None;
        let mut old = None;
        for pod in running {
            let slot = if self.placement.is_updated(pod) { &mut new } else { &mut old };
            match slot {
                None => *slot = Some(pod),
                Some(_) => steps.delete.push(pod.clone()),
            }
        }

        if let (Some(new), Some(old)) = (new, old)
            && (!is_ready(old) || self.is_available(new))
        {
            steps.delete.push(old.clone());
        }
    }
}
