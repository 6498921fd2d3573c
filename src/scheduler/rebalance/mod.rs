//! Moves the pods of annotated Deployments to nodes that have fewer of them, one pod at a time.
//!
//! This controller is part of the scheduler because it evicts a pod only if a dry run of the scheduling
//! cycle puts the replacement on a node with at least two pods fewer. Such a move lowers the Deployment's
//! *imbalance*, the sum of the squares of its pod counts by node, so the moves end. If a replacement lands
//! elsewhere and the imbalance does not fall, the Deployment is left alone until it or a node changes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::config::SchedulerConfig;
use super::cycle::{Decision, schedule};
use super::pod::PodInfo;
use super::run::{self, Context, Scheduler, SchedulerSlot};
use crate::client::SharedClient;
use crate::model::hub_view::running_copy;
use crate::object::rollout::REBALANCE;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, IndexBy, Subscription};
use crate::reconcile::{
    Action, CachedPod, Change, Controller, EventType, Executor, Informer, Object, ObjectKey, Queue,
    Recorder, driver,
};
use crate::stdx::tasks::Tasks;

/// The user that evicts pods.
pub(crate) const USER: &str = "system:serviceaccount:kube-system:clusterd-rebalancer";
/// How long a node must have been ready before pods move to it.
const NODE_READY_MIN: Duration = Duration::from_secs(30);
/// How long other Deployments wait for a move to finish.
const MOVE_WAIT_MAX: Duration = Duration::from_secs(120);
/// The delay before looking again at something that is about to change.
const SOON: Duration = Duration::from_secs(2);
/// The delay before looking again at a disruption budget that allowed no eviction.
const BUDGET_RETRY: Duration = Duration::from_secs(15);
/// How many of the fullest nodes are tried as the source of a move.
const SOURCES_MAX: usize = 8;
/// How many tie-breaks of the scheduler a move must hold for.
const TIE_BREAKS: u64 = 4;

static ENABLED: IndexBy<Deployment> =
    IndexBy(|deployment| if is_enabled(deployment) { vec![String::new()] } else { Vec::new() });

/// Runs the scheduler and the rebalancer. `client` is authenticated as [`USER`].
pub(crate) fn start_with_config(
    context: Context,
    config: SchedulerConfig,
    client: SharedClient,
    tasks: &Tasks,
) {
    let informers = &context.informers;
    let rebalancer = Rebalancer {
        deployments: informers.of(),
        sets: informers.of(),
        pods: informers.of(),
        nodes: informers.of(),
        scheduler: SchedulerSlot::default(),
        state: Arc::default(),
    };
    rebalancer.deployments.add_index(&ENABLED);

    let recorder = Recorder::new(client.clone(), context.clock.clone(), tasks, "rebalancer", "");
    let executor = Executor::new(client, informers.clone(), recorder);

    run::start_in_slot(context, config, rebalancer.scheduler.clone(), tasks);
    driver::start(tasks, Arc::new(rebalancer), executor);
}

struct Rebalancer {
    deployments: Informer<Deployment>,
    sets: Informer<ReplicaSet>,
    pods: Informer<CachedPod>,
    nodes: Informer<Node>,
    scheduler: SchedulerSlot,
    state: Arc<Mutex<State>>,
}

/// Losing this costs at most one needless eviction for each Deployment.
#[derive(Default)]
struct State {
    moving: Option<Move>,
    /// The Deployments that were acted on since the nodes last changed.
    attempts: HashMap<ObjectKey, Attempt>,
}

/// An eviction whose replacement is not available yet.
struct Move {
    deployment: ObjectKey,
    pod_uid: String,
    started: Instant,
}

#[derive(Clone, Copy, PartialEq)]
enum Attempt {
    /// A pod was evicted at this imbalance and generation of the Deployment.
    Evicted { imbalance: usize, generation: Option<i64> },
    /// A disruption budget refused the eviction.
    Blocked,
}

type PodsByNode<'a> = BTreeMap<&'a str, Vec<&'a Arc<CachedPod>>>;

fn is_enabled(deployment: &Deployment) -> bool {
    deployment.annotation(REBALANCE) == Some("true")
}

fn enabled_keys(deployments: &Informer<Deployment>) -> Vec<ObjectKey> {
    deployments.by_index(&ENABLED, "").iter().map(|deployment| deployment.key()).collect()
}

/// The number of replicas, if all are updated and available and the Deployment is not paused.
fn steady_replicas(deployment: &Deployment) -> Option<usize> {
    let spec = deployment.spec.as_ref()?;
    let status = deployment.status.as_ref()?;
    let counts = [status.replicas, status.updated_replicas, status.available_replicas];
    let is_steady = counts.iter().all(|count| *count == spec.replicas)
        && status.observed_generation >= deployment.metadata.generation
        && spec.paused != Some(true)
        && !deployment.is_deleting();
    usize::try_from(spec.replicas?).ok().filter(|_| is_steady)
}

/// Whether a node that is added or updated may take pods that it did not take before.
fn may_attract_pods(old: Option<&Node>, new: &Node) -> bool {
    old.is_none_or(|old| {
        let was = old.status.as_ref();
        let is = new.status.as_ref();
        old.spec != new.spec
            || old.metadata.labels != new.metadata.labels
            || was.map(|was| &was.allocatable) != is.map(|is| &is.allocatable)
            || ready_since(old) != ready_since(new)
    })
}

fn ready_since(node: &Node) -> Option<Timestamp> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    let ready = conditions.find(|it| it.type_ == "Ready" && it.status == "True")?;
    Some(ready.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0))
}

fn is_ready(pod: &CachedPod) -> bool {
    !pod.is_deleting() && pod.status.ready.as_ref().is_some_and(|it| it.status == "True")
}

/// The pod as its ReplicaSet would create it again. `None` if it should not move: a claim may be
/// attachable to only one node.
fn replacement(pod: &CachedPod) -> Option<Arc<PodInfo>> {
    if !pod.claims.is_empty() || !pod.cloud_volumes.is_empty() {
        return None;
    }

    let mut pod = pod.decode()?;
    pod.status = None;
    let spec = pod.spec.as_mut()?;
    spec.node_name = None;
    Some(Arc::new(PodInfo::new(Arc::new(pod))))
}

impl Scheduler {
    /// The node that `replacement` would get if the pod with its uid were gone. Changes nothing.
    fn dry_run(&self, replacement: &Arc<PodInfo>, tie_break: u64) -> Option<String> {
        let mut state = self.state.lock();

        // The choice of another scheduler or an extender is unknown, and so is when devices become free.
        let profile = self.profiles.find(&replacement.pod)?;
        if state.devices.is_needed_by(replacement) || !self.extenders_of(replacement).is_empty() {
            return None;
        }

        let cluster = &mut state.cluster;
        let bound = cluster.table.assigned_pod(&replacement.uid)?.object()?.clone();
        cluster.table.find(&bound.node_name)?;

        cluster.remove_pod(&replacement.uid);
        let decision = schedule(replacement, cluster, &profile.rules(), tie_break);
        cluster.add_bound_pod(&bound);

        match decision {
            Decision::Bind(node) => Some(node),
            Decision::Unschedulable(_) => None,
        }
    }

    /// Finds a pod whose replacement would land on a node with at least two pods fewer. Returns it with
    /// the nodes that it may land on.
    fn find_move<'a>(&self, by_node: &PodsByNode<'a>) -> Option<(&'a CachedPod, Vec<String>)> {
        let mut sources: Vec<_> = by_node.values().filter(|pods| pods.len() >= 2).collect();
        sources.sort_by_key(|pods| Reverse(pods.len()));
        sources.into_iter().take(SOURCES_MAX).find_map(|pods| {
            let pod: &'a CachedPod =
                pods.iter().copied().max_by_key(|pod| pod.status.start_time)?;
            let replacement = replacement(pod)?;
            let is_emptier =
                |node: &String| by_node.get(node.as_str()).map_or(0, Vec::len) + 2 <= pods.len();
            let target = |tie_break| self.dry_run(&replacement, tie_break).filter(is_emptier);
            Some((pod, (0..TIE_BREAKS).map(target).collect::<Option<Vec<String>>>()?))
        })
    }

    fn is_guarded_by_budget(&self, pod: &CachedPod) -> bool {
        let state = self.state.lock();
        let Some(info) = state.cluster.table.pod(pod.uid()) else { return false };
        let mut budgets = state.cluster.budgets.values();
        budgets.any(|budget| budget.allowed <= 0 && budget.applies_to_replica(info, pod.name()))
    }
}

impl Rebalancer {
    /// The Deployment's pods, except those that cannot finish terminating because their node is down.
    fn pods_of(&self, deployment: &Deployment) -> Vec<Arc<CachedPod>> {
        let sets = self.sets.owned_by(deployment.uid());
        let pods = sets.iter().flat_map(|set| self.pods.owned_by(set.uid()));
        let is_down =
            |node: &str| self.nodes.get("", node).is_none_or(|it| ready_since(&it).is_none());
        pods.filter(|pod| {
            !(pod.is_terminal() || (pod.is_deleting() && is_down(pod.node_name.as_str())))
        })
        .collect()
    }

    /// Whether no move is in progress. `pods` are the Deployment's, and are all ready.
    fn is_idle(&self, key: &ObjectKey, pods: &[Arc<CachedPod>]) -> bool {
        let mut state = self.state.lock();
        state.moving.take_if(|moving| {
            moving.started.elapsed() >= MOVE_WAIT_MAX
                || (moving.deployment == *key && pods.iter().all(|pod| pod.uid() != moving.pod_uid))
        });
        state.moving.is_none()
    }

    /// The time until all of `nodes` have been ready for long enough. `None` if one is not ready.
    fn time_until_eligible(&self, nodes: &[String], now: Timestamp) -> Option<Duration> {
        nodes.iter().try_fold(Duration::ZERO, |longest, name| {
            let eligible_at = ready_since(&*self.nodes.get("", name)?)? + NODE_READY_MIN;
            let remaining = Duration::try_from(eligible_at.duration_since(now)).unwrap_or_default();
            Some(longest.max(remaining))
        })
    }

    async fn evict(
        &self,
        pass: &Pass,
        deployment: &Deployment,
        pod: &CachedPod,
        imbalance: usize,
    ) -> Result<Action> {
        let key = deployment.key();
        let name = pod.name();
        let node = &pod.node_name;
        match pass.apply(Change::Evict { target: pod.target() }).await {
            Ok(_) => {
                let message = format!(
                    "Evicted pod {name} from {node}, because another node has fewer replicas"
                );
                pass.event(deployment, EventType::Normal, "Rebalancing", message);

                let pod_uid = pod.uid().to_owned();
                let started = Instant::now();
                let mut state = self.state.lock();
                state.moving = Some(Move { deployment: key.clone(), pod_uid, started });
                let generation = deployment.metadata.generation;
                state.attempts.insert(key, Attempt::Evicted { imbalance, generation });
                Ok(Action::After(SOON))
            }
            Err(status) if status.code == 429 => {
                let previous = self.state.lock().attempts.insert(key, Attempt::Blocked);
                if previous != Some(Attempt::Blocked) {
                    let message = format!("Pod {name} stays on {node} for now: {}", status.message);
                    pass.event(deployment, EventType::Normal, "RebalancingBlocked", message);
                }
                Ok(Action::After(BUDGET_RETRY))
            }
            Err(status) => Err(status),
        }
    }
}

#[async_trait]
impl Controller for Rebalancer {
    fn name(&self) -> &'static str {
        "rebalancer"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.deployments.clone()),
            Arc::new(self.sets.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.nodes.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        enabled_keys(&self.deployments)
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let keys = queue.clone();
        let deployments = self.deployments.subscribe_to_changes(move |event| {
            if let Some(deployment) = event.old_and_new().find(|it| is_enabled(it)) {
                keys.add(deployment.key());
            }
        });

        let all = self.deployments.clone();
        let state = self.state.clone();
        let queue = queue.clone();
        let nodes = self.nodes.subscribe_to_changes(move |event| {
            if event.new.is_some_and(|new| may_attract_pods(event.old.map(|old| &**old), new)) {
                state.lock().attempts.clear();
                // The delay lets the scheduler's cache see the change, and merges several.
                enabled_keys(&all).into_iter().for_each(|key| queue.add_after(key, SOON));
            }
        });
        vec![deployments, nodes]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let enabled = self.deployments.get_by_key(key).filter(|it| is_enabled(it));
        let Some(deployment) = enabled.and_then(running_copy) else {
            let mut state = self.state.lock();
            state.attempts.remove(key);
            state.moving.take_if(|moving| moving.deployment == *key);
            return Ok(Action::Await);
        };

        let Some(replicas) = steady_replicas(&deployment) else { return Ok(Action::Await) };
        let template = deployment.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
        if template.is_some_and(|spec| spec.node_name.is_some()) {
            return Ok(Action::Await);
        }

        let pods = self.pods_of(&deployment);
        // The status does not count terminating pods, and may be behind.
        if pods.len() != replicas
            || !pods.iter().all(|pod| is_ready(pod))
            || !self.is_idle(key, &pods)
        {
            return Ok(Action::After(SOON));
        }

        let scheduler = self.scheduler.lock().upgrade();
        let Some(scheduler) = scheduler else { return Ok(Action::After(SOON)) };

        let mut by_node = PodsByNode::new();
        for pod in &pods {
            by_node.entry(pod.node_name.as_str()).or_default().push(pod);
        }
        let imbalance: usize = by_node.values().map(|pods| pods.len().pow(2)).sum();

        // An eviction that did not lower the imbalance is not repeated.
        let attempt = self.state.lock().attempts.get(key).copied();
        if let Some(Attempt::Evicted { imbalance: before, generation }) = attempt {
            if imbalance >= before && generation == deployment.metadata.generation {
                return Ok(Action::Await);
            }
            self.state.lock().attempts.remove(key);
        }

        let Some((pod, targets)) = scheduler.find_move(&by_node) else { return Ok(Action::Await) };
        if attempt == Some(Attempt::Blocked) && scheduler.is_guarded_by_budget(pod) {
            return Ok(Action::After(BUDGET_RETRY));
        }

        match self.time_until_eligible(&targets, scheduler.context.clock.now()) {
            None => Ok(Action::Await),
            Some(Duration::ZERO) => self.evict(pass, &deployment, pod, imbalance).await,
            Some(delay) => Ok(Action::After(delay)),
        }
    }
}

#[cfg(test)]
mod tests;
