//! The pod worker: tracks one pod's state, plans the next operations and runs them.
//!
//! [`plan`] and [`status`] are pure functions of that state, which only the event loop changes (`handlers`).
//! Slow operations run as tasks and return an [`Event`], so a slow pull cannot delay a deletion.
//!
//! # Guarantees
//!
//! - Nothing is planned before the pod's containers have been listed. So a restarted process adopts them,
//!   and starts none twice. Its restart backoffs begin anew.
//! - Nothing is planned during a setup or a teardown, or for a container that is starting or stopping. A
//!   stack's container may be created during the setup, but starts only after it (`ops::early`).
//! - The network and the volumes are released only when no container runs or is starting.
//! - The worker deletes the Pod only after that, and by UID, so never a later one of the same name.
//!
//! # Assumptions
//!
//! - `kubelet::sync_loop` runs one worker for each UID, and only it starts that pod's containers.
//! - Events may be lost. A full queue or a relist of the engine makes up for them.
//! - The process may end at any await, so every operation must be safe to repeat.
//!
//! # States
//!
//! No field holds the state: each sync derives it. Operations are logged at debug level, in the span `pod`.
//!
//! | state | work | next |
//! |---|---|---|
//! | listing | lists the containers until the engine answers | admitting |
//! | admitting | checks a new pod against the node (`admit`) | setting up; stopping if it is rejected |
//! | setting up | volumes, sandbox and network (`setup`) | running; itself after a failure |
//! | running | starts and restarts (`ops`), `probing`, `resize` | setting up, if the sandbox dies |
//! | stopping | preStop hooks and signals, sidecars last (`kill`) | tearing down |
//! | tearing down | releases network, sandbox and volumes (`ops`) | finished; itself after a failure |
//! | finished | keeps the containers for their logs | ends when the Pod is deleted (`report`) |
//!
//! Deletion, completion and failure, as by an eviction, lead to stopping. A pod that is only suspended
//! for the host's shutdown stops its containers, and keeps its sandbox and volumes. So does a pod whose
//! containers are stopped or restarted on request (`requests`).

mod admit;
pub(super) mod attempt;
mod compose_hooks;
mod event;
mod grpc_health;
mod handlers;
mod health;
pub(crate) mod hooks;
mod http_exchange;
pub(crate) mod http_get;
mod image_check;
mod joining;
mod kill;
mod one_writer;
mod ops;
mod own_files;
pub(crate) mod plan;
pub(super) mod probe_types;
pub(crate) mod probes;
mod probing;
pub(super) mod registry;
mod removed;
mod report;
mod requests;
mod resize;
mod saved_exits;
mod setup;
pub(crate) mod start_limiter;
pub mod status;
mod stopping;
mod task;
mod termination_message;
mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{Instrument, Span};

use self::plan::{
    Health, POD_KEY, Plan, PodState, RestartBackoff, Sandbox, Step, TerminationReason,
};
use self::probe_types::ProbeKind;
use self::registry::Registration;
use self::resize::ResizeState;
use self::status::Waiting;
use super::credentials::PodCredentials;
use super::engine::Container;
use super::pod::config_cache;
use super::pod::joined::Joined;
use super::pod::model::PodModel;
use super::stats::operations;
use super::volumes::Volumes;
use super::{Host, SharedKubelet, labels, pod_span};
use crate::object::Value;
use crate::reconcile::{CacheEntry, EventType, Object};
use crate::stdx::tasks::retry::Retry;

pub(super) use admit::check_pod_alone;
pub use event::Event;
pub(crate) use event::{OperationResult, ReadySandbox, StartError};
pub(crate) use registry::Termination;

/// Capacity of a worker's event queue. On overflow the worker resyncs from the informer and engine.
pub const EVENTS_MAX: usize = 256;
/// The waiting reason of a container whose environment or mounts cannot be resolved.
const CONFIG_ERROR: &str = "CreateContainerConfigError";
/// Default delay before a failed operation is retried.
const RETRY: Duration = Duration::from_secs(10);
/// Delay before a failed API write is retried.
const WRITE_RETRY: Duration = Duration::from_secs(2);

/// The sending half of a worker's event queue.
#[derive(Clone, Debug)]
pub struct Mailbox {
    sender: mpsc::Sender<Event>,
    overflow: Arc<AtomicBool>,
    finished: Arc<AtomicBool>,
    /// The pod's containers in the last relist, until the worker handles [`Event::Relisted`].
    relisted: Arc<Mutex<Option<Vec<Container>>>>,
}

impl Mailbox {
    /// Queues an event without blocking. If the queue is full, the worker resyncs instead.
    pub fn send(&self, event: Event) {
        if self.sender.try_send(event).is_err() {
            self.overflow.store(true, Ordering::SeqCst);
        }
    }

    /// Tells the worker which of its pod's containers a relist has found.
    pub(in crate::runtime) fn send_relist(&self, containers: Vec<Container>) {
        *self.relisted.lock() = Some(containers);
        self.send(Event::Relisted);
    }

    /// Whether the worker has finished with the pod, which may still exist in the API.
    pub fn is_finished(&self) -> bool {
        self.finished.load(Ordering::SeqCst)
    }

    /// Whether the worker has exited, for any reason.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

/// Manages one pod on this node.
pub struct Worker {
    kubelet: SharedKubelet,
    mailbox: Mailbox,
    events: mpsc::Receiver<Event>,
    /// The pod with the resources that the node has allocated, which lag its spec during a resize.
    model: Arc<PodModel>,
    registration: Registration,
    /// Whether admission has accepted or rejected the pod.
    is_admission_done: bool,
    resize: ResizeState,
    /// The node's request to fail the pod, such as an eviction.
    termination: Option<Termination>,
    /// Whether the containers must stay stopped because the node is shutting down.
    is_suspended: bool,
    /// The tracing span that adds the pod's name to the logs of the worker and its tasks.
    span: Span,
    /// The store revision at which the worker's copy of the pod was observed.
    revision: u64,
    /// Whether the pod has been removed from the API.
    gone: bool,
    first_seen: Timestamp,
    sandbox: Option<Container>,
    next_sandbox_attempt: u32,
    /// The id of the sandbox whose setup has finished, for as long as it runs.
    sandbox_id: Option<String>,
    addresses: Vec<IpAddr>,
    volumes: Volumes,
    /// Set from the first setup to the teardown, if the pod has certificates or trust bundles.
    credentials: Option<Arc<PodCredentials>>,
    /// When the volumes must be refreshed, for a token or after a failure.
    renew_at: Option<Timestamp>,
    /// The instances of each container, oldest first, by container name.
    attempts: BTreeMap<String, Vec<Container>>,
    /// Probe results, by container id.
    health: BTreeMap<String, Health>,
    checks: health::Checks,
    /// The id of the last instance that was sent a signal, by container name.
    signalled: BTreeMap<String, String>,
    probers: BTreeMap<(String, ProbeKind), DropGuard>,
    waiting: BTreeMap<String, Waiting>,
    restarts: BTreeMap<String, RestartBackoff>,
    /// When a failed operation may be repeated, by container name or [`POD_KEY`].
    retry_at: BTreeMap<String, Timestamp>,
    /// The operations in progress, by container name or [`POD_KEY`].
    busy: BTreeSet<String>,
    /// Termination messages, by container id.
    termination_messages: BTreeMap<String, String>,
    /// The ids of the containers whose termination messages are being read.
    pending_messages: BTreeSet<String>,
    /// The reason and message with which the pod has failed.
    failure: Option<(String, String)>,
    torn_down: bool,
    refreshing: bool,
    stale_volumes: bool,
    writing: bool,
    deleting: bool,
    write_retry_at: Option<Timestamp>,
    /// The last status patch, with the revision of the pod that it was sent for.
    last_patch: Option<(u64, Value)>,
    cancel_starts: CancellationToken,
    early_start: Option<ops::early::EarlyStart>,
    /// The grace period in seconds. It only shrinks while the pod is stopping.
    grace: i64,
    waiting_sidecars: kill::WaitingSidecars,
    ended: bool,
    /// Whether the pod's containers have been listed from the container engine. No operation is planned
    /// before that.
    observed: bool,
}

impl Worker {
    /// Creates a worker for a pod and its existing containers. If `containers` is `None`, the worker
    /// first lists them from the engine.
    pub(in crate::runtime) fn new(
        kubelet: SharedKubelet,
        pod: CacheEntry<core::Pod>,
        containers: Option<Vec<Container>>,
    ) -> (Mailbox, Self) {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let mailbox = Mailbox {
            sender,
            overflow: Arc::default(),
            finished: Arc::default(),
            relisted: Arc::default(),
        };

        let (resize, allocated) = ResizeState::from_status(pod.object);
        let model = Arc::new(PodModel::new(allocated));
        let grace = model.grace_seconds();
        // If any container was ever created, the pod had a sandbox, even if both have since been removed
        // from the container engine.
        let had_sandbox = model.units.iter().any(|unit| model.was_created(unit.name()));

        let mut worker = Self {
            registration: Registration::new(&kubelet.workers, model.pod.uid()),
            first_seen: kubelet.clock.now(),
            is_admission_done: false,
            resize,
            termination: None,
            is_suspended: false,
            kubelet,
            mailbox: mailbox.clone(),
            events,
            span: pod_span(model.pod.namespace(), model.pod.name()),
            model,
            revision: pod.at,
            gone: false,
            sandbox: None,
            next_sandbox_attempt: u32::from(had_sandbox),
            sandbox_id: None,
            addresses: Vec::new(),
            volumes: Volumes::new(),
            credentials: None,
            renew_at: None,
            attempts: BTreeMap::new(),
            health: BTreeMap::new(),
            checks: health::Checks::default(),
            signalled: BTreeMap::new(),
            probers: BTreeMap::new(),
            waiting: BTreeMap::new(),
            restarts: BTreeMap::new(),
            retry_at: BTreeMap::new(),
            busy: BTreeSet::new(),
            termination_messages: BTreeMap::new(),
            pending_messages: BTreeSet::new(),
            failure: None,
            torn_down: false,
            refreshing: false,
            stale_volumes: false,
            writing: false,
            deleting: false,
            write_retry_at: None,
            last_patch: None,
            cancel_starts: CancellationToken::new(),
            early_start: None,
            grace,
            waiting_sidecars: kill::WaitingSidecars::new(BTreeSet::new()),
            ended: false,
            observed: false,
        };

        match containers {
            Some(containers) => worker.replace_known_containers(containers),
            None => mailbox.overflow.store(true, Ordering::SeqCst),
        }

        // Admit the pod here if possible, so that pods are admitted in the order of their workers.
        worker.try_admit_from_cache();
        (mailbox, worker)
    }

    /// Runs until the pod is removed from the node or the kubelet shuts down.
    pub async fn run(mut self) {
        let span = self.span.clone();
        self.event_loop().instrument(span).await;
    }

    async fn event_loop(&mut self) {
        let stop = self.kubelet.tasks.stop_token();
        self.register_references();
        if !self.wait_for_initial_list(&stop).await {
            return;
        }

        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = Box::pin(self.restore_and_admit()) => {}
        }

        loop {
            self.apply_stop_request();
            let wake = self.sync();
            if self.ended {
                break;
            }

            let sleep = sleep_until(&self.kubelet, wake);
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                event = self.events.recv() => match event {
                    Some(event) => self.handle_event(event).await,
                    None => break,
                },
                outcome = self.resize.wait_for_operation() => self.handle_resize_outcome(outcome),
                () = self.registration.woken() => {}
                () = self.checks.changed.notified() => {}
                () = sleep => {}
            }

            // Drain the queue, so that a batch of events causes one sync and one status update.
            while let Ok(event) = self.events.try_recv() {
                self.handle_event(event).await;
            }
            self.resync().await;
        }

        self.cancel_starts.cancel();
    }

    /// Waits until the pod's containers have been listed; returns false on shutdown.
    async fn wait_for_initial_list(&mut self, stop: &CancellationToken) -> bool {
        let mut retry = Retry::every(WRITE_RETRY);
        while !self.observed {
            let attempt = async {
                self.resync().await;
                if !self.observed {
                    retry.sleep().await;
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return false,
                () = attempt => {}
            }
        }
        true
    }

    /// Re-reads the pod and its containers if events may have been lost.
    async fn resync(&mut self) {
        if !self.mailbox.overflow.swap(false, Ordering::SeqCst) {
            return;
        }

        // A lost event may have announced a renewed certificate.
        self.stale_volumes |= self.credentials.is_some();

        let key = self.model.pod.key();
        let uid = self.model.pod.uid().to_owned();
        match self.kubelet.pods.entry(&key).filter(|pod| pod.object.uid() == uid) {
            Some(pod) => self.handle_event(Event::Pod(pod)).await,
            None => self.handle_event(Event::Gone).await,
        }

        match self.kubelet.engine.list(labels::POD_UID, &uid).await {
            Ok(containers) => {
                self.replace_known_containers(containers);
                self.refresh_memory_options();
            }
            Err(error) => {
                tracing::debug!(%error, "failed to list the pod's containers");
                self.mailbox.overflow.store(true, Ordering::SeqCst);
            }
        }
    }

    fn register_references(&self) {
        let pod = &self.model.pod;
        self.kubelet.sources.register(
            pod.uid(),
            pod.namespace(),
            &config_cache::referenced_objects(&self.model),
        );
    }

    async fn handle_event(&mut self, event: Event) {
        match event {
            Event::Pod(pod) => self.handle_pod_update(pod),
            Event::Gone => {
                self.gone = true;
                self.cancel_starts.cancel();
            }
            Event::Relisted => self.handle_relist(),
            Event::Engine(event) => self.handle_engine_event(event).await,
            Event::Sources => {
                self.stale_volumes = true;

                // Retry operations that may have failed because of a missing ConfigMap or Secret.
                self.retry_at.remove(POD_KEY);
                self.retry_at.retain(|name, _| {
                    self.waiting.get(name).is_none_or(|waiting| waiting.reason != CONFIG_ERROR)
                });
            }
            Event::Probe { id, kind, good } => self.handle_probe_result(&id, kind, good),
            Event::SandboxCreated { sandbox, volumes } => self.start_early(*sandbox, volumes),
            Event::Done(done) => self.handle_operation_result(done),
        }
    }

    fn handle_pod_update(&mut self, pod: CacheEntry<core::Pod>) {
        // The informer may lag behind this worker's own status writes.
        if pod.at < self.revision {
            return;
        }

        self.gone &= !pod.is_listed_after(self.revision);
        self.revision = pod.at;
        let before = self.model.clone();
        let allocated = self.resize.separate_request(&before.pod, pod.object);
        self.set_allocated_pod(allocated);

        let age = self.kubelet.clock.now().duration_since(self.first_seen);
        operations::record_if_started(&before.pod, &self.model.pod, age);
        operations::record_terminations(&before.pod, &self.model.pod);

        self.follow_requests(&before);
        if before.pod.spec != self.model.pod.spec {
            self.register_references();
            self.retry_at.clear();
        }

        let old = &before.pod.metadata;
        let new = &self.model.pod.metadata;
        if old.labels != new.labels || old.annotations != new.annotations {
            self.stale_volumes = true;
        }

        if self.model.pod.is_deleting() {
            if !before.pod.is_deleting() {
                // Pod deletion does not wait for the retry delays of failed operations.
                self.retry_at.clear();
            }
            self.cancel_starts.cancel();
            self.shorten_grace_period(self.model.grace_seconds());
        } else if !self.is_stopping() && self.cancel_starts.is_cancelled() {
            // The pod was terminating, but a cluster restore has undone its deletion.
            self.undo_stop();
        }
    }

    fn sandbox_state(&self) -> Sandbox {
        match &self.sandbox {
            Some(sandbox) if self.sandbox_id.as_ref() == Some(&sandbox.id) => {
                Sandbox::Ready { id: sandbox.id.clone(), first: plan::attempt_of(sandbox) == 0 }
            }
            Some(sandbox) if plan::is_running(Some(sandbox)) => Sandbox::Found,
            _ => Sandbox::None { next: self.next_sandbox_attempt },
        }
    }

    /// Syncs the pod: plans and starts the due operations, and reports the pod's status. Returns the time
    /// of the next sync.
    fn sync(&mut self) -> Option<Timestamp> {
        let deadline = self.enforce_active_deadline();
        let now = self.kubelet.clock.now();
        self.retry_at.retain(|_, until| *until > now);
        self.write_retry_at.take_if(|until| *until <= now);
        let resize_retry = self.sync_resize(now);
        self.settle_early_start();

        let state = PodState {
            model: &self.model,
            sandbox: self.sandbox_state(),
            attempts: &self.attempts,
            health: &self.health,
            busy: &self.busy,
            restarts: &self.restarts,
            held: &self.retry_at,
            end: self
                .termination_reason()
                .or(self.is_suspended.then_some(TerminationReason::Failed)),
            torn_down: self.torn_down,
            now,
        };
        let Plan { mut steps, wake } = plan::plan(&state);
        self.waiting_sidecars.send_replace(plan::waiting_sidecars(&state));

        if self.is_suspended && !self.has_ended_for_good() {
            // A pod suspended for a node shutdown keeps its sandbox and volumes.
            steps.retain(|step| matches!(step, Step::Kill { .. }));
        }

        let finished = steps.contains(&Step::Finished);
        for step in steps {
            self.execute_plan_step(step);
        }

        self.sync_image_checks();
        self.sync_probers();
        self.refresh_volumes_if_due(now);
        self.publish_activity(finished);

        let idle = self.report_status_if_changed();
        if finished && idle {
            self.finalize_terminated_pod();
        }

        // Retry if the containers could not be listed.
        let relist_retry = self.mailbox.overflow.load(Ordering::SeqCst).then(|| now + RETRY);
        let task_end = self.time_of_task_end();
        let times = [
            wake,
            deadline,
            self.renew_at,
            self.write_retry_at,
            relist_retry,
            resize_retry,
            task_end,
            self.time_of_health_change(),
        ];
        times.into_iter().flatten().filter(|time| *time > now).min()
    }

    fn execute_plan_step(&mut self, step: Step) {
        match step {
            Step::Setup { attempt } => {
                tracing::debug!(attempt, "setting up pod");
                self.start_pod_setup(attempt);
            }
            Step::Start { name, attempt, restarts } => {
                tracing::debug!(container = name, attempt, "starting container");
                if let Some(mut restarts) = restarts {
                    let delay_max = self.kubelet.options.max_container_restart_period;
                    restarts.delay = restarts.delay.min(delay_max);
                    self.restarts.insert(name.clone(), restarts);
                }
                self.start_container(&name, attempt);
            }
            Step::Kill { name, id, message, because } => {
                tracing::debug!(container = name, reason = message, "stopping container");
                self.kill_container(&name, &id, message, because);
            }
            Step::BackOff { name, delay, .. } => self.back_off(&name, delay),
            Step::TearDown => {
                tracing::debug!("tearing down pod");
                self.start_pod_teardown();
            }
            Step::Finished => {}
        }
    }

    fn back_off(&mut self, name: &str, delay: Duration) {
        // Only a stack's service has shorter delays. They are no sign of a crash loop, so it shows as
        // terminated, and raises no alert.
        if delay < plan::RESTART_DELAY.min(self.kubelet.options.max_container_restart_period) {
            return;
        }

        let pod = self.model.long_name();
        let message = format!(
            "back-off {} restarting failed container={name} pod={pod}",
            crate::stdx::encoding::duration::format(delay)
        );
        let waiting = Waiting { reason: "CrashLoopBackOff".to_owned(), message };
        if self.waiting.insert(name.to_owned(), waiting.clone()) == Some(waiting) {
            return;
        }

        tracing::debug!(container = name, ?delay, "delaying the restart of a container");
        if let Some(unit) = self.model.unit(name) {
            let message = format!("Back-off restarting failed container {name} in pod {pod}");
            self.kubelet.record_container_event(
                &self.model,
                unit,
                EventType::Warning,
                "BackOff",
                message,
            );
        }
    }

    /// Returns the pod IP that probes and lifecycle hooks connect to.
    fn probe_pod_ip(&self) -> Option<IpAddr> {
        match self.model.host_network() {
            true => Some(self.kubelet.config.ips.primary()),
            false => self
                .addresses
                .first()
                .copied()
                .or_else(|| Joined::of_sandbox(self.sandbox.as_ref()?).address(&self.kubelet)),
        }
    }

    /// Refreshes the volumes if their content is stale or a token is due for renewal.
    fn refresh_volumes_if_due(&mut self, now: Timestamp) {
        let due = self.stale_volumes || self.renew_at.is_some_and(|renew| renew <= now);
        if !due
            || self.refreshing
            || self.sandbox_id.is_none()
            || self.termination_reason().is_some()
        {
            return;
        }

        self.refreshing = true;
        self.stale_volumes = false;
        self.renew_at = None;

        let refresh = setup::refresh_volume_content(
            self.kubelet.clone(),
            self.model.clone(),
            self.addresses.clone(),
            self.credentials.clone(),
        );
        self.spawn_operation(POD_KEY, async move {
            OperationResult::Refresh(refresh.await.map_err(|error| error.to_string()))
        });
    }

    /// Spawns an operation whose result comes back as an event.
    fn spawn_operation(
        &self,
        key: &str,
        operation: impl Future<Output = OperationResult> + Send + 'static,
    ) {
        let guard =
            LostResultGuard { mailbox: self.mailbox.clone(), key: key.to_owned(), armed: true };
        self.spawn_detached(async move {
            let mut guard = guard;
            let done = operation.await;
            guard.armed = false;
            // Wait for queue space, so that the result is never lost. The worker drains the queue
            // promptly.
            guard.mailbox.sender.send(Event::Done(done)).await.ok();
        });
    }

    fn spawn_detached(&self, operation: impl Future<Output = ()> + Send + 'static) {
        let stop = self.kubelet.tasks.stop_token();
        let operation = operation.instrument(self.span.clone());
        self.kubelet.tasks.spawn_once(format!("pod {}", self.model.pod.name()), async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = operation => {}
            }
        });
    }
}

/// Sleeps until a time of the kubelet's clock, or forever.
async fn sleep_until(host: &Host, time: Option<Timestamp>) {
    let Some(time) = time else { return std::future::pending().await };

    let delay = time.duration_since(host.clock.now());
    tokio::time::sleep(delay.try_into().unwrap_or(Duration::ZERO)).await;
}

/// Notifies the worker if an operation is dropped without a result.
struct LostResultGuard {
    mailbox: Mailbox,
    key: String,
    armed: bool,
}

impl Drop for LostResultGuard {
    fn drop(&mut self) {
        if self.armed {
            self.mailbox.send(Event::Done(OperationResult::Lost(self.key.clone())));
        }
    }
}

#[cfg(test)]
mod tests;
