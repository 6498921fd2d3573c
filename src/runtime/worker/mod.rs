//! One pod's worker: keeps what is known of the pod, plans, and carries the steps out.
//!
//! Why events and operations: the worker itself never waits for the engine, a registry or the API.
//! Each step runs beside it and reports its end as an [`Event`]; so a slow pull can't keep a
//! deletion from being seen, and everything that changes a pod's state passes through one place.

mod event;
mod handlers;
pub mod hooks;
pub mod http_get;
mod ops;
pub mod plan;
pub mod probes;
mod probing;
mod report;
mod setup;
pub mod start_limiter;
pub mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::plan::{End, Health, Plan, Restarts, Sandbox, Step, View};
use self::probes::ProbeKind;
use self::status::{REJECTED, Waiting};
use super::engine::Container;
use super::pod::config_cache;
use super::pod::model::Model;
use super::pod::{admission, container_spec};
use super::volumes::Volumes;
use super::{SharedHost, labels};
use crate::object::Value;
use crate::reconcile::{EventType, Object, Seen};

pub use event::{Done, Event, NotStarted, Ready};

/// Events that wait for one worker; at the bound the worker reads everything anew instead.
pub const EVENTS_MAX: usize = 256;
/// When something that failed without a word of its own is tried again.
const RETRY: Duration = Duration::from_secs(10);
/// When an API write that failed is tried again.
const WRITE_RETRY: Duration = Duration::from_secs(2);

/// Where a worker's events go in.
#[derive(Clone, Debug)]
pub struct Mailbox {
    sender: mpsc::Sender<Event>,
    overflow: Arc<AtomicBool>,
    left: Arc<AtomicBool>,
}

impl Mailbox {
    /// Hands over an event without waiting.
    pub fn send(&self, event: Event) {
        if self.sender.try_send(event).is_err() {
            self.overflow.store(true, Ordering::SeqCst);
        }
    }

    /// Whether the worker has ended because the pod is over here, though the API may still have it.
    pub fn has_left(&self) -> bool {
        self.left.load(Ordering::SeqCst)
    }

    /// Whether the worker has ended.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

/// A pod's worker.
pub struct Worker {
    host: SharedHost,
    mailbox: Mailbox,
    events: mpsc::Receiver<Event>,
    model: Arc<Model>,
    /// The revision of the cluster at which the pod was as in the model.
    seen: u64,
    gone: bool,
    first_seen: Timestamp,
    sandbox: Option<Container>,
    sandboxes: u32,
    sandbox_id: Option<String>,
    addresses: Vec<IpAddr>,
    volumes: Volumes,
    renew: Option<Timestamp>,
    attempts: BTreeMap<String, Vec<Container>>,
    health: BTreeMap<String, Health>,
    probing: BTreeMap<(String, ProbeKind), DropGuard>,
    waiting: BTreeMap<String, Waiting>,
    restarts: BTreeMap<String, Restarts>,
    held: BTreeMap<String, Timestamp>,
    busy: BTreeSet<String>,
    words: BTreeMap<String, String>,
    failure: Option<(String, String)>,
    torn_down: bool,
    refreshing: bool,
    stale_volumes: bool,
    writing: bool,
    deleting: bool,
    write_held: Option<Timestamp>,
    said: Option<(u64, Value)>,
    starts: CancellationToken,
    grace: i64,
    ended: bool,
    /// The engine has said once what there is; before that, nothing may be concluded.
    observed: bool,
}

impl Worker {
    /// A worker for a pod, with the containers that are there already; `None` when nobody knows
    /// them: it then does nothing before the engine has told.
    pub fn new(
        host: SharedHost,
        pod: Seen<core::Pod>,
        containers: Option<Vec<Container>>,
    ) -> (Mailbox, Self) {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let mailbox = Mailbox { sender, overflow: Arc::default(), left: Arc::default() };
        let model = Arc::new(Model::new(pod.object));
        let first_seen = host.clock.now();
        let grace = model.grace_seconds();
        // Containers had a sandbox, also when the engine has forgotten both.
        let had_sandbox = model.units.iter().any(|unit| model.was_made(unit.name()));
        let mut worker = Self {
            host,
            mailbox: mailbox.clone(),
            events,
            model,
            seen: pod.at,
            gone: false,
            first_seen,
            sandbox: None,
            sandboxes: u32::from(had_sandbox),
            sandbox_id: None,
            addresses: Vec::new(),
            volumes: Volumes::new(),
            renew: None,
            attempts: BTreeMap::new(),
            health: BTreeMap::new(),
            probing: BTreeMap::new(),
            waiting: BTreeMap::new(),
            restarts: BTreeMap::new(),
            held: BTreeMap::new(),
            busy: BTreeSet::new(),
            words: BTreeMap::new(),
            failure: None,
            torn_down: false,
            refreshing: false,
            stale_volumes: false,
            writing: false,
            deleting: false,
            write_held: None,
            said: None,
            starts: CancellationToken::new(),
            grace,
            ended: false,
            observed: false,
        };
        match containers {
            Some(containers) => worker.observe(containers),
            None => mailbox.overflow.store(true, Ordering::SeqCst),
        }
        (mailbox, worker)
    }

    /// Works until the pod is gone from the node.
    pub async fn run(mut self) {
        let stop = self.host.tasks.stop_token();
        self.hold_sources();
        if !self.first_look(&stop).await {
            return;
        }
        self.admit();
        loop {
            let wake = self.step();
            if self.ended {
                break;
            }
            let sleep = async {
                match wake {
                    Some(until) => {
                        let delay = until.duration_since(self.host.clock.now());
                        tokio::time::sleep(delay.try_into().unwrap_or(Duration::ZERO)).await;
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                event = self.events.recv() => match event {
                    Some(event) => self.take(event).await,
                    None => break,
                },
                () = sleep => {}
            }
            // What has come meanwhile is one pass, and one status.
            while let Ok(event) = self.events.try_recv() {
                self.take(event).await;
            }
            self.catch_up().await;
        }
        self.starts.cancel();
    }

    /// Waits until the engine has said what there is of the pod; false when it is time to stop.
    async fn first_look(&mut self, stop: &CancellationToken) -> bool {
        while !self.observed {
            let look = async {
                self.catch_up().await;
                if !self.observed {
                    tokio::time::sleep(WRITE_RETRY).await;
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return false,
                () = look => {}
            }
        }
        true
    }

    /// Reads everything anew when events were lost.
    async fn catch_up(&mut self) {
        if !self.mailbox.overflow.swap(false, Ordering::SeqCst) {
            return;
        }
        let (key, uid) = (self.model.pod.key(), self.model.pod.uid().to_owned());
        match self.host.pods.seen_at(&key).filter(|pod| pod.object.uid() == uid) {
            Some(pod) => self.take(Event::Pod(pod)).await,
            None => self.take(Event::Gone).await,
        }
        match self.host.engine.list(labels::POD_UID, &uid).await {
            Ok(containers) => self.observe(containers),
            Err(error) => {
                tracing::debug!(pod = %self.model.long_name(), "containers not listed: {error}");
                self.mailbox.overflow.store(true, Ordering::SeqCst);
            }
        }
    }

    /// The node's own admission, for pods that have not started here.
    fn admit(&mut self) {
        let fresh = self.attempts.is_empty() && self.sandbox.is_none();
        if !fresh || self.model.is_terminal() || self.model.pod.is_deleting() {
            return;
        }
        let refusal = match container_spec::unsupported(&self.model) {
            Some(field) => {
                let message = format!("{field} is not supported by this node");
                Some(("UnsupportedField".to_owned(), message))
            }
            None => admission::refuse(&self.host, &self.model.pod),
        };
        if let Some((reason, message)) = refusal {
            let model = &self.model;
            self.host.pod_event(model, EventType::Warning, &reason, message.clone());
            let message = format!("{REJECTED}{message}");
            self.failure = Some((reason, message));
        }
    }

    fn hold_sources(&self) {
        let pod = &self.model.pod;
        self.host.sources.hold(pod.uid(), pod.namespace(), &config_cache::wanted(&self.model));
    }

    /// Takes an event in.
    async fn take(&mut self, event: Event) {
        match event {
            Event::Pod(pod) => self.take_pod(pod),
            Event::Gone => {
                self.gone = true;
                self.starts.cancel();
            }
            Event::Relisted => self.mailbox.overflow.store(true, Ordering::SeqCst),
            Event::Engine(event) => self.take_engine(event).await,
            Event::Sources => {
                self.stale_volumes = true;
                // What failed for want of an object may work now.
                self.held.remove("");
                let config = |waiting: &Waiting| waiting.reason == "CreateContainerConfigError";
                let waiting = &self.waiting;
                self.held.retain(|name, _| !waiting.get(name).is_some_and(config));
            }
            Event::Probe { id, kind, good } => self.take_probe(&id, kind, good),
            Event::Done(done) => self.take_done(done),
        }
    }

    fn take_pod(&mut self, pod: Seen<core::Pod>) {
        // The informer may be behind what was written here.
        if pod.at < self.seen {
            return;
        }
        self.gone &= !pod.is_listed_after(self.seen);
        self.seen = pod.at;
        let before = self.model.clone();
        self.model = Arc::new(Model::new(pod.object));
        if before.pod.spec != self.model.pod.spec {
            self.hold_sources();
            self.held.clear();
        }
        let (old, new) = (&before.pod.metadata, &self.model.pod.metadata);
        if old.labels != new.labels || old.annotations != new.annotations {
            self.stale_volumes = true;
        }
        if self.model.pod.is_deleting() {
            if !before.pod.is_deleting() {
                // What failed and would be tried again need not be waited for.
                self.held.clear();
            }
            self.starts.cancel();
            self.hurry();
        } else if self.end().is_none() && self.starts.is_cancelled() {
            // It was ending, and the cluster was restored to before that.
            (self.starts, self.grace) = (CancellationToken::new(), self.model.grace_seconds());
        }
    }

    /// A shorter grace for a pod that is ending already.
    fn hurry(&mut self) {
        let grace = self.model.grace_seconds();
        if grace >= self.grace {
            return;
        }
        self.grace = grace;
        for name in &self.busy {
            if let Some(container) = plan::newest(&self.attempts, name)
                && plan::runs(Some(container))
            {
                self.spawn_detached(ops::stop_now(self.host.clone(), container.id.clone(), grace));
            }
        }
    }

    fn end(&self) -> Option<End> {
        if self.gone || self.model.pod.is_deleting() {
            return Some(End::Deleted);
        }
        self.failure.as_ref().map(|_| End::Failed)
    }

    fn sandbox_state(&self) -> Sandbox {
        match &self.sandbox {
            Some(sandbox) if self.sandbox_id.as_ref() == Some(&sandbox.id) => {
                Sandbox::Ready { id: sandbox.id.clone(), first: plan::attempt_of(sandbox) == 0 }
            }
            Some(sandbox) if plan::runs(Some(sandbox)) => Sandbox::Found,
            _ => Sandbox::None { next: self.sandboxes },
        }
    }

    /// Plans, starts what is due, reports; returns when to look again.
    fn step(&mut self) -> Option<Timestamp> {
        let deadline = self.check_deadline();
        let now = self.host.clock.now();
        self.held.retain(|_, until| *until > now);
        self.write_held.take_if(|until| *until <= now);
        let view = View {
            model: &self.model,
            sandbox: self.sandbox_state(),
            attempts: &self.attempts,
            health: &self.health,
            busy: &self.busy,
            restarts: &self.restarts,
            held: &self.held,
            end: self.end(),
            torn_down: self.torn_down,
            now,
        };
        let Plan { steps, wake } = plan::plan(&view);
        let finished = steps.contains(&Step::Finished);
        for step in steps {
            self.carry_out(step);
        }
        self.probe();
        self.refresh(now);
        let idle = self.report();
        if finished && idle {
            self.finish();
        }
        // The engine could not say what there is.
        let unsure = self.mailbox.overflow.load(Ordering::SeqCst).then(|| now + RETRY);
        let times = [wake, deadline, self.renew, self.write_held, unsure];
        times.into_iter().flatten().filter(|time| *time > now).min()
    }

    /// `activeDeadlineSeconds`.
    fn check_deadline(&mut self) -> Option<Timestamp> {
        let seconds = self.model.spec().active_deadline_seconds?;
        let status = self.model.pod.status.as_ref();
        let started = status.and_then(|status| status.start_time.as_ref());
        let started = started.map_or(self.first_seen, |time| time.0);
        let deadline = started + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        let over = self.model.is_terminal() || self.failure.is_some() || self.end().is_some();
        if over || plan::is_over(&self.model, &self.attempts) {
            return None;
        }
        if deadline > self.host.clock.now() {
            return Some(deadline);
        }
        let message = "Pod was active on the node longer than the specified deadline".to_owned();
        let model = &self.model;
        self.host.pod_event(model, EventType::Normal, "DeadlineExceeded", message.clone());
        self.failure = Some(("DeadlineExceeded".to_owned(), message));
        self.starts.cancel();
        None
    }

    fn carry_out(&mut self, step: Step) {
        match step {
            Step::Setup { attempt } => self.start_setup(attempt),
            Step::Start { name, attempt, restarts } => {
                if let Some(restarts) = restarts {
                    self.restarts.insert(name.clone(), restarts);
                }
                self.start_container(&name, attempt);
            }
            Step::Kill { name, id, message, because } => {
                self.kill_container(&name, &id, message, because);
            }
            Step::BackOff { name, delay, .. } => self.back_off(&name, delay),
            Step::TearDown => self.start_teardown(),
            Step::Finished => {}
        }
    }

    fn back_off(&mut self, name: &str, delay: Duration) {
        let pod = self.model.long_name();
        let message = format!(
            "back-off {} restarting failed container={name} pod={pod}",
            crate::stdx::duration::format(delay)
        );
        let waiting = Waiting { reason: "CrashLoopBackOff".to_owned(), message };
        if self.waiting.insert(name.to_owned(), waiting.clone()) == Some(waiting) {
            return;
        }
        if let Some(unit) = self.model.unit(name) {
            let message = format!("Back-off restarting failed container {name} in pod {pod}");
            self.host.unit_event(&self.model, unit, EventType::Warning, "BackOff", message);
        }
    }

    /// The address at which probes and hooks find the pod.
    fn address(&self) -> Option<IpAddr> {
        match self.model.host_network() {
            true => Some(self.host.config.ip),
            false => self.addresses.first().copied(),
        }
    }

    /// Refreshes volumes when what they show has changed or a token grows old.
    fn refresh(&mut self, now: Timestamp) {
        let due = self.stale_volumes || self.renew.is_some_and(|renew| renew <= now);
        if !due || self.refreshing || self.sandbox_id.is_none() || self.end().is_some() {
            return;
        }
        (self.refreshing, self.stale_volumes, self.renew) = (true, false, None);
        let refresh = setup::refresh(self.host.clone(), self.model.clone(), self.addresses.clone());
        self.spawn("", async move { Done::Refresh(refresh.await) });
    }

    /// Runs an operation whose end comes back as an event.
    fn spawn(&self, key: &str, operation: impl Future<Output = Done> + Send + 'static) {
        let guard = Guard { mailbox: self.mailbox.clone(), key: key.to_owned(), armed: true };
        self.spawn_detached(async move {
            let mut guard = guard;
            let done = operation.await;
            guard.armed = false;
            // The worker always takes what its own operations report, so this waits shortly.
            guard.mailbox.sender.send(Event::Done(done)).await.ok();
        });
    }

    fn spawn_detached(&self, operation: impl Future<Output = ()> + Send + 'static) {
        let stop = self.host.tasks.stop_token();
        self.host.tasks.spawn_once(format!("pod {}", self.model.pod.name()), async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = operation => {}
            }
        });
    }
}

/// Tells the worker when an operation ends without a result.
struct Guard {
    mailbox: Mailbox,
    key: String,
    armed: bool,
}

impl Drop for Guard {
    fn drop(&mut self) {
        if self.armed {
            self.mailbox.send(Event::Done(Done::Lost(self.key.clone())));
        }
    }
}

#[cfg(test)]
mod tests;
