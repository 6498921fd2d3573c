//! A resource that tenants share, and the part of it that one object or request holds.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Exceeded, Resource, Tenant};

/// This fraction of a pool is kept for small tenants, so that a few large ones cannot lock them out.
const RESERVE_DIVISOR: usize = 4;
/// A tenant is small while it holds at most this fraction of a share.
const SMALL_DIVISOR: usize = 16;

/// Memory or request slots with a limit for each tenant and for all together. Clones share the accounts.
#[derive(Clone, Debug)]
pub(crate) struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    resource: Resource,
    total: usize,
    share: usize,
    accounts: Mutex<Accounts>,
}

#[derive(Debug, Default)]
struct Accounts {
    held_by_all: usize,
    /// Only tenants that hold something have an entry.
    held: HashMap<Tenant, usize>,
}

impl Pool {
    /// Creates a pool of `total` units, of which one tenant may hold `share`. The last quarter is only for
    /// tenants that hold at most a sixteenth of a share.
    pub(crate) fn new(resource: Resource, total: usize, share: usize) -> Self {
        Self(Arc::new(Shared { resource, total, share, accounts: Mutex::default() }))
    }

    /// Opens an empty charge for one of the tenant's objects or requests.
    pub(crate) fn open(&self, tenant: &Tenant) -> Charge {
        let mut charge = Charge::standalone(self.0.resource, usize::MAX);
        if *tenant != Tenant::System {
            charge.account = Some(Account { pool: self.clone(), tenant: tenant.clone() });
        }

        charge
    }

    /// Charges `amount` to the tenant until the result is dropped.
    pub(crate) fn charge(&self, tenant: &Tenant, amount: usize) -> Result<Charge, Exceeded> {
        let mut charge = self.open(tenant);
        charge.add(amount)?;
        Ok(charge)
    }

    /// Returns how much the tenant holds.
    pub(crate) fn held_by(&self, tenant: &Tenant) -> usize {
        self.0.accounts.lock().held.get(tenant).copied().unwrap_or(0)
    }
}

#[derive(Clone, Debug)]
struct Account {
    pool: Pool,
    tenant: Tenant,
}

impl Account {
    fn take(&self, amount: usize) -> Result<(), Exceeded> {
        let Shared { resource, total, share, ref accounts } = *self.pool.0;
        let mut accounts = accounts.lock();

        let held = accounts.held.get(&self.tenant).copied().unwrap_or(0).saturating_add(amount);
        if held > share {
            return Err(Exceeded::Share { resource, limit: share, tenant: self.tenant.clone() });
        }

        let is_small = held <= (share / SMALL_DIVISOR).max(1);
        let available = if is_small { total } else { total - total / RESERVE_DIVISOR };
        let held_by_all = accounts.held_by_all.saturating_add(amount);
        if held_by_all > available {
            return Err(Exceeded::Total { resource, limit: total });
        }

        accounts.held_by_all = held_by_all;
        accounts.held.insert(self.tenant.clone(), held);
        Ok(())
    }

    fn give_back(&self, amount: usize) {
        let mut accounts = self.pool.0.accounts.lock();
        accounts.held_by_all -= amount;

        let Some(held) = accounts.held.get_mut(&self.tenant) else { return };
        *held -= amount;
        if *held == 0 {
            accounts.held.remove(&self.tenant);
        }
    }
}

/// What one object, query or request has been charged. Dropping it returns that to its pool.
#[derive(Debug)]
pub(crate) struct Charge {
    resource: Resource,
    amount: usize,
    limit: usize,
    account: Option<Account>,
}

impl Charge {
    /// Creates a charge that has only its own limit, for work whose concurrency is bounded elsewhere.
    pub(crate) fn standalone(resource: Resource, limit: usize) -> Self {
        Self { resource, amount: 0, limit, account: None }
    }

    /// Limits this charge, so that one object cannot take its tenant's whole share.
    pub(crate) fn limited_to(mut self, limit: usize) -> Self {
        self.limit = limit;
        self
    }

    pub(crate) fn amount(&self) -> usize {
        self.amount
    }

    /// Adds `amount`. Call it before spending, and spend nothing after an error, which changes nothing.
    pub(crate) fn add(&mut self, amount: usize) -> Result<(), Exceeded> {
        if amount == 0 {
            return Ok(());
        }

        let Some(sum) = self.amount.checked_add(amount).filter(|sum| *sum <= self.limit) else {
            return Err(Exceeded::Item { resource: self.resource, limit: self.limit });
        };
        if let Some(account) = &self.account {
            account.take(amount)?;
        }

        self.amount = sum;
        Ok(())
    }

    /// Adds the cost of `count` things of `size` each, without overflowing.
    pub(crate) fn add_each(&mut self, count: usize, size: usize) -> Result<(), Exceeded> {
        self.add(count.saturating_mul(size))
    }

    /// Returns `amount`, or all that is charged if that is less.
    pub(crate) fn release(&mut self, amount: usize) {
        let amount = amount.min(self.amount);
        self.amount -= amount;

        if let Some(account) = &self.account
            && amount > 0
        {
            account.give_back(amount);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release(self.amount);
    }
}
