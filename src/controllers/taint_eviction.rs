//! Deletes the pods that do not tolerate a `NoExecute` taint of their node, or no longer.
//!
//! Why the time is counted from when this first saw the pod under the taint, not from when the taint
//! was set: after an outage of the masters every pod has its whole time again, and nodes may come
//! back within it (upstream's `taint_eviction.go`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use parking_lot::Mutex;

use super::common::{duration, pods};
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{Followed, Informer, Informers, Subscription};
use crate::reconcile::predicates::tolerates;
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;

const EFFECT: &str = "NoExecute";

/// The controller.
pub struct TaintEviction {
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    clock: SharedClock,
    /// Since when a pod's time runs, with its uid.
    running: Mutex<HashMap<ObjectKey, (String, Duration)>>,
}

impl TaintEviction {
    /// Over shared informers.
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        let (nodes, pods) = (informers.of(), informers.of());
        pods::index_by_node(&pods);
        Self { nodes, pods, clock, running: Mutex::default() }
    }

    fn taints_under(&self, pod: &Pod) -> Vec<Taint> {
        let node = self.nodes.get("", pods::node_name(pod));
        node.map(|node| evicting(&node).cloned().collect()).unwrap_or_default()
    }
}

fn evicting(node: &Node) -> impl Iterator<Item = &Taint> {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.filter(|taint| taint.effect == EFFECT)
}

/// How long a pod may stay under these taints; `None`: for ever.
fn stay(taints: &[Taint], tolerations: &[Toleration]) -> Option<Duration> {
    let mut shortest = None;
    for taint in taints {
        let Some(covers) = tolerations.iter().find(|it| tolerates(it, taint)) else {
            return Some(Duration::ZERO);
        };
        if let Some(seconds) = covers.toleration_seconds {
            let time = duration::of_seconds(seconds);
            shortest = Some(shortest.map_or(time, |least: Duration| least.min(time)));
        }
    }
    shortest
}

#[async_trait]
impl Controller for TaintEviction {
    fn name(&self) -> &'static str {
        "taint-eviction"
    }

    fn reads(&self) -> Vec<Arc<dyn Followed>> {
        vec![Arc::new(self.nodes.clone()), Arc::new(self.pods.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let mut under = self.pods.list("");
        under.retain(|pod| !self.taints_under(pod).is_empty());
        under.iter().map(|pod| pod.key()).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let (pods, of_nodes) = (self.pods.clone(), queue.clone());
        let nodes = self.nodes.subscribe(move |notice| {
            let taints = |node: Option<&Arc<Node>>| -> Vec<Taint> {
                node.map(|node| evicting(node).cloned().collect()).unwrap_or_default()
            };
            let Some(node) = notice.newest().filter(|_| taints(notice.old) != taints(notice.new))
            else {
                return;
            };
            for pod in pods::on_node(&pods, node.name()) {
                of_nodes.add(pod.key());
            }
        });
        let (all, queue) = (self.nodes.clone(), queue.clone());
        let pods = self.pods.subscribe(move |notice| {
            let Some(pod) = notice.newest() else { return };
            let node = all.get("", pods::node_name(pod));
            if node.is_some_and(|node| evicting(&node).next().is_some()) {
                queue.add(pod.key());
            }
        });
        vec![nodes, pods]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(pod) = self.pods.at(key).filter(|pod| !pod.is_deleting()) else {
            self.running.lock().remove(key);
            return Ok(Action::Await);
        };
        let taints = self.taints_under(&pod);
        let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref());
        let Some(stay) = stay(&taints, tolerations.unwrap_or_default()) else {
            if self.running.lock().remove(key).is_some() {
                let message = format!("Cancelling deletion of Pod {key}");
                pass.event(&*pod, EventType::Normal, "TaintManagerEviction", message);
            }
            return Ok(Action::Await);
        };
        let now = self.clock.monotonic();
        let since = {
            let mut running = self.running.lock();
            let entry = running.entry(key.clone()).or_insert_with(|| (pod.uid().to_owned(), now));
            if entry.0 != pod.uid() {
                *entry = (pod.uid().to_owned(), now);
            }
            entry.1
        };
        let left = (since + stay).saturating_sub(now);
        if !left.is_zero() {
            return Ok(Action::After(left));
        }
        let message = format!("Marking for deletion Pod {key}");
        pass.event(&*pod, EventType::Normal, "TaintManagerEviction", message);
        let why = "Taint manager: deleting due to NoExecute taint";
        let condition = pods::disruption("DeletionByTaintManager", why, self.clock.now());
        match pass.apply(pods::set_conditions(&pod, &[condition])).await {
            Err(status) if !status.is_not_found() => return Err(status),
            _ => {}
        }
        pass.apply(Change::delete(&*pod)).await?;
        self.running.lock().remove(key);
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::queue::DELAY_MAX;
    use serde_json::{Value, json};

    #[test]
    fn the_shortest_toleration_counts() {
        let read = |value: Value| -> Vec<Taint> { serde_json::from_value(value).unwrap() };
        let taints = read(json!([{"key": "a", "effect": "NoExecute"},
            {"key": "b", "effect": "NoExecute"}]));
        let stays = |tolerations: Value| {
            let tolerations: Vec<Toleration> = serde_json::from_value(tolerations).unwrap();
            stay(&taints, &tolerations).map(|time| time.as_secs())
        };
        let all = |seconds: Value| json!({"operator": "Exists", "tolerationSeconds": seconds});
        let only_a = json!({"key": "a", "operator": "Exists", "tolerationSeconds": 5});
        assert_eq!(stays(json!([])), Some(0));
        assert_eq!(stays(json!([only_a])), Some(0));
        assert_eq!(stays(json!([only_a, all(json!(60))])), Some(5));
        assert_eq!(stays(json!([all(json!(-3))])), Some(0));
        assert_eq!(stays(json!([all(json!(i64::MAX))])), Some(DELAY_MAX.as_secs()));
        assert_eq!(stays(json!([all(Value::Null)])), None);
        assert_eq!(stay(&[], &[]), None);
    }
}
