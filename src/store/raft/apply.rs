//! The apply thread: applies committed entries, publishes the new state, replies and writes rows.
//!
//! Replies are sent before the rows are written, usually minutes before (see `disk::deferred_writes`). An
//! entry is durable once the log is synced; state rows only shorten the replay at the next start.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

use bytes::Bytes;

use super::RaftThreadInput;
use super::storage::{decode_members, to_members};
use crate::store::disk::deferred_writes::DeferredWrites;
use crate::store::disk::{Batch, Disk};
use crate::store::encoding::command::{self, TxnBatchId};
use crate::store::encoding::rows;
use crate::store::error::Error;
use crate::store::shared::SharedStoreState;
use crate::store::state::machine::{self, AppliedEffects, State};
use crate::store::state::{spare_map, version};
use crate::store::txn::TxnReply;

/// The maximum number of log entries applied before the new state is made visible to readers.
const ENTRIES_PER_PUBLISH_MAX: usize = 256;
/// The write batch size when a snapshot is installed.
const INSTALL_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// A committed log entry.
pub(crate) struct CommittedEntry {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// Identifies the entry's batch of transactions, for deduplication and to find the waiting callers.
    pub(crate) origin: Option<TxnBatchId>,
    /// The encoded transactions and compactions. Empty for a log entry that changes no keys.
    pub(crate) data: Vec<u8>,
    /// The new membership, if the entry changes it.
    pub(crate) members: Option<Bytes>,
    /// Whether members hash their state at this entry for a consistency check.
    pub(crate) check: bool,
}

/// A request from the Raft thread to the apply thread.
pub(crate) enum ApplyRequest {
    /// Apply these committed Raft log entries, if any, then write the state changes that are due.
    Entries(Vec<CommittedEntry>),
    /// Replace the state with a snapshot, and signal `done` once it is durable.
    Install { state: Box<State>, done: Sender<()> },
    /// Write the oldest deferred state changes to RocksDB, so that the Raft log can be truncated.
    Write,
    /// The store is idle: release the memory that compacted changes still hold.
    Idle,
    /// Write all deferred state changes to RocksDB and exit the apply thread.
    Stop,
}

/// The state of the apply thread. The Raft thread borrows it for small entries (`raft::inline_apply`).
pub(crate) struct Applier {
    pub(crate) disk: Arc<Disk>,
    pub(crate) shared: Arc<SharedStoreState>,
    pub(crate) inputs: Sender<RaftThreadInput>,
    pub(crate) state: State,
    pub(crate) deferred_writes: DeferredWrites,
}

/// The results of a batch of transactions that this process has submitted.
struct BatchOutcomes {
    group: u64,
    outcomes: Vec<Result<TxnReply, Error>>,
}

impl Applier {
    /// Writes and flushes all deferred state changes at shutdown.
    pub(crate) fn close(mut self) -> Result<(), Error> {
        // Ignore the error: the Raft thread reports I/O failures of the Raft log.
        let _ = self.disk.mark_log_synced();
        if self.shared.is_disk_critical() {
            return Ok(());
        }

        self.write_deferred_changes(true)?;
        self.disk.flush_state()
    }

    /// Handles one request. Returns false for [`ApplyRequest::Stop`].
    pub(crate) fn handle_request(&mut self, next: ApplyRequest) -> Result<bool, Error> {
        match next {
            ApplyRequest::Entries(mut entries) => {
                while !entries.is_empty() {
                    let rest = entries.split_off(entries.len().min(ENTRIES_PER_PUBLISH_MAX));
                    self.apply_entries(entries)?;
                    entries = rest;
                }

                if !self.shared.is_disk_critical() {
                    self.write_deferred_changes(false)?;
                }
            }
            ApplyRequest::Write => drop(self.write_batch(true)?),
            ApplyRequest::Idle => self.release_compacted_changes()?,
            ApplyRequest::Install { state, done } => {
                self.install_snapshot_state(*state)?;
                let _ = done.send(());
            }
            ApplyRequest::Stop => return Ok(false),
        }
        Ok(true)
    }

    /// Applies entries, publishes the state and replies. Writes no rows.
    pub(crate) fn apply_entries(&mut self, entries: Vec<CommittedEntry>) -> Result<(), Error> {
        let mut applied = AppliedEffects::default();
        let mut replies = Vec::new();
        let before = (self.state.term, self.state.members.clone());

        for entry in entries {
            let cluster_version = version::stored_cluster_version(&self.state);
            let mut command = match entry.data.is_empty() {
                true => None,
                false => Some(command::decode(&entry.data)?),
            };

            let repeated =
                |origin| !machine::mark_group_applied(&mut self.state, origin, &mut applied);
            if entry.origin.as_ref().is_some_and(repeated)
                && let Some(command) = &mut command
            {
                command.txns.clear();
            }

            machine::apply(&mut self.state, (entry.index, entry.term), command, &mut applied);
            if version::stored_cluster_version(&self.state) != cluster_version {
                version::check_version_supported(
                    &self.state,
                    self.shared.supported_version.load(Ordering::Relaxed),
                )?;
                self.disk.set_min_required_version(version::stored_cluster_version(&self.state))?;
            }

            if let Some(members) = entry.members {
                self.state.members = members;
            }
            if entry.check {
                let _ = self.inputs.send(RaftThreadInput::HashState(Arc::new(self.state.clone())));
            }

            let outcomes = std::mem::take(&mut applied.outcomes);
            self.shared.counters.txns.fetch_add(outcomes.len() as u64, Ordering::Relaxed);
            let run = (self.shared.member, self.shared.session);
            if let Some(origin) = entry.origin.filter(|from| (from.member, from.session) == run) {
                replies.push(BatchOutcomes { group: origin.group, outcomes });
            }
        }

        // Publish before replying, so that a caller can read its own write.
        let previous = self.shared.state.load_full();
        self.publish_applied_state(&applied);
        self.send_txn_replies(replies);
        spare_map::switch(&mut self.state, previous, &mut applied);

        let changed = before != (self.state.term, self.state.members.clone());
        if changed {
            self.publish_members()?;
            let _ = self.inputs.send(RaftThreadInput::Applied);
        }

        self.deferred_writes.buffer_changes(&self.state, applied);
        Ok(())
    }

    /// Writes deferred state changes to RocksDB: those that are due, or every one if `all` is set.
    pub(crate) fn write_deferred_changes(&mut self, all: bool) -> Result<(), Error> {
        while self.write_batch(all)? {}
        Ok(())
    }

    /// Writes one batch of deferred state changes to RocksDB. Returns false if there was nothing to
    /// write.
    fn write_batch(&mut self, all: bool) -> Result<bool, Error> {
        let taken = self.deferred_writes.take_oldest_changes(&self.state, all);
        let Some((after, applied)) = taken else { return Ok(false) };

        self.write_changes(&after, &applied)?;
        Ok(true)
    }

    fn release_compacted_changes(&mut self) -> Result<(), Error> {
        self.shared.watchers.shrink_change_logs(&self.state);

        if !self.shared.is_disk_critical()
            && let Some((after, applied)) =
                self.deferred_writes.take_compacted_deletions(&self.state)
        {
            self.write_changes(&after, &applied)?;
        }
        Ok(())
    }

    /// Writes changes to RocksDB. `after` is the state that they lead to.
    fn write_changes(&self, after: &State, applied: &AppliedEffects) -> Result<(), Error> {
        let bytes = applied.events.iter().map(|(_, _, event)| event.entry.estimated_size()).sum();
        let mut batch = Batch::with_capacity(bytes);
        rows::emit_changed_rows(after, applied, |row| self.disk.add_state_row(&mut batch, row));
        self.disk.write_state(batch)?;
        self.shared.counters.written_index.store(after.index, Ordering::Relaxed);
        Ok(())
    }

    fn publish_applied_state(&self, applied: &AppliedEffects) {
        self.shared.state.store(Arc::new(self.state.clone()));
        for (keyspace, revision) in &applied.compacted {
            self.shared.evict_views_before(*keyspace, *revision);
        }
        for (keyspace, _, event) in &applied.events {
            self.shared.expiry.update(*keyspace, event);
        }
        self.shared.lessor.queue_lease_changes(&applied.leases);
        let events = applied.events.iter();
        let changes =
            events.map(|(space, event_id, event)| (*space, event_id.0, &event.entry.key[..]));
        self.shared.watchers.publish(&self.state, changes);
        self.shared.applied.send_replace(self.state.index);
    }

    fn publish_members(&self) -> Result<(), Error> {
        let now = to_members(&decode_members(&self.state.members)?);
        self.shared.members.send_if_modified(|current| {
            let changed = *current != now;
            *current = now;
            changed
        });
        Ok(())
    }

    fn send_txn_replies(&self, replies: Vec<BatchOutcomes>) {
        let mut ready = Vec::with_capacity(replies.len());
        let mut pending = self.shared.pending.lock();
        for BatchOutcomes { group, outcomes } in replies {
            if let Some(group) = pending.remove(&group) {
                ready.push((group, outcomes));
            }
        }
        drop(pending);

        for (group, outcomes) in ready {
            // A resent duplicate entry is skipped and has no results. Callers still wait for it only if
            // the original entry arrived inside a snapshot; they get `Error::Unknown`.
            let outcomes = outcomes.into_iter().chain(std::iter::repeat(Err(Error::Unknown)));
            for (waiter, outcome) in group.waiters.into_iter().zip(outcomes) {
                // The caller may be gone. The write is applied regardless.
                let _ = waiter.reply.send(outcome);
            }
        }
    }

    fn install_snapshot_state(&mut self, state: State) -> Result<(), Error> {
        self.disk.set_min_required_version(version::stored_cluster_version(&state))?;
        self.state = state;

        // The row with the applied index is written last. After a crash before that, the member requests
        // a new snapshot.
        let mut batch = Batch::default();
        self.disk.add_delete_all_state(&mut batch);
        let mut cursor = Some(Vec::new());
        while let Some(from) = cursor {
            cursor = rows::emit_row_page(&self.state, &from, INSTALL_BATCH_BYTES, |row| {
                self.disk.add_state_row(&mut batch, row);
            })?;
            self.disk.write_state(std::mem::take(&mut batch))?;
        }
        self.disk.flush_state()?;

        self.deferred_writes.clear();
        self.shared.counters.written_index.store(self.state.index, Ordering::Relaxed);

        self.shared.state.store(Arc::new(self.state.clone()));
        self.shared.evict_all_views();
        self.shared.expiry.load(&self.state);
        self.shared.lessor.load(&self.state.leases);
        self.shared.watchers.catch_up_after_snapshot(&self.state);
        self.shared.applied.send_replace(self.state.index);
        self.publish_members()
    }
}
