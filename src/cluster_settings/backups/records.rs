//! The records of the backup settings in the store's internal keyspace.
//!
//! Every release drops the prefix `members/` when it restores a cluster snapshot. A restored cluster
//! therefore goes on with the settings of its recovery kit, whose access key may be newer than the
//! snapshot's.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::settings::Settings;
use crate::store::{Compare, Keyspace, Op, Store, Txn};

/// The key of the [`Shared`] settings.
pub(super) const SHARED: &str = "members/backup-settings";
/// The key of the fingerprint of the last kit that was verified.
pub(super) const VERIFIED: &str = "members/backup-kit";

#[derive(Deserialize, Serialize)]
pub(super) struct Shared {
    /// Random, and new for each change. It names the directory with the secrets on each master.
    pub id: String,
    pub settings: Settings,
}

/// What has become of the settings `id` on one master.
#[derive(PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Outcome {
    pub id: String,
    pub error: Option<String>,
}

/// Returns the key of a master's [`Outcome`].
pub(super) fn outcome_key(member: u64) -> String {
    format!("members/backup-outcome-{member}")
}

pub(super) fn read<T: DeserializeOwned>(store: &Store, key: &str) -> Option<T> {
    serde_json::from_slice(&store.view(Keyspace::Internal).get(key.as_bytes())?.value).ok()
}

pub(super) async fn write(store: &Store, key: &str, record: &impl Serialize) -> anyhow::Result<()> {
    store
        .txn(
            Txn::new(Keyspace::Internal).then(Op::put(key.to_owned(), serde_json::to_vec(record)?)),
        )
        .await?;
    Ok(())
}

/// Returns the revision of the shared settings, which is 0 if there are none.
pub(super) async fn revision(store: &Store) -> anyhow::Result<u64> {
    let view = store.linearizable_view(Keyspace::Internal).await?;
    Ok(view.get(SHARED.as_bytes()).map_or(0, |entry| entry.mod_revision))
}

/// Replaces the shared settings of this revision. Two commands at once must not each bring new passwords.
pub(super) async fn share(store: &Store, shared: &Shared, revision: u64) -> anyhow::Result<()> {
    let txn = Txn::new(Keyspace::Internal)
        .when(Compare::ModRevision { key: SHARED.into(), equals: revision })
        .then(Op::put(SHARED, serde_json::to_vec(shared)?));

    anyhow::ensure!(
        store.txn(txn).await?.succeeded,
        "the backup settings have changed meanwhile: try again"
    );
    Ok(())
}
