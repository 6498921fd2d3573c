//! Tracks the masters' addresses from three sources: replicated member records in the store, a cache file
//! for startup, and the peer handshake.
//!
//! The store alone is not enough, because Raft needs the addresses to reach a quorum. A master whose
//! address has changed announces it in the handshake and updates its member record once the store is
//! available. The receiving peer updates that record too, because the master that moved may be the
//! leader.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::certificates::member::{id_text, parse_id};
use crate::certificates::{read_secret, write_secret};
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{self, Compare, KeyRange, Keyspace, Members, Store};

use crate::api::masters::files;
use crate::api::masters::records::{self, MemberRecord, MemberRecords};

/// This master's view of the addresses of all masters.
pub struct AddressBook {
    /// The path of the address cache file. The lock serializes writes caused by concurrent peer
    /// handshakes.
    file: Mutex<PathBuf>,
    known: watch::Sender<MemberRecords>,
}

impl AddressBook {
    /// Loads the cache file from the data directory.
    pub fn open(data: &Path) -> anyhow::Result<Self> {
        let file = data.join(files::ADDRESSES);
        let cached = read_secret(&file)?.map(|text| serde_json::from_str(&text)).transpose();
        let cached: BTreeMap<String, MemberRecord> =
            cached.with_context(|| format!("{}", file.display()))?.unwrap_or_default();

        let known = cached.into_iter().filter_map(|(id, record)| Some((parse_id(&id)?, record)));
        Ok(Self { file: Mutex::new(file), known: watch::Sender::new(known.collect()) })
    }

    /// Subscribes to the member records (name and URL of each master).
    pub fn watch(&self) -> watch::Receiver<MemberRecords> {
        self.known.subscribe()
    }

    /// Applies the name and URL from a peer's handshake. Returns `false` and changes nothing if the peer
    /// was removed from the cluster.
    pub fn update_from_peer(&self, id: u64, record: MemberRecord) -> bool {
        let is_removed = self.known.borrow().get(&id).is_some_and(|known| known.removed);
        if !is_removed {
            self.update([(id, MemberRecord { removed: false, ..record })].into());
        }
        !is_removed
    }

    /// Merges `updates` into the address book and rewrites the cache file if anything has changed.
    pub fn update(&self, updates: MemberRecords) {
        let changed = self.known.send_if_modified(|known| {
            let new = updates.into_iter().filter(|(id, record)| known.get(id) != Some(record));
            let new: MemberRecords = new.collect();
            let changed = !new.is_empty();
            known.extend(new);
            changed
        });
        if !changed {
            return;
        }

        let file = self.file.lock();
        let text: BTreeMap<String, MemberRecord> =
            self.known.borrow().iter().map(|(id, record)| (id_text(*id), record.clone())).collect();
        let text = serde_json::to_string_pretty(&text).unwrap_or_default();
        if let Err(error) = write_secret(&file, &text) {
            tracing::warn!(%error, "failed to persist the master addresses");
        }
    }

    /// Keeps the masters' addresses in sync with the member records in the store.
    pub fn follow(self: &Arc<Self>, store: &Store, tasks: &Tasks) {
        let book = self.clone();
        let store = store.clone();
        tasks.spawn_loop("address book", RESTART, move || {
            let book = book.clone();
            let store = store.clone();
            async move {
                // Watch before listing, so that a concurrent change is seen twice rather than missed.
                let range = KeyRange::prefix(records::PREFIX);
                let mut watcher = store.watch(Keyspace::Internal, range, 0)?;
                book.update(records::list(&store));

                while let Some(events) = watcher.next().await {
                    let changed = events?;
                    book.update(
                        changed.iter().filter_map(|event| records::decode(&event.entry)).collect(),
                    );
                }
                // The store has shut down. Wait until this task is cancelled too.
                std::future::pending().await
            }
        });
    }
}

/// Returns the Raft IDs of the masters with this node name. There is more than one only after a
/// misconfiguration.
pub fn find_by_name(store: &Store, name: &str) -> Vec<u64> {
    // Check the Raft membership too, because a removed member's record may briefly remain.
    let members = store.members();
    let known = records::list(store).into_iter();
    let named = known.filter(|(id, record)| record.name == name && members.contains(*id));
    named.map(|(id, _)| id).collect()
}

/// Another master already has the requested node name.
#[derive(Debug, thiserror::Error)]
#[error(
    "master {owner} already has the name {name}: choose another --node-name, or remove that master \
     first (clusterd member remove {owner})"
)]
pub struct NameConflict {
    name: String,
    owner: String,
}

/// Fails if a master other than `id` has this name.
pub fn check_name(store: &Store, id: u64, name: &str) -> Result<(), NameConflict> {
    match find_by_name(store, name).into_iter().find(|other| *other != id) {
        Some(other) => Err(NameConflict { name: name.to_owned(), owner: id_text(other) }),
        None => Ok(()),
    }
}

/// Stores the URL that a peer announced. The peer's name is not updated: each master writes its own name,
/// after checking that it is unique.
pub async fn store_peer_url(store: &Store, id: u64, url: &str) -> Result<(), store::Error> {
    let view = store.linearizable_view(Keyspace::Internal).await?;
    let Some(entry) = view.get(records::key(id).as_bytes()) else { return Ok(()) };
    let known = records::decode(&entry).filter(|(_, known)| !known.removed && known.url != url);
    let Some((_, known)) = known else { return Ok(()) };

    // Losing this compare-and-swap is harmless: a concurrent writer either stores the same URL or marks
    // the member as removed.
    let unchanged = Compare::ModRevision { key: entry.key.clone(), equals: entry.mod_revision };
    let moved = MemberRecord { url: url.to_owned(), ..known };
    store.txn(records::put_member_txn(id, &moved).when(unchanged)).await.map(drop)
}

/// While this master is the Raft leader, sets the `removed` flag in the member records of masters that
/// are no longer Raft members. A member removal or quorum loss recovery may have been interrupted before
/// setting it.
pub fn spawn_record_pruner(store: &Store, tasks: &Tasks) {
    let store = store.clone();
    tasks.spawn_loop("member record pruner", RESTART, move || {
        let store = store.clone();
        async move {
            let mut members = store.watch_members();
            let mut leadership = store.leadership();
            loop {
                members.mark_unchanged();
                let is_leader = leadership.borrow_and_update().is_self;
                if is_leader {
                    mark_removed_members(&store).await?;
                }

                tokio::select! {
                    changed = members.changed() => changed?,
                    changed = leadership.changed() => changed?,
                }
            }
        }
    });
}

async fn mark_removed_members(store: &Store) -> Result<(), store::Error> {
    // Read the records before the Raft membership. A member is added before its record is written, so
    // this order never mistakes a joining master for a removed one.
    let known = records::list(store);
    let members = member_ids(&store.members());
    for (id, record) in known {
        if !record.removed && !members.contains(&id) {
            records::put(store, id, &MemberRecord { removed: true, ..record }).await?;
        }
    }
    Ok(())
}

/// Returns the IDs of all voters, outgoing voters and learners.
pub fn member_ids(members: &Members) -> BTreeSet<u64> {
    let parts = [&members.voters, &members.outgoing, &members.learners];
    parts.into_iter().flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_member_record(url: &str) -> MemberRecord {
        MemberRecord { name: "host".to_owned(), url: url.to_owned(), removed: false }
    }

    #[tokio::test]
    async fn store_records_update_the_address_book_and_are_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let store = Store::open(store::Config::new(dir.path().join("store")), &tasks).await;
        let store = store.unwrap();
        let book = Arc::new(AddressBook::open(dir.path()).unwrap());
        book.update([(7, sample_member_record("https://10.0.0.7:6443"))].into());
        book.follow(&store, &tasks);
        let mut known = book.watch();
        records::put(&store, 1, &sample_member_record("https://10.0.0.1:6443")).await.unwrap();
        records::put(&store, 9, &sample_member_record("https://10.0.0.9:6443")).await.unwrap();
        known.wait_for(|known| known.len() == 3).await.unwrap();
        // Only ID 1 is a Raft member, so 9 is pruned. ID 7 is kept because the store has no record of it
        // yet.
        mark_removed_members(&store).await.unwrap();
        known.wait_for(|known| known[&9].removed).await.unwrap();
        assert!(!book.update_from_peer(9, sample_member_record("https://10.0.0.99:6443")));
        assert!(book.update_from_peer(7, sample_member_record("https://10.0.0.77:6443")));
        let again = AddressBook::open(dir.path()).unwrap().watch().borrow().clone();
        let removed: Vec<bool> = again.values().map(|record| record.removed).collect();
        assert_eq!(removed, [false, false, true]);
        assert_eq!(again[&7].url, "https://10.0.0.77:6443");
        assert_eq!(records::list(&store)[&1].ip(), Some("10.0.0.1".parse().unwrap()));
        tasks.shutdown().await;
    }
}
