//! The world of simulated members: time, network, and what happens next.
//!
//! Everything that happens is an event in one queue, and every choice comes from one seeded source,
//! so a run is a function of its seed. Why events instead of threads: an interleaving that breaks
//! something is found in milliseconds, and it is found again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake};
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;

use super::member::{Member, Process};
use super::oracle::Truth;
use crate::store::error::Error;
use crate::store::{Config, Store};

/// Milliseconds of one tick of a member's Raft clock.
pub(super) const TICK_MS: u64 = 100;
/// Bytes free on a disk that is not nearly full.
pub(super) const ROOMY: u64 = 1 << 40;

/// Most steps of a run; a long one needs a hundredth.
const STEPS_MAX: u64 = 2_000_000;

/// What can happen.
enum Event {
    /// A member's Raft clock ticks (member, run).
    Tick(u64, u64),
    /// A member's thread goes on (member, run, which).
    Thread(u64, u64, Thread),
    /// A message arrives (from, to).
    Message(u64, u64, Vec<u8>),
    /// The caller wanted to know.
    Alarm(Alarm),
}

/// What a caller wants to be told of when its time has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Alarm {
    /// A client's next request.
    Client(usize),
    /// A client has waited long enough for this call.
    GiveUp(u64),
    /// A watcher's next move.
    Watcher(usize),
    /// The next fault.
    Fault,
    /// The end of this fault.
    Heal(usize),
    /// A look after members that are down, and keys that have expired.
    Care,
    /// A member may start again.
    Restart(u64),
    /// The machine of a member that was removed is taken away.
    Retire(u64),
    /// The end of all faults.
    Calm,
}

/// The threads of a member, by their place in [`Member::planned`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Thread {
    Raft = 0,
    Apply = 1,
    Job = 2,
    Flush = 3,
}

/// What a caller is told.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum News {
    /// The time of an alarm has come.
    Alarm(Alarm),
    /// A call has ended, or its member has (false).
    Ended(u64, bool),
}

/// How the network treats messages.
#[derive(Clone, Debug)]
pub(super) struct Network {
    /// Milliseconds on the way, at least and at most.
    pub(super) delay_ms: (u64, u64),
    /// Of a thousand messages, how many are lost, arrive twice, take [`Self::late_ms`].
    pub(super) lost: u32,
    pub(super) twice: u32,
    pub(super) late: u32,
    pub(super) late_ms: u64,
    /// From whom to whom nothing arrives.
    pub(super) cut: BTreeSet<(u64, u64)>,
}

impl Network {
    /// A network without faults.
    pub(super) fn calm() -> Self {
        let (lost, twice, late, late_ms) = (0, 0, 0, 0);
        Self { delay_ms: (1, 3), lost, twice, late, late_ms, cut: BTreeSet::new() }
    }
}

/// Set when a call can go on.
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// What a client has a member do.
struct Call {
    number: u64,
    member: u64,
    future: Pin<Box<dyn Future<Output = ()>>>,
    woken: Arc<Flag>,
}

/// The members and everything between them.
pub(super) struct World {
    pub(super) now: u64,
    /// Counts what happened: the time of histories, finer than milliseconds.
    pub(super) steps: u64,
    pub(super) random: StdRng,
    pub(super) members: BTreeMap<u64, Member>,
    pub(super) network: Network,
    pub(super) truth: Rc<RefCell<Truth>>,
    /// A checksum after each step: two runs of a seed have the same.
    pub(super) trace: Vec<u32>,
    /// Whether to print what happens.
    pub(super) tells: bool,
    config: Config,
    queue: BTreeMap<(u64, u64), Event>,
    queued: u64,
    calls: Vec<Call>,
    next_call: u64,
    news: VecDeque<News>,
    /// Timers of the store's handles go by it; it stands still but for [`World::pass_time`].
    runtime: tokio::runtime::Runtime,
}

impl World {
    /// Members 1 to `size`, all running and empty. `config` is theirs but for what names them.
    pub(super) fn new(random: StdRng, size: u64, config: Config) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime");
        let config = Config {
            cluster_id: "simulated".to_owned(),
            voters: (1..=size).collect(),
            tick: Duration::from_millis(TICK_MS),
            ..config
        };
        let mut world = Self {
            now: 0,
            steps: 0,
            random,
            members: (1..=size).map(|id| (id, Member::new(id, ROOMY))).collect(),
            network: Network::calm(),
            truth: Rc::default(),
            trace: Vec::new(),
            tells: false,
            config,
            queue: BTreeMap::new(),
            queued: 0,
            calls: Vec::new(),
            next_call: 0,
            news: VecDeque::new(),
            runtime,
        };
        (1..=size).for_each(|id| world.start(id));
        world
    }

    /// A number from the first to the last.
    pub(super) fn between(&mut self, (least, most): (u64, u64)) -> u64 {
        self.random.random_range(least..=most)
    }

    /// Whether something happens that does so many times in a thousand.
    pub(super) fn chance(&mut self, per_mille: u32) -> bool {
        per_mille > 0 && self.random.random_range(0..1000) < per_mille
    }

    /// A moment of its own in a history.
    pub(super) fn moment(&mut self) -> u64 {
        self.steps += 1;
        self.steps
    }

    /// Notes what happens.
    pub(super) fn note(&mut self, what: &'static str, numbers: [u64; 3]) {
        let mut sum = crc32fast::Hasher::new_with_initial(self.trace.last().copied().unwrap_or(0));
        sum.update(what.as_bytes());
        let times = [self.now, numbers[0], numbers[1], numbers[2]];
        times.iter().for_each(|number| sum.update(&number.to_le_bytes()));
        self.trace.push(sum.finalize());
        if self.tells {
            eprintln!("{:>8} {what} {numbers:?}", self.now);
        }
    }

    fn plan(&mut self, at: u64, event: Event) {
        self.queued += 1;
        self.queue.insert((at.max(self.now), self.queued), event);
    }

    /// Sounds an alarm after so many milliseconds.
    pub(super) fn alarm(&mut self, after: u64, alarm: Alarm) {
        self.plan(self.now + after, Event::Alarm(alarm));
    }

    /// Starts a member on what its disk holds.
    pub(super) fn try_start(&mut self, id: u64) -> Result<(), Error> {
        let session = self.random.random();
        let config = self.config.clone();
        let member = self.members.get_mut(&id).expect("a member");
        assert!(member.process.is_none(), "member {id} runs");
        let joining = member.joined;
        let config = Config { node_id: id, joining, clock: member.clock.clone(), ..config };
        member.run += 1;
        member.planned = [false; 4];
        (member.busy_until, member.frozen_until) = (0, 0);
        let run = member.run;
        match Process::start(config, &member.medium, session, self.truth.clone()) {
            Ok(process) => member.process = Some(process),
            Err(error) => {
                self.kill(id, true);
                return Err(error);
            }
        }
        self.note("start", [id, run, 0]);
        self.tell_who_refuses();
        self.plan(self.now, Event::Tick(id, run));
        Ok(())
    }

    /// Starts a member that the group has to take in.
    pub(super) fn join(&mut self, id: u64) {
        let mut member = Member::new(id, ROOMY);
        member.clock.set(self.now);
        member.joined = true;
        self.members.insert(id, member);
        self.start(id);
    }

    /// Takes a member's machine away.
    pub(super) fn retire(&mut self, id: u64) {
        self.note("retire", [id, 0, 0]);
        self.end_process(id);
        self.members.remove(&id);
    }

    /// Starts a member, unless its disk cannot be written.
    pub(super) fn start(&mut self, id: u64) {
        match self.try_start(id) {
            Ok(()) | Err(Error::Disk(_)) => {}
            Err(error) => panic!("member {id} does not start: {error}"),
        }
    }

    fn tell_who_refuses(&mut self) {
        let down = self.members.values().filter(|member| member.process.is_none());
        let down: Vec<u64> = down.map(|member| member.id).collect();
        for process in self.members.values().filter_map(|member| member.process.as_ref()) {
            process.outbox.refusing.lock().clone_from(&down);
        }
    }

    /// Ends a member's process as kill -9 does, or (`power`) the machine with it.
    pub(super) fn kill(&mut self, id: u64, power: bool) {
        self.note("kill", [id, u64::from(power), 0]);
        self.end_process(id);
        let (medium, random) = (&self.members[&id].medium, &mut self.random);
        match power {
            true => medium.cut_power(|choices| random.random_range(0..choices)),
            false => medium.kill(),
        }
        if !power {
            // Its machine tells whoever calls.
            let callers = self.running().into_iter().filter(|other| {
                let ways = [(id, *other), (*other, id)];
                !ways.iter().any(|way| self.network.cut.contains(way))
            });
            callers.filter_map(|other| self.store(other)).for_each(|store| store.has_ended(id));
        }
    }

    /// Cuts a member's power; its disk has only what it must have.
    pub(super) fn cut_power(&mut self, id: u64) {
        self.end_process(id);
        self.members[&id].medium.cut_power(|_| 0);
    }

    fn end_process(&mut self, id: u64) {
        let calls = std::mem::take(&mut self.calls);
        let (gone, others): (Vec<Call>, Vec<Call>) =
            calls.into_iter().partition(|call| call.member == id);
        self.calls = others;
        self.news.extend(gone.iter().map(|call| News::Ended(call.number, false)));
        drop(gone);
        self.with(id, |member| member.process = None);
        self.tell_who_refuses();
    }

    /// Holds up everything in a member's process, as SIGSTOP does.
    pub(super) fn freeze(&mut self, id: u64, ms: u64) {
        self.note("freeze", [id, ms, 0]);
        let until = self.now + ms;
        self.with(id, |member| member.frozen_until = until);
    }

    /// Changes a member.
    pub(super) fn with(&mut self, id: u64, change: impl FnOnce(&mut Member)) {
        if let Some(member) = self.members.get_mut(&id) {
            change(member);
        }
    }

    /// Ends everything that holds members up; wall clocks stay where they are.
    pub(super) fn heal(&mut self) {
        self.network = Network::calm();
        for member in self.members.values_mut() {
            member.medium.repair(ROOMY);
            (member.sync_ms, member.apply_ms) = ((0, 2), (0, 2));
            (member.busy_until, member.frozen_until) = (0, 0);
        }
        // Whoever was to go on later goes on now.
        for ((at, _), event) in std::mem::take(&mut self.queue) {
            let goes_on = matches!(event, Event::Tick(..) | Event::Thread(..));
            self.plan(if goes_on { at.min(self.now + TICK_MS) } else { at }, event);
        }
    }

    /// A member.
    pub(super) fn member(&self, id: u64) -> &Member {
        &self.members[&id]
    }

    /// The handle of a member that runs.
    pub(super) fn store(&self, id: u64) -> Option<&Store> {
        self.members.get(&id)?.process.as_ref().map(|process| &process.store)
    }

    /// The members that run.
    pub(super) fn running(&self) -> Vec<u64> {
        let running = self.members.values().filter(|member| member.process.is_some());
        running.map(|member| member.id).collect()
    }

    /// Has a member do something for a client; [`News::Ended`] tells when it is done.
    pub(super) fn call(&mut self, member: u64, future: impl Future<Output = ()> + 'static) -> u64 {
        let (number, woken) = (self.next_call, Arc::new(Flag(AtomicBool::new(true))));
        self.next_call += 1;
        self.calls.push(Call { number, member, future: Box::pin(future), woken });
        number
    }

    /// Whether a call has not ended.
    pub(super) fn goes_on(&self, number: u64) -> bool {
        self.calls.iter().any(|call| call.number == number)
    }

    /// Forgets a call: its client has gone away.
    pub(super) fn hang_up(&mut self, number: u64) {
        self.calls.retain(|call| call.number != number);
    }

    /// Lets things happen until there is something to tell.
    pub(super) fn news(&mut self) -> News {
        loop {
            if let Some(news) = self.news.pop_front() {
                return news;
            }
            self.settle();
            if self.news.is_empty() {
                self.happen();
            }
        }
    }

    /// Lets things happen for so long, or until `done`; whether it was.
    pub(super) fn run(&mut self, ms: u64, mut done: impl FnMut(&Self) -> bool) -> bool {
        let end = self.now + ms;
        loop {
            self.settle();
            if done(self) {
                return true;
            }
            if self.queue.first_key_value().is_none_or(|((at, _), _)| *at > end) {
                self.pass_time(end);
                return false;
            }
            self.happen();
        }
    }

    /// What follows at once from what happened.
    fn settle(&mut self) {
        self.poll_calls();
        self.plan_threads();
    }

    /// The next event.
    fn happen(&mut self) {
        self.steps += 1;
        assert!(self.steps < STEPS_MAX, "the run does not end");
        let ((at, _), event) = self.queue.pop_first().expect("something always happens");
        self.pass_time(at);
        match event {
            Event::Tick(id, run) => self.tick(id, run),
            Event::Thread(id, run, thread) => self.go_on(id, run, thread),
            Event::Message(from, to, message) => self.deliver(from, to, &message),
            Event::Alarm(alarm) => self.news.push_back(News::Alarm(alarm)),
        }
    }

    fn pass_time(&mut self, at: u64) {
        if at == self.now {
            return;
        }
        self.runtime.block_on(tokio::time::advance(Duration::from_millis(at - self.now)));
        self.now = at;
        self.members.values().for_each(|member| member.clock.set(at));
    }

    fn poll_calls(&mut self) {
        let _inside = self.runtime.enter();
        let (members, news, now) = (&self.members, &mut self.news, self.now);
        self.calls.retain_mut(|call| {
            let frozen = members[&call.member].frozen_until > now;
            if frozen || !call.woken.0.swap(false, Ordering::Relaxed) {
                return true;
            }
            let waker = call.woken.clone().into();
            let ended = call.future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
            if ended {
                news.push_back(News::Ended(call.number, true));
            }
            !ended
        });
    }

    /// Plans when threads go on that have something to do.
    fn plan_threads(&mut self) {
        let mut plans = Vec::new();
        for member in self.members.values_mut() {
            let Some(process) = &mut member.process else { continue };
            let waits = [
                process.input_waits(),
                process.work_waits(),
                process.job_waits(),
                member.medium.is_flushing(),
            ];
            let threads = [Thread::Raft, Thread::Apply, Thread::Job, Thread::Flush];
            for thread in threads {
                let planned = &mut member.planned[thread as usize];
                if waits[thread as usize] && !*planned {
                    *planned = true;
                    plans.push((member.id, member.run, thread, member.apply_ms));
                }
            }
        }
        for (id, run, thread, apply_ms) in plans {
            let after = match thread {
                Thread::Raft => 0,
                Thread::Apply => self.between(apply_ms),
                Thread::Job => self.between((0, 20)),
                Thread::Flush => self.between((1, 500)),
            };
            self.plan(self.now + after, Event::Thread(id, run, thread));
        }
    }

    /// The process of a run, unless it has to wait: then `again` is planned for when it goes on.
    fn awake(&mut self, id: u64, run: u64, again: Event) -> bool {
        let member = self.members.get(&id);
        let Some(member) = member.filter(|one| one.run == run && one.process.is_some()) else {
            return false;
        };
        let disk = matches!(again, Event::Tick(..) | Event::Thread(_, _, Thread::Raft));
        let until = member.frozen_until.max(if disk { member.busy_until } else { 0 });
        if until > self.now {
            self.plan(until, again);
            return false;
        }
        true
    }

    fn tick(&mut self, id: u64, run: u64) {
        if self.awake(id, run, Event::Tick(id, run)) {
            self.plan(self.now + TICK_MS, Event::Tick(id, run));
            self.turn(id, true);
        }
    }

    fn go_on(&mut self, id: u64, run: u64, thread: Thread) {
        if !self.awake(id, run, Event::Thread(id, run, thread)) {
            return;
        }
        let member = self.members.get_mut(&id).expect("a member");
        member.planned[thread as usize] = false;
        let Some(process) = &mut member.process else { return };
        let end = match thread {
            Thread::Raft => return self.turn(id, false),
            Thread::Apply => process.work(),
            Thread::Job => {
                process.job();
                Ok(())
            }
            Thread::Flush => {
                member.medium.end_flush();
                Ok(())
            }
        };
        self.note("goes on", [id, thread as u64, 0]);
        self.look_after(id, end);
    }

    fn turn(&mut self, id: u64, tick: bool) {
        let member = self.members.get_mut(&id).expect("a member");
        let sync_ms = member.sync_ms;
        let Some(process) = &mut member.process else { return };
        let syncs = process.syncs();
        let end = process.turn(tick);
        let synced = process.syncs() != syncs;
        let messages = std::mem::take(&mut *process.outbox.messages.lock());
        let took = if synced { self.between(sync_ms) } else { 0 };
        let until = self.now + took;
        self.with(id, |member| member.busy_until = until);
        self.note(if tick { "tick" } else { "turn" }, [id, took, messages.len() as u64]);
        for (to, message) in messages {
            self.send(id, to, message, took);
        }
        self.look_after(id, end);
    }

    /// A process whose disk fails ends at once.
    fn look_after(&mut self, id: u64, end: Result<(), Error>) {
        match end {
            Ok(()) => {}
            Err(Error::Disk(_)) => self.kill(id, true),
            Err(error) => panic!("member {id} failed: {error}"),
        }
    }

    fn send(&mut self, from: u64, to: u64, message: Vec<u8>, took: u64) {
        self.note("sends", [from, to, u64::from(crc32fast::hash(&message))]);
        let Network { delay_ms, lost, twice, late, late_ms, .. } = self.network;
        let copies = if self.chance(twice) { 2 } else { 1 };
        for _ in 0..copies {
            if self.chance(lost) {
                continue;
            }
            let extra = if self.chance(late) { self.between((0, late_ms)) } else { 0 };
            let at = self.now + took + self.between(delay_ms) + extra;
            self.plan(at, Event::Message(from, to, message.clone()));
        }
    }

    fn deliver(&mut self, from: u64, to: u64, message: &[u8]) {
        if self.network.cut.contains(&(from, to)) {
            return;
        }
        if let Some(store) = self.store(to) {
            match store.deliver(from, message) {
                Ok(()) => {}
                // raft-rs passes on a read that came to a member which no longer leads, in the name
                // of who asked. Nobody may do that here, and whoever asked does so again.
                Err(Error::Invalid(why)) if why.contains(" spoke for ") => {}
                Err(error) => panic!("member {to} refuses what {from} sent: {error}"),
            }
        }
    }
}
