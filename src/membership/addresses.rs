//! Where the masters are: records in the store, which all share; a copy in a file, for the start of
//! a master that reaches nobody yet; and what each says of itself when it connects.
//!
//! Why three: the store cannot tell where its own members are before they have met. Whoever comes
//! back with another address connects to those that stayed, says so, and writes it down once the
//! store answers. Whoever hears it writes it down, too: the one that leads may be the very one that
//! is not found.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::api::pki::member::{id_text, parse_id};
use crate::api::pki::{read_secret, write_secret};
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{self, Compare, KeyRange, Keyspace, Members, Store};

use crate::api::masters::files;
use crate::api::masters::records::{self, Record, Records};

/// What this master knows of the others.
pub struct Book {
    /// Locked while it is written: several peers may tell news at once.
    file: Mutex<PathBuf>,
    known: watch::Sender<Records>,
}

impl Book {
    /// As the last process on this data directory left it.
    pub fn open(data: &Path) -> anyhow::Result<Self> {
        let file = data.join(files::ADDRESSES);
        let kept = read_secret(&file)?.map(|text| serde_json::from_str(&text)).transpose();
        let kept: BTreeMap<String, Record> =
            kept.with_context(|| format!("{}", file.display()))?.unwrap_or_default();
        let known = kept.into_iter().filter_map(|(id, record)| Some((parse_id(&id)?, record)));
        Ok(Self { file: Mutex::new(file), known: watch::Sender::new(known.collect()) })
    }

    /// What is known, now and as it changes.
    pub fn watch(&self) -> watch::Receiver<Records> {
        self.known.subscribe()
    }

    /// What a master says of itself. `false`: it was removed, and its word counts for nothing.
    pub fn meet(&self, id: u64, record: Record) -> bool {
        let is_removed = self.known.borrow().get(&id).is_some_and(|known| known.removed);
        if !is_removed {
            self.learn([(id, Record { removed: false, ..record })].into());
        }
        !is_removed
    }

    /// Takes note of masters.
    pub fn learn(&self, news: Records) {
        let changed = self.known.send_if_modified(|known| {
            let new = news.into_iter().filter(|(id, record)| known.get(id) != Some(record));
            let new: Records = new.collect();
            let changed = !new.is_empty();
            known.extend(new);
            changed
        });
        if !changed {
            return;
        }
        let file = self.file.lock();
        let text: BTreeMap<String, Record> =
            self.known.borrow().iter().map(|(id, record)| (id_text(*id), record.clone())).collect();
        let text = serde_json::to_string_pretty(&text).unwrap_or_default();
        if let Err(error) = write_secret(&file, &text) {
            tracing::warn!("the masters' addresses cannot be kept: {error}");
        }
    }

    /// Follows the store's records.
    pub fn follow(self: &Arc<Self>, store: &Store, tasks: &Tasks) {
        let (book, store) = (self.clone(), store.clone());
        tasks.spawn_loop("addresses of masters", RESTART, move || {
            let (book, store) = (book.clone(), store.clone());
            async move {
                // The watch first: what comes between it and the look is seen twice, not never.
                let range = KeyRange::prefix(records::PREFIX);
                let mut watcher = store.watch(Keyspace::Internal, range, 0)?;
                book.learn(records::list(&store));
                while let Some(events) = watcher.next().await {
                    let changed = events?;
                    book.learn(
                        changed.iter().filter_map(|event| records::decode(&event.entry)).collect(),
                    );
                }
                // The store has stopped, and these tasks are the next to.
                std::future::pending().await
            }
        });
    }
}

/// The members that have this name. More than one only by mistake.
pub fn named(store: &Store, name: &str) -> Vec<u64> {
    // A record may outlive its member for a moment.
    let members = store.members();
    let known = records::list(store).into_iter();
    let named = known.filter(|(id, record)| record.name == name && members.contains(*id));
    named.map(|(id, _)| id).collect()
}

/// Why a master may not have this name: another one has it.
pub fn check_name(store: &Store, id: u64, name: &str) -> Result<(), String> {
    let Some(other) = named(store, name).into_iter().find(|other| *other != id) else {
        return Ok(());
    };
    let other = id_text(other);
    Err(format!(
        "master {other} has the name {name} already: choose another --node-name, or remove that one \
         first (clusterd member remove {other})"
    ))
}

/// Writes where a master is that has told another one. Its name is its own to write, if it is free.
pub async fn pass_on(store: &Store, id: u64, url: &str) -> Result<(), store::Error> {
    let view = store.linearizable_view(Keyspace::Internal).await?;
    let Some(entry) = view.get(records::key(id).as_bytes()) else { return Ok(()) };
    let known = records::decode(&entry).filter(|(_, known)| !known.removed && known.url != url);
    let Some((_, known)) = known else { return Ok(()) };
    // Whoever writes at the same time has heard the same, or removes it.
    let unchanged = Compare::ModRevision { key: entry.key.clone(), equals: entry.mod_revision };
    let moved = Record { url: url.to_owned(), ..known };
    store.txn(records::writing(id, &moved).when(unchanged)).await.map(drop)
}

/// Marks the records of those who are no members any more, whenever this master leads: who has removed
/// one, or has gone on without all others, may have ended before it could.
pub fn keep_pruned(store: &Store, tasks: &Tasks) {
    let store = store.clone();
    tasks.spawn_loop("records of removed masters", RESTART, move || {
        let store = store.clone();
        async move {
            let (mut members, mut leadership) = (store.watch_members(), store.leadership());
            loop {
                members.mark_unchanged();
                let leads = leadership.borrow_and_update().is_self;
                if leads {
                    prune(&store).await?;
                }
                tokio::select! {
                    changed = members.changed() => changed?,
                    changed = leadership.changed() => changed?,
                }
            }
        }
    });
}

async fn prune(store: &Store) -> Result<(), store::Error> {
    // In this order: whoever has a record was made a member before.
    let known = records::list(store);
    let members = all_of(&store.members());
    for (id, record) in known {
        if !record.removed && !members.contains(&id) {
            records::put(store, id, &Record { removed: true, ..record }).await?;
        }
    }
    Ok(())
}

/// Everybody who takes part, whether or not with a vote.
pub fn all_of(members: &Members) -> BTreeSet<u64> {
    let parts = [&members.voters, &members.outgoing, &members.learners];
    parts.into_iter().flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(url: &str) -> Record {
        Record { name: "host".to_owned(), url: url.to_owned(), removed: false }
    }

    #[tokio::test]
    async fn records_reach_the_book_and_outlive_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let store = Store::open(store::Config::new(dir.path().join("store")), &tasks).await;
        let store = store.unwrap();
        let book = Arc::new(Book::open(dir.path()).unwrap());
        book.learn([(7, record("https://10.0.0.7:6443"))].into());
        book.follow(&store, &tasks);
        let mut known = book.watch();
        records::put(&store, 1, &record("https://10.0.0.1:6443")).await.unwrap();
        records::put(&store, 9, &record("https://10.0.0.9:6443")).await.unwrap();
        known.wait_for(|known| known.len() == 3).await.unwrap();
        // Only member 1 is one; of 7 the store knows nothing yet.
        prune(&store).await.unwrap();
        known.wait_for(|known| known[&9].removed).await.unwrap();
        assert!(!book.meet(9, record("https://10.0.0.99:6443")));
        assert!(book.meet(7, record("https://10.0.0.77:6443")));
        let again = Book::open(dir.path()).unwrap().watch().borrow().clone();
        let removed: Vec<bool> = again.values().map(|record| record.removed).collect();
        assert_eq!(removed, [false, false, true]);
        assert_eq!(again[&7].url, "https://10.0.0.77:6443");
        assert_eq!(records::list(&store)[&1].ip(), Some("10.0.0.1".parse().unwrap()));
        tasks.shutdown().await;
    }
}
