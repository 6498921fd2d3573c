//! Watches over nodes: a silent one becomes `Unknown`, its pods not ready, and nodes that are not
//! well get the `NoExecute` taints by which their pods are moved, at a bounded pace.
//!
//! Why a plan over all nodes at once: how fast one may be emptied depends on how many others are
//! down. `health.rs` says who is silent, `zones.rs` how fast; this file puts both together and
//! writes. The `NoSchedule` taints follow from each node alone (`node_taints.rs`), the moving is
//! `taint_eviction.rs` (upstream has all three in `nodelifecycle` and `tainteviction`).

mod health;
#[cfg(test)]
mod tests;
mod zones;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use serde_json::json;

use super::common::pods;
use crate::client::PatchKind;
use crate::object::status::Result;
use crate::object::time;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{Followed, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;
use health::{Health, condition, conditions_of_silent};
use zones::{Outage, Tally, ZoneKey, Zones, zone_of};

/// How often all nodes are looked at (upstream's `--node-monitor-period`).
const PERIOD: Duration = Duration::from_secs(5);
/// Where nodes renew their leases.
const LEASES: &str = "kube-node-lease";
const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const EFFECT: &str = "NoExecute";

/// What is remembered from pass to pass; losing it costs a delay.
#[derive(Default)]
struct Memory {
    health: Health,
    zones: Zones,
    /// Name and uid of the nodes that have been greeted.
    known: BTreeMap<String, String>,
}

/// What one pass should do.
#[derive(Default)]
struct Plan {
    /// (node's name, its uid, reason, message)
    events: Vec<(String, String, &'static str, String)>,
    /// Nodes that have gone silent, with their new conditions.
    silenced: Vec<(Arc<Node>, Vec<NodeCondition>)>,
    /// Nodes whose pods can't be ready.
    silent: Vec<String>,
    /// Nodes with their new taints, and the zone that paid for them.
    taints: Vec<(Arc<Node>, Vec<Taint>, Option<ZoneKey>)>,
    /// When a node that waits for its turn may have it.
    again: Option<Duration>,
}

/// The taints of a node with `key` as the only one of ours that evicts; `None` when it is so.
fn evicting(node: &Node, key: Option<&str>, now: Timestamp) -> Option<Vec<Taint>> {
    let present = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    let ours = |it: &Taint| it.effect == EFFECT && [NOT_READY, UNREACHABLE].contains(&&*it.key);
    let mut taints = present.clone();
    taints.retain(|taint| !ours(taint) || Some(taint.key.as_str()) == key);
    if let Some(key) = key
        && !taints.iter().any(ours)
    {
        let (key, effect) = (key.to_owned(), EFFECT.to_owned());
        taints.push(Taint { key, effect, time_added: Some(Time(now)), value: None });
    }
    (taints != present).then_some(taints)
}

fn is_evicting(node: &Node) -> bool {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let mut ours = taints.filter(|taint| [NOT_READY, UNREACHABLE].contains(&&*taint.key));
    ours.any(|taint| taint.effect == EFFECT)
}

/// The taint that a node should have by its condition `Ready`: `None` without that condition.
fn due_taint(node: &Node) -> Option<Option<&'static str>> {
    match condition(node, "Ready")?.status.as_str() {
        "True" => Some(None),
        "False" => Some(Some(NOT_READY)),
        _ => Some(Some(UNREACHABLE)),
    }
}

impl Memory {
    /// `lease` gives the lease of a node. `now` is monotonic, `time` is what gets written.
    fn plan(
        &mut self,
        nodes: &[Arc<Node>],
        lease: impl Fn(&str) -> Option<Arc<Lease>>,
        now: Duration,
        time: Timestamp,
    ) -> Plan {
        let mut plan = Plan::default();
        self.greet(nodes, &mut plan);
        let mut tallies: BTreeMap<ZoneKey, Tally> = BTreeMap::new();
        let mut spoken = Vec::new();
        for node in nodes {
            let silent = self.health.is_silent(node, lease(node.name()).as_deref(), now);
            let ready = condition(node, "Ready").is_some_and(|ready| ready.status == "True");
            let tally = tallies.entry(zone_of(node)).or_default();
            if zones::counts(node) {
                *(if ready && !silent { &mut tally.ready } else { &mut tally.down }) += 1;
            }
            if silent {
                plan.silent.push(node.name().to_owned());
                if let Some(conditions) = conditions_of_silent(node, time) {
                    // Its taints come when this is written: the next pass sees what it says.
                    plan.silenced.push((node.clone(), conditions));
                    continue;
                }
            }
            spoken.push(node);
        }
        let outage = self.zones.update(&tallies, now);
        if outage == Outage::Over {
            self.health.forgive(now);
        }
        for node in spoken {
            self.taint(node, outage, time, &mut plan);
        }
        plan
    }

    fn greet(&mut self, nodes: &[Arc<Node>], plan: &mut Plan) {
        let present: BTreeMap<&str, &str> = nodes.iter().map(|it| (it.name(), it.uid())).collect();
        self.health.retain(|name| present.contains_key(name));
        let mut tell = |name: &str, uid: &str, reason, text: String| {
            let message = format!("Node {name} event: {text}");
            plan.events.push((name.to_owned(), uid.to_owned(), reason, message));
        };
        self.known.retain(|name, uid| {
            let stays = present.contains_key(name.as_str());
            if !stays {
                let text = format!("Removing Node {name} from Controller");
                tell(name, uid, "RemovingNode", text);
            }
            stays
        });
        for (name, uid) in present {
            if self.known.insert(name.to_owned(), uid.to_owned()).is_none() {
                let text = format!("Registered Node {name} in Controller");
                tell(name, uid, "RegisteredNode", text);
            }
        }
    }

    fn taint(&mut self, node: &Arc<Node>, outage: Outage, now: Timestamp, plan: &mut Plan) {
        let Some(mut key) = due_taint(node) else { return };
        if outage == Outage::Full {
            // When no node is well, nothing is won by moving pods.
            key = None;
        }
        let Some(taints) = evicting(node, key, now) else { return };
        // One taint for the other, or none for one, moves no further pod.
        let free = key.is_none() || is_evicting(node);
        let zone = zone_of(node);
        if free || self.zones.take(&zone) {
            plan.taints.push((node.clone(), taints, (!free).then_some(zone)));
        } else if let Some(wait) = self.zones.wait(&zone) {
            plan.again = Some(plan.again.map_or(wait, |again| again.min(wait)));
        }
    }
}

/// The controller.
pub struct NodeLifecycle {
    nodes: Informer<Node>,
    leases: Informer<Lease>,
    pods: Informer<Pod>,
    clock: SharedClock,
    memory: Mutex<Memory>,
}

impl NodeLifecycle {
    /// Over shared informers.
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        let (nodes, leases, pods) = (informers.of(), informers.of(), informers.of());
        pods::index_by_node(&pods);
        Self { nodes, leases, pods, clock, memory: Mutex::default() }
    }

    /// Writes that nodes are silent; the answers to failed writes are in order of the list.
    async fn silence(
        &self,
        pass: &Pass,
        silenced: &[(Arc<Node>, Vec<NodeCondition>)],
    ) -> Result<()> {
        let changes = silenced.iter().map(|(node, conditions)| {
            let body = json!({"metadata": {"uid": node.uid(),
                "resourceVersion": node.metadata.resource_version},
                "status": {"conditions": conditions}});
            let target = node.target().sub("status");
            Change::Patch { target, kind: PatchKind::Merge, body }
        });
        let mut failure = Ok(());
        for ((node, _), answer) in silenced.iter().zip(pass.apply_each(changes.collect()).await) {
            match answer {
                Ok(_) if condition(node, "Ready").is_some_and(|ready| ready.status == "True") => {
                    let message = format!("Node {} status is now: NodeNotReady", node.name());
                    pass.event(&**node, EventType::Normal, "NodeNotReady", message);
                }
                Err(status) if !status.is_not_found() => failure = failure.and(Err(status)),
                _ => {}
            }
        }
        failure
    }

    /// Says of the pods of silent nodes that they are not ready, so that Services leave them out.
    async fn unready(&self, pass: &Pass, nodes: &[String]) -> Result<()> {
        let on_them = nodes.iter().flat_map(|node| pods::on_node(&self.pods, node));
        let ready: Vec<Arc<Pod>> = on_them.filter(|pod| pods::is_ready(pod)).collect();
        let now = time::seconds(self.clock.now());
        let changes = ready.iter().map(|pod| {
            let condition = json!({"type": "Ready", "status": "False", "lastTransitionTime": now});
            pods::set_conditions(pod, &[condition])
        });
        let mut failure = Ok(());
        for (pod, answer) in ready.iter().zip(pass.apply_each(changes.collect()).await) {
            match answer {
                Ok(_) => {
                    let text = "Node is not ready".to_owned();
                    pass.event(&**pod, EventType::Warning, "NodeNotReady", text);
                }
                Err(status) if status.is_not_found() => {}
                Err(status) => failure = failure.and(Err(status)),
            }
        }
        failure
    }

    async fn taint(
        &self,
        pass: &Pass,
        plan: Vec<(Arc<Node>, Vec<Taint>, Option<ZoneKey>)>,
    ) -> Result<()> {
        let changes = plan.iter().map(|(node, taints, _)| {
            Change::merge_exact(&**node, json!({"spec": {"taints": taints}}))
        });
        let mut failure = Ok(());
        for ((_, _, paid), answer) in plan.iter().zip(pass.apply_each(changes.collect()).await) {
            if let Err(status) = answer {
                if let Some(zone) = paid {
                    self.memory.lock().zones.refund(zone);
                }
                if !status.is_not_found() {
                    failure = failure.and(Err(status));
                }
            }
        }
        failure
    }
}

#[async_trait]
impl Controller for NodeLifecycle {
    fn name(&self) -> &'static str {
        "node-lifecycle"
    }

    fn workers(&self) -> usize {
        1
    }

    fn period(&self) -> Duration {
        PERIOD
    }

    fn reads(&self) -> Vec<Arc<dyn Followed>> {
        vec![
            Arc::new(self.nodes.clone()),
            Arc::new(self.leases.clone()),
            Arc::new(self.pods.clone()),
        ]
    }

    /// One key stands for all nodes.
    fn keys(&self) -> Vec<ObjectKey> {
        vec![ObjectKey::default()]
    }

    /// A node that is well again should not wait for its pods' sake.
    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.nodes.subscribe(move |notice| {
            let Some(node) = notice.new else { return };
            if due_taint(node).is_some_and(|due| due.is_some() != is_evicting(node)) {
                queue.add(ObjectKey::default());
            }
        })]
    }

    async fn reconcile(&self, _key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let lease = |name: &str| self.leases.get(LEASES, name);
        let (now, time) = (self.clock.monotonic(), self.clock.now());
        let plan = self.memory.lock().plan(&self.nodes.list(""), lease, now, time);
        for (name, uid, reason, message) in plan.events {
            let mut node = Node::default();
            (node.metadata.name, node.metadata.uid) = (Some(name), Some(uid));
            pass.event(&node, EventType::Normal, reason, message);
        }
        let silenced = self.silence(pass, &plan.silenced).await;
        let unready = self.unready(pass, &plan.silent).await;
        let tainted = self.taint(pass, plan.taints).await;
        silenced.and(unready).and(tainted)?;
        Ok(plan.again.map_or(Action::Await, Action::After))
    }
}
