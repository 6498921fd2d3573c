//! A replicated, revisioned key-value store with watches: bytes and revisions only.
//!
//! # Purpose
//!
//! The applied Raft state *is* the watch cache and its bytes *are* the response, so the process
//! holds each object once. A write goes [`Store::txn`] -> Raft thread (`raft::node`: one batch,
//! one sync) -> apply thread (`apply`: `machine::apply`, publish, reply, rows to disk). A read
//! loads one pointer ([`View`]). A watch reads history behind a cursor ([`Watcher`]).
//!
//! | file | what it holds |
//! |---|---|
//! | `txn` | the vocabulary: keyspaces, entries, transactions, events |
//! | `machine` | the replicated state and the pure function that moves it |
//! | `condition`, `lease` | conditions on ranges, nested transactions, keys that end together |
//! | `command`, `rows`, `codec` | what log entries, disk and snapshots look like in bytes |
//! | `view`, `hub` | reading and watching the published state |
//! | `raft`, `apply`, `shared` | the two threads and what they share with the handles |
//! | `damage` | what a member with a damaged disk gets back from its peers |
//! | `alone` | going on after a majority, or the only log, is gone for good |
//! | `members` | who belongs to the group, and changing that |
//! | `unwritten` | what is applied and has no rows on the disk yet |
//! | `disk`, `space`, `retention` | rows on disk, the free-space watermark, how long history stays |
//! | `vault`, `encryption` | the keys that encrypt values on the disk, and their rotation |
//! | `version` | the cluster version, which gates new encodings |
//! | `copy` | the whole store out of a running one and into an empty directory |
//!
//! # What failures do
//!
//! - kill -9, power cut: every acknowledged write is in the synced log; the next start reads the
//!   flushed state and applies the log behind it. Watches resume, history is there too.
//! - a failed write or sync ends the process through [`Tasks::fail`]; it is never retried.
//! - disk nearly full: another member leads. Where none has room either, writes are refused with
//!   [`Error::DiskFull`] (deletes pass), reads go on.
//! - a torn end of the log is forgotten (it was never acknowledged).
//! - a flipped bit in the state, or a sector that cannot be read: the leader sends it anew. Without
//!   peers the store goes on if only history is damaged. All else, and whatever is in the log, is
//!   [`Error::Corrupt`], and the store does not start (`damage` says why, `alone` what can be done).
//! - data of a newer release is [`Error::UnsupportedVersion`]: nothing is repaired or discarded.
//! - members that hold different states are found by a hash, and the odd one out gets it anew.
//! - the leader lost: what was under way, on any member, goes to the next one and is applied once.
//! - a snapshot half installed: the member starts without a state and asks the leader for another.
//!
//! # Limits
//!
//! Those of a transaction stand in `txn`, the rest in [`Config`]. History is the only buffer
//! behind watches: one that falls behind its end gets [`Error::Compacted`].

mod config;
mod disk;
mod encoding;
mod encryption;
mod error;
mod lifecycle;
mod members;
mod raft;
mod recovery;
mod shared;
mod state;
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

pub use config::Config;
pub use encryption::keyring::{Encryption, encryption_of};
pub use error::Error;
pub use members::{Consistency, Members, Progress};
pub use recovery::corruption::set_aside;
pub use recovery::export::{Export, Import};
pub use recovery::quorum_loss::{
    Position, look_alone, look_without_log, recover_alone, recover_without_log,
};
pub use shared::{Alarm, Leadership, Stats};
pub use state::condition::{Field, Nested, Relation};
pub use state::lease::{Lease, LeaseOp};
pub use txn::{
    Compare, Entry, Event, EventKind, KEY_BYTES_MAX, KeyRange, Keyspace, Op, OpResult, Slot,
    TXN_BYTES_MAX, TXN_OPERATIONS_MAX, Txn, TxnReply, VALUE_BYTES_MAX,
};
pub use view::View;
pub use watcher::Watcher;

use encoding::command;
pub use raft::Transport;
use raft::wire::Wire;
use raft::{Input, Proposal};
use shared::{Shared, Waiter};
use state::machine::{self, State};
use state::{expiry, lease};

/// Bytes that one permit of the proposal budget stands for.
const PERMIT_BYTES: usize = 1024;

/// A handle to the store; clones share it.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
    inputs: Sender<Input>,
    budget: Arc<Semaphore>,
    budget_max: u32,
    read_timeout: Duration,
    txn_timeout: Duration,
    /// Between two questions to the leader how a change of members goes on.
    ask_interval: Duration,
}

impl Store {
    /// Opens the directory and recovers; a group of one has elected itself when this returns. The
    /// store's threads and tasks live under `tasks` and stop with it.
    pub async fn open(config: Config, tasks: &Tasks) -> Result<Store, Error> {
        let (shared, inputs) = lifecycle::start(config.clone(), tasks).await?;
        let store = Store::over(shared, inputs, &config);
        expiry::spawn(&store, config.clock, tasks);
        lease::spawn(&store, tasks);
        encryption::spawn(&store, tasks);
        Ok(store)
    }

    /// A handle to what runs behind `inputs`.
    fn over(shared: Arc<Shared>, inputs: Sender<Input>, config: &Config) -> Self {
        let permits = (config.proposals_bytes_max / PERMIT_BYTES).max(1);
        let budget = Arc::new(Semaphore::new(permits));
        let budget_max = u32::try_from(permits).unwrap_or(u32::MAX);
        let (read_timeout, txn_timeout) = (config.read_timeout, config.txn_timeout);
        let ask_interval = config.tick * config.heartbeat_ticks as u32;
        Store { shared, inputs, budget, budget_max, read_timeout, txn_timeout, ask_interval }
    }

    /// The cluster that the directory belongs to.
    pub fn cluster_id(&self) -> &str {
        &self.shared.cluster_id
    }

    /// Applies a transaction, whoever leads: it is committed, on disk and visible here when this
    /// returns. After [`Error::Unknown`] and [`Error::Timeout`] it may have happened; after any
    /// other error it has not.
    pub async fn txn(&self, txn: Txn) -> Result<TxnReply, Error> {
        txn.check().map_err(Error::Invalid)?;
        self.require_version(version::required(&txn.compares, &txn.success, &txn.failure))?;
        let bytes = command::encode_txn(&txn);
        if bytes.len() > TXN_BYTES_MAX {
            return Err(Error::Invalid(format!("transaction of {} bytes", bytes.len())));
        }
        let permits = ((bytes.len() / PERMIT_BYTES) as u32 + 1).min(self.budget_max);
        let deadline = tokio::time::Instant::now() + self.txn_timeout;
        let (only_deletes, patient) = (txn.only_deletes(), txn.patient);
        // It may hold a buffer of the network, which could be used again meanwhile.
        drop(txn);
        let permit = match self.budget.clone().try_acquire_many_owned(permits) {
            Ok(permit) => permit,
            Err(_) => {
                let permit = self.budget.clone().acquire_many_owned(permits);
                let permit = tokio::time::timeout_at(deadline, permit).await;
                permit.map_err(|_| Error::Timeout)?.map_err(|_| Error::Closed)?
            }
        };
        let (reply, answer) = oneshot::channel();
        let waiter = Waiter { reply, _permit: permit };
        let proposal = Proposal { bytes, only_deletes, patient, waiter };
        self.inputs.send(Input::Propose(proposal)).map_err(|_| Error::Closed)?;
        match tokio::time::timeout_at(deadline, answer).await {
            Ok(answer) => answer.map_err(|_| Error::Closed)?,
            Err(_) => Err(Error::Timeout),
        }
    }

    /// What a transaction that only reads answers on what this member has applied, as
    /// [`Store::view`] does: nothing goes into the log.
    pub fn read_txn(&self, txn: Txn) -> Result<TxnReply, Error> {
        if !txn.only_reads() {
            return Err(Error::Invalid("a transaction that changes something".to_owned()));
        }
        // The state is a few pointers, and what is done to this copy nobody sees.
        let mut state = State::clone(&self.shared.state.load());
        machine::dry_run(&mut state, txn)
    }

    /// A lease and what is left of its time, as this member counts it.
    pub fn lease(&self, id: i64) -> Option<(Lease, Duration)> {
        let lease = self.shared.state.load().leases.get(id)?;
        let whole = Duration::from_secs(lease.ttl);
        Some((lease, self.shared.lessor.left(id).unwrap_or(whole)))
    }

    /// The keys that a lease ends with.
    pub fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.shared.state.load().leases.keys(id)
    }

    /// Every lease.
    pub fn leases(&self) -> Vec<Lease> {
        self.shared.state.load().leases.iter().copied().collect()
    }

    /// What this member has applied, as of now: never waits. It may lag behind the leader.
    pub fn view(&self, keyspace: Keyspace) -> View {
        let state = self.shared.state.load();
        let space = state.space(keyspace);
        View { revision: space.revision, map: space.map.clone() }
    }

    /// A view that holds every write acknowledged anywhere before the call.
    pub async fn linearizable_view(&self, keyspace: Keyspace) -> Result<View, Error> {
        // Every write is acknowledged here, after it was published here.
        if self.shared.alone.load(Ordering::SeqCst) {
            return Ok(self.view(keyspace));
        }
        let read = async {
            let (reply, answer) = oneshot::channel();
            self.inputs.send(Input::Read(reply)).map_err(|_| Error::Closed)?;
            let index = answer.await.map_err(|_| Error::Closed)??;
            let mut applied = self.shared.applied.subscribe();
            applied.wait_for(|applied| *applied >= index).await.map_err(|_| Error::Closed)?;
            Ok(self.view(keyspace))
        };
        tokio::time::timeout(self.read_timeout, read).await.unwrap_or(Err(Error::Timeout))
    }

    /// The keyspace as it was after `revision`, as far as history reaches.
    pub fn view_at(&self, keyspace: Keyspace, revision: u64) -> Result<View, Error> {
        let state = self.shared.state.load_full();
        let space = state.space(keyspace);
        let requested = revision;
        space.reaches(requested)?;
        if requested == space.revision {
            return Ok(View { revision, map: space.map.clone() });
        }
        Ok(self.shared.old_view(keyspace, space, revision))
    }

    /// Waits until this member has applied `revision`; [`Error::Future`] at the timeout.
    pub async fn wait_applied(
        &self,
        keyspace: Keyspace,
        revision: u64,
        timeout: Duration,
    ) -> Result<(), Error> {
        let current = || self.shared.state.load().space(keyspace).revision;
        let mut applied = self.shared.applied.subscribe();
        let reached = applied.wait_for(|_| current() >= revision);
        match tokio::time::timeout(timeout, reached).await {
            Ok(reached) => reached.map(|_| ()).map_err(|_| Error::Closed),
            Err(_) => Err(Error::Future { requested: revision, current: current() }),
        }
    }

    /// Every change of `range` after the revision `after`, then live; 0: from now on.
    pub fn watch(&self, keyspace: Keyspace, range: KeyRange, after: u64) -> Result<Watcher, Error> {
        Watcher::new(self.shared.clone(), keyspace, range, after)
    }

    /// Takes a message that a peer's [`Transport`] sent; `from` is who the connection proved to be.
    /// One of another cluster, for another member or in another's name is refused.
    pub fn deliver(&self, from: u64, message: &[u8]) -> Result<(), Error> {
        let wire = Wire::decode(message, self.shared.mark, (from, self.shared.member))?;
        self.inputs.send(Input::Message(from, wire)).map_err(|_| Error::Closed)
    }

    /// Takes note that a member's process has ended, as its machine says: if it led, another one does
    /// within a few ticks. Wrong news does no harm but an election.
    pub fn has_ended(&self, member: u64) {
        // Without a thread that listens there is nobody to lead.
        let _ = self.inputs.send(Input::Ended(member));
    }

    /// Who leads, now and as it changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.subscribe()
    }

    /// The oldest revision that can be read ([`Store::view_at`]) or watched from.
    pub fn oldest_revision(&self, keyspace: Keyspace) -> u64 {
        self.shared.state.load().space(keyspace).compacted
    }

    /// The alarms that are raised, each with its member: everyone's state, and this one's disk.
    pub fn alarms(&self) -> Vec<(u64, Alarm)> {
        self.shared.alarms()
    }

    /// Figures for metrics.
    pub fn stats(&self) -> Stats {
        self.shared.stats()
    }
}
