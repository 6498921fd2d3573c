//! The scheduling loop. Event handlers update the cache and the queue ([`super::event_handlers`]), and
//! decisions become bindings, status updates and preemptions ([`super::writes`]).
//!
//! Scheduling cycles are serial, because each depends on the previous one. Writes wait for the disk, so
//! up to [`WRITES_MAX`] run concurrently and the store commits them in batches.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::advice::EXTENDER;
use super::cluster::Cluster;
use super::config::{DEFAULT_NAME, SchedulerConfig};
use super::cycle::{Decision, Nomination, Unschedulable};
use super::devices::claims::ClaimChoice;
use super::devices::{self, DeviceCache};
use super::extenders::Extender;
use super::framework::{ClusterEvent, EventKind};
use super::gangs::Gangs;
use super::metrics::{self, Attempt};
use super::placement::Placement;
use super::pod::PodInfo;
use super::profile::{Profile, Profiles};
use super::queue::Queue;
use super::volumes::VolumePluginState;
use super::writes::StatusWrites;
use crate::client::SharedClient;
use crate::reconcile::Object;
use crate::reconcile::informer::Informers;
use crate::reconcile::recorder::Recorder;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::blocking::run_in_place;
use crate::stdx::tasks::thread_safety::prove_send_and_sync;
use crate::stdx::tasks::{RESTART, Tasks};

/// The scheduler's name. Pods with another `spec.schedulerName` are ignored, unless it names a profile.
pub const NAME: &str = DEFAULT_NAME;
/// The user the scheduler acts as.
pub const USER: &str = "system:kube-scheduler";
/// Maximum number of in-flight API writes. At the limit, the next scheduling cycle waits for one to
/// finish.
pub(crate) const WRITES_MAX: usize = 256;
/// The scheduling loop lets other tasks run after working for this long.
const TIME_SLICE: Duration = Duration::from_micros(400);

/// The scheduler's dependencies.
#[derive(Clone)]
pub struct Context {
    /// A client authenticated as [`USER`].
    pub client: SharedClient,
    /// The shared informer factory.
    pub informers: Informers,
    /// The clock for backoff and condition timestamps.
    pub clock: SharedClock,
}

#[derive(Default)]
pub(super) struct ClusterAndQueue {
    pub(super) cluster: Cluster,
    pub(super) queue: Queue,
    pub(super) gangs: Gangs,
    pub(super) devices: DeviceCache,
    /// The uids of the assumed pods that wait for their volumes or devices.
    pub(super) preparing: HashSet<String>,
}

pub(super) struct Scheduler {
    pub(super) context: Context,
    pub(super) profiles: Profiles,
    pub(super) extenders: Vec<Extender>,
    pub(super) state: StateLock,
    pub(super) wake: Notify,
    /// Starts the informers of the device cache.
    pub(super) devices_needed: Notify,
    pub(super) volumes: Arc<VolumePluginState>,
    pub(super) status_writes: StatusWrites,
}

prove_send_and_sync! {
    Scheduler: context, profiles, extenders, state, wake, devices_needed, volumes, status_writes,
}

/// A search for devices holds this lock for long. Event handlers that waited for it on the async threads
/// would stop the API meanwhile.
pub(super) struct StateLock(Mutex<ClusterAndQueue>);

impl StateLock {
    /// Longer than an ordinary cycle, which is not worth a change of thread.
    const INLINE_WAIT_MAX: Duration = Duration::from_millis(5);

    pub(super) fn lock(&self) -> MutexGuard<'_, ClusterAndQueue> {
        self.0.try_lock_for(Self::INLINE_WAIT_MAX).unwrap_or_else(|| run_in_place(|| self.0.lock()))
    }
}

/// The running scheduler, once its caches have synced. A restart replaces it.
pub(super) type SchedulerSlot = Arc<Mutex<Weak<Scheduler>>>;

/// The asynchronous work that follows a scheduling cycle.
pub(super) enum PostCycleAction {
    /// API writes, which count towards [`WRITES_MAX`].
    Write(BoxFuture<'static, ()>),
    /// Waiting for a pod's volumes or devices. This may take minutes, so it does not count towards
    /// [`WRITES_MAX`]; node capacity limits the number of waiting pods.
    Wait(BoxFuture<'static, ()>),
}

/// A scheduling attempt that has begun.
enum Started {
    Decided(PostCycleAction),
    /// It waits for extenders, and no other attempt may begin.
    Consulting(BoxFuture<'static, Option<PostCycleAction>>),
}

/// The work that follows from earlier cycles.
#[derive(Default)]
struct InFlight {
    writes: FuturesUnordered<BoxFuture<'static, ()>>,
    waits: FuturesUnordered<BoxFuture<'static, ()>>,
    consultation: Option<BoxFuture<'static, Option<PostCycleAction>>>,
}

impl InFlight {
    fn allows_cycle(&self) -> bool {
        self.writes.len() < WRITES_MAX && self.consultation.is_none()
    }

    fn start(&mut self, action: PostCycleAction) {
        match action {
            // Start the write now. `writes` would start hundreds of them in one long poll.
            PostCycleAction::Write(mut write) => {
                if write.as_mut().now_or_never().is_none() {
                    self.writes.push(write);
                }
            }
            PostCycleAction::Wait(wait) => self.waits.push(wait),
        }
    }
}

/// Runs the scheduler until `tasks` shut down.
pub fn start(context: Context, tasks: &Tasks) {
    start_in_slot(context, SchedulerConfig::default(), SchedulerSlot::default(), tasks);
}

/// Starts a recorder for each profile.
pub(super) fn recorders(
    context: &Context,
    config: &SchedulerConfig,
    tasks: &Tasks,
) -> Vec<Recorder> {
    let Context { client, clock, .. } = context;
    let names = config.profiles.iter().map(|profile| profile.name);
    names.map(|name| Recorder::new(client.clone(), clock.clone(), tasks, name, "")).collect()
}

pub(super) fn start_in_slot(
    context: Context,
    config: SchedulerConfig,
    slot: SchedulerSlot,
    tasks: &Tasks,
) {
    if config.profiles.iter().all(|profile| profile.name != NAME) {
        tracing::warn!("--scheduler-config has no profile {NAME}, so ordinary pods stay pending");
    }

    let recorders = recorders(&context, &config, tasks);
    tasks.spawn("scheduler", RESTART, move |stop| {
        let scheduler = Arc::new(Scheduler::new(context.clone(), &config, &recorders));
        metrics::set_running(&scheduler);

        let slot = slot.clone();
        async move {
            scheduler.run(slot, stop).await;
            Ok(())
        }
    });
}

impl Scheduler {
    pub(super) fn new(context: Context, config: &SchedulerConfig, recorders: &[Recorder]) -> Self {
        let volumes = VolumePluginState::new(&context.informers, WRITES_MAX);
        let profiles = (config.profiles.iter().zip(recorders))
            .map(|(profile, recorder)| Profile::new(profile, &volumes, recorder.clone()))
            .collect();

        let mut state = ClusterAndQueue::default();
        let affinity = &config.profiles[0].arguments.plugins.pod_affinity;
        state.cluster.terms.required_weight = Some(affinity.hard_pod_affinity_weight);
        state.queue.backoff = Some(config.backoff);

        Self {
            context,
            profiles: Profiles(profiles),
            extenders: config.extenders.clone(),
            state: StateLock(Mutex::new(state)),
            wake: Notify::new(),
            devices_needed: Notify::new(),
            volumes,
            status_writes: StatusWrites::default(),
        }
    }

    async fn run(self: Arc<Self>, slot: SchedulerSlot, stop: CancellationToken) {
        let handlers = self.add_event_handlers();
        // Scheduling before the caches have synced would overcommit nodes.
        handlers.wait_for_cache_sync().await;
        *slot.lock() = Arc::downgrade(&self);

        let mut work = InFlight::default();
        work.waits.push(Box::pin(self.clone().follow_devices()));
        let mut tie_break = 0_u64;
        let mut slice_start = Instant::now();

        loop {
            if work.allows_cycle()
                && let Some(started) = self.schedule_one(tie_break)
            {
                tie_break = tie_break.wrapping_add(1);
                match started {
                    Started::Decided(action) => work.start(action),
                    Started::Consulting(consultation) => work.consultation = Some(consultation),
                }
            }

            let timer = self.time_to_wait(work.allows_cycle());
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(()) = work.waits.next() => {}
                Some(()) = work.writes.next(), if !work.writes.is_empty() => {}
                Some(action) = OptionFuture::from(work.consultation.as_mut()) => {
                    work.consultation = None;
                    action.into_iter().for_each(|action| work.start(action));
                }
                () = std::future::ready(()), if timer.is_zero() => {}
                () = self.wake.notified() => {}
                () = tokio::time::sleep(timer) => {}
            }

            if slice_start.elapsed() >= TIME_SLICE {
                tokio::task::yield_now().await;
                slice_start = Instant::now();
            }
        }
    }

    fn time_to_wait(&self, may_decide: bool) -> Duration {
        const LONG: Duration = Duration::from_secs(3600);
        let now = self.context.clock.monotonic();
        let wake = self.state.lock().queue.next_wake().filter(|_| may_decide);
        wake.map_or(LONG, |at| at.saturating_sub(now))
    }

    /// Runs one scheduling cycle, if a pod is ready, and returns the work that follows from it.
    fn schedule_one(self: &Arc<Self>, tie_break: u64) -> Option<Started> {
        let now = self.context.clock.monotonic();
        let mut state = self.state.lock();
        let (pod, history) = state.queue.pop(now)?;
        let attempt =
            Attempt { profile: self.profiles.of(&pod).config.name, started: now, history };
        if self.defer_for_devices(&pod, &mut state, now) {
            return None;
        }

        if let Some(mut members) = self.gang_members(&state, &pod) {
            // A deferred member has a cycle of its own later, as if it had not arrived yet.
            if members.iter().any(|member| self.defer_for_devices(member, &mut state, now)) {
                members.clear();
            }

            if members.iter().any(|member| !self.extenders_of(member).is_empty()) {
                let work =
                    self.clone().schedule_gang_with_extenders(pod, members, attempt, tie_break);
                return Some(Started::Consulting(Box::pin(work)));
            }

            let advice = BTreeMap::new();
            let action = self.schedule_gang(&mut state, &pod, members, &advice, attempt, tie_break);
            return action.map(Started::Decided);
        }

        if !self.extenders_of(&pod).is_empty() {
            let work = self.clone().schedule_with_extenders(pod, attempt, tie_break);
            return Some(Started::Consulting(Box::pin(work)));
        }

        // The tracing span is at debug level, so it is off by default: scheduling cycles run tens of
        // thousands of times a second.
        let span = tracing::debug_span!("schedule", pod = %pod.pod.key());
        let placement = span.in_scope(|| self.decide(&pod, &mut state, None, tie_break));
        Some(Started::Decided(self.conclude(state, pod, placement, attempt, span)))
    }

    /// Records a placement in the state that it was made from, and returns the work that follows.
    pub(super) fn conclude(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, ClusterAndQueue>,
        pod: Arc<PodInfo>,
        placement: Placement,
        attempt: Attempt,
        span: tracing::Span,
    ) -> PostCycleAction {
        let Placement { decision, claims, obstacle } = placement;
        let decided = self.context.clock.monotonic();
        attempt.record_decision(decided);

        match decision {
            Decision::Bind(node) => {
                tracing::debug!(parent: &span, node, "selected a node");
                state.cluster.nominated.remove(&pod.uid);
                state.cluster.add_pod(pod.clone(), &node);
                state.devices.claims.assume(&claims);
                drop(state);
                self.clone().start_binding(pod, node, claims, attempt, span)
            }
            Decision::Unschedulable(why) => {
                tracing::debug!(parent: &span, reason = why.message(), "pod is unschedulable");
                attempt.record_unschedulable(why.victims.len(), decided);
                let events = self.requeue_event_kinds(&pod, &why);
                state.queue.mark_unschedulable(&pod.uid, why.refused_by.clone(), events, decided);
                let displaced = state.nominate(&pod, &why, decided);
                drop(state);

                let this = self.clone();
                let report = async move {
                    this.handle_unschedulable(pod.clone(), why, displaced).await;
                    if let Some(claim) = obstacle {
                        this.release_claim(&pod, &claim).await;
                    }
                };
                PostCycleAction::Write(Box::pin(report.instrument(span)))
            }
        }
    }

    /// Reserves the volumes of an assumed pod, and returns the work that binds it.
    pub(super) fn start_binding(
        self: Arc<Self>,
        pod: Arc<PodInfo>,
        node: String,
        claims: Vec<ClaimChoice>,
        attempt: Attempt,
        span: tracing::Span,
    ) -> PostCycleAction {
        let volumes = self.volumes.reserve(&pod, &node);
        if volumes.is_none() && claims.is_empty() {
            let bind = async move {
                let is_bound = self.bind(pod, node).await;
                attempt.record_binding(is_bound, self.context.clock.monotonic());
            };
            return PostCycleAction::Write(Box::pin(bind.instrument(span)));
        }

        let bind = async move {
            let is_bound = self.prepare_and_bind(pod, node, &claims, volumes.as_deref()).await;
            attempt.record_binding(is_bound, self.context.clock.monotonic());
        };
        PostCycleAction::Wait(Box::pin(bind.instrument(span)))
    }

    /// The kinds of events that may make the pod schedulable.
    pub(super) fn requeue_event_kinds(&self, pod: &PodInfo, why: &Unschedulable) -> Vec<EventKind> {
        if why.refused_by.contains(&EXTENDER) {
            return vec![EventKind::Node, EventKind::PodCame, EventKind::PodLeft];
        }

        let plugins = self.profiles.of(pod).plugins.iter();
        let rejecting = plugins.filter(|plugin| why.refused_by.contains(&plugin.name()));
        let mut wakes: Vec<EventKind> =
            rejecting.flat_map(|plugin| plugin.wakes_on()).copied().collect();

        if why.refused_by.is_empty() || why.refused_by.contains(&devices::NAME) {
            wakes.push(EventKind::Node);
        }
        wakes.dedup();
        wakes
    }
}

impl ClusterAndQueue {
    /// Requeues the unschedulable pods that the event may help.
    pub(super) fn on_cluster_event(
        &mut self,
        event: &ClusterEvent<'_>,
        profiles: &Profiles,
        now: Duration,
    ) {
        let cluster = &self.cluster;
        self.queue.on_cluster_event(event.kinds(), now, |pod, by| {
            let plugins = profiles.of(pod).plugins.iter();
            let mut rejecting = plugins.filter(|plugin| by.contains(&plugin.name()));
            by.is_empty()
                || by.contains(&EXTENDER)
                || (by.contains(&devices::NAME) && matches!(event, ClusterEvent::Node { .. }))
                || rejecting.any(|plugin| plugin.helps(pod, event, cluster))
        });
    }

    /// Records a pod's nominated node. Returns the lower-priority pods that lose their nomination for the
    /// same node.
    fn nominate(
        &mut self,
        pod: &Arc<PodInfo>,
        why: &Unschedulable,
        now: Duration,
    ) -> Vec<Arc<PodInfo>> {
        let nominated = &mut self.cluster.nominated;
        match &why.nominate {
            Nomination::Keep => Vec::new(),
            Nomination::Nowhere => {
                nominated.remove(&pod.uid);
                Vec::new()
            }
            Nomination::Node(node) => {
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

    const TIMEOUT: Duration = Duration::from_secs(60);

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

    async fn wait_for_pod(
        pods: &Informer<Pod>,
        name: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Value {
        let changed = Arc::new(Notify::new());
        let notify = changed.clone();
        let _subscription = pods.subscribe(move |_| notify.notify_one());
        let wait = async {
            loop {
                let pod = pods.get("default", name).map(|pod| json!(*pod));
                if let Some(pod) = pod.filter(&predicate) {
                    return pod;
                }
                changed.notified().await;
            }
        };
        tokio::time::timeout(TIMEOUT, wait).await.expect("timed out waiting for the pod")
    }

    #[tokio::test]
    async fn an_unschedulable_pod_gets_a_condition_and_binds_when_a_node_is_added() {
        let client = FakeServer::new(SystemClock::shared()).client();
        let tasks = Tasks::new();
        let context = Context {
            client: client.clone(),
            informers: Informers::new(client.clone(), &tasks),
            clock: SystemClock::shared(),
        };
        let informer = context.informers.of::<Pod>();
        start(context, &tasks);
        let options = WriteOptions::default();
        let pods = Target::all(&Gvr::new("", "v1", "pods"), "default");
        let nodes = Target::all(&Gvr::new("", "v1", "nodes"), "");
        client.create(&nodes, node("small", "500m"), &options).await.unwrap();
        client.create(&pods, pod("a", "1"), &options).await.unwrap();
        let rejected =
            wait_for_pod(&informer, "a", |pod| pod["status"]["conditions"].is_array()).await;
        assert_eq!(
            rejected["status"]["conditions"][0]["message"],
            "0/1 nodes are available: 1 Insufficient cpu. preemption: 0/1 nodes are available: \
             1 Preemption is not helpful for scheduling."
        );
        client.create(&nodes, node("big", "4"), &options).await.unwrap();
        let bound = wait_for_pod(&informer, "a", |pod| pod["spec"]["nodeName"].is_string()).await;
        assert_eq!(bound["spec"]["nodeName"], "big");
        tasks.shutdown().await;
    }
}
