//! The records of shared settings in the store's internal keyspace.
//!
//! Every release drops the prefix `members/` when it restores a cluster snapshot. A restored cluster
//! therefore goes on with the settings of its recovery kit, whose access key may be newer than the
//! snapshot's.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Shareable;
use crate::api::masters;
use crate::store::{Compare, Keyspace, Op, Store, Txn};

#[derive(Deserialize, Serialize)]
pub(crate) struct Shared<S> {
    /// A random ID, which is new for each change. It names the directory with the secrets on each master.
    pub id: String,
    pub settings: S,
}

/// What has become of the settings `id` on one master.
#[derive(PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Outcome {
    pub id: String,
    pub error: Option<String>,
}

/// How far one master is with the current settings.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MasterState {
    pub name: String,
    /// Whether the master has applied the shared settings, or has failed to.
    pub has_reported: bool,
    pub error: Option<String>,
}

/// Returns the key of the [`Shared`] settings.
pub(super) fn shared_key<S: Shareable>() -> String {
    format!("members/{}-settings", S::NAME)
}

/// Returns the key of a master's [`Outcome`].
pub(super) fn outcome_key<S: Shareable>(member: u64) -> String {
    format!("members/{}-outcome-{member}", S::NAME)
}

pub(crate) fn shared<S: Shareable>(store: &Store) -> Option<Shared<S>> {
    read(store, &shared_key::<S>())
}

pub(crate) fn progress<S: Shareable>(store: &Store) -> Vec<MasterState> {
    let id = shared::<S>(store).map(|shared| shared.id);
    let members = store.members();
    let current =
        masters::records::list(store).into_iter().filter(|(member, _)| members.contains(*member));

    let states = current.map(|(member, master)| {
        let outcome = read::<Outcome>(store, &outcome_key::<S>(member));
        let outcome = outcome.filter(|outcome| Some(&outcome.id) == id.as_ref());
        MasterState {
            name: master.name,
            has_reported: outcome.is_some(),
            error: outcome.and_then(|outcome| outcome.error),
        }
    });
    states.collect()
}

pub(crate) fn read<T: DeserializeOwned>(store: &Store, key: &str) -> Option<T> {
    serde_json::from_slice(&store.view(Keyspace::Internal).get(key.as_bytes())?.value).ok()
}

pub(crate) async fn write(store: &Store, key: &str, record: &impl Serialize) -> anyhow::Result<()> {
    store
        .txn(
            Txn::new(Keyspace::Internal).then(Op::put(key.to_owned(), serde_json::to_vec(record)?)),
        )
        .await?;
    Ok(())
}

/// Returns the revision of the shared settings, which is 0 if there are none.
pub(crate) async fn revision<S: Shareable>(store: &Store) -> anyhow::Result<u64> {
    let view = store.linearizable_view(Keyspace::Internal).await?;
    Ok(view.get(shared_key::<S>().as_bytes()).map_or(0, |entry| entry.mod_revision))
}

/// Replaces the shared settings, if they still have the given revision. Otherwise two commands at once could
/// each bring new passwords.
pub(crate) async fn share<S: Shareable>(
    store: &Store,
    shared: &Shared<S>,
    revision: u64,
) -> anyhow::Result<()> {
    let txn = Txn::new(Keyspace::Internal)
        .when(Compare::ModRevision { key: shared_key::<S>().into(), equals: revision })
        .then(Op::put(shared_key::<S>(), serde_json::to_vec(shared)?));

    anyhow::ensure!(
        store.txn(txn).await?.succeeded,
        "the {} settings have changed meanwhile: try again",
        S::NAME
    );
    Ok(())
}
