//! One randomized run: clients and watchers work while faults are injected, then the cluster must
//! recover.
//!
//! The seed picks the kinds of faults, their timing and the store's limits. A run with a few kinds of
//! faults explores deeper than one with all of them.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::client::{self, KEYS, Reply, Request, RequestRecord};
use super::faults::{Fault, FaultKind};
use super::linearizability::NEVER;
use super::watch_client::WatchClient;
use super::world::{SimCluster, TICK_MS, TestNotification, Timer};
use crate::store::expiry;
use crate::store::{Config, KeyRange, Keyspace, Op, Store, Txn};

/// The duration of the fault injection phase.
const FAULT_PHASE_MS: u64 = 12_000;
/// A write must succeed within this many ticks after the last fault. It allows a few elections.
const WRITABLE_TICKS: u64 = 100;
/// The time after the last fault within which all members and watchers must catch up.
const CONVERGE_MS: u64 = 30_000;
const TIMEOUT_MS: u64 = 4_000;

/// A client and its pending request.
struct Client {
    pending: Option<PendingRequest>,
    /// The member that last responded. The client usually sends its next request there too.
    member: Option<u64>,
}

struct PendingRequest {
    call: u64,
    record: usize,
    reply: Reply,
}

/// The state of one randomized fault injection run.
pub(super) struct ChaosRun {
    pub(super) world: SimCluster,
    keyspace: Keyspace,
    clients: Vec<Client>,
    watch_clients: Vec<WatchClient>,
    records: Vec<RequestRecord>,
    next_value: u64,
    kinds: Vec<FaultKind>,
    faults: Vec<Option<Fault>>,
    /// Whether this simulation run also replaces cluster members with new ones.
    replaces_members: bool,
    replacement: Option<MemberReplacement>,
    removed: Vec<u64>,
    injecting: bool,
    /// Whether the Raft threads apply small entries themselves.
    applies_inline: bool,
}

/// The replacement of one member by a new one.
struct MemberReplacement {
    call: u64,
    old: u64,
    new: u64,
    done: Rc<Cell<bool>>,
}

/// The result of one randomized fault injection run.
pub(super) struct ChaosRunResult {
    /// A running checksum after each simulation step, used to test determinism.
    pub(super) trace: Vec<u32>,
    /// The numbers of answered requests and of all requests.
    pub(super) requests: (usize, usize),
    /// The store's revision at the end of the simulation run.
    pub(super) revision: u64,
}

/// Runs the simulation for one random seed with `size` members. Panics if an invariant is violated.
pub(super) fn run(seed: u64, size: u64, verbose: bool) -> ChaosRunResult {
    let mut chaos = ChaosRun::new(seed, size);
    chaos.world.verbose = verbose;
    chaos.run_fault_phase();
    chaos.assert_writable();
    chaos.assert_converges();
    chaos.verify_clients_and_watches();
    let answered = chaos.records.iter().filter(|record| record.response.is_some()).count();
    let revision = chaos.world.oracle.borrow().revision(chaos.keyspace);
    ChaosRunResult { requests: (answered, chaos.records.len()), revision, trace: chaos.world.trace }
}

impl ChaosRun {
    fn new(seed: u64, size: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let config = Config {
            log_entries_max: [10, 40, 1_000][random.random_range(0..3)],
            history_bytes_max: [4_000, 100_000][random.random_range(0..2)],
            history_age_max: Duration::from_secs([3, 300][random.random_range(0..2)]),
            read_timeout: Duration::from_secs(3),
            txn_timeout: Duration::from_secs(3),
            ..Config::new("/nowhere")
        };
        let mut world = SimCluster::new(random, size, config);
        let keyspace = [Keyspace::Kubernetes, Keyspace::Etcd][world.random_in((0, 1)) as usize];
        let kinds = FaultKind::choose_random_kinds(&mut world);
        let everything = WatchClient::new(KeyRange::all());
        let one = WatchClient::new(KeyRange::key(KEYS[0]));
        let mut chaos = Self {
            keyspace,
            applies_inline: seed.is_multiple_of(2),
            clients: (0..4).map(|_| Client { pending: None, member: None }).collect(),
            watch_clients: vec![everything, one],
            records: Vec::new(),
            next_value: 1,
            kinds,
            faults: Vec::new(),
            replaces_members: seed.is_multiple_of(4),
            replacement: None,
            removed: Vec::new(),
            injecting: true,
            world,
        };
        (0..chaos.clients.len())
            .for_each(|client| chaos.world.set_timer(10, Timer::Client(client)));
        (0..chaos.watch_clients.len())
            .for_each(|one| chaos.world.set_timer(10, Timer::Watcher(one)));
        chaos.world.set_timer(1_000, Timer::Fault);
        chaos.world.set_timer(500, Timer::Maintenance);
        chaos.world.set_timer(FAULT_PHASE_MS, Timer::HealAll);
        chaos
    }

    /// Runs until the fault injection phase is over.
    fn run_fault_phase(&mut self) {
        while self.injecting {
            self.step();
        }
    }

    fn step(&mut self) {
        if self.applies_inline {
            let running = self.world.members.values().filter_map(|member| member.process.as_ref());
            running.for_each(|process| process.allow_inline_apply());
        }
        let next_notification = self.world.next_notification();
        match next_notification {
            TestNotification::Timer(Timer::Client(client)) if self.injecting => {
                self.send_next_request(client)
            }
            TestNotification::Timer(Timer::Client(_)) => {}
            TestNotification::Timer(Timer::Timeout(call)) => {
                let request = |client: &Client| {
                    client.pending.as_ref().is_some_and(|request| request.call == call)
                };
                if self.clients.iter().any(request) {
                    self.world.cancel_call(call);
                    self.handle_request_end(call);
                }
            }
            TestNotification::Timer(Timer::Watcher(number)) => self.step_watch_client(number),
            TestNotification::Timer(Timer::Fault) => self.inject_random_fault(),
            TestNotification::Timer(Timer::Heal(number)) => {
                if let Some(fault) = self.faults[number].take() {
                    fault.heal(&mut self.world);
                }
            }
            TestNotification::Timer(Timer::Maintenance) => self.run_periodic_maintenance(),
            TestNotification::Timer(Timer::Restart(id)) => {
                if self.world.members.get(&id).is_some_and(|member| member.process.is_none()) {
                    self.world.start(id);
                }
            }
            TestNotification::Timer(Timer::Retire(id)) => self.remove_member_if_present(id),
            TestNotification::Timer(Timer::HealAll) => self.heal_all(),
            TestNotification::CallEnded(call, _) => self.handle_request_end(call),
        }
    }

    fn random_member(&mut self) -> Option<u64> {
        let mut running = self.world.running_member_ids();
        if !self.injecting || self.world.random_bool_per_mille(900) {
            // Exclude members that have not joined yet or have been removed.
            let voters = self.world.oracle.borrow().voters();
            running.retain(|id| voters.is_empty() || voters.contains(id));
        }
        let last = (running.len() as u64).checked_sub(1)?;
        Some(running[self.world.random_in((0, last)) as usize])
    }

    /// Sends a client's next request.
    fn send_next_request(&mut self, client: usize) {
        let known = self.clients[client].member.filter(|id| self.world.store(*id).is_some());
        let same = if self.world.random_bool_per_mille(700) { known } else { None };
        let Some(member) = same.or_else(|| self.random_member()) else {
            return self.world.set_timer(200, Timer::Client(client));
        };
        let request = self.random_request(member);
        self.send_client_request(client, member, request);
    }

    fn send_client_request(&mut self, client: usize, member: u64, request: Request) {
        let Some(store) = self.world.store(member).cloned() else { return };
        let reply = Reply::default();
        let future = request.clone().execute(store, self.keyspace, reply.clone());
        let call = self.world.spawn_client_call(member, future);
        self.world.set_timer(TIMEOUT_MS, Timer::Timeout(call));
        let target = (member, self.world.member(member).run);
        let invoked = self.world.next_logical_timestamp();
        let record = RequestRecord { request, invoked, ended: NEVER, target, response: None };
        self.clients[client].pending =
            Some(PendingRequest { call, record: self.records.len(), reply });
        self.records.push(record);
    }

    fn random_request(&mut self, member: u64) -> Request {
        let number = self.world.random_in((0, KEYS.len() as u64 - 1)) as usize;
        let value = self.next_value;
        self.next_value += 2;
        match self.world.random_in((0, 99)) {
            0..30 => Request::Put(number, value),
            30..42 => Request::Delete(number),
            42..56 => {
                let view = self.world.store(member).map(|store| store.view(self.keyspace));
                let old = view.and_then(|view| client::key_value_in_view(&view, number));
                Request::Swap(number, old, value)
            }
            56..66 => Request::Pair(number, value),
            66..88 => Request::Read,
            88..95 => Request::LocalRead,
            _ => {
                let newest = self.world.oracle.borrow().revision(self.keyspace);
                Request::ReadAt(self.world.random_in((1, newest + 1)))
            }
        }
    }

    /// Handles the end of a client's request, with or without a response.
    fn handle_request_end(&mut self, call: u64) {
        if let Some(watch_client) = self.watch_clients.iter_mut().find(|one| one.call == Some(call))
        {
            watch_client.call = None;
            return;
        }
        if self.replacement.as_ref().is_some_and(|replacement| replacement.call == call) {
            return self.handle_replacement_end();
        }
        let pending = |client: &Client| client.pending.as_ref().is_some_and(|w| w.call == call);
        let Some(client) = self.clients.iter().position(pending) else { return };
        let Some(request) = self.clients[client].pending.take() else { return };
        let record = &mut self.records[request.record];
        record.response = request.reply.borrow_mut().take();
        if record.response.is_some() {
            record.ended = self.world.next_logical_timestamp();
        }
        let succeeded = !matches!(record.response, Some(client::Response::Failed(_)) | None);
        self.clients[client].member = succeeded.then_some(record.target.0);
        if self.injecting {
            let delay = self.world.random_in((5, 300));
            self.world.set_timer(delay, Timer::Client(client));
        }
    }

    /// Makes a watcher request a bookmark, switch members, or resume after its watch has ended.
    fn step_watch_client(&mut self, number: usize) {
        let delay = self.world.random_in((100, 1_500));
        self.world.set_timer(delay, Timer::Watcher(number));
        if let Some(call) = self.watch_clients[number].call {
            if !self.world.random_bool_per_mille(200) {
                return self.watch_clients[number].bookmark.notify_one();
            }
            self.world.cancel_call(call);
            self.watch_clients[number].call = None;
        }
        let Some(member) = self.random_member() else { return };
        let Some(store) = self.world.store(member).cloned() else { return };
        let watch_client = &mut self.watch_clients[number];
        watch_client.relist_if_compacted(&store, self.keyspace);
        if let Some(future) = watch_client.resume(&store, self.keyspace) {
            watch_client.call = Some(self.world.spawn_client_call(member, future));
        }
    }

    /// Starts or resumes the replacement of a member, as an operator would.
    fn replace_member(&mut self) {
        let Some(target) = self.random_member() else { return };
        let Some(store) = self.world.store(target).cloned() else { return };
        let (old, new, done) = match self.replacement.take() {
            Some(MemberReplacement { old, new, done, .. }) => (old, new, done),
            None => {
                let ids: Vec<u64> = self.world.members.keys().copied().collect();
                let old = ids[self.world.random_in((0, ids.len() as u64 - 1)) as usize];
                let new = ids.iter().max().map_or(1, |id| id + 1);
                self.world.start_joining_member(new);
                (old, new, Rc::default())
            }
        };
        let call = self
            .world
            .spawn_client_call(target, add_new_remove_old_member(store, old, new, done.clone()));
        self.replacement = Some(MemberReplacement { call, old, new, done });
    }

    fn remove_member_if_present(&mut self, id: u64) {
        if self.world.members.contains_key(&id) {
            self.world.remove_member_machine(id);
        }
    }

    /// Handles the end of a member replacement task: it either finished, or the member that ran it
    /// crashed.
    fn handle_replacement_end(&mut self) {
        if let Some(replacement) = self.replacement.take_if(|replacement| replacement.done.get()) {
            // The removed member keeps running for a while, and must not disrupt the others.
            let after = if self.injecting { self.world.random_in((0, 5_000)) } else { 0 };
            self.removed.push(replacement.old);
            self.world.set_timer(after, Timer::Retire(replacement.old));
        }
    }

    fn inject_random_fault(&mut self) {
        if !self.injecting {
            return;
        }
        let kind = self.kinds[self.world.random_in((0, self.kinds.len() as u64 - 1)) as usize];
        let (fault, duration) = Fault::inject(kind, &mut self.world);
        self.world.set_timer(duration, Timer::Heal(self.faults.len()));
        self.faults.push(Some(fault));
        let delay = self.world.random_in((100, 2_500));
        self.world.set_timer(delay, Timer::Fault);
    }

    /// Periodic work: replaces members, restarts crashed ones and expires keys on the leader.
    fn run_periodic_maintenance(&mut self) {
        self.world.set_timer(500, Timer::Maintenance);
        if let Some(call) = self.replacement.as_ref().map(|replacement| replacement.call)
            && self.world.random_bool_per_mille(100)
        {
            // The replacement task may be stuck on the member that was removed.
            self.world.cancel_call(call);
        }
        let idle = self
            .replacement
            .as_ref()
            .is_none_or(|replacement| !self.world.is_call_running(replacement.call));
        if self.replaces_members && idle && (self.injecting || self.replacement.is_some()) {
            self.replace_member();
        }
        let ids: Vec<u64> = self.world.members.keys().copied().collect();
        for id in ids {
            let Some(store) = self.world.store(id).cloned() else {
                let after = if self.injecting { self.world.random_in((0, 3_000)) } else { 0 };
                self.world.set_timer(after, Timer::Restart(id));
                continue;
            };
            let leadership = *store.leadership().borrow();
            if !leadership.is_self {
                continue;
            }
            let now = self.world.member(id).clock.wall_ms() as u64;
            if self.injecting && self.world.random_bool_per_mille(300) {
                let at = now + self.world.random_in((0, 4_000));
                self.world
                    .spawn_client_call(id, put_expiring_key(store.clone(), self.keyspace, at));
            }
            let expires = async move {
                // A failed deletion of expired keys is retried at the next maintenance timer.
                let _ = expiry::delete_expired(&store, leadership.term, now).await;
            };
            self.world.spawn_client_call(id, expires);
        }
    }

    /// Heals all faults and ends the fault injection phase.
    fn heal_all(&mut self) {
        self.injecting = false;
        self.world.trace_step("heal all", [0; 3]);
        for fault in self.faults.iter_mut().filter_map(Option::take) {
            fault.heal(&mut self.world);
        }
        self.world.heal_faults();
        std::mem::take(&mut self.removed)
            .into_iter()
            .for_each(|id| self.remove_member_if_present(id));
    }

    /// Asserts that a write succeeds within a bounded time.
    fn assert_writable(&mut self) {
        let end = self.world.now + WRITABLE_TICKS * TICK_MS;
        self.wait_for_clients();
        let written =
            |record: &RequestRecord| matches!(record.response, Some(client::Response::Txn(_)));
        let first = self.records.len();
        while !self.records[first..].iter().any(written) {
            assert!(self.world.now < end, "no write {WRITABLE_TICKS} ticks after the last fault");
            self.run_for(TICK_MS);
            if let Some(member) = self.random_member() {
                let value = self.next_value;
                self.next_value += 2;
                self.send_client_request(0, member, Request::Put(0, value));
            }
            self.wait_for_clients();
        }
    }

    fn run_for(&mut self, ms: u64) {
        let end = self.world.now + ms;
        self.world.set_timer(ms, Timer::Client(0));
        while self.world.now < end {
            self.step();
        }
    }

    fn wait_for_clients(&mut self) {
        while self.clients.iter().any(|client| client.pending.is_some()) {
            self.step();
        }
    }

    /// Asserts that all members and watchers catch up.
    fn assert_converges(&mut self) {
        let end = self.world.now + CONVERGE_MS;
        while !self.has_converged() {
            assert!(
                self.world.now < end,
                "members or watchers did not catch up after the last fault"
            );
            self.step();
        }
        let oracle = self.world.oracle.clone();
        for id in self.world.running_member_ids() {
            let store = self.world.store(id).expect("the member is running");
            oracle.borrow_mut().assert_state_matches_peers(&store.shared.state.load());
        }
    }

    fn has_converged(&self) -> bool {
        let oracle = self.world.oracle.borrow();
        let (index, revision) = (oracle.last_index(), oracle.revision(self.keyspace));
        if self.replacement.is_some() {
            return false;
        }
        let applied = |id| self.world.store(id).is_some_and(|s| s.stats().applied_index == index);
        let received = |one: &WatchClient| one.stream.borrow().last_received_revision() == revision;
        self.world.members.keys().all(|id| applied(*id)) && self.watch_clients.iter().all(received)
    }

    fn verify_clients_and_watches(&self) {
        let oracle = self.world.oracle.borrow();
        client::verify_responses(&self.records, self.keyspace, &oracle);
        self.watch_clients
            .iter()
            .for_each(|watch_client| watch_client.verify(self.keyspace, &oracle));
    }
}

/// Adds a new member and removes an old one, retrying each step until it succeeds.
async fn add_new_remove_old_member(store: Store, old: u64, new: u64, done: Rc<Cell<bool>>) {
    let delay = || tokio::time::sleep(Duration::from_millis(TICK_MS));
    while store.add_learner(new).await.is_err() {
        delay().await;
    }
    while store.promote(new).await.is_err() {
        delay().await;
    }
    while store.remove(old).await.is_err() {
        delay().await;
    }
    done.set(true);
}

/// Writes a key that expires.
async fn put_expiring_key(store: Store, keyspace: Keyspace, expires_at_ms: u64) {
    let (key, value) = ("lease".into(), "held".into());
    let op = Op::Put { key, value, slot: None, expires_at_ms: Some(expires_at_ms) };
    // The workload does not depend on whether this write succeeds.
    let _ = store.txn(Txn::new(keyspace).then(op)).await;
}
