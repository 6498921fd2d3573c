//! Keeps a restored cluster from acting as its original, which may still be running.
//!
//! A restore stores a new [`Record`] together with the objects. Before the master serves anything,
//! `first_start` withdraws what was true only of the original. The leader then keeps looking for the
//! original (`original`), until an administrator declares it gone (`endpoint`).
//!
//! ```text
//!            no answer        a master without a leader        a leader
//! Undecided ----------> All --------------------------> Only ----------> None
//!     |                  `---------------- a leader ---------------------^ ^
//!     `------------------------- any master, or a rehearsal ---------------'
//! ```
//!
//! These are the states of [`Addresses`]. Only `snapshot take-over` leads back to `All`.

pub(crate) mod endpoint;
mod first_start;
mod original;

use tokio::sync::watch;

pub(crate) use self::first_start::settle;
pub(crate) use self::original::Lookout;
use crate::api::masters::records;
use crate::model::cluster_identity::{Addresses, Identity, Record};
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{self, Compare, KeyRange, Keyspace, Op, Store, Txn, View};

/// The key of the [`Record`] in the internal keyspace.
pub(super) const KEY: &str = "identity";
/// The key that exists once [`settle`] is done. The restore of every release drops this prefix, and a quorum
/// recovery keeps it. Nothing else tells the two apart.
const SETTLED: &str = "members/identity-settled";

/// Returns the cluster's record, without blocking.
pub(crate) fn read(store: &Store) -> Record {
    record_in(&store.view(Keyspace::Internal), store.cluster_id())
}

fn record_in(view: &View, raft_id: &str) -> Record {
    let stored = view.get(KEY.as_bytes());
    let Some(record) = stored.and_then(|it| serde_json::from_slice::<Record>(&it.value).ok())
    else {
        let identity = Identity { id: raft_id.to_owned(), ..Identity::default() };
        return Record { identity, ..Record::default() };
    };

    // A cluster that release 0.2.0 has restored has the original's record as it was.
    let is_own = is_settled(view) || record.identity.id == raft_id;
    if is_own { record } else { record.restored_as(raft_id) }
}

fn is_settled(view: &View) -> bool {
    view.get(SETTLED.as_bytes()).is_some()
}

/// Returns the encoded record of the cluster `new_id`, given the internal keyspace of a snapshot of `old_id`.
pub(super) fn of_restored(view: &View, old_id: &str, new_id: &str, is_rehearsal: bool) -> Vec<u8> {
    let mut record = record_in(view, old_id).restored_as(new_id);
    record.identity.is_rehearsal = is_rehearsal;
    record.addresses = if is_rehearsal { Addresses::None } else { Addresses::Undecided };

    for entry in view.range(&KeyRange::prefix(records::PREFIX), None) {
        if let Some((_, master)) = records::decode(&entry).filter(|(_, master)| !master.removed) {
            record.original_masters.insert(master.url);
        }
    }
    serde_json::to_vec(&record).unwrap_or_default()
}

/// Stores `record`. Returns false if the stored one has changed since `view`.
async fn replace(store: &Store, view: &View, record: &Record) -> Result<bool, store::Error> {
    let equals = view.get(KEY.as_bytes()).map_or(0, |entry| entry.mod_revision);
    let txn = Txn::new(Keyspace::Internal)
        .when(Compare::ModRevision { key: KEY.into(), equals })
        .then(Op::put(KEY, serde_json::to_vec(record).unwrap_or_default()))
        .then(Op::put(SETTLED, ""));
    Ok(store.txn(txn).await?.succeeded)
}

/// Publishes the record whenever it changes. It needs no quorum.
pub(crate) fn follow(store: &Store, tasks: &Tasks) -> watch::Receiver<Record> {
    let (sender, records) = watch::channel(read_as_member(store));
    let store = store.clone();
    tasks.spawn_loop("cluster identity", RESTART, move || publish(store.clone(), sender.clone()));
    records
}

/// Reads the record, but leaves the addresses undecided until this master is a voter. A master that is
/// joining does not know yet whether its cluster was restored.
fn read_as_member(store: &Store) -> Record {
    let is_voter = store.members().voters.contains(&store.member_id());
    let record = read(store);
    if is_voter { record } else { Record { addresses: Addresses::Undecided, ..record } }
}

async fn publish(store: Store, sender: watch::Sender<Record>) -> anyhow::Result<()> {
    let mut members = store.watch_members();
    loop {
        // A new watch each time, because a Raft snapshot ends the old one.
        let mut watcher = store.watch(Keyspace::Internal, KeyRange::key(KEY), 0)?;
        sender.send_replace(read_as_member(&store));

        tokio::select! {
            changed = members.changed() => changed?,
            Some(_) = watcher.next() => {}
        }
    }
}
