//! A master's beginning and end as one of several: it waits until it has a vote, and lets another one
//! lead before it goes.

use std::time::Duration;

use super::addresses;
use super::member_state::Home;
use super::peers::Peers;
use crate::api::masters::records::{self, Record};
use crate::stdx::backoff::Backoff;
use crate::store::{Error, Keyspace, Store};

/// How long another master may take to take over from one that ends.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Pauses between attempts to take part. Nobody announces how far behind a master is, or that there
/// is a majority again.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Waits until this master is one of the cluster's, with a vote, and writes down where it is.
pub async fn take(store: &Store, home: &Home, peers: &Peers) -> anyhow::Result<()> {
    let mut failures = 0;
    while let Err(error) = attempt(store, home.member, peers.record()).await {
        // What is not the store's trouble does not pass by itself.
        let error = error.downcast::<Error>()?;
        anyhow::ensure!(!matches!(error, Error::Closed), error);
        failures += 1;
        if failures == 1 {
            tracing::info!("waiting for the other masters: {error}");
        }
        tokio::time::sleep(RETRY.delay(failures)).await;
    }
    peers.arrived();
    Ok(())
}

async fn attempt(store: &Store, id: u64, own: &Record) -> anyhow::Result<()> {
    // Whoever can say what is true now has the cluster's state.
    store.linearizable_view(Keyspace::Internal).await?;
    // Both would run the Node of that name.
    addresses::check_name(store, id, &own.name).map_err(anyhow::Error::msg)?;
    if !store.members().voters.contains(&id) {
        store.promote(id).await?;
    }
    Ok(records::put(store, id, own).await?)
}

/// Lets another master lead before this one ends, so that nobody has to wait for an election.
pub async fn hand_over(store: &Store) {
    let leads = store.leadership().borrow().is_self;
    if !leads || store.members().voters.len() < 2 {
        return;
    }
    match tokio::time::timeout(HAND_OVER_TIMEOUT, store.transfer_leadership(None)).await {
        Ok(Ok(())) => tracing::info!("another master leads now"),
        Ok(Err(error)) => tracing::warn!("no other master has taken over: {error}"),
        Err(_) => tracing::warn!("no other master has taken over in time"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::tasks::Tasks;
    use crate::store::Config;

    #[tokio::test]
    async fn a_name_that_another_master_has_ends_the_start() {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.unwrap();
        let named = |name: &str| Record { name: name.to_owned(), ..Record::default() };
        store.add_learner(9).await.unwrap();
        records::put(&store, 9, &named("m9")).await.unwrap();
        for _ in 0..2 {
            attempt(&store, 1, &named("m1")).await.unwrap();
        }
        let refused = attempt(&store, 1, &named("m9")).await.unwrap_err();
        assert!(refused.to_string().contains("--node-name"), "{refused}");
        assert!(!refused.is::<Error>(), "it would be tried again for ever");
        assert_eq!(records::list(&store)[&1].name, "m1");
        tasks.shutdown().await;
    }
}
