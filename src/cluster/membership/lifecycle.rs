//! A master's Raft membership at startup and shutdown: promotion to voter, and leadership transfer.

use std::time::Duration;

use super::addresses;
use super::member_state::MemberState;
use super::peers::Peers;
use crate::api::masters::records::{self, MemberRecord};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;
use crate::store::{Error, Keyspace, Store};

/// Timeout for the leadership transfer at shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Backoff between promotion attempts. Polling is needed because there is no notification when a learner
/// has caught up or the quorum is back.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The error of one attempt to become a voter.
#[derive(Debug, thiserror::Error)]
enum PromotionError {
    #[error(transparent)]
    Store(#[from] Error),
    #[error(transparent)]
    NameConflict(#[from] addresses::NameConflict),
}

impl PromotionError {
    fn is_transient(&self) -> bool {
        matches!(self, Self::Store(error) if !matches!(error, Error::Closed))
    }
}

/// Waits until this master is a Raft voter, then writes its name and URL to the store.
pub async fn become_voter(store: &Store, state: &MemberState, peers: &Peers) -> anyhow::Result<()> {
    let mut retry = Retry::new(RETRY);
    while let Err(error) = try_become_voter(store, state.member, peers.record()).await {
        anyhow::ensure!(error.is_transient(), error);
        if retry.failures() == 0 {
            tracing::info!(reason = %error, "waiting for a quorum and for replication to catch up");
        }
        retry.sleep().await;
    }

    peers.set_serving();
    Ok(())
}

async fn try_become_voter(
    store: &Store,
    id: u64,
    own: &MemberRecord,
) -> Result<(), PromotionError> {
    // A successful linearizable read proves that this master has caught up.
    store.linearizable_view(Keyspace::Internal).await?;

    // Two masters with the same name would both act as the kubelet of one Node.
    addresses::check_name(store, id, &own.name)?;

    if !store.members().voters.contains(&id) {
        store.promote(id).await?;
    }
    Ok(records::put(store, id, own).await?)
}

/// Transfers leadership before a shutdown, so that the cluster need not wait for an election timeout.
pub async fn transfer_leadership(store: &Store) {
    let is_leader = store.leadership().borrow().is_self;
    if !is_leader || store.members().voters.len() < 2 {
        return;
    }

    // The leadership transfer is expected to fail when all masters shut down together.
    match tokio::time::timeout(TRANSFER_TIMEOUT, store.transfer_leadership(None)).await {
        Ok(Ok(())) => tracing::info!("transferred leadership before shutdown"),
        Ok(Err(error)) => tracing::info!(%error, "failed to transfer leadership before shutdown"),
        Err(_) => tracing::info!("leadership transfer timed out during shutdown"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::tasks::Tasks;
    use crate::store::Config;

    #[tokio::test]
    async fn a_duplicate_name_fails_startup() {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        let store = Store::open(Config::new(dir.path().join("store")), &tasks).await.unwrap();
        let named = |name: &str| MemberRecord { name: name.to_owned(), ..MemberRecord::default() };
        store.add_learner(9).await.unwrap();
        records::put(&store, 9, &named("m9")).await.unwrap();
        for _ in 0..2 {
            try_become_voter(&store, 1, &named("m1")).await.unwrap();
        }
        let rejected = try_become_voter(&store, 1, &named("m9")).await.unwrap_err();
        assert!(rejected.to_string().contains("--node-name"), "{rejected}");
        assert!(!rejected.is_transient(), "startup would retry forever");
        assert_eq!(records::list(&store)[&1].name, "m1");
        tasks.shutdown().await;
    }
}
