//! A replicated key-value store with revisions and watches. It knows nothing about Kubernetes kinds.
//!
//! # Design
//!
//! The applied Raft state doubles as the watch cache, and its bytes are sent as responses, so the process
//! holds each object once. A write goes from [`Store::txn`] to the Raft thread (`raft::node`: one batch,
//! one fsync) and then to the apply thread (`raft::apply`: apply, publish, reply, write rows). While
//! that is idle, the Raft thread applies small writes itself (`raft::inline_apply`). A read loads one
//! pointer ([`View`]). A watch reads history from its own cursor ([`Watcher`]).
//!
//! The *state* is the state machine's data: keys, history, leases and membership. *History* is the list
//! of events since the last compaction. A *row* is one key-value record on disk.
//!
//! | module | contents |
//! |---|---|
//! | `txn`, `condition`, `lease` | keyspaces, entries, transactions, events and leases |
//! | `view`, `watcher`, `stored` | reads and watches of the published state; packed entries |
//! | `state` | the state machine and history retention |
//! | `proposal` | transactions on their way to the Raft thread |
//! | `raft` | the Raft and apply threads, log storage, snapshots, peer messages, consistency checks |
//! | `members`, `membership` | the member list; the API that changes it |
//! | `transport` | the trait through which members reach each other |
//! | `expiry` | the leader's tasks that expire keys and leases |
//! | `encoding` | the binary formats of log entries and rows |
//! | `disk` | log segments, RocksDB, encryption at rest, deferred writes, free-space monitoring |
//! | `encryption` | key rotation |
//! | `recovery` | corruption repair, quorum-loss recovery, export and import |
//! | `version` | the cluster version, which gates new encodings |
//! | `lifecycle`, `shared` | startup and shutdown; data shared by the threads and the handles |
//! | `tests`, `sim` | tests with real threads and disks; deterministic simulation |
//!
//! # Failure handling
//!
//! - Crash or power loss: every acknowledged write is in the synced log. The next start loads the flushed
//!   state and replays the log. History is restored too, so watches can resume.
//! - A failed write or fsync terminates the process through [`Tasks::fail`]. It is never retried.
//! - Disk nearly full: the leader transfers leadership. If no member has free space, writes fail with
//!   [`Error::DiskFull`], while reads, deletes and [`Store::txn_from_reserve`] still work.
//! - A torn write at the end of the log is discarded. It was never acknowledged.
//! - Corrupt or unreadable state: the member requests a snapshot from the leader. Without peers, the
//!   store continues if only history is corrupt. Any other corruption, including all corruption of the
//!   log, is [`Error::Corrupt`] and prevents startup (see `recovery`).
//! - Data of a newer release is [`Error::UnsupportedVersion`]. Nothing is repaired or discarded.
//! - Diverged members are detected by comparing hashes, and the minority gets a new snapshot.
//! - Leader failure: in-flight writes of every member are resent to the new leader and applied once.
//! - Interrupted snapshot installation: the member starts without state and requests another snapshot.
//!
//! # Limits
//!
//! Transaction limits are in `txn`, all others in [`Config`]. History is the only buffer for watches: a
//! watcher that falls behind compaction gets [`Error::Compacted`].

mod condition;
mod config;
mod disk;
mod elections;
mod encoding;
mod encryption;
mod error;
mod expiry;
mod lease;
mod lifecycle;
mod members;
mod membership;
mod metrics;
mod proposal;
mod raft;
mod recovery;
mod shared;
mod state;
mod stored;
mod transport;
mod txn;
mod version;
mod view;
mod watcher;

#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot, watch};

use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::thread_safety::prove_send_and_sync;

pub use condition::Relation;
pub(crate) use condition::{Field, Nested};
pub use config::Config;
pub(crate) use disk::keyring::{Encryption, encryption_of};
pub(crate) use disk::lock::lock_data_dir;
pub(crate) use disk::space::Room;
pub use error::Error;
pub(crate) use lease::{Lease, LeaseOp};
pub use members::Progress;
pub(crate) use members::{Consistency, Members};
pub(crate) use raft::storage::Position;
pub(crate) use recovery::export::Export;
pub use recovery::export::Import;
pub(crate) use recovery::quorum_loss::{
    force_new_cluster, last_flushed_position, last_log_position, recover_without_log,
};
pub use shared::Stats;
pub(crate) use shared::{Alarm, Leadership};
pub(crate) use stored::StoredEntry;
pub use transport::Transport;
pub use txn::{Compare, Entry, Event, EventKind, KeyRange, Keyspace, Op, OpResult, Txn};
pub(crate) use txn::{TXN_BYTES_MAX, TxnReply};
pub(crate) use view::View;
pub(crate) use watcher::Watcher;

use encoding::command;
use proposal::{Proposal, TxnWaiter};
use raft::RaftThreadInput;
use raft::wire::{MessageError, PeerMessage};
use shared::SharedStoreState;
use state::machine::{self, State};
use txn::InvalidTxn;

/// The number of bytes that one permit represents in the semaphore that limits in-flight proposals.
const PERMIT_BYTES: usize = 1024;
/// Timeout for replaying the log at startup.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(60);

/// A handle to the store. Clones are cheap and refer to the same store.
#[derive(Clone)]
pub struct Store {
    shared: Arc<SharedStoreState>,
    inputs: Sender<RaftThreadInput>,
    budget: Arc<Semaphore>,
    budget_max: u32,
    read_timeout: Duration,
    txn_timeout: Duration,
    /// The interval between requests to the leader during a membership change.
    retry_interval: Duration,
}

prove_send_and_sync! {
    Store: shared, inputs, budget, budget_max, read_timeout, txn_timeout, retry_interval,
}

impl Store {
    /// Opens the data directory and recovers. A single-member cluster has elected itself when this
    /// returns. The store's threads and tasks are supervised by `tasks` and stop with it.
    pub async fn open(config: Config, tasks: &Tasks) -> Result<Store, Error> {
        let (shared, inputs) = lifecycle::start(config.clone(), tasks).await?;
        let store = Store::from_parts(shared, inputs, &config);

        expiry::spawn_key_expiry_task(&store, config.clock, tasks);
        expiry::spawn_lease_expiry_task(&store, tasks);
        encryption::spawn_reencryption_task(&store, tasks);
        Ok(store)
    }

    /// Creates a store handle that sends its requests to the Raft thread through `inputs`.
    fn from_parts(
        shared: Arc<SharedStoreState>,
        inputs: Sender<RaftThreadInput>,
        config: &Config,
    ) -> Self {
        let permits = (config.proposals_bytes_max / PERMIT_BYTES).max(1);
        let budget = Arc::new(Semaphore::new(permits));
        let budget_max = u32::try_from(permits).unwrap_or(u32::MAX);

        let read_timeout = config.read_timeout;
        let txn_timeout = config.txn_timeout;
        let retry_interval = config.tick * config.heartbeat_ticks as u32;

        Store { shared, inputs, budget, budget_max, read_timeout, txn_timeout, retry_interval }
    }

    /// Returns the id of the cluster that the data directory belongs to.
    pub fn cluster_id(&self) -> &str {
        &self.shared.cluster_id
    }

    /// Applies a transaction, forwarding it to the leader if necessary. On success it is committed,
    /// durable and visible on this member. After [`Error::Unknown`] or [`Error::Timeout`] it may have
    /// been applied; after any other error it was not.
    pub async fn txn(&self, txn: Txn) -> Result<TxnReply, Error> {
        let only_deletes = txn.only_deletes();
        self.propose(txn, only_deletes).await
    }

    /// Like [`Store::txn`], for a write that must go through on a nearly full disk. Check
    /// [`Store::disk_room`] first.
    pub(crate) async fn txn_from_reserve(&self, txn: Txn) -> Result<TxnReply, Error> {
        self.propose(txn, true).await
    }

    /// Returns what this member's disk has room for.
    pub(crate) fn disk_room(&self) -> Room {
        *self.shared.counters.disk_room.lock()
    }

    async fn propose(&self, txn: Txn, uses_reserve: bool) -> Result<TxnReply, Error> {
        txn.validate_limits()?;
        self.require_version(version::version_required_by_txn(
            &txn.compares,
            &txn.success,
            &txn.failure,
        ))?;

        let bytes = command::encode_txn(&txn);
        if bytes.len() > TXN_BYTES_MAX {
            return Err(InvalidTxn::TooLarge(bytes.len()).into());
        }

        let permits = ((bytes.len() / PERMIT_BYTES) as u32 + 1).min(self.budget_max);
        let deadline = tokio::time::Instant::now() + self.txn_timeout;
        let deferrable = txn.patient;

        // The transaction may reference a connection's receive buffer. Drop it so that the buffer can be
        // reused while the commit is awaited.
        drop(txn);

        let permit = match self.budget.clone().try_acquire_many_owned(permits) {
            Ok(permit) => permit,
            Err(_) => {
                let permit = self.budget.clone().acquire_many_owned(permits);
                let permit = tokio::time::timeout_at(deadline, permit).await;
                permit.map_err(|_| Error::Timeout)?.map_err(|_| Error::Closed)?
            }
        };

        let (reply, response) = oneshot::channel();
        let waiter = TxnWaiter { reply, _permit: permit };
        // The number of clones tells the Raft thread how many writers it can expect (`raft::group_commit`).
        let writer = (!deferrable).then(|| self.shared.writers.clone());
        let writers = writer.as_ref().map_or(0, |writer| Arc::strong_count(writer) - 1);
        let proposal = Proposal { bytes, uses_reserve, deferrable, writers, waiter };
        self.send_proposal(proposal)?;

        let result = match tokio::time::timeout_at(deadline, response).await {
            Ok(response) => response.map_err(|_| Error::Closed)?,
            Err(_) => Err(Error::Timeout),
        };

        if result.is_err() {
            self.shared.counters.failed_txns.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    fn send_proposal(&self, proposal: Proposal) -> Result<(), Error> {
        let Some(proposal) = self.shared.gathering.lock().join(proposal) else { return Ok(()) };
        self.inputs.send(RaftThreadInput::Propose(proposal)).map_err(|_| Error::Closed)
    }

    /// Evaluates a read-only transaction on this member's applied state, without going through the log.
    /// Like [`Store::view`], the result may be stale.
    pub(crate) fn read_txn(&self, txn: Txn) -> Result<TxnReply, Error> {
        if !txn.only_reads() {
            return Err(Error::Invalid(
                "a read-only transaction must not contain writes".to_owned(),
            ));
        }

        // Run the transaction on a private clone of the state. Cloning only copies a few pointers.
        let mut state = State::clone(&self.shared.state.load());
        machine::dry_run(&mut state, txn)
    }

    /// Returns a lease and its remaining TTL according to this member's clock.
    pub fn lease(&self, id: i64) -> Option<(Lease, Duration)> {
        let lease = self.shared.state.load().leases.get(id)?;
        let ttl = Duration::from_secs(lease.ttl);
        Some((lease, self.shared.lessor.remaining_ttl(id).unwrap_or(ttl)))
    }

    /// Returns the keys attached to a lease.
    pub(crate) fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.shared.state.load().leases.attached_keys(id)
    }

    /// Returns all leases, ordered by id.
    pub fn leases(&self) -> Vec<Lease> {
        self.shared.state.load().leases.iter().copied().collect()
    }

    /// Returns this member's applied state without waiting. It may lag behind the leader.
    pub fn view(&self, keyspace: Keyspace) -> View {
        let state = self.shared.state.load();
        let space = state.keyspace_state(keyspace);
        View { revision: space.revision, map: space.map.clone() }
    }

    /// Returns a view that includes every write acknowledged by any member before the call.
    pub async fn linearizable_view(&self, keyspace: Keyspace) -> Result<View, Error> {
        // In a single-member cluster, local reads see every write before it is acknowledged.
        if self.shared.sole_member.load(Ordering::SeqCst) {
            return Ok(self.view(keyspace));
        }

        let read = async {
            let (reply, response) = oneshot::channel();
            self.inputs.send(RaftThreadInput::Read(reply)).map_err(|_| Error::Closed)?;
            let index = response.await.map_err(|_| Error::Closed)??;
            let mut applied = self.shared.applied.subscribe();
            applied.wait_for(|applied| *applied >= index).await.map_err(|_| Error::Closed)?;
            Ok(self.view(keyspace))
        };
        tokio::time::timeout(self.read_timeout, read).await.unwrap_or(Err(Error::Timeout))
    }

    /// Waits until this member has applied the entries that it knew to be committed at startup. Returns
    /// false if it has no state and needs a snapshot from the leader.
    pub(crate) async fn wait_for_log_replay(&self) -> Result<bool, Error> {
        let mut applied = self.shared.applied.subscribe();
        if *applied.borrow() == 0 {
            return Ok(false);
        }

        let end = self.shared.replay_end.load(Ordering::Relaxed);
        let replayed = applied.wait_for(|applied| *applied >= end);
        let replayed = tokio::time::timeout(REPLAY_TIMEOUT, replayed).await;
        replayed.map_err(|_| Error::Timeout)?.map(|_| true).map_err(|_| Error::Closed)
    }

    /// Returns the keyspace as of `revision`. Fails if the revision is compacted or in the future.
    pub(crate) fn view_at(&self, keyspace: Keyspace, revision: u64) -> Result<View, Error> {
        let state = self.shared.state.load_full();
        let space = state.keyspace_state(keyspace);
        let requested = revision;
        space.check_revision(requested)?;

        if requested == space.revision {
            return Ok(View { revision, map: space.map.clone() });
        }
        Ok(self.shared.view_at_revision(keyspace, space, revision))
    }

    /// Waits until this member has applied `revision`. Returns [`Error::Future`] on timeout.
    pub(crate) async fn wait_applied(
        &self,
        keyspace: Keyspace,
        revision: u64,
        timeout: Duration,
    ) -> Result<(), Error> {
        let current = || self.shared.state.load().keyspace_state(keyspace).revision;
        let mut applied = self.shared.applied.subscribe();
        let reached = applied.wait_for(|_| current() >= revision);
        match tokio::time::timeout(timeout, reached).await {
            Ok(reached) => reached.map(|_| ()).map_err(|_| Error::Closed),
            Err(_) => Err(Error::Future { requested: revision, current: current() }),
        }
    }

    /// Watches all changes in `range` after the revision `after`. 0 starts at the current revision.
    pub fn watch(&self, keyspace: Keyspace, range: KeyRange, after: u64) -> Result<Watcher, Error> {
        Watcher::new(self.shared.clone(), keyspace, range, after)
    }

    /// Returns how often a Raft snapshot has replaced the state since startup. Each time wakes all watchers.
    pub(crate) fn installed_snapshots(&self) -> u64 {
        self.shared.watchers.installed_snapshots()
    }

    /// Returns the first event of an applied revision, or `None` if it has been compacted.
    pub(crate) fn event_at(&self, keyspace: Keyspace, revision: u64) -> Option<Event> {
        let state = self.shared.state.load();
        let mut events = watcher::events_at(state.keyspace_state(keyspace), revision);
        events.next().map(|(_, event)| event.clone())
    }

    /// Delivers a message sent by a peer's [`Transport`]. `from` is the authenticated id of the peer.
    /// Rejects a message from another cluster, for another member, or with a different sender id.
    pub fn deliver(&self, from: u64, message: &[u8]) -> Result<(), Error> {
        Ok(self.receive_peer_message(from, message)?)
    }

    /// Like [`Self::deliver`], with an error that distinguishes the reasons for a rejection.
    fn receive_peer_message(&self, from: u64, message: &[u8]) -> Result<(), MessageError> {
        let wire =
            PeerMessage::decode(message, self.shared.cluster_tag, (from, self.shared.member))?;
        self.inputs.send(RaftThreadInput::Message(from, wire)).map_err(|_| Error::Closed.into())
    }

    /// Reports that another member's process has exited while its host is still reachable. If it was the
    /// leader, a new one is elected within a few ticks. A false report costs at most one election.
    pub(crate) fn report_member_down(&self, member: u64) {
        // If the Raft thread has stopped, there is no election to start.
        let _ = self.inputs.send(RaftThreadInput::MemberDown(member));
    }

    /// Reports a new connection to or from another member, so that what it has missed is sent at once.
    pub(crate) fn report_member_connected(&self, member: u64) {
        let _ = self.inputs.send(RaftThreadInput::MemberConnected(member));
    }

    /// Subscribes to leadership changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.subscribe()
    }

    /// Returns the oldest revision that can be read ([`Store::view_at`]) or watched from.
    pub fn oldest_revision(&self, keyspace: Keyspace) -> u64 {
        self.shared.state.load().keyspace_state(keyspace).compacted
    }

    /// Returns the active alarms with their member ids: `CORRUPT` for any member, `NOSPACE` for this one.
    pub(crate) fn alarms(&self) -> Vec<(u64, Alarm)> {
        self.shared.alarms()
    }

    /// Returns the current counters and gauges, for metrics.
    pub fn stats(&self) -> Stats {
        self.shared.stats()
    }
}
