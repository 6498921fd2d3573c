//! Proposing transactions, on the leader or forwarded from a follower.
//!
//! The transactions that arrive in one iteration of the Raft loop are batched into a "group", and each
//! group becomes one log entry. A follower forwards its groups to the leader, and responds to its callers
//! when it applies the entry itself. Writes survive leader changes: a group is resubmitted to a new
//! leader, or after a timeout, until it is applied or its callers give up. The state machine records the
//! applied groups (`machine::mark_group_applied`), so a duplicate has no effect.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Proposal;
use super::node::{Node, raft_error};
use super::wire::{ForwardedWrite, PeerMessage, RejectReason};
use crate::store::encoding::command::{self, TxnBatchId};
use crate::store::error::Error;
use crate::store::shared::PendingTxnBatch;

/// The size at which a batch of transactions becomes a log entry and a new batch is started.
const ENTRY_BYTES_MAX: usize = 1024 * 1024;
/// The maximum exponent of the backoff for resending a forwarded write.
const RETRY_DOUBLINGS_MAX: u64 = 3;
/// The initial backoff in ticks between leadership transfers caused by a full disk.
const TRANSFER_BACKOFF_TICKS: u64 = 600;
/// The maximum backoff in ticks between leadership transfers caused by a full disk.
const TRANSFER_BACKOFF_TICKS_MAX: u64 = 36_000;
/// A `retry_at` value that disables the retry timeout. Used for transactions in this leader's own log,
/// which only a leader change can lose.
const NEVER: u64 = u64::MAX;

/// The backoff between leadership transfers caused by a full disk.
pub(super) struct LeaderTransferBackoff {
    /// The earliest Raft tick at which a full disk may cause another leadership transfer.
    due: u64,
    /// The backoff in ticks that will follow the next leadership transfer.
    delay: u64,
}

impl Default for LeaderTransferBackoff {
    fn default() -> Self {
        Self { due: 0, delay: TRANSFER_BACKOFF_TICKS }
    }
}

/// One attempt to propose a batch of transactions or forward it to the leader.
struct ProposalAttempt {
    number: u64,
    /// The number of earlier attempts to submit this transaction batch.
    attempt: u64,
    uses_reserve: bool,
    data: Arc<Vec<u8>>,
}

impl Node {
    /// Returns whether this member currently accepts proposals and membership changes.
    pub(super) fn accepts_writes(&self) -> bool {
        self.is_leader() && self.raw.raft.lead_transferee.is_none() && !self.awaits_snapshot()
    }

    /// Batches the queued transactions into log entries, and proposes or forwards them.
    pub(super) fn propose(&mut self) -> Result<(), Error> {
        if self.proposals.is_empty() {
            return Ok(());
        }

        self.enqueue_deferred_proposals();
        self.yield_if_disk_full()?;

        let mut proposals = std::mem::take(&mut self.proposals);
        if self.accepts_writes() {
            proposals = self.reject_if_disk_full(proposals);
            return self.submit_in_batches(proposals);
        }

        // A leader with a nearly full disk accepts only what may use the reserve, so group that separately.
        let (essential, others) = proposals.into_iter().partition(|proposal| proposal.uses_reserve);
        self.submit_in_batches(essential)?;
        self.submit_in_batches(others)
    }

    /// Queues the deferrable proposals ahead of the others, so that a lease renewal that arrived in time
    /// is applied before the lease's expiry.
    pub(super) fn enqueue_deferred_proposals(&mut self) {
        let later = std::mem::replace(&mut self.proposals, std::mem::take(&mut self.deferrable));
        self.proposals.extend(later);
    }

    /// Transfers leadership if this member's disk is nearly full, because others may have space. It goes
    /// round-robin to find such a member, and backs off in case there is none.
    pub(super) fn yield_if_disk_full(&mut self) -> Result<(), Error> {
        if self.update_disk_full_flags().is_none() {
            self.transfer_backoff = LeaderTransferBackoff::default();
            return Ok(());
        }
        if self.ticks < self.transfer_backoff.due || !self.accepts_writes() || self.is_sole_voter()
        {
            return Ok(());
        }

        let next = self.next_active_voter(&self.members());
        if next.is_some() {
            self.transfer_leadership(&self.members(), next)?;
            let delay = self.transfer_backoff.delay;
            self.transfer_backoff = LeaderTransferBackoff {
                due: self.ticks + delay,
                delay: (delay * 2).min(TRANSFER_BACKOFF_TICKS_MAX),
            };
            tracing::warn!("disk nearly full, transferring leadership");
        }
        Ok(())
    }

    /// Updates the shared disk-full flags from the free space. Returns the free bytes if the disk is too
    /// full to accept writes.
    pub(super) fn update_disk_full_flags(&mut self) -> Option<u64> {
        let low = self.space.free_bytes_if_low();
        self.shared.counters.disk_full.store(low.is_some(), Ordering::Relaxed);

        let critical = low.is_some_and(|free| free < self.space.required_free_bytes() / 2);
        self.shared.counters.disk_critical.store(critical, Ordering::Relaxed);
        *self.shared.counters.disk_room.lock() = self.space.room();
        low
    }

    fn reject_if_disk_full(&mut self, proposals: Vec<Proposal>) -> Vec<Proposal> {
        let Some(free) = self.update_disk_full_flags() else { return proposals };
        let needed = self.space.required_free_bytes();

        let (pass, reject): (Vec<_>, Vec<_>) =
            proposals.into_iter().partition(|proposal| proposal.uses_reserve);
        for proposal in reject {
            let _ = proposal.waiter.reply.send(Err(Error::DiskFull { free, needed }));
        }
        pass
    }

    fn submit_in_batches(&mut self, proposals: Vec<Proposal>) -> Result<(), Error> {
        let mut group = Vec::new();
        let mut bytes = 0;
        for proposal in proposals {
            bytes += proposal.bytes.len();
            group.push(proposal);
            if bytes >= ENTRY_BYTES_MAX {
                self.submit_new_batch(std::mem::take(&mut group))?;
                bytes = 0;
            }
        }

        match group.is_empty() {
            true => Ok(()),
            false => self.submit_new_batch(group),
        }
    }

    fn submit_new_batch(&mut self, group: Vec<Proposal>) -> Result<(), Error> {
        let compact = match self.accepts_writes() {
            // Include any history compaction that is due in the same log entry.
            true => self.retention.take_due_compactions(&self.shared.state.load()),
            false => Vec::new(),
        };

        let data = command::encode(&compact, group.iter().map(|proposal| &proposal.bytes[..]));
        let data = Arc::new(data);
        let uses_reserve = group.iter().all(|proposal| proposal.uses_reserve);
        let number = self.next_group;
        self.next_group += 1;

        // A sole voter cannot lose the entry to another leader, so it needs no copy to resend.
        let copy = (!self.is_sole_voter()).then(|| data.clone());
        let waiters = group.into_iter().map(|proposal| proposal.waiter).collect();
        let group = PendingTxnBatch {
            waiters,
            uses_reserve,
            data: copy,
            attempts: 0,
            rejected: 0,
            retry_at: NEVER,
        };

        // Register the waiters before proposing, because the apply thread may apply the entry before this
        // function returns.
        self.shared.pending.lock().insert(number, group);
        self.propose_or_forward(ProposalAttempt { number, attempt: 0, uses_reserve, data })
    }

    /// Proposes a batch of transactions or forwards it to the leader, and schedules its retry.
    fn propose_or_forward(&mut self, due: ProposalAttempt) -> Result<(), Error> {
        let ProposalAttempt { number, attempt, uses_reserve, data } = due;
        let low = if uses_reserve || !self.accepts_writes() {
            None
        } else {
            self.update_disk_full_flags()
        };
        if let Some(free) = low {
            // These transactions were batched before this member could accept proposals, so they have not
            // been checked against the free disk space yet.
            let full = Error::DiskFull { free, needed: self.space.required_free_bytes() };
            let group = self.shared.pending.lock().remove(&number);
            group.into_iter().for_each(|group| group.reject(attempt, &full));
            return Ok(());
        }

        let oldest = self.shared.pending.lock().keys().next().copied().unwrap_or(number);
        let member = self.config.node_id;
        let session = self.shared.session;
        let origin = TxnBatchId { member, session, group: number, oldest: oldest.min(number) };
        let timeout = (self.config.election_ticks as u64) << attempt.min(RETRY_DOUBLINGS_MAX);
        let retry_at = if self.accepts_writes() {
            self.propose_batch_as_leader(&origin, data)?.then_some(NEVER)
        } else {
            let write = PeerMessage::Write(ForwardedWrite { origin, attempt, uses_reserve, data });
            let leader = self.leader().filter(|leader| *leader != member);
            let sent = leader.is_some_and(|leader| self.send_to(leader, &write));
            sent.then_some(self.ticks + timeout)
        };

        if let Some(group) = self.shared.pending.lock().get_mut(&number) {
            group.attempts = attempt + u64::from(retry_at.is_some());
            group.retry_at = retry_at.unwrap_or(self.ticks + 1);
        }
        Ok(())
    }

    /// Proposes a batch of transactions as one log entry on the leader. Returns false if Raft dropped the
    /// proposal.
    fn propose_batch_as_leader(
        &mut self,
        origin: &TxnBatchId,
        data: Arc<Vec<u8>>,
    ) -> Result<bool, Error> {
        match self.raw.propose(origin.encode(), Arc::unwrap_or_clone(data)) {
            Ok(()) => Ok(true),
            Err(::raft::Error::ProposalDropped) => Ok(false),
            Err(error) => Err(raft_error(error)),
        }
    }

    /// Proposes a history compaction that is due and has not been piggybacked on a write.
    pub(super) fn propose_due_compaction(&mut self) -> Result<(), Error> {
        let state = self.shared.state.load_full();
        self.retention.record_revision_sample(self.config.clock.monotonic(), &state);
        if !self.accepts_writes() || !self.retention.is_compaction_overdue(&state) {
            return Ok(());
        }

        let data =
            command::encode(&self.retention.take_due_compactions(&state), std::iter::empty());
        match self.raw.propose(Vec::new(), data) {
            Ok(()) | Err(::raft::Error::ProposalDropped) => Ok(()),
            Err(error) => Err(raft_error(error)),
        }
    }

    /// Resubmits pending transaction batches: all of them if `new_leader` is set, otherwise those whose
    /// retry is due. A batch that no caller waits for any more is dropped.
    pub(super) fn resubmit(&mut self, new_leader: bool) -> Result<(), Error> {
        let now = self.ticks;
        let is_accepting = self.accepts_writes();
        let mut due = Vec::new();
        let mut lost = Vec::new();

        {
            let mut pending = self.shared.pending.lock();
            pending.retain(|_, group| group.waiters.iter().any(|waiter| !waiter.reply.is_closed()));
            for (number, group) in pending.iter().filter(|(_, g)| new_leader || g.retry_at <= now) {
                let attempt = group.attempts;
                let uses_reserve = group.uses_reserve;
                match &group.data {
                    Some(data) => {
                        let data = data.clone();
                        due.push(ProposalAttempt { number: *number, attempt, uses_reserve, data });
                    }
                    None if !is_accepting => lost.push(*number),
                    // The entry is already in this leader's log and needs no resend.
                    None => {}
                }
            }

            lost.into_iter().filter_map(|number| pending.remove(&number)).for_each(|group| {
                group.fail(&Error::Unknown);
            });
        }

        due.into_iter().try_for_each(|due| self.propose_or_forward(due))
    }

    /// Proposes a write forwarded by a follower, or responds with the reason for rejecting it.
    pub(super) fn handle_forwarded_write(
        &mut self,
        from: u64,
        write: ForwardedWrite,
    ) -> Result<(), Error> {
        let ForwardedWrite { origin, attempt, uses_reserve, data } = write;
        let low = self.lacks_space_for_batch(uses_reserve, &data);

        let reason = if !self.accepts_writes() {
            RejectReason::NotLeader
        } else if let Some(free) = low {
            RejectReason::DiskFull { free, needed: self.space.required_free_bytes() }
        } else if self.propose_batch_as_leader(&origin, data)? {
            return Ok(());
        } else {
            RejectReason::NotLeader
        };

        let TxnBatchId { session, group, .. } = origin;
        self.send_to(from, &PeerMessage::WriteRejected { session, group, attempt, reason });
        Ok(())
    }

    /// Handles a `WriteRejected` response to a write that this member forwarded.
    pub(super) fn handle_write_rejected(
        &mut self,
        session: u64,
        number: u64,
        attempt: u64,
        reason: RejectReason,
    ) {
        let mut pending = self.shared.pending.lock();
        // Ignore a rejection that answers an earlier attempt to forward this batch.
        let group = pending.get_mut(&number).filter(|group| group.attempts == attempt + 1);
        let Some(group) = group.filter(|_| session == self.shared.session) else { return };

        match reason {
            RejectReason::NotLeader => {
                group.rejected += u64::from(group.rejected == attempt);
                group.retry_at = self.ticks + 1;
            }
            RejectReason::DiskFull { free, needed } => {
                let full = Error::DiskFull { free, needed };
                let group = pending.remove(&number);
                group.into_iter().for_each(|group| group.reject(attempt, &full));
            }
        }
    }
}
