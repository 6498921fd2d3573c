//! What to make and what to delete, so that each node that should run a pod runs one.
//!
//! Why failed pods wait: a daemon that fails at once on each node of a large cluster would otherwise
//! keep the API server busy with its pods (upstream's `podsShouldBeOnNode`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};

use super::placement::{Fit, Placement};
use crate::controllers::common::pods::{is_ready, node_name, phase, until_available};
use crate::reconcile::{EventType, Object};

/// How long a node's second failed pod stays; twice as long each time after.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// The longest that it stays; after twice this without a failure all is forgiven.
const RETRY_MAX: Duration = Duration::from_secs(15 * 60);

/// Pods of a set by the node that they are on or meant for.
pub type ByNode = BTreeMap<String, Vec<Arc<Pod>>>;

/// Which DaemonSet, at which generation, on which node.
pub type FailureKey = (String, i64, String);

/// When pods failed. Lost with the process: then they are tried again sooner.
#[derive(Default)]
pub struct Failures {
    entries: HashMap<FailureKey, (Duration, Duration)>,
}

impl Failures {
    /// Notes a failure that is acted upon now, or says how long it must wait. Times are monotonic.
    fn act(&mut self, key: FailureKey, now: Duration) -> Result<(), Duration> {
        self.entries.retain(|_, (_, last)| now.saturating_sub(*last) <= 2 * RETRY_MAX);
        let delay = match self.entries.get(&key) {
            Some((delay, last)) if now.saturating_sub(*last) < *delay => {
                return Err(*last + *delay - now);
            }
            Some((delay, _)) => (*delay * 2).min(RETRY_MAX),
            None => RETRY_MIN,
        };
        self.entries.insert(key, (delay, now));
        Ok(())
    }
}

/// What a pass does.
#[derive(Debug, Default)]
pub struct Steps {
    /// The nodes that get a pod.
    pub create: Vec<String>,
    /// The pods that go.
    pub delete: Vec<Arc<Pod>>,
    /// Events: type, reason, message.
    pub events: Vec<(EventType, &'static str, String)>,
    /// When a failed pod may be replaced.
    pub again: Option<Duration>,
}

impl Steps {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.create.is_empty() && self.delete.is_empty()
    }
}

/// The set, as the plan needs it.
pub struct Daemon<'a> {
    /// Its uid.
    pub uid: &'a str,
    /// Its `metadata.generation`.
    pub generation: i64,
    /// `spec.minReadySeconds`.
    pub min_ready_seconds: i32,
    /// Whether an update runs the new pod beside the old.
    pub surges: bool,
    /// Where its pods belong.
    pub place: &'a Placement,
    /// Wall time.
    pub now: Timestamp,
}

impl Daemon<'_> {
    /// Whether a pod has been ready for long enough.
    pub fn is_available(&self, pod: &Pod) -> bool {
        until_available(pod, self.min_ready_seconds, self.now) == Some(Duration::ZERO)
    }

    /// What should be where; `clock` is monotonic.
    pub fn plan(
        &self,
        nodes: &[Arc<Node>],
        pods: &ByNode,
        failures: &mut Failures,
        clock: Duration,
    ) -> Steps {
        let mut steps = Steps::default();
        for node in nodes {
            let here = pods.get(node.name());
            match self.place.fit(node) {
                Fit::Run if here.is_none() => steps.create.push(node.name().to_owned()),
                Fit::None => {
                    let live = here.into_iter().flatten().filter(|pod| !pod.is_deleting());
                    steps.delete.extend(live.cloned());
                }
                fit => {
                    let here = here.map(Vec::as_slice).unwrap_or_default();
                    let running = self.sort_out(node, here, failures, clock, &mut steps);
                    if self.surges && running.is_empty() && fit == Fit::Run {
                        steps.create.push(node.name().to_owned());
                    }
                    self.thin_out(&running, &mut steps);
                }
            }
        }
        // Pods that wait for a node that is gone.
        let gone = pods.iter().filter(|(name, _)| !nodes.iter().any(|node| node.name() == *name));
        let waiting = gone.flat_map(|(_, pods)| pods).filter(|pod| node_name(pod).is_empty());
        steps.delete.extend(waiting.cloned());
        steps
    }

    /// Lets finished pods go; the others are the answer.
    fn sort_out(
        &self,
        node: &Node,
        here: &[Arc<Pod>],
        failures: &mut Failures,
        clock: Duration,
        steps: &mut Steps,
    ) -> Vec<Arc<Pod>> {
        let mut running = Vec::new();
        for pod in here.iter().filter(|pod| !pod.is_deleting()) {
            let (key, node) = (pod.key(), node.name());
            match phase(pod) {
                "Failed" => {
                    let place = (self.uid.to_owned(), self.generation, node.to_owned());
                    if let Err(wait) = failures.act(place, clock) {
                        steps.again = Some(steps.again.map_or(wait, |again| again.min(wait)));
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

    /// One pod stays on a node; with surge one of each template, until the new one is available.
    fn thin_out(&self, running: &[Arc<Pod>], steps: &mut Steps) {
        if !self.surges {
            steps.delete.extend(running.iter().skip(1).cloned());
            return;
        }
        let (mut new, mut old) = (None, None);
        for pod in running {
            let kept = if self.place.is_updated(pod) { &mut new } else { &mut old };
            match kept {
                None => *kept = Some(pod),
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
