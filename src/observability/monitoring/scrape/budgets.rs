//! The memory and the threads that the targets of all namespaces on a node share.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::stdx::budget::{Charge, Exceeded, MIB, Pool, Resource, Tenant, Turn, Turns};

/// How many responses of pods are parsed at a time, and how many of this process. A namespace gets one turn.
const INGEST_THREADS: usize = 2;
/// Each namespace has one body above this size in memory at a time.
pub(super) const LARGE_BODY_BYTES: usize = 2 * MIB;

#[derive(Clone)]
pub(super) struct Budgets {
    pub(super) targets: Pool,
    /// The labels of series that are very long, or that relabeling has made longer.
    pub(super) labels: Pool,
    /// What a target can do without: the comments of its response, and the series that it drops.
    pub(super) caches: Pool,
    pub(super) credentials: Pool,
    small_bodies: Pool,
    large_bodies: Pool,
    ingest_turns: Turns,
}

fn pool(what: &'static str, total_mib: usize, share_mib: usize) -> Pool {
    Pool::new(Resource::Bytes(what), total_mib * MIB, share_mib * MIB)
}

impl Budgets {
    pub(super) fn new() -> Self {
        Self {
            targets: pool("memory for scrape targets", 64, 16),
            labels: pool("memory for long labels", 64, 16),
            caches: pool("memory for scrape caches", 64, 16),
            credentials: pool("memory for scrape credentials", 96, 32),
            small_bodies: pool("memory for responses", 64, 16),
            large_bodies: pool("memory for large responses", 256, 72),
            ingest_turns: Turns::new(INGEST_THREADS),
        }
    }

    /// Opens the account of a namespace's pods. A trusted one takes turns, but its memory is not limited.
    pub(super) fn account(&self, namespace: &str, is_trusted: bool) -> Account {
        let tenant = Tenant::namespace(namespace);
        Account {
            payer: if is_trusted { Tenant::System } else { tenant.clone() },
            tenant,
            budgets: self.clone(),
            large_body: Arc::new(Semaphore::new(1)),
        }
    }
}

/// What the targets of one namespace, or those in this process, are charged to. Clones share it.
#[derive(Clone)]
pub(super) struct Account {
    pub(super) budgets: Budgets,
    pub(super) payer: Tenant,
    tenant: Tenant,
    large_body: Arc<Semaphore>,
}

impl Account {
    /// Returns an account with threads of its own, so that no pod can delay the node's own series.
    pub(super) fn for_local_targets() -> Self {
        Self { tenant: Tenant::System, ..Budgets::new().account("", true) }
    }

    pub(super) async fn ingest_turn(&self) -> Turn {
        self.budgets.ingest_turns.acquire(&self.tenant).await
    }
}

/// The memory of one response. Only bytes that have arrived count, so a target that stalls holds nothing.
pub(super) struct BodyCharge {
    account: Account,
    small: Charge,
    large: Option<LargeBody>,
}

struct LargeBody {
    charge: Charge,
    _permit: Option<OwnedSemaphorePermit>,
}

impl BodyCharge {
    pub(super) fn new(account: &Account) -> Self {
        let small = account.budgets.small_bodies.open(&account.payer).limited_to(LARGE_BODY_BYTES);
        Self { account: account.clone(), small, large: None }
    }

    /// Charges `bytes` if that needs no wait.
    pub(super) fn try_grow(&mut self, bytes: usize) -> bool {
        self.small.add(bytes).is_ok()
    }

    /// Charges `bytes`. A body that does not fit among the small ones continues as its namespace's large one.
    /// That one never waits for memory, so bodies cannot block each other for good.
    pub(super) async fn grow(&mut self, bytes: usize) -> Result<(), Exceeded> {
        if let Some(large) = &mut self.large {
            return large.charge.add(bytes);
        }
        if self.try_grow(bytes) {
            return Ok(());
        }

        let permit = self.account.large_body.clone().acquire_owned().await.ok();
        let charge = self.account.budgets.large_bodies.charge(&self.account.payer, bytes)?;
        self.large = Some(LargeBody { charge, _permit: permit });
        Ok(())
    }

    pub(super) fn release(&mut self) {
        self.small.release(usize::MAX);
        self.large = None;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn large_bodies_and_turns_of_one_namespace_delay_only_that_namespace() {
        let budgets = Budgets::new();
        let quince = budgets.account("quince", false);
        let pear = budgets.account("pear", false);

        let mut stalled = BodyCharge::new(&quince);
        stalled.grow(60 * MIB).await.unwrap();
        assert!(BodyCharge::new(&quince).grow(3 * MIB).now_or_never().is_none());
        assert_eq!(BodyCharge::new(&quince).grow(MIB).now_or_never(), Some(Ok(())));
        assert_eq!(BodyCharge::new(&pear).grow(60 * MIB).now_or_never(), Some(Ok(())));

        let _turn = quince.ingest_turn().await;
        assert!(quince.ingest_turn().now_or_never().is_none());
        assert!(pear.ingest_turn().now_or_never().is_some());
    }
}
