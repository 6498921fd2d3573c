//! A run of a seed: clients and watchers work while faults come and go, then everything must heal.
//!
//! Each seed picks the kinds of faults that its run has, how often, and the store's bounds: a run
//! with a few kinds goes deeper than one with all of them.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::client::{self, KEYS, Record, Reply, Request};
use super::faults::{Fault, Kind};
use super::linearizability::NEVER;
use super::watch_client::Watching;
use super::world::{Alarm, News, TICK_MS, World};
use crate::store::state::expiry;
use crate::store::{Config, KeyRange, Keyspace, Op, Store, Txn};

/// How long faults come, in milliseconds.
const STORM_MS: u64 = 12_000;
/// Ticks after the last fault within which a write must succeed: a few elections.
const WRITABLE_TICKS: u64 = 100;
/// Milliseconds after which everyone has caught up.
const SETTLED_MS: u64 = 30_000;
/// How long a client waits for an answer.
const PATIENCE_MS: u64 = 4_000;

/// A client and what it waits for.
struct Client {
    waits: Option<Waiting>,
    /// Who answered it last: it asks the same one again, mostly.
    member: Option<u64>,
}

struct Waiting {
    call: u64,
    record: usize,
    reply: Reply,
}

/// A run under way.
pub(super) struct Chaos {
    pub(super) world: World,
    keyspace: Keyspace,
    clients: Vec<Client>,
    watchings: Vec<Watching>,
    records: Vec<Record>,
    next_value: u64,
    kinds: Vec<Kind>,
    faults: Vec<Option<Fault>>,
    /// Whether members are replaced in this run, and how far the operator is.
    exchanges: bool,
    exchange: Option<Exchange>,
    removed: Vec<u64>,
    storm: bool,
}

/// A member that is being replaced by another.
struct Exchange {
    call: u64,
    old: u64,
    new: u64,
    done: Rc<Cell<bool>>,
}

/// What a run came to.
pub(super) struct Outcome {
    /// A checksum after each step.
    pub(super) trace: Vec<u32>,
    /// Requests that were answered, and all.
    pub(super) requests: (usize, usize),
    /// Changes in the log.
    pub(super) revision: u64,
}

/// Runs a seed with so many members; panics where a promise is broken.
pub(super) fn run(seed: u64, size: u64, tells: bool) -> Outcome {
    let mut chaos = Chaos::new(seed, size);
    chaos.world.tells = tells;
    chaos.storm();
    chaos.becomes_writable();
    chaos.settles();
    chaos.judge();
    let answered = chaos.records.iter().filter(|record| record.answer.is_some()).count();
    let revision = chaos.world.truth.borrow().revision(chaos.keyspace);
    Outcome { requests: (answered, chaos.records.len()), revision, trace: chaos.world.trace }
}

impl Chaos {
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
        let mut world = World::new(random, size, config);
        let keyspace = [Keyspace::Kubernetes, Keyspace::Etcd][world.between((0, 1)) as usize];
        let kinds = Kind::some(&mut world);
        let everything = Watching::new(KeyRange::all());
        let one = Watching::new(KeyRange::key(KEYS[0]));
        let mut chaos = Self {
            keyspace,
            clients: (0..4).map(|_| Client { waits: None, member: None }).collect(),
            watchings: vec![everything, one],
            records: Vec::new(),
            next_value: 1,
            kinds,
            faults: Vec::new(),
            exchanges: seed.is_multiple_of(4),
            exchange: None,
            removed: Vec::new(),
            storm: true,
            world,
        };
        (0..chaos.clients.len()).for_each(|client| chaos.world.alarm(10, Alarm::Client(client)));
        (0..chaos.watchings.len()).for_each(|one| chaos.world.alarm(10, Alarm::Watcher(one)));
        chaos.world.alarm(1_000, Alarm::Fault);
        chaos.world.alarm(500, Alarm::Care);
        chaos.world.alarm(STORM_MS, Alarm::Calm);
        chaos
    }

    /// Until the last fault has been healed.
    fn storm(&mut self) {
        while self.storm {
            self.step();
        }
    }

    fn step(&mut self) {
        let news = self.world.news();
        match news {
            News::Alarm(Alarm::Client(client)) if self.storm => self.ask(client),
            News::Alarm(Alarm::Client(_)) => {}
            News::Alarm(Alarm::GiveUp(call)) => {
                let waiting = |client: &Client| {
                    client.waits.as_ref().is_some_and(|waiting| waiting.call == call)
                };
                if self.clients.iter().any(waiting) {
                    self.world.hang_up(call);
                    self.ended(call);
                }
            }
            News::Alarm(Alarm::Watcher(number)) => self.watch(number),
            News::Alarm(Alarm::Fault) => self.fault(),
            News::Alarm(Alarm::Heal(number)) => {
                if let Some(fault) = self.faults[number].take() {
                    fault.end(&mut self.world);
                }
            }
            News::Alarm(Alarm::Care) => self.care(),
            News::Alarm(Alarm::Restart(id)) => {
                if self.world.members.get(&id).is_some_and(|member| member.process.is_none()) {
                    self.world.start(id);
                }
            }
            News::Alarm(Alarm::Retire(id)) => self.retire(id),
            News::Alarm(Alarm::Calm) => self.calm(),
            News::Ended(call, _) => self.ended(call),
        }
    }

    fn any_member(&mut self) -> Option<u64> {
        let mut running = self.world.running();
        if !self.storm || self.world.chance(900) {
            // Not one that has yet to join, or has left.
            let voters = self.world.truth.borrow().voters();
            running.retain(|id| voters.is_empty() || voters.contains(id));
        }
        let last = (running.len() as u64).checked_sub(1)?;
        Some(running[self.world.between((0, last)) as usize])
    }

    /// A client's next request.
    fn ask(&mut self, client: usize) {
        let known = self.clients[client].member.filter(|id| self.world.store(*id).is_some());
        let same = if self.world.chance(700) { known } else { None };
        let Some(member) = same.or_else(|| self.any_member()) else {
            return self.world.alarm(200, Alarm::Client(client));
        };
        let request = self.request(member);
        self.send(client, member, request);
    }

    fn send(&mut self, client: usize, member: u64, request: Request) {
        let Some(store) = self.world.store(member).cloned() else { return };
        let reply = Reply::default();
        let future = request.clone().ask(store, self.keyspace, reply.clone());
        let call = self.world.call(member, future);
        self.world.alarm(PATIENCE_MS, Alarm::GiveUp(call));
        let asked = (member, self.world.member(member).run);
        let called = self.world.moment();
        let record = Record { request, called, ended: NEVER, asked, answer: None };
        self.clients[client].waits = Some(Waiting { call, record: self.records.len(), reply });
        self.records.push(record);
    }

    fn request(&mut self, member: u64) -> Request {
        let number = self.world.between((0, KEYS.len() as u64 - 1)) as usize;
        let value = self.next_value;
        self.next_value += 2;
        match self.world.between((0, 99)) {
            0..30 => Request::Put(number, value),
            30..42 => Request::Delete(number),
            42..56 => {
                let view = self.world.store(member).map(|store| store.view(self.keyspace));
                let old = view.and_then(|view| client::value_in(&view, number));
                Request::Swap(number, old, value)
            }
            56..66 => Request::Pair(number, value),
            66..88 => Request::Read,
            88..95 => Request::Glance,
            _ => {
                let newest = self.world.truth.borrow().revision(self.keyspace);
                Request::Past(self.world.between((1, newest + 1)))
            }
        }
    }

    /// A call has ended, with an answer or without.
    fn ended(&mut self, call: u64) {
        if let Some(watching) = self.watchings.iter_mut().find(|one| one.call == Some(call)) {
            watching.call = None;
            return;
        }
        if self.exchange.as_ref().is_some_and(|exchange| exchange.call == call) {
            return self.exchanged();
        }
        let waits = |client: &Client| client.waits.as_ref().is_some_and(|w| w.call == call);
        let Some(client) = self.clients.iter().position(waits) else { return };
        let Some(waiting) = self.clients[client].waits.take() else { return };
        let record = &mut self.records[waiting.record];
        record.answer = waiting.reply.borrow_mut().take();
        if record.answer.is_some() {
            record.ended = self.world.moment();
        }
        let content = !matches!(record.answer, Some(client::Answer::Failed(_)) | None);
        self.clients[client].member = content.then_some(record.asked.0);
        if self.storm {
            let rest = self.world.between((5, 300));
            self.world.alarm(rest, Alarm::Client(client));
        }
    }

    /// A watcher's next move: a bookmark, another member, or the next one after an end.
    fn watch(&mut self, number: usize) {
        let rest = self.world.between((100, 1_500));
        self.world.alarm(rest, Alarm::Watcher(number));
        if let Some(call) = self.watchings[number].call {
            if !self.world.chance(200) {
                return self.watchings[number].ask.notify_one();
            }
            self.world.hang_up(call);
            self.watchings[number].call = None;
        }
        let Some(member) = self.any_member() else { return };
        let Some(store) = self.world.store(member).cloned() else { return };
        let watching = &mut self.watchings[number];
        watching.look(&store, self.keyspace);
        if let Some(future) = watching.resume(&store, self.keyspace) {
            watching.call = Some(self.world.call(member, future));
        }
    }

    /// An operator replaces a member by a new one, on and on.
    fn exchange(&mut self) {
        let Some(asked) = self.any_member() else { return };
        let Some(store) = self.world.store(asked).cloned() else { return };
        let (old, new, done) = match self.exchange.take() {
            Some(Exchange { old, new, done, .. }) => (old, new, done),
            None => {
                let ids: Vec<u64> = self.world.members.keys().copied().collect();
                let old = ids[self.world.between((0, ids.len() as u64 - 1)) as usize];
                let new = ids.iter().max().map_or(1, |id| id + 1);
                self.world.join(new);
                (old, new, Rc::default())
            }
        };
        let call = self.world.call(asked, replace(store, old, new, done.clone()));
        self.exchange = Some(Exchange { call, old, new, done });
    }

    fn retire(&mut self, id: u64) {
        if self.world.members.contains_key(&id) {
            self.world.retire(id);
        }
    }

    /// The operator is through, or the member that was asked is gone.
    fn exchanged(&mut self) {
        if let Some(exchange) = self.exchange.take_if(|exchange| exchange.done.get()) {
            // It goes on for a while, and must not disturb the others.
            let after = if self.storm { self.world.between((0, 5_000)) } else { 0 };
            self.removed.push(exchange.old);
            self.world.alarm(after, Alarm::Retire(exchange.old));
        }
    }

    fn fault(&mut self) {
        if !self.storm {
            return;
        }
        let kind = self.kinds[self.world.between((0, self.kinds.len() as u64 - 1)) as usize];
        let (fault, lasts) = Fault::begin(kind, &mut self.world);
        self.world.alarm(lasts, Alarm::Heal(self.faults.len()));
        self.faults.push(Some(fault));
        let rest = self.world.between((100, 2_500));
        self.world.alarm(rest, Alarm::Fault);
    }

    /// What goes on at every member: the dead start again, the leader lets keys expire.
    fn care(&mut self) {
        self.world.alarm(500, Alarm::Care);
        if let Some(call) = self.exchange.as_ref().map(|exchange| exchange.call)
            && self.world.chance(100)
        {
            // The member that was asked may be the one that is gone.
            self.world.hang_up(call);
        }
        let idle = self.exchange.as_ref().is_none_or(|exchange| !self.world.goes_on(exchange.call));
        if self.exchanges && idle && (self.storm || self.exchange.is_some()) {
            self.exchange();
        }
        let ids: Vec<u64> = self.world.members.keys().copied().collect();
        for id in ids {
            let Some(store) = self.world.store(id).cloned() else {
                let after = if self.storm { self.world.between((0, 3_000)) } else { 0 };
                self.world.alarm(after, Alarm::Restart(id));
                continue;
            };
            let leadership = *store.leadership().borrow();
            if !leadership.is_self {
                continue;
            }
            let now = self.world.member(id).clock.wall_ms() as u64;
            if self.storm && self.world.chance(300) {
                let at = now + self.world.between((0, 4_000));
                self.world.call(id, lease(store.clone(), self.keyspace, at));
            }
            let expires = async move {
                // What fails here is tried again with the next look.
                let _ = expiry::pass(&store, leadership.term, now).await;
            };
            self.world.call(id, expires);
        }
    }

    /// Ends every fault.
    fn calm(&mut self) {
        self.storm = false;
        self.world.note("calm", [0; 3]);
        for fault in self.faults.iter_mut().filter_map(Option::take) {
            fault.end(&mut self.world);
        }
        self.world.heal();
        std::mem::take(&mut self.removed).into_iter().for_each(|id| self.retire(id));
    }

    /// A write succeeds within a bounded time.
    fn becomes_writable(&mut self) {
        let end = self.world.now + WRITABLE_TICKS * TICK_MS;
        self.wait_for_clients();
        let written = |record: &Record| matches!(record.answer, Some(client::Answer::Txn(_)));
        let calm = self.records.len();
        while !self.records[calm..].iter().any(written) {
            assert!(self.world.now < end, "no write {WRITABLE_TICKS} ticks after the last fault");
            self.rest(TICK_MS);
            if let Some(member) = self.any_member() {
                let value = self.next_value;
                self.next_value += 2;
                self.send(0, member, Request::Put(0, value));
            }
            self.wait_for_clients();
        }
    }

    fn rest(&mut self, ms: u64) {
        let end = self.world.now + ms;
        self.world.alarm(ms, Alarm::Client(0));
        while self.world.now < end {
            self.step();
        }
    }

    fn wait_for_clients(&mut self) {
        while self.clients.iter().any(|client| client.waits.is_some()) {
            self.step();
        }
    }

    /// Everyone gets everything.
    fn settles(&mut self) {
        let end = self.world.now + SETTLED_MS;
        while !self.is_settled() {
            assert!(self.world.now < end, "members or watchers stay behind after the last fault");
            self.step();
        }
        let truth = self.world.truth.clone();
        for id in self.world.running() {
            let store = self.world.store(id).expect("it runs");
            truth.borrow_mut().compare(&store.shared.state.load());
        }
    }

    fn is_settled(&self) -> bool {
        let truth = self.world.truth.borrow();
        let (index, revision) = (truth.last_index(), truth.revision(self.keyspace));
        if self.exchange.is_some() {
            return false;
        }
        let applied = |id| self.world.store(id).is_some_and(|s| s.stats().applied_index == index);
        let told = |one: &Watching| one.stream.borrow().reached() == revision;
        self.world.members.keys().all(|id| applied(*id)) && self.watchings.iter().all(told)
    }

    fn judge(&self) {
        let truth = self.world.truth.borrow();
        client::judge(&self.records, self.keyspace, &truth);
        self.watchings.iter().for_each(|watching| watching.judge(self.keyspace, &truth));
    }
}

/// Takes a new member in and removes an old one, as an operator does who tries until it is so.
async fn replace(store: Store, old: u64, new: u64, done: Rc<Cell<bool>>) {
    let rest = || tokio::time::sleep(Duration::from_millis(TICK_MS));
    while store.add_learner(new).await.is_err() {
        rest().await;
    }
    while store.promote(new).await.is_err() {
        rest().await;
    }
    while store.remove(old).await.is_err() {
        rest().await;
    }
    done.set(true);
}

/// Writes a key that expires.
async fn lease(store: Store, keyspace: Keyspace, expires_at_ms: u64) {
    let (key, value) = ("lease".into(), "held".into());
    let op = Op::Put { key, value, slot: None, expires_at_ms: Some(expires_at_ms) };
    // Nobody waits for it.
    let _ = store.txn(Txn::new(keyspace).then(op)).await;
}
