//! The scheduler's loop: what informers tell goes into cluster and queue ([`super::event_handlers`]), decisions
//! go out as bindings, refusals and preemptions ([`super::writes`]).
//!
//! Why one loop and many writes: deciding is serial (each decision sees the one before), binding is
//! a write that waits for the disk, so up to [`WRITES_MAX`] of them run beside it and group
//! themselves in the store.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::cluster::Cluster;
use super::cycle::{Decision, Nominate, Unschedulable, schedule};
use super::framework::{ClusterEvent, EventKind, Plugin};
use super::plugins;
use super::pod::PodInfo;
use super::queue::Queue;
use super::volumes::Volumes;
use crate::client::SharedClient;
use crate::reconcile::informer::Informers;
use crate::reconcile::recorder::Recorder;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

/// Upstream's name of this scheduler; pods that name another are left alone.
pub const NAME: &str = "default-scheduler";
/// The user the scheduler acts as.
pub const USER: &str = "system:kube-scheduler";
/// Writes on their way at once; at the bound the next decision waits for one to end.
pub const WRITES_MAX: usize = 256;
/// Decisions between two looks at the writes on their way.
const DECISIONS_AT_ONCE: usize = 16;

/// What the scheduler needs.
#[derive(Clone)]
pub struct Context {
    /// As [`USER`].
    pub client: SharedClient,
    /// Shared copies of what is read.
    pub informers: Informers,
    /// Time.
    pub clock: SharedClock,
}

pub(super) struct State {
    pub(super) cluster: Cluster,
    pub(super) queue: Queue,
}

pub(super) struct Scheduler {
    pub(super) context: Context,
    pub(super) plugins: Vec<Box<dyn Plugin>>,
    pub(super) state: Mutex<State>,
    pub(super) wake: Notify,
    pub(super) recorder: Recorder,
    pub(super) volumes: Arc<Volumes>,
}

/// What a decision leads to.
enum Work {
    /// Writes, which count towards [`WRITES_MAX`].
    Write(BoxFuture<'static, ()>),
    /// A wait for volumes. It may take minutes and must not hold up other pods; the room on the
    /// nodes bounds their number.
    Wait(BoxFuture<'static, ()>),
}

/// Runs the scheduler until `tasks` stop.
pub fn start(context: Context, tasks: &Tasks) {
    let recorder = Recorder::new(context.client.clone(), context.clock.clone(), tasks, NAME, "");
    tasks.spawn("scheduler", RESTART, move |stop| {
        let volumes = Volumes::new(&context.informers);
        let scheduler = Arc::new(Scheduler {
            context: context.clone(),
            plugins: plugins::all().into_iter().chain(volumes.plugins()).collect(),
            volumes,
            state: Mutex::new(State { cluster: Cluster::default(), queue: Queue::default() }),
            wake: Notify::new(),
            recorder: recorder.clone(),
        });
        async move {
            scheduler.run(stop).await;
            Ok(())
        }
    });
}

impl Scheduler {
    async fn run(self: Arc<Self>, stop: CancellationToken) {
        let following = self.follow();
        // Deciding before the first full picture would overfill nodes.
        following.synced().await;
        let mut writes: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        let mut waits = FuturesUnordered::new();
        let mut tie_break = 0_u64;
        loop {
            let mut decided = 0;
            while writes.len() < WRITES_MAX && decided < DECISIONS_AT_ONCE {
                tie_break = tie_break.wrapping_add(1);
                let Some(work) = self.clone().step(tie_break) else { break };
                match work {
                    Work::Write(write) => writes.push(write),
                    Work::Wait(wait) => waits.push(wait),
                }
                decided += 1;
            }
            let timer = self.time_to_wait(writes.len() < WRITES_MAX);
            tokio::select! {
                () = stop.cancelled() => return,
                Some(()) = writes.next(), if !writes.is_empty() => {}
                Some(()) = waits.next(), if !waits.is_empty() => {}
                () = self.wake.notified() => {}
                () = tokio::time::sleep(timer) => {}
            }
        }
    }

    fn time_to_wait(&self, may_decide: bool) -> Duration {
        const LONG: Duration = Duration::from_secs(3600);
        let now = self.context.clock.monotonic();
        let wake = self.state.lock().queue.next_wake().filter(|_| may_decide);
        wake.map_or(LONG, |at| at.saturating_sub(now))
    }

    /// One decision; what it leads to is the future.
    fn step(self: Arc<Self>, tie_break: u64) -> Option<Work> {
        let now = self.context.clock.monotonic();
        let mut state = self.state.lock();
        let pod = state.queue.pop(now)?;
        let refused = self.volumes.pre_filter(&pod, &state.cluster);
        match refused
            .unwrap_or_else(|| schedule(&pod, &mut state.cluster, &self.plugins, tie_break))
        {
            Decision::Bind(node) => {
                state.cluster.nominated.remove(&pod.uid);
                state.cluster.add_pod(pod.clone(), &node);
                drop(state);
                Some(match self.volumes.reserve(&pod, &node) {
                    Some(reserved) => {
                        Work::Wait(Box::pin(
                            async move { self.bind_with_volumes(pod, &reserved).await },
                        ))
                    }
                    None => Work::Write(Box::pin(async move { self.bind(pod, node).await })),
                })
            }
            Decision::Unschedulable(why) => {
                state.queue.refused(&pod.uid, why.refused_by.clone(), self.wakes(&why), now);
                let displaced = state.nominate(&pod, &why, now);
                drop(state);
                Some(Work::Write(Box::pin(async move { self.refuse(pod, why, displaced).await })))
            }
        }
    }

    /// The kinds of events that may help a refused pod.
    fn wakes(&self, why: &Unschedulable) -> Vec<EventKind> {
        let refusing = self.plugins.iter().filter(|plugin| why.refused_by.contains(&plugin.name()));
        let mut wakes: Vec<EventKind> =
            refusing.flat_map(|plugin| plugin.wakes_on()).copied().collect();
        if why.refused_by.is_empty() {
            wakes.push(EventKind::Node);
        }
        wakes.dedup();
        wakes
    }
}

impl State {
    /// Something happened: refused pods that it may help are tried again.
    pub(super) fn happened(
        &mut self,
        event: &ClusterEvent<'_>,
        plugins: &[Box<dyn Plugin>],
        now: Duration,
    ) {
        let cluster = &self.cluster;
        self.queue.happened(event.kinds(), now, |pod, by| {
            let mut refusing = plugins.iter().filter(|plugin| by.contains(&plugin.name()));
            by.is_empty() || refusing.any(|plugin| plugin.helps(pod, event, cluster))
        });
    }

    /// Takes note of the node on which room is made. The answer are pods of lower priority that
    /// waited for the same node: they must look for another.
    fn nominate(
        &mut self,
        pod: &Arc<PodInfo>,
        why: &Unschedulable,
        now: Duration,
    ) -> Vec<Arc<PodInfo>> {
        let nominated = &mut self.cluster.nominated;
        match &why.nominate {
            Nominate::Keep => Vec::new(),
            Nominate::Nowhere => {
                nominated.remove(&pod.uid);
                Vec::new()
            }
            Nominate::Node(node) => {
                let lower = nominated.on(node).iter().filter(|other| other.priority < pod.priority);
                let lower: Vec<_> = lower.cloned().collect();
                lower.iter().for_each(|other| nominated.remove(&other.uid));
                nominated.set(pod.clone(), node);
                self.cluster.doomed.extend(why.victims.iter().map(|victim| victim.uid.clone()));
                lower.iter().for_each(|other| self.queue.wake(&other.uid, now));
                lower
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::client::{Target, WriteOptions};
    use crate::object::Gvr;
    use crate::reconcile::Informer;
    use crate::stdx::clock::SystemClock;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    const PATIENCE: Duration = Duration::from_secs(60);

    fn node(name: &str, cpu: &str) -> Value {
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name},
            "status": {"allocatable": {"cpu": cpu, "memory": "1Gi", "pods": "10"}}})
    }

    fn pod(name: &str, cpu: &str) -> Value {
        json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": "default"},
            "spec": {"containers": [{"name": "c", "image": "i",
                "resources": {"requests": {"cpu": cpu}}}]}})
    }

    async fn until(pods: &Informer<Pod>, name: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let changed = Arc::new(Notify::new());
        let told = changed.clone();
        let _subscription = pods.subscribe(move |_| told.notify_one());
        let came = async {
            loop {
                let pod = pods.get("default", name).map(|pod| json!(*pod));
                if let Some(pod) = pod.filter(&holds) {
                    return pod;
                }
                changed.notified().await;
            }
        };
        tokio::time::timeout(PATIENCE, came).await.expect("the pod comes to what is waited for")
    }

    #[tokio::test]
    async fn a_pod_that_fits_nowhere_says_why_and_is_bound_when_room_appears() {
        let client = FakeServer::new(SystemClock::shared()).client();
        let tasks = Tasks::new();
        let context = Context {
            client: client.clone(),
            informers: Informers::new(client.clone(), &tasks),
            clock: SystemClock::shared(),
        };
        let seen = context.informers.of::<Pod>();
        start(context, &tasks);
        let options = WriteOptions::default();
        let pods = Target::all(&Gvr::new("", "v1", "pods"), "default");
        let nodes = Target::all(&Gvr::new("", "v1", "nodes"), "");
        client.create(&nodes, node("small", "500m"), &options).await.unwrap();
        client.create(&pods, pod("a", "1"), &options).await.unwrap();
        let refused = until(&seen, "a", |pod| pod["status"]["conditions"].is_array()).await;
        assert_eq!(
            refused["status"]["conditions"][0]["message"],
            "0/1 nodes are available: 1 Insufficient cpu. preemption: 0/1 nodes are available: \
             1 Preemption is not helpful for scheduling."
        );
        client.create(&nodes, node("big", "4"), &options).await.unwrap();
        let bound = until(&seen, "a", |pod| pod["spec"]["nodeName"].is_string()).await;
        assert_eq!(bound["spec"]["nodeName"], "big");
        tasks.shutdown().await;
    }
}
