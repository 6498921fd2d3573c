//! Shares a few threads, or other places that are held for a while, between tenants.
//!
//! A free turn goes to the waiting tenant that has held turns for the shortest time. Nothing interrupts a
//! turn, so the work in it needs a deadline of its own.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Tenant;

/// The usage of idle tenants is forgotten when there are more accounts than this.
const ACCOUNTS_MAX: usize = 1024;

/// A fair semaphore. Clones share the turns.
#[derive(Clone, Debug)]
pub(crate) struct Turns(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    free: usize,
    running_max: usize,
    accounts: HashMap<Tenant, Account>,
    /// The usage of the tenant that got the last turn. A tenant that was idle starts here, so that it
    /// cannot save up time.
    usage_floor: Duration,
    next_ticket: u64,
}

#[derive(Debug, Default)]
struct Account {
    usage: Duration,
    running: usize,
    waiters: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    /// The order of arrival, which decides between tenants with the same usage.
    ticket: u64,
    sender: oneshot::Sender<Turn>,
}

/// The right to run. The tenant is charged for the time until this is dropped, so move it into the
/// blocking task: that goes on when the request is cancelled.
#[derive(Debug)]
pub(crate) struct Turn {
    turns: Turns,
    tenant: Tenant,
    began: Instant,
}

impl Turns {
    /// Creates `count` turns. If there are several, no tenant holds all of them.
    pub(crate) fn new(count: usize) -> Self {
        Self::with_share(count, count.saturating_sub(1).max(1))
    }

    /// Creates `count` turns, of which a tenant holds at most `share`.
    pub(crate) fn with_share(count: usize, share: usize) -> Self {
        Self(Arc::new(Mutex::new(State {
            free: count,
            running_max: share,
            accounts: HashMap::new(),
            usage_floor: Duration::ZERO,
            next_ticket: 0,
        })))
    }

    /// Waits for the tenant's turn. The caller bounds the number of waiters, for example with a pool.
    pub(crate) async fn acquire(&self, tenant: &Tenant) -> Turn {
        let (sender, receiver) = oneshot::channel();
        self.0.lock().enqueue(tenant, sender);
        self.hand_out();

        receiver.await.expect("a waiter is removed unanswered only after its receiver is dropped")
    }

    fn hand_out(&self) {
        loop {
            let Some((tenant, waiter)) = self.0.lock().take_next() else { return };

            // The lock is not held here: if the waiter has just left, dropping its turn takes the lock.
            let turn = Turn { turns: self.clone(), tenant, began: Instant::now() };
            let _ = waiter.sender.send(turn);
        }
    }
}

impl State {
    fn enqueue(&mut self, tenant: &Tenant, sender: oneshot::Sender<Turn>) {
        let floor = self.usage_floor;
        let is_crowded = self.accounts.len() > ACCOUNTS_MAX;
        self.accounts
            .retain(|_, account| !account.is_idle() || (account.usage > floor && !is_crowded));

        let account = self.accounts.entry(tenant.clone()).or_default();
        account.usage = account.usage.max(floor);
        account.waiters.retain(|waiter| !waiter.sender.is_closed());
        account.waiters.push_back(Waiter { ticket: self.next_ticket, sender });
        self.next_ticket += 1;
    }

    fn take_next(&mut self) -> Option<(Tenant, Waiter)> {
        if self.free == 0 {
            return None;
        }

        for account in self.accounts.values_mut() {
            while account.waiters.front().is_some_and(|waiter| waiter.sender.is_closed()) {
                account.waiters.pop_front();
            }
        }

        let running_max = self.running_max;
        let (tenant, account) = self
            .accounts
            .iter_mut()
            .filter(|(_, account)| !account.waiters.is_empty())
            .filter(|(tenant, account)| account.running < running_max || **tenant == Tenant::System)
            .min_by_key(|(_, account)| {
                (account.running, account.usage, account.waiters[0].ticket)
            })?;

        account.running += 1;
        self.free -= 1;
        self.usage_floor = self.usage_floor.max(account.usage);
        Some((tenant.clone(), account.waiters.pop_front()?))
    }

    fn finish(&mut self, tenant: &Tenant, used: Duration) {
        self.free += 1;

        if let Some(account) = self.accounts.get_mut(tenant) {
            account.running -= 1;
            account.usage += used;
        }
    }
}

impl Account {
    fn is_idle(&self) -> bool {
        self.running == 0 && self.waiters.is_empty()
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.turns.0.lock().finish(&self.tenant, self.began.elapsed());
        self.turns.hand_out();
    }
}
