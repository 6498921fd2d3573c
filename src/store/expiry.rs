//! The leader's tasks that propose the deletion of expired keys and the revocation of expired leases.
//!
//! The state machine reads no clock, so deletions go through the log and happen at the same index on all
//! members. Each is conditional on the key's revision, so a key that was rewritten in the meantime stays.

use std::time::Duration;

use tokio::time::Instant;

use super::error::Error;
use super::lease::{Lease, LeaseOp};
use super::txn::{Compare, Keyspace, Op, Txn};
use super::{Leadership, Store};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

/// The maximum number of expired keys that the leader deletes in one pass.
const KEYS_PER_PASS_MAX: usize = 500;
/// The longest sleep between checks for expired keys. It is bounded because the wall clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(10);

/// Starts the task that expires keys.
pub(crate) fn spawn_key_expiry_task(store: &Store, clock: SharedClock, tasks: &Tasks) {
    let store = store.clone();
    tasks.spawn("store expiry", RESTART, move |stop| {
        let store = store.clone();
        let clock = clock.clone();
        async move {
            tokio::select! {
                            () = stop.cancelled() => Ok(()),
            end = expire_keys(&store, &clock) => end.map_err(anyhow::Error::from),
                        }
        }
    });
}

async fn expire_keys(store: &Store, clock: &SharedClock) -> Result<(), Error> {
    let mut leadership = store.leadership();
    loop {
        let leads = leadership.wait_for(|leadership| leadership.is_self).await;
        let Leadership { term, .. } = *leads.map_err(|_| Error::Closed)?;

        let now = u64::try_from(clock.now().as_millisecond()).unwrap_or(0);
        if delete_expired(store, term, now).await? {
            continue;
        }

        let sleep = match store.shared.expiry.earliest_expiry() {
            Some(at) => Duration::from_millis(at.saturating_sub(now)).min(SLEEP_MAX),
            None => Duration::MAX,
        };
        tokio::select! {
            () = tokio::time::sleep(sleep) => {}
            () = store.shared.expiry.earlier.notified() => {}
            changed = leadership.changed() => changed.map_err(|_| Error::Closed)?,
        }
    }
}

/// Deletes expired keys, or those that expire next if there are too many. Returns whether there were any.
pub(crate) async fn delete_expired(store: &Store, term: u64, now: u64) -> Result<bool, Error> {
    let now = now.max(store.shared.expiry.early_deadline(KEYS_PER_PASS_MAX).unwrap_or(0));
    let due = store.shared.expiry.expired_keys(now, KEYS_PER_PASS_MAX);
    let deletions = due.into_iter().filter_map(|(keyspace, key)| {
        let entry = store.view(keyspace).get(&key)?;
        // Skip a key that was just rewritten and is no longer expired.
        entry.expires_at_ms.filter(|at| *at <= now)?;
        let equals = entry.mod_revision;
        let txn = Txn::new(keyspace)
            .when(Compare::ModRevision { key: key.clone(), equals })
            .then(Op::Delete { key })
            .in_term(term);
        Some(store.txn(txn))
    });

    let outcomes = futures::future::join_all(deletions).await;
    let any = !outcomes.is_empty();
    for outcome in outcomes {
        match outcome {
            // If leadership was lost, the next leader deletes the expired keys.
            Ok(_) | Err(Error::Fenced { .. } | Error::Unknown) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(any)
}

/// Starts the task that tracks lease deadlines and, on the leader, revokes expired leases.
pub(crate) fn spawn_lease_expiry_task(store: &Store, tasks: &Tasks) {
    let store = store.clone();
    tasks.spawn_loop("store leases", RESTART, move || {
        let store = store.clone();
        async move { expire_leases(&store).await.map_err(anyhow::Error::from) }
    });
}

async fn expire_leases(store: &Store) -> Result<(), Error> {
    let mut leadership = store.leadership();
    let lessor = &store.shared.lessor;
    let mut leader_term = None;

    loop {
        let Leadership { is_self, term, .. } = *leadership.borrow_and_update();
        if is_self && leader_term != Some(term) {
            lessor.restart_all_ttls();
            leader_term = Some(term);
        }

        let (expired, next) = lessor.expired_and_next_deadline();
        if is_self && !expired.is_empty() {
            revoke(store, term, expired).await?;
            continue;
        }

        tokio::select! {
            () = sleep_until(next.filter(|_| is_self)) => {}
            () = lessor.changed.notified() => {}
            changed = leadership.changed() => changed.map_err(|_| Error::Closed)?,
        }
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

async fn revoke(store: &Store, term: u64, expired: Vec<Lease>) -> Result<(), Error> {
    let revocations = expired.into_iter().map(|lease| {
        let op = LeaseOp::Revoke { id: lease.id, renewed: Some(lease.renewed) };
        store.txn(Txn::new(Keyspace::Etcd).then(Op::Lease(op)).in_term(term))
    });

    for outcome in futures::future::join_all(revocations).await {
        match outcome {
            // If leadership was lost, the next leader revokes the expired leases.
            Ok(_) | Err(Error::Fenced { .. } | Error::Unknown) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
