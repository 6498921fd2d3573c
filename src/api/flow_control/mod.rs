//! API Priority and Fairness.
//!
//! A FlowSchema assigns a request from the network to a priority level and a flow. The level has a number
//! of seats, and queues the requests that find none (`queue_set`). Idle levels lend seats (`borrowing`).
//!
//! Seats limit the requests that wait for the disk or a webhook. A request that only computes is over before
//! the next one asks for a seat, so the CPU is shared separately, by [`crate::api::pacer`]. In-process
//! clients are paced too, but take no seats: a request may cause others without blocking itself.

mod borrowing;
mod config;
pub(crate) mod defaults;
mod dump;
mod level;
mod metrics;
mod queue_set;
mod rules;
mod seat;
#[cfg(test)]
mod tests;
mod throttle;
pub(crate) mod work;

use std::future::poll_fn;
use std::hash::BuildHasher;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use foldhash::quality::FixedState;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::borrowing::ADJUSTMENT_PERIOD;
use self::config::Config;
pub(crate) use self::config::Schema;
pub(crate) use self::seat::Permit;
use self::seat::Seat;
pub(crate) use self::throttle::{RejectionDelay, Throttle};
use super::object_store::{self, ObjectStore};
use super::router::Route;
use super::storage;
use crate::api::pacer::{Account, Paced, Pacer};
use crate::client::User;
use crate::object::Value;
use crate::object::status::Status;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::KeyRange;

pub(crate) const GROUP: &str = "flowcontrol.apiserver.k8s.io";
pub(crate) const LEVELS: &str = "prioritylevelconfigurations";
pub(crate) const SCHEMAS: &str = "flowschemas";

/// The interval of [`FlowControl::maintain`] while there are requests.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client counts as present after a request. Nodes renew their Leases more often.
const PRESENCE: Duration = Duration::from_secs(15);
/// The CPU time of a request that is rejected at once.
const REJECTION_COST: Duration = Duration::from_micros(100);
/// How long a rejection is held back from a client that is over its CPU budget. A client that ignores
/// `Retry-After` then runs out of streams, and is throttled if it opens more connections.
const REJECTION_DELAY: Duration = Duration::from_secs(1);
/// The CPU time to receive a watch request and to send the head of its response, which is spent on the
/// connection's task.
const WATCH_START_COST: Duration = Duration::from_micros(30);

/// A 429, and how long to hold it back.
#[derive(Debug)]
pub(crate) struct Rejected {
    pub status: Status,
    pub delay: Option<RejectionDelay>,
}

/// A classified request.
pub(crate) struct RequestInfo {
    pub schema: Arc<Schema>,
    pub user: Arc<User>,
    pub route: Arc<Route>,
    pub uri: http::Uri,
}

impl RequestInfo {
    /// Returns whether a node reads or writes its Lease or its Node. Watches of Nodes are in the same level,
    /// and fill its queues when all nodes reconnect.
    fn is_heartbeat(&self) -> bool {
        self.schema.level.name == defaults::NODE_HIGH
            && matches!(self.route.verb.as_str(), "get" | "create" | "update" | "patch")
    }

    /// Returns the user, verb and resource.
    fn action(&self) -> (&str, &str, &str) {
        let resource = self.route.gvr.as_ref().map_or("", |gvr| gvr.resource.as_str());
        (&self.user.name, &self.route.verb, resource)
    }
}

/// The flow control of one API server.
pub(crate) struct FlowControl {
    pub pacer: Arc<Pacer>,
    clock: SharedClock,
    config: ArcSwap<Config>,
    /// Also held while the configuration changes.
    adjustment: Mutex<Adjustment>,
    /// The account of all requests that fail to authenticate.
    unauthenticated: Arc<Account>,
    /// The account for starting the watches of all nodes.
    node_watches: Arc<Account>,
    throttle_paid_at: Arc<Mutex<tokio::time::Instant>>,
    /// The hash of the last request's user.
    last_user: AtomicU64,
    /// The monotonic second until which there is a network client, and until which there are several.
    any_client_until: AtomicU64,
    several_clients_until: AtomicU64,
    /// Has a reference for each open connection of another master or of a node's tunnel.
    peers: Arc<()>,
    is_maintained: AtomicBool,
    needs_maintenance: Notify,
}

/// The last division of the seats between the levels.
#[derive(Default)]
struct Adjustment {
    at: Duration,
    fair_fraction: f64,
}

impl FlowControl {
    /// Creates flow control with only the mandatory objects.
    pub(crate) fn new(clock: SharedClock) -> Arc<Self> {
        let pacer = Pacer::new(clock.clone());
        let this = Self {
            unauthenticated: pacer.new_account(),
            node_watches: pacer.new_background_account(),
            throttle_paid_at: Arc::new(Mutex::new(tokio::time::Instant::now())),
            pacer,
            config: ArcSwap::from_pointee(Config::compile(&[], &[], None, &clock)),
            clock,
            adjustment: Mutex::default(),
            last_user: AtomicU64::new(0),
            any_client_until: AtomicU64::new(0),
            several_clients_until: AtomicU64::new(0),
            peers: Arc::new(()),
            is_maintained: AtomicBool::new(false),
            needs_maintenance: Notify::new(),
        };

        this.adjust(&this.config.load(), &mut this.adjustment.lock());
        Arc::new(this)
    }

    /// Starts the pacer, and follows the stored objects.
    pub(crate) fn start(self: &Arc<Self>, data: &ObjectStore, tasks: &Tasks) {
        self.pacer.start(tasks);

        let this = self.clone();
        let data = data.clone();
        tasks.spawn_loop("flow control configuration", RESTART, move || {
            this.clone().follow_objects(data.clone())
        });

        let this = self.clone();
        tasks.spawn_loop("flow control", RESTART, move || this.clone().maintain_while_used());
    }

    async fn follow_objects(self: Arc<Self>, data: ObjectStore) -> anyhow::Result<()> {
        let range = |resource: &str| KeyRange::prefix(storage::prefix(resource, GROUP));
        let decode_all = |resource: &str| -> Vec<Value> {
            let view = data.cached();
            let range = range(resource);
            let entries = view.range(&range, None);
            entries.filter_map(|entry| object_store::decode_or_log(&entry)).collect()
        };

        loop {
            // The watches start before the read, so that no change is missed.
            let mut levels = data.watch(range(LEVELS), 0)?;
            let mut schemas = data.watch(range(SCHEMAS), 0)?;
            self.configure(&decode_all(LEVELS), &decode_all(SCHEMAS));

            let change = tokio::select! {
                change = levels.next() => change,
                change = schemas.next() => change,
            };
            if change.is_none() {
                // The store has stopped.
                return std::future::pending().await;
            }
        }
    }

    fn configure(&self, levels: &[Value], schemas: &[Value]) {
        let mut adjustment = self.adjustment.lock();
        let config = Config::compile(levels, schemas, Some(&*self.config.load_full()), &self.clock);
        self.adjust(&config, &mut adjustment);
        self.config.store(Arc::new(config));
    }

    /// Divides the seats between the levels.
    fn adjust(&self, config: &Config, adjustment: &mut Adjustment) {
        let now = self.clock.monotonic();
        let levels = || config.levels.iter().filter(|level| !level.state.lock().is_quiescing);
        let mut all_needs = Vec::new();
        for level in levels() {
            let state = &mut *level.state.lock();
            state.queue_set.advance(now);
            state.needs.demand = state.queue_set.demand.take(state.needs.demand);
            all_needs.push(state.needs);
        }

        let (limits, fair_fraction) = borrowing::allocate(&all_needs);
        for (level, limit) in levels().zip(limits) {
            let state = &mut *level.state.lock();
            state.queue_set.configure(now, state.response, limit);
        }
        *adjustment = Adjustment { at: now, fair_fraction };
    }

    /// Runs [`Self::maintain`] periodically, and sleeps while the server is idle.
    async fn maintain_while_used(self: Arc<Self>) -> anyhow::Result<()> {
        loop {
            self.is_maintained.store(false, Ordering::SeqCst);
            if !self.maintain() {
                self.needs_maintenance.notified().await;
            }
            self.is_maintained.store(true, Ordering::SeqCst);
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    /// Does all that depends on time passing, and returns whether there are requests.
    fn maintain(&self) -> bool {
        let mut adjustment = self.adjustment.lock();
        let config = self.config.load();
        let now = self.clock.monotonic();

        let mut has_requests = false;
        for level in &config.levels {
            let mut state = level.state.lock();
            state.queue_set.expire(now);
            state.queue_set.bypass_stalled(now);
            state.accounts.retain(|_, it| Arc::strong_count(it) > 1 || !it.is_settled());
            has_requests |= !state.queue_set.requests.is_empty();
        }

        if now >= adjustment.at + ADJUSTMENT_PERIOD {
            self.adjust(&config, &mut adjustment);
        }
        has_requests
    }

    /// Returns the FlowSchema of a request.
    pub(crate) fn classify(&self, user: &User, route: &Route, path: &str) -> Arc<Schema> {
        self.config.load().classify(user, route, path).clone()
    }

    /// Waits up to `wait_max` until the request may run, or returns a 429.
    pub(crate) async fn admit(
        &self,
        info: RequestInfo,
        seats: u32,
        wait_max: Duration,
    ) -> Result<Permit, Rejected> {
        let schema = info.schema.clone();
        let now = self.clock.monotonic();
        let hasher = FixedState::default();
        let flow = hasher.hash_one((&schema.name, schema.distinguisher(&info.user, &info.route)));
        let user = hasher.hash_one(&info.user.name);

        let (added, account) = {
            let mut state = schema.level.state.lock();
            let seats = seats.min(state.request_seats_max);
            let account =
                state.accounts.entry(user).or_insert_with(|| self.pacer.new_account()).clone();
            let is_heartbeat = info.is_heartbeat() && !account.is_over_budget();
            let added = state.queue_set.add(now, flow, seats, is_heartbeat, info);
            let has_started =
                |id| state.queue_set.requests.get(&id).is_some_and(|it| it.started.is_some());
            (added.map(|id| (id, has_started(id))), account)
        };

        if !self.is_maintained.load(Ordering::SeqCst) {
            self.needs_maintenance.notify_one();
        }
        let is_paced = self.record_client(user, now);

        let mut delay = None;
        match added {
            Ok((id, has_started)) => {
                let seat = Seat { level: schema.level.clone(), id };
                let started = poll_fn(|context| seat.poll_started(context));
                if has_started || tokio::time::timeout(wait_max, started).await.is_ok() {
                    return Ok(Permit { seat, account: is_paced.then_some(account) });
                }
            }
            Err(rejection) => {
                schema.stats.count_rejection(rejection);
                delay = rejection_delay(&account, wait_max);
            }
        }

        let seconds = schema.level.state.lock().retry_after.reject(self.clock.monotonic());
        let status =
            Status::too_many_requests("Too many requests, please try again later.", seconds);
        Err(Rejected { status, delay })
    }

    /// Runs the start of a node's watch. When all nodes reconnect, each is within its own budget, so they
    /// share one, and wait behind handshakes, heartbeats and users.
    pub(crate) async fn start_node_watch<T>(
        &self,
        start: Pin<&mut (dyn Future<Output = T> + Send + '_)>,
    ) -> T {
        let started = self.node_watches.run(Paced::FirstPoll, start).await;
        self.node_watches.charge(WATCH_START_COST);
        started
    }

    /// Returns the delay of a 401, which it has while there is a flood of them. Those requests have no flow.
    pub(crate) fn unauthenticated_delay(&self) -> Option<RejectionDelay> {
        rejection_delay(&self.unauthenticated, REJECTION_DELAY)
    }

    /// Records a request, and returns whether its user shares the server. Pacing a client that is alone
    /// would only cost throughput.
    fn record_client(&self, user: u64, now: Duration) -> bool {
        let until = (now + PRESENCE).as_secs();
        let now = now.as_secs();

        let had_client = self.any_client_until.swap(until, Ordering::Relaxed) > now;
        if self.last_user.swap(user, Ordering::Relaxed) != user && had_client {
            self.several_clients_until.store(until, Ordering::Relaxed);
        }
        self.several_clients_until.load(Ordering::Relaxed) > now || self.has_peers()
    }

    /// Returns whether in-process clients share the server with clients on the network.
    pub(crate) fn has_network_clients(&self) -> bool {
        self.has_peers()
            || self.any_client_until.load(Ordering::Relaxed) > self.clock.monotonic().as_secs()
    }

    /// Makes every client share the server with a connection that is not HTTP, until the result is dropped.
    pub(crate) fn register_peer(&self) -> Arc<()> {
        self.peers.clone()
    }

    fn has_peers(&self) -> bool {
        Arc::strong_count(&self.peers) > 1
    }
}

fn rejection_delay(account: &Account, wait_max: Duration) -> Option<RejectionDelay> {
    let is_flooding = account.charge_rejection(REJECTION_COST);
    is_flooding.then(|| RejectionDelay(REJECTION_DELAY.min(wait_max)))
}
