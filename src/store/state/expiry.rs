//! Key expiry: the leader proposes the deletion of expired keys.
//!
//! The state machine reads no clock, so deletions go through the log and happen at the same index on all
//! members. Each is conditional on the key's revision, so a key that was rewritten in the meantime stays.

use std::time::Duration;

use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::error::Error;
use crate::store::txn::{Compare, Op, Txn};
use crate::store::{Leadership, Store};

/// The maximum number of expired keys that the leader deletes in one pass.
const KEYS_PER_PASS_MAX: usize = 500;
/// The longest sleep between checks for expired keys. It is bounded because the wall clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(10);

/// Starts the task that expires keys.
pub(crate) fn spawn_key_expiry_task(store: &Store, clock: SharedClock, tasks: &Tasks) {
    let store = store.clone();
    tasks.spawn("store expiry", RESTART, move |stop| {
        let (store, clock) = (store.clone(), clock.clone());
        async move {
            tokio::select! {
                () = stop.cancelled() => Ok(()),
                end = run(&store, &clock) => end.map_err(anyhow::Error::from),
            }
        }
    });
}

async fn run(store: &Store, clock: &SharedClock) -> Result<(), Error> {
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
