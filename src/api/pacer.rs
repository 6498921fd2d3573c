//! Shares the async worker threads fairly between clients.
//!
//! tokio's run queue is first in, first out, so one client with a thousand runnable requests delays every
//! other task by a thousand polls. Here, the time of each poll is charged to an [`Account`]. Work runs at
//! once while its account is within a small budget. Beyond that it waits for a turn, outside the run queue.
//!
//! A dispatcher task hands out one turn and yields. tokio resumes it only after the worker has polled for
//! I/O and run its other tasks, so a turn has the lowest priority. A turn is only a wakeup: nothing is held
//! or returned, so nested or abandoned futures cannot block each other.

use std::cell::Cell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

/// An account's budget is one twentieth of a core.
const BUDGET_DIVISOR: u64 = 20;
/// An account may use 10 ms at once. This is the time in which its budget pays for that.
const BURST_NANOS: u64 = 10_000_000 * BUDGET_DIVISOR;
/// Background work gets this many times less CPU time than any other account that waits for turns.
const BACKGROUND_DIVISOR: u64 = 4;
/// The pieces of background work that share a turn. Their responses then share packets.
const BACKGROUND_BATCH: usize = 16;
/// The handshakes that share a turn. Turns are rare while the workers are busy, as they are after a start.
const HANDSHAKE_BATCH: usize = 8;
/// An account whose requests are rejected gets this fraction of all workers' time. The other threads of a
/// request, and the kernel's work for it, then find an idle core.
const FLOOD_DIVISOR: u64 = 6;
/// How long an account is limited to that after a rejection.
const FLOOD_NANOS: u64 = 1_000_000_000;
/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

thread_local! {
    /// Set during a poll by [`without_turns`], if the next poll must not wait.
    static SKIPS_NEXT_TURN: Cell<bool> = const { Cell::new(false) };
    /// Whether the current poll is the work of an account that is over its budget.
    static IS_HEAVY: Cell<bool> = const { Cell::new(false) };
}

/// Hands out turns to the accounts that are over their budget, to the one that has used least first.
pub(crate) struct Pacer {
    clock: SharedClock,
    workers: AtomicU64,
    backlog: Mutex<Backlog>,
    has_waiters: Notify,
    has_internal_waiters: Notify,
}

#[derive(Default)]
struct Backlog {
    /// The accounts that wait for turns. Few accounts can be over their budget at a time.
    accounts: Vec<(Arc<Account>, VecDeque<oneshot::Sender<()>>)>,
    /// The usage of the account that had the last turn.
    usage_floor: u64,
    dispatchers: usize,
}

/// The CPU usage of one client.
pub(crate) struct Account {
    pacer: Arc<Pacer>,
    class: Class,
    /// The monotonic time at which the budget will have paid for all usage so far.
    paid_at_nanos: AtomicU64,
    used_nanos: AtomicU64,
    /// The monotonic time until which the account counts as a flood.
    floods_until_nanos: AtomicU64,
    /// The monotonic time before which a flood gets no turn.
    rests_until_nanos: AtomicU64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Client,
    /// The server's own work, which may also use the last worker.
    Internal,
    Background,
    Handshakes,
}

/// Completes when the work may run.
pub(crate) type Turn = oneshot::Receiver<()>;

/// The polls of a future that need a turn.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Paced {
    /// For work that does most of its computing before it first waits.
    FirstPoll,
    EveryPoll,
}

impl Pacer {
    /// Creates a pacer, which delays nothing until it is started.
    pub(crate) fn new(clock: SharedClock) -> Arc<Self> {
        Arc::new(Self {
            clock,
            workers: AtomicU64::new(1),
            backlog: Mutex::default(),
            has_waiters: Notify::new(),
            has_internal_waiters: Notify::new(),
        })
    }

    /// Starts a dispatcher for each worker thread. One serves only internal accounts, so that a flood
    /// leaves a core to Raft and to other clients.
    pub(crate) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let workers = tokio::runtime::Handle::current().metrics().num_workers();
        self.workers.store(workers as u64, Ordering::Relaxed);
        for worker in 0..workers.max(2) {
            let pacer = self.clone();
            tasks.spawn_loop("pacer", RESTART, move || {
                Dispatcher::new(pacer.clone()).run(worker == 0)
            });
        }
    }

    /// Creates the account of a client on the network.
    pub(crate) fn new_account(self: &Arc<Self>) -> Arc<Account> {
        self.account(Class::Client)
    }

    /// Creates an account for the server's own work, such as that of a controller.
    pub(crate) fn new_internal_account(self: &Arc<Self>) -> Arc<Account> {
        self.account(Class::Internal)
    }

    /// Creates an account for many small pieces of work that are less urgent than all others.
    pub(crate) fn new_background_account(self: &Arc<Self>) -> Arc<Account> {
        self.account(Class::Background)
    }

    /// Creates the account for the TLS handshakes of clients, which precede their heartbeats.
    pub(crate) fn new_handshake_account(self: &Arc<Self>) -> Arc<Account> {
        self.account(Class::Handshakes)
    }

    fn account(self: &Arc<Self>, class: Class) -> Arc<Account> {
        Arc::new(Account {
            pacer: self.clone(),
            class,
            paid_at_nanos: AtomicU64::new(0),
            used_nanos: AtomicU64::new(0),
            floods_until_nanos: AtomicU64::new(0),
            rests_until_nanos: AtomicU64::new(0),
        })
    }

    fn now_nanos(&self) -> u64 {
        self.clock.monotonic().as_nanos() as u64
    }

    /// Wakes the next waiter, and returns whether there was one.
    fn grant_turn(&self, only_internal: bool) -> bool {
        let next_tick = self.now_nanos() + TICK.as_nanos() as u64;
        let mut backlog = self.backlog.lock();
        loop {
            let accounts = backlog.accounts.iter().map(|(account, _)| account).enumerate();
            let least_used = accounts
                .filter(|(_, account)| account.class == Class::Internal || !only_internal)
                .filter(|(_, account)| {
                    account.rests_until_nanos.load(Ordering::Relaxed) <= next_tick
                })
                .map(|(position, account)| (account.used_nanos.load(Ordering::Relaxed), position))
                .min();
            let Some((used, position)) = least_used else { return false };
            if !only_internal {
                backlog.usage_floor = used;
            }

            let (account, waiters) = &mut backlog.accounts[position];
            let batch = match account.class {
                Class::Background => BACKGROUND_BATCH,
                Class::Handshakes => HANDSHAKE_BATCH,
                Class::Client | Class::Internal => 1,
            };
            let next = waiters.drain(..batch.min(waiters.len()));
            let woken = next.filter_map(|waiter| waiter.send(()).ok()).count();

            if waiters.is_empty() {
                backlog.accounts.swap_remove(position);
            }
            if woken > 0 {
                return true;
            }
        }
    }
}

#[cfg(test)]
impl Pacer {
    /// Makes work beyond its budget wait until the result is dropped.
    pub(crate) fn stall(self: &Arc<Self>) -> Box<dyn Send> {
        Box::new(Dispatcher::new(self.clone()))
    }

    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.lock().accounts.is_empty()
    }
}

struct Dispatcher(Arc<Pacer>);

impl Dispatcher {
    fn new(pacer: Arc<Pacer>) -> Self {
        pacer.backlog.lock().dispatchers += 1;
        Self(pacer)
    }

    async fn run(self, only_internal: bool) -> anyhow::Result<()> {
        let wake = if only_internal { &self.0.has_internal_waiters } else { &self.0.has_waiters };
        loop {
            if !self.0.grant_turn(only_internal) {
                let has_resting = !only_internal && !self.0.backlog.lock().accounts.is_empty();
                if has_resting {
                    let _notified_or_due = tokio::time::timeout(TICK, wake.notified()).await;
                } else {
                    wake.notified().await;
                }
            }
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for Dispatcher {
    /// Releases all waiters when the last dispatcher stops, so that they can finish during shutdown.
    fn drop(&mut self) {
        let mut backlog = self.0.backlog.lock();
        backlog.dispatchers -= 1;
        if backlog.dispatchers == 0 {
            backlog.accounts.clear();
        }
    }
}

impl Account {
    /// Adds CPU time to the account.
    pub(crate) fn charge(&self, used: Duration) {
        self.charge_at(self.pacer.now_nanos(), used.as_nanos() as u64);
    }

    /// Charges the budget for a rejected request. Returns whether the account is over it, and so a flood.
    pub(crate) fn charge_rejection(&self, used: Duration) -> bool {
        let now = self.pacer.now_nanos();
        self.charge_budget(now, used.as_nanos() as u64);
        let is_flooding = self.is_over_budget();
        if is_flooding {
            self.floods_until_nanos.store(now + FLOOD_NANOS, Ordering::Relaxed);
        }
        is_flooding
    }

    fn charge_at(&self, now: u64, used: u64) {
        if self.floods_until_nanos.load(Ordering::Relaxed) > now {
            let began =
                self.rests_until_nanos.load(Ordering::Relaxed).max(now.saturating_sub(used));
            let period = used * FLOOD_DIVISOR / self.pacer.workers.load(Ordering::Relaxed);
            let rests_until = (began + period).min(now + FLOOD_NANOS);
            self.rests_until_nanos.store(rests_until, Ordering::Relaxed);
        }
        let weight = if self.class == Class::Background { BACKGROUND_DIVISOR } else { 1 };
        self.used_nanos.fetch_add(used * weight, Ordering::Relaxed);
        self.charge_budget(now, used);
    }

    fn charge_budget(&self, now: u64, used: u64) {
        // The debt is capped, so that a client is within its budget again soon after it has slowed down.
        // A charge that is lost to a concurrent one does no harm.
        let paid_at = self.paid_at_nanos.load(Ordering::Relaxed).max(now) + used * BUDGET_DIVISOR;
        self.paid_at_nanos.store(paid_at.min(now + 2 * BURST_NANOS), Ordering::Relaxed);
    }

    pub(crate) fn is_over_budget(&self) -> bool {
        self.paid_at_nanos.load(Ordering::Relaxed) > self.pacer.now_nanos() + BURST_NANOS
    }

    /// Returns whether the account had a rejection a moment ago, while it was over its budget.
    pub(crate) fn is_flooding(&self) -> bool {
        self.floods_until_nanos.load(Ordering::Relaxed) > self.pacer.now_nanos()
    }

    /// Returns whether the budget has paid for all usage, so that the account can be forgotten.
    pub(crate) fn is_settled(&self) -> bool {
        self.paid_at_nanos.load(Ordering::Relaxed) <= self.pacer.now_nanos()
    }

    /// Returns the turn to wait for, or `None` if work may run at once.
    pub(crate) fn turn(self: &Arc<Self>) -> Option<Turn> {
        if !self.is_over_budget() {
            return None;
        }

        let (waiter, turn) = oneshot::channel();
        let mut backlog = self.pacer.backlog.lock();
        if backlog.dispatchers == 0 {
            return None;
        }

        match backlog.accounts.iter().position(|it| Arc::ptr_eq(&it.0, self)) {
            Some(position) => backlog.accounts[position].1.push_back(waiter),
            None => {
                // An account gets no credit for the time in which it was idle.
                self.used_nanos.fetch_max(backlog.usage_floor, Ordering::Relaxed);
                backlog.accounts.push((self.clone(), VecDeque::from([waiter])));
            }
        }
        drop(backlog);

        self.pacer.has_waiters.notify_one();
        if self.class == Class::Internal {
            self.pacer.has_internal_waiters.notify_one();
        }
        Some(turn)
    }

    /// Runs `work` in turns, and charges the time of its polls.
    pub(crate) async fn run<T>(
        self: &Arc<Self>,
        paced: Paced,
        mut work: Pin<&mut (dyn Future<Output = T> + Send + '_)>,
    ) -> T {
        let mut turn: Option<Turn> = None;
        let mut needs_turn = true;
        let mut holds_lock = false;
        poll_fn(move |context| {
            if std::mem::take(&mut needs_turn) {
                turn = self.turn();
            }
            if let Some(waiting) = &mut turn {
                let _granted_or_stopped = ready!(Pin::new(waiting).poll(context));
                turn = None;
            }

            let started = self.pacer.now_nanos();
            let is_heavy = self.paid_at_nanos.load(Ordering::Relaxed) > started + BURST_NANOS;
            let was_heavy = IS_HEAVY.replace(is_heavy && !holds_lock);
            SKIPS_NEXT_TURN.set(false);
            let polled: Poll<T> = work.as_mut().poll(context);
            IS_HEAVY.set(was_heavy);

            holds_lock = SKIPS_NEXT_TURN.get();
            needs_turn = paced == Paced::EveryPoll && !holds_lock;
            let now = self.pacer.now_nanos();
            self.charge_at(now, now.saturating_sub(started));
            polled
        })
        .await
    }
}

/// Runs `work`, a part of a paced future, without waiting for turns. It is for work that holds a lock or is
/// about to be given one, because others would wait for those turns too.
pub(crate) async fn without_turns<T>(
    mut work: Pin<&mut (dyn Future<Output = T> + Send + '_)>,
) -> T {
    poll_fn(move |context| {
        let polled = work.as_mut().poll(context);
        SKIPS_NEXT_TURN.set(polled.is_pending());
        polled
    })
    .await
}

/// Returns whether the caller runs for an account that is over its budget, and may be made to wait.
pub(crate) fn is_heavy() -> bool {
    IS_HEAVY.get()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::sync::mpsc;

    use super::*;
    use crate::stdx::clock::ManualClock;

    struct Fixture {
        clock: Arc<ManualClock>,
        pacer: Arc<Pacer>,
        tasks: Tasks,
        finished: (mpsc::UnboundedSender<char>, mpsc::UnboundedReceiver<char>),
    }

    impl Fixture {
        async fn start() -> Self {
            let (clock, tasks) = (ManualClock::at(jiff::Timestamp::UNIX_EPOCH), Tasks::new());
            let pacer = Pacer::new(clock.clone());
            pacer.start(&tasks);
            tokio::task::yield_now().await;
            Self { clock, pacer, tasks, finished: mpsc::unbounded_channel() }
        }

        fn heavy_account(&self) -> Arc<Account> {
            let account = self.pacer.new_account();
            account.charge(Duration::from_secs(1));
            account
        }

        /// Spawns `count` requests that each compute for `micros`.
        fn spawn(&self, account: &Arc<Account>, name: char, count: usize, micros: u64) {
            for _ in 0..count {
                let (account, clock) = (account.clone(), self.clock.clone());
                let finished = self.finished.0.clone();
                self.tasks.spawn_once("request", async move {
                    let work = pin!(async move {
                        clock.advance(Duration::from_micros(micros));
                        finished.send(name).unwrap();
                    });
                    account.run(Paced::EveryPoll, work).await;
                });
            }
        }

        async fn next_finished(&mut self, count: usize) -> String {
            let mut names = String::new();
            while names.len() < count {
                names.push(self.finished.1.recv().await.unwrap());
            }
            names
        }
    }

    #[tokio::test]
    async fn a_light_client_does_not_wait_for_the_backlog_of_a_heavy_one() {
        let mut fixture = Fixture::start().await;
        fixture.spawn(&fixture.heavy_account(), 'h', 1000, 100);
        fixture.spawn(&fixture.pacer.new_account(), 'l', 1, 100);
        let order = fixture.next_finished(1001).await;
        assert!(order.find('l').unwrap() < 20, "{order}");
    }

    #[tokio::test]
    async fn heavy_clients_get_equal_time_whatever_their_requests_cost() {
        let mut fixture = Fixture::start().await;
        fixture.spawn(&fixture.heavy_account(), 'a', 20, 1000);
        fixture.spawn(&fixture.heavy_account(), 'b', 200, 100);
        let order = fixture.next_finished(110).await;
        assert!((9..=12).contains(&order.matches('a').count()), "{order}");
    }

    #[tokio::test]
    async fn background_work_gets_a_fifth_of_the_time_beside_a_client() {
        let mut fixture = Fixture::start().await;
        let background = fixture.pacer.new_background_account();
        background.charge(Duration::from_secs(1) / BACKGROUND_DIVISOR as u32);
        fixture.spawn(&background, 'b', 1000, 100);
        fixture.spawn(&fixture.heavy_account(), 'c', 1000, 100);
        let order = fixture.next_finished(1000).await;
        assert!((150..=300).contains(&order.matches('b').count()), "{order}");
    }

    #[tokio::test]
    async fn work_that_holds_a_lock_needs_no_turn() {
        let fixture = Fixture::start().await;
        let (account, steps) = (fixture.heavy_account(), AtomicU64::new(0));
        let step = || async {
            let follows_lock = steps.fetch_add(1, Ordering::Relaxed) == 1;
            assert_eq!(is_heavy(), !follows_lock);
            futures::pending!();
        };
        let work = pin!(async {
            without_turns(pin!(step())).await;
            step().await;
            step().await;
        });
        let mut request = pin!(account.run(Paced::EveryPoll, work));
        for (has_turn, expected) in [(false, 0), (true, 1), (false, 2), (false, 2), (true, 3)] {
            assert!(!has_turn || fixture.pacer.grant_turn(false));
            assert!(futures::poll!(request.as_mut()).is_pending());
            assert_eq!(steps.load(Ordering::Relaxed), expected);
        }
        assert!(!is_heavy());
    }

    #[tokio::test]
    async fn a_flood_rests_between_turns_while_others_run() {
        let fixture = Fixture::start().await;
        let (flood, other) = (fixture.heavy_account(), fixture.heavy_account());
        assert!(flood.charge_rejection(Duration::ZERO));
        fixture.clock.advance(Duration::from_millis(10));
        flood.charge(Duration::from_millis(10));
        let _turns = (flood.turn().unwrap(), other.turn().unwrap());
        assert!(fixture.pacer.grant_turn(false));
        fixture.clock.advance(Duration::from_millis(45));
        assert!(!fixture.pacer.grant_turn(false));
        fixture.clock.advance(Duration::from_millis(5));
        assert!(fixture.pacer.grant_turn(false));
    }

    #[tokio::test]
    async fn handshakes_share_a_turn() {
        let fixture = Fixture::start().await;
        let account = fixture.pacer.new_handshake_account();
        account.charge(Duration::from_secs(1));
        let mut turns: Vec<_> = (0..20).map(|_| account.turn().unwrap()).collect();
        assert!(fixture.pacer.grant_turn(false));
        assert_eq!(turns.iter_mut().filter_map(|turn| turn.try_recv().ok()).count(), 8);
    }

    #[tokio::test]
    async fn the_last_worker_serves_only_internal_accounts() {
        let fixture = Fixture::start().await;
        let controller = fixture.pacer.new_internal_account();
        controller.charge(Duration::from_secs(2));
        let mut flood = fixture.heavy_account().turn().unwrap();
        let mut internal = controller.turn().unwrap();
        assert!(fixture.pacer.grant_turn(true) && !fixture.pacer.grant_turn(true));
        assert!(internal.try_recv().is_ok() && flood.try_recv().is_err());
    }

    #[tokio::test]
    async fn an_account_recovers_when_it_slows_down() {
        let fixture = Fixture::start().await;
        let account = fixture.pacer.new_account();
        account.charge(Duration::from_millis(10));
        assert!(account.turn().is_none());
        account.charge(Duration::from_secs(60));
        assert!(account.turn().is_some());
        fixture.clock.advance(Duration::from_millis(200));
        assert!(account.turn().is_none() && !account.is_settled());
        fixture.clock.advance(Duration::from_millis(200));
        assert!(account.is_settled());
    }

    #[tokio::test]
    async fn unused_turns_and_shutdown_block_nothing() {
        let fixture = Fixture::start().await;
        let account = fixture.heavy_account();
        let _never_polled = account.turn().unwrap();
        drop(account.turn());
        let nested = pin!(async { account.run(Paced::EveryPoll, pin!(async { 1 })).await });
        assert_eq!(account.run(Paced::EveryPoll, nested).await, 1);
        let waiting = account.turn().unwrap();
        fixture.tasks.shutdown().await;
        let _granted_or_stopped = waiting.await;
        assert!(account.is_over_budget() && account.turn().is_none());
    }
}
