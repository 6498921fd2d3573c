//! What the store remembers about the cluster's scheduled snapshots.
//!
//! A snapshot with a revision that the store has not reached proves that the masters were set back, as by the
//! rollback of a virtual machine. It is on the *other branch* of the cluster's history. Its name is recorded,
//! because the running branch reaches that revision sooner or later.

use std::collections::BTreeSet;

use super::storage::Name;
use crate::store::{Keyspace, Op, Store, Txn};

/// The store key with the names of the snapshots on other branches, in any location.
const OTHER_BRANCH_KEY: &str = "snapshots/other-branch";

pub(super) struct Ledger {
    pub store: Store,
    /// The leader's Raft term.
    pub term: u64,
}

impl Ledger {
    /// Returns the cluster's scheduled snapshots in a listing of the storage.
    pub(super) fn scheduled(&self, listing: &[(Name, u64)]) -> BTreeSet<Name> {
        let cluster = self.store.cluster_id();
        let names = listing.iter().map(|(name, _)| name);
        names.filter(|name| name.belongs_to_cluster(cluster) && !name.manual).cloned().collect()
    }

    /// Returns those of the `listed` snapshots that are on another branch, and records new ones.
    pub(super) async fn other_branch(
        &self,
        listed: &BTreeSet<Name>,
    ) -> anyhow::Result<BTreeSet<Name>> {
        let revision = self.store.linearizable_view(Keyspace::Kubernetes).await?.revision();

        let mut names = self.read(OTHER_BRANCH_KEY);
        names.extend(listed.iter().filter(|name| name.revision > revision).cloned());
        self.write(OTHER_BRANCH_KEY, &names).await;
        Ok(&names & listed)
    }

    fn read(&self, key: &str) -> BTreeSet<Name> {
        let Some(entry) = self.store.view(Keyspace::Internal).get(key.as_bytes()) else {
            return BTreeSet::new();
        };
        String::from_utf8_lossy(&entry.value).split(' ').filter_map(Name::parse).collect()
    }

    /// Only logs a failure, because snapshots must be taken and pruned even when the store's disk is full.
    async fn write(&self, key: &str, names: &BTreeSet<Name>) {
        if self.read(key) == *names {
            return;
        }

        let text = Vec::from_iter(names.iter().map(Name::to_string)).join(" ");
        let txn =
            Txn::new(Keyspace::Internal).then(Op::put(key.to_owned(), text)).in_term(self.term);
        if let Err(error) = self.store.txn(txn).await {
            tracing::warn!(%error, "failed to write the names of the snapshots to the datastore");
        }
    }
}
