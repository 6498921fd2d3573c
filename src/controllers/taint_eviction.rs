//! Deletes pods that do not tolerate a `NoExecute` taint of their node, or whose `tolerationSeconds` have
//! elapsed.
//!
//! `tolerationSeconds` counts from when this controller first saw the pod on the tainted node, not from
//! `timeAdded`. After a control plane outage the timers therefore restart, which gives nodes time to
//! recover (upstream's `taint_eviction.go`). `--failover-after` replaces the default toleration's time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Taint, Toleration};
use parking_lot::Mutex;

use super::common::failover::{Failover, is_default_toleration, is_replaceable};
use super::common::{duration, pods};
use crate::model::host_reachability;
use crate::model::predicates::tolerates;
use crate::object::status::Result;
use crate::object::well_known::NO_EXECUTE;
use crate::object::well_known::taint::UNREACHABLE;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;

/// Measures how long a pod has been on a tainted node.
struct Timer {
    uid: String,
    started: Duration,
}

/// The taint eviction controller.
pub struct TaintEviction {
    nodes: Informer<Node>,
    pods: Informer<CachedPod>,
    claims: Informer<PersistentVolumeClaim>,
    clock: SharedClock,
    failover: Arc<Failover>,
    timers: Mutex<HashMap<ObjectKey, Timer>>,
}

impl TaintEviction {
    pub fn new(informers: &Informers, clock: SharedClock, failover: Arc<Failover>) -> Self {
        let nodes = informers.of();
        let pods = informers.of();
        pods::index_by_node(&pods);
        Self { nodes, pods, claims: informers.of(), clock, failover, timers: Mutex::default() }
    }

    /// When the pod's timer started. A pod that has none, or that has been recreated, gets one now.
    fn timer_start(&self, key: &ObjectKey, pod: &CachedPod, now: Duration) -> Duration {
        let new_timer = || Timer { uid: pod.uid().to_owned(), started: now };
        let mut timers = self.timers.lock();
        let timer = timers.entry(key.clone()).or_insert_with(new_timer);
        if timer.uid != pod.uid() {
            *timer = new_timer();
        }
        timer.started
    }

    fn node_taints(&self, pod: &CachedPod) -> Vec<Taint> {
        let node = self.nodes.get("", pods::node_name(pod));
        node.map(|node| no_execute_taints(&node).cloned().collect()).unwrap_or_default()
    }

    /// The time until a pod that has `waited` on a tainted node is evicted; `None` means never.
    fn time_left(&self, pod: &CachedPod, waited: Duration, now: Duration) -> Option<Duration> {
        let tolerations = pod.shared().spec.as_ref().and_then(|spec| spec.tolerations.as_deref());
        let tolerations = tolerations.unwrap_or_default();

        let (of_failover, others): (Vec<_>, Vec<_>) =
            self.node_taints(pod).into_iter().partition(|taint| {
                self.failover.is_enabled() && is_tolerated_by_default(taint, tolerations)
            });

        let left = toleration_time(&others, tolerations).map(|time| time.saturating_sub(waited));
        if of_failover.is_empty() {
            return left;
        }

        let default_left = self.failover.default_toleration().saturating_sub(waited);
        let failover_left = self.time_until_failover(pod, now).unwrap_or(default_left);
        Some(left.map_or(failover_left, |left| left.min(failover_left)))
    }

    fn time_until_failover(&self, pod: &CachedPod, now: Duration) -> Option<Duration> {
        let node = self.nodes.get("", pods::node_name(pod))?;
        let left = self.failover.time_left(&node, now)?;
        is_replaceable(pod, |key| self.claims.get_by_key(key)).then_some(left)
    }
}

/// Whether this is the taint of an unreachable node, and the pod has no toleration of its own for it.
fn is_tolerated_by_default(taint: &Taint, tolerations: &[Toleration]) -> bool {
    let mut matching = tolerations.iter().filter(|it| tolerates(it, taint)).peekable();
    taint.key == UNREACHABLE && matching.peek().is_some() && matching.all(is_default_toleration)
}

fn no_execute_taints(node: &Node) -> impl Iterator<Item = &Taint> {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.filter(|taint| taint.effect == NO_EXECUTE)
}

/// How long a pod tolerates these taints; `None` means forever.
fn toleration_time(taints: &[Taint], tolerations: &[Toleration]) -> Option<Duration> {
    let mut shortest = None;
    for taint in taints {
        let Some(toleration) = tolerations.iter().find(|it| tolerates(it, taint)) else {
            return Some(Duration::ZERO);
        };
        if let Some(seconds) = toleration.toleration_seconds {
            let time = duration::from_seconds(seconds);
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

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.nodes.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.claims.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let mut tainted = self.nodes.list("");
        tainted.retain(|node| no_execute_taints(node).next().is_some());
        let pods = tainted.iter().flat_map(|node| pods::on_node(&self.pods, node.name()));
        pods.map(|pod| pod.key()).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let pods = self.pods.clone();
        let of_nodes = queue.clone();
        let nodes = self.nodes.subscribe(move |event| {
            let taints = |node: Option<&Arc<Node>>| -> Vec<Taint> {
                node.map(|node| no_execute_taints(node).cloned().collect()).unwrap_or_default()
            };
            let has_changed =
                taints(event.old) != taints(event.new) || host_reachability::has_changed(event);
            let Some(node) = event.newest().filter(|_| has_changed) else { return };
            for pod in pods::on_node(&pods, node.name()) {
                of_nodes.add(pod.key());
            }
        });

        let all = self.nodes.clone();
        let queue = queue.clone();
        let pods = self.pods.subscribe_to_changes(move |event| {
            let Some(pod) = event.newest() else { return };
            let node = all.get("", pods::node_name(pod));
            if node.is_some_and(|node| no_execute_taints(&node).next().is_some()) {
                queue.add(pod.key());
            }
        });

        vec![nodes, pods]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(pod) = self.pods.get_by_key(key).filter(|pod| !pod.is_deleting()) else {
            self.timers.lock().remove(key);
            return Ok(Action::Await);
        };

        let now = self.clock.monotonic();
        let had_timer = self.timers.lock().contains_key(key);
        let waited = now.saturating_sub(self.timer_start(key, &pod, now));
        let Some(left) = self.time_left(&pod, waited, now) else {
            self.timers.lock().remove(key);
            if had_timer {
                let message = format!("Cancelling deletion of Pod {key}");
                pass.event(&*pod, EventType::Normal, "TaintManagerEviction", message);
            }
            return Ok(Action::Await);
        };

        tracing::debug!(
            node = pods::node_name(&pod),
            evicted_in = ?left,
            "the pod's node has a NoExecute taint"
        );
        if !left.is_zero() {
            return Ok(Action::After(left));
        }

        let message = format!("Marking for deletion Pod {key}");
        pass.event(&*pod, EventType::Normal, "TaintManagerEviction", message);
        let why = "Taint manager: deleting due to NoExecute taint";
        let condition = pods::disruption_target_condition(
            &pod,
            "DeletionByTaintManager",
            why,
            self.clock.now(),
        );
        match pass.apply(pods::set_conditions_patch(&pod, &[condition])).await {
            Err(status) if !status.is_not_found() => return Err(status),
            _ => {}
        }

        pass.apply(Change::delete(&*pod)).await?;
        self.timers.lock().remove(key);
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
        let tolerated_seconds = |tolerations: Value| {
            let tolerations: Vec<Toleration> = serde_json::from_value(tolerations).unwrap();
            toleration_time(&taints, &tolerations).map(|time| time.as_secs())
        };
        let all = |seconds: Value| json!({"operator": "Exists", "tolerationSeconds": seconds});
        let only_a = json!({"key": "a", "operator": "Exists", "tolerationSeconds": 5});
        assert_eq!(tolerated_seconds(json!([])), Some(0));
        assert_eq!(tolerated_seconds(json!([only_a])), Some(0));
        assert_eq!(tolerated_seconds(json!([only_a, all(json!(60))])), Some(5));
        assert_eq!(tolerated_seconds(json!([all(json!(-3))])), Some(0));
        assert_eq!(tolerated_seconds(json!([all(json!(i64::MAX))])), Some(DELAY_MAX.as_secs()));
        assert_eq!(tolerated_seconds(json!([all(Value::Null)])), None);
        assert_eq!(toleration_time(&[], &[]), None);
    }

    #[test]
    fn a_failover_shortens_only_the_default_toleration() {
        let taint = json!({"key": UNREACHABLE, "effect": "NoExecute"});
        let taint: Taint = serde_json::from_value(taint).unwrap();
        let lasting = |seconds: Value| {
            json!({"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute",
                "tolerationSeconds": seconds})
        };

        for (tolerations, expected) in [
            (json!([{"key": "other", "operator": "Exists"}, lasting(json!(300))]), true),
            (json!([lasting(json!(301))]), false),
            (json!([lasting(Value::Null)]), false),
            (json!([lasting(json!(300)), {"operator": "Exists"}]), false),
            (json!([]), false),
        ] {
            let parsed: Vec<Toleration> = serde_json::from_value(tolerations.clone()).unwrap();
            assert_eq!(is_tolerated_by_default(&taint, &parsed), expected, "{tolerations}");
        }
    }
}
