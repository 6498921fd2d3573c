//! Gang scheduling: the pods of a queued Job are bound all together or not at all.
//!
//! They wait until all of them exist. One cycle then assumes each on a node, and undoes that if one does
//! not fit, so a gang never holds a part of the room that another needs. Once a member has had a node, the
//! others are scheduled like any pod: they are replacements, or their binding failed.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::resource::v1::ResourceClaim;

use super::advice::Advice;
use super::cycle::{Decision, Nomination, Unschedulable};
use super::devices::claims::ClaimChoice;
use super::metrics::Attempt;
use super::pod::PodInfo;
use super::run::{ClusterAndQueue, PostCycleAction, Scheduler, WRITES_MAX};
use crate::object::queue::{GANG, GANG_SIZE};
use crate::reconcile::{CachedPod, Object};

/// Takes the place of a plugin's name for a pod whose gang is incomplete.
const NAME: &str = "GangScheduling";
/// How many pods of a gang that does not fit get an event and a condition.
const REPORTED_PODS_MAX: usize = 16;

/// The uids of each gang's pods, by namespace and gang.
#[derive(Default)]
pub(super) struct Gangs(HashMap<(String, String), Members>);

#[derive(Default)]
struct Members {
    unbound: BTreeSet<String>,
    /// Includes finished pods.
    bound: HashSet<String>,
    /// The smallest size that a member has stated.
    size: Option<usize>,
}

/// What an assumed member gets.
struct Seat {
    node: String,
    claims: Vec<ClaimChoice>,
}

/// The first member that does not fit.
struct Misfit {
    pod: Arc<PodInfo>,
    why: Unschedulable,
    obstacle: Option<Arc<ResourceClaim>>,
}

fn gang_of(pod: &impl Object) -> Option<(String, String)> {
    pod.annotation(GANG).map(|gang| (pod.namespace().to_owned(), gang.to_owned()))
}

impl Gangs {
    pub(super) fn remove(&mut self, pod: &CachedPod) {
        let Some(key) = gang_of(pod) else { return };
        let Some(members) = self.0.get_mut(&key) else { return };
        members.unbound.remove(pod.uid());
        members.bound.remove(pod.uid());
        if members.unbound.is_empty() && members.bound.is_empty() {
            self.0.remove(&key);
        }
    }

    pub(super) fn add(&mut self, pod: &CachedPod) {
        let Some(key) = gang_of(pod) else { return };
        if !pod.node_name.is_empty() {
            self.0.entry(key).or_default().bound.insert(pod.uid().to_owned());
        } else if !pod.is_deleting() && !pod.is_terminal() {
            let members = self.0.entry(key).or_default();
            let size = pod.annotation(GANG_SIZE).and_then(|size| size.parse().ok());
            members.size = members.size.into_iter().chain(size).min();
            members.unbound.insert(pod.uid().to_owned());
        }
    }
}

impl Scheduler {
    /// Returns the pods to place together with `pod`, or none of them if some are missing. Returns `None`
    /// if the pod is scheduled alone.
    pub(super) fn gang_members(
        &self,
        state: &ClusterAndQueue,
        pod: &PodInfo,
    ) -> Option<Vec<Arc<PodInfo>>> {
        let members = state.gangs.0.get(&gang_of(&*pod.pod)?)?;
        let size = members.size.filter(|_| members.bound.is_empty())?;
        if members.unbound.len() < size {
            return Some(Vec::new());
        }

        if members.unbound.iter().any(|uid| state.cluster.table.pod(uid).is_some()) {
            return None;
        }

        let queued = members.unbound.iter().filter_map(|uid| state.queue.get(uid));
        let ready: Vec<_> =
            queued.filter(|pod| !self.profiles.of(pod).is_gated(pod)).cloned().collect();
        Some(if ready.len() < size { Vec::new() } else { ready })
    }

    /// Places all members of a gang, or none of them. The keys of `advice` are the pods' UIDs.
    pub(super) fn schedule_gang(
        self: &Arc<Self>,
        state: &mut ClusterAndQueue,
        popped: &PodInfo,
        members: Vec<Arc<PodInfo>>,
        advice: &BTreeMap<String, Advice>,
        attempt: Attempt,
        tie_break: u64,
    ) -> Option<PostCycleAction> {
        // The pod that completes the gang has a cycle of its own, and takes this one along.
        state.queue.mark_unschedulable(&popped.uid, vec![NAME], Vec::new(), attempt.started);
        if members.is_empty() {
            tracing::debug!(pod = %popped.pod.key(), "the pod waits for the rest of its gang");
            return None;
        }

        let placed = self.assume_all(state, &members, advice, tie_break);
        members.iter().for_each(|pod| self.volumes.unreserve(pod));
        let decided = self.context.clock.monotonic();
        attempt.record_decision(decided);
        let Misfit { pod: misfit, why, obstacle } = match placed {
            Ok(seats) => return Some(self.start_gang_binding(state, members, seats, attempt)),
            Err(misfit) => misfit,
        };

        tracing::debug!(pod = %misfit.pod.key(), reason = why.message(), "gang is unschedulable");
        attempt.record_unschedulable(0, decided);
        let events = self.requeue_event_kinds(&misfit, &why);
        for pod in &members {
            let by = why.refused_by.clone();
            state.queue.mark_unschedulable(&pod.uid, by, events.clone(), attempt.started);
        }

        let this = self.clone();
        Some(PostCycleAction::Write(Box::pin(async move {
            for pod in members.into_iter().take(REPORTED_PODS_MAX) {
                this.handle_unschedulable(pod, why.clone(), Vec::new()).await;
            }
            if let Some(claim) = obstacle {
                this.release_claim(&misfit, &claim).await;
            }
        })))
    }

    /// Returns the work that binds each of the assumed `members` to its node.
    fn start_gang_binding(
        self: &Arc<Self>,
        state: &mut ClusterAndQueue,
        members: Vec<Arc<PodInfo>>,
        seats: Vec<Seat>,
        attempt: Attempt,
    ) -> PostCycleAction {
        let mut bindings = Vec::with_capacity(members.len());
        for (pod, Seat { node, claims }) in members.into_iter().zip(seats) {
            tracing::debug!(pod = %pod.pod.key(), node, "selected a node for a member of a gang");
            state.queue.mark_in_flight(&pod.uid);
            let (PostCycleAction::Write(work) | PostCycleAction::Wait(work)) =
                self.clone().start_binding(pod, node, claims, attempt, tracing::Span::none());
            bindings.push(work);
        }

        let all = futures::stream::iter(bindings).buffer_unordered(WRITES_MAX);
        PostCycleAction::Wait(Box::pin(all.collect::<()>()))
    }

    /// Assumes all pods and their devices, or leaves the state as it was. Preempts nothing.
    fn assume_all(
        &self,
        state: &mut ClusterAndQueue,
        pods: &[Arc<PodInfo>],
        advice: &BTreeMap<String, Advice>,
        tie_break: u64,
    ) -> Result<Vec<Seat>, Misfit> {
        let mut seats: Vec<Seat> = Vec::with_capacity(pods.len());
        for pod in pods {
            let tie_break = tie_break.wrapping_add(seats.len() as u64);
            let placement = self.decide(pod, state, advice.get(&pod.uid), tie_break);
            match placement.decision {
                Decision::Bind(node) => {
                    state.cluster.add_pod(pod.clone(), &node);
                    state.devices.claims.assume(&placement.claims);
                    // Pods that share an unbound claim must agree on its volume.
                    self.volumes.reserve(pod, &node);
                    seats.push(Seat { node, claims: placement.claims });
                }
                Decision::Unschedulable(why) => {
                    for (assumed, seat) in pods.iter().zip(&seats) {
                        state.cluster.remove_pod(&assumed.uid);
                        state.devices.claims.forget(&seat.claims);
                    }

                    let cause = why.cause;
                    let fitting = seats.len();
                    let all = pods.len();
                    let why = Unschedulable {
                        cause: format!("only {fitting} of the gang's {all} pods fit: {cause}"),
                        preemption: None,
                        refused_by: why.refused_by,
                        nominate: Nomination::Keep,
                        victims: Vec::new(),
                    };
                    return Err(Misfit { pod: pod.clone(), why, obstacle: placement.obstacle });
                }
            }
        }

        Ok(seats)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use k8s_openapi::api::core::v1::{Node, Pod};
    use serde_json::{Value, json};
    use tokio::time::sleep;

    use super::*;
    use crate::client::fake::FakeServer;
    use crate::reconcile::Informers;
    use crate::scheduler::run::{Context, start};
    use crate::stdx::clock::SystemClock;
    use crate::stdx::tasks::Tasks;

    /// Starts a scheduler with so many nodes of 3 CPUs.
    fn cluster(nodes: usize, tasks: &Tasks) -> FakeServer {
        let clock = SystemClock::shared();
        let server = FakeServer::new(clock.clone());
        let informers = Informers::new(server.client(), tasks);
        start(Context { client: server.client(), informers, clock }, tasks);
        for number in 0..nodes {
            let status = json!({"allocatable": {"cpu": "3", "memory": "1Gi", "pods": "10"}});
            let metadata = json!({"name": format!("n{number}")});
            server.put(&Node::gvr(), json!({"metadata": metadata, "status": status}));
        }
        server
    }

    /// Adds a pod of 2 CPUs to a gang of three, and lets the scheduler work.
    async fn add_member(server: &FakeServer, gang: &str, number: usize) {
        let metadata = json!({"namespace": "ns", "name": format!("{gang}{number}"),
            "annotations": {GANG: gang, GANG_SIZE: "3"}});
        let container = json!({"name": "c", "resources": {"requests": {"cpu": "2"}}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata,
            "spec": {"containers": [container]}});
        server.put(&Pod::gvr(), pod);
        sleep(Duration::from_secs(1)).await;
    }

    fn bound(server: &FakeServer) -> Vec<String> {
        let pods = server.all(&Pod::gvr());
        let bound = pods.iter().filter(|pod| pod["spec"]["nodeName"].is_string());
        bound.map(|pod| pod["metadata"]["name"].as_str().unwrap().to_owned()).collect()
    }

    async fn finish(server: &FakeServer, mut pod: Value) {
        pod["status"]["phase"] = "Succeeded".into();
        server.put(&Pod::gvr(), pod);
        sleep(Duration::from_secs(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn interleaved_gangs_are_bound_whole_and_one_after_the_other() {
        let tasks = Tasks::new();
        let server = cluster(5, &tasks);
        for (gang, number) in [("a", 0), ("b", 0), ("a", 1), ("b", 1)] {
            add_member(&server, gang, number).await;
        }
        assert!(bound(&server).is_empty());
        add_member(&server, "a", 2).await;
        // Nine CPUs are free, but only two nodes have two.
        add_member(&server, "b", 2).await;
        assert_eq!(bound(&server), ["a0", "a1", "a2"]);
        let pods = server.all(&Pod::gvr());
        assert_eq!(
            pods[3]["status"]["conditions"][0]["message"],
            "only 2 of the gang's 3 pods fit: 0/5 nodes are available: 5 Insufficient cpu."
        );
        finish(&server, pods[0].clone()).await;
        assert_eq!(bound(&server).len(), 6);
        tasks.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_replacement_is_scheduled_alone() {
        let tasks = Tasks::new();
        let server = cluster(3, &tasks);
        for number in 0..3 {
            add_member(&server, "a", number).await;
        }
        finish(&server, server.all(&Pod::gvr()).remove(0)).await;
        add_member(&server, "a", 3).await;
        assert_eq!(bound(&server).len(), 4);
        tasks.shutdown().await;
    }
}
