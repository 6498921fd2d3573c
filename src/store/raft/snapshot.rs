//! Snapshot transfer. Raft's `MsgSnapshot` carries only metadata (the "offer"); the receiver then pulls
//! the data in chunks.
//!
//! Pulling gives flow control: neither side buffers more than one chunk beside its state, no message is
//! large, and an interrupted transfer resumes at its cursor. Chunks consist of rows, which have their own
//! checksums and format versions, so the receiver installs exactly what it would have written itself. An
//! offered state is immutable, and retaining it only costs the memory of what has changed since.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::channel;

use ::raft::eraftpb::{Entry, Message, MessageType, Snapshot};
use ::raft::{INVALID_INDEX, ProgressState, SnapshotStatus};

use super::apply::ApplyRequest;
use super::node::Node;
use super::storage::{Position, decode_members, to_members};
use super::wire::PeerMessage;
use crate::store::encoding::rows::{self, StateLoader};
use crate::store::error::Error;
use crate::store::shared::SharedStoreState;
use crate::store::state::machine::State;

/// Ticks without progress after which both sender and receiver abandon a transfer.
const TRANSFER_TIMEOUT_TICKS: u64 = 600;

/// A snapshot that is being sent to a member.
struct OutgoingSnapshot {
    state: Arc<State>,
    /// The Raft tick at which the receiver last requested a snapshot chunk.
    last_request: u64,
    /// Whether the last snapshot chunk was sent. The receiver may still request it again.
    sent_all: bool,
    /// Whether the transfer's success or failure has been reported to raft-rs.
    reported: bool,
}

/// The snapshots that are being sent, by receiver.
pub(super) struct OutgoingSnapshots {
    shared: Arc<SharedStoreState>,
    now: u64,
    by_member: HashMap<u64, OutgoingSnapshot>,
}

/// One chunk of a snapshot.
#[derive(Clone, PartialEq, Debug)]
pub(in crate::store) struct Chunk {
    /// The log index of the snapshot.
    pub(in crate::store) index: u64,
    /// The position in the snapshot at which this chunk starts, echoed from the request.
    pub(in crate::store) cursor: Vec<u8>,
    /// The position in the snapshot at which the next chunk starts. `None` in the last chunk.
    pub(in crate::store) next: Option<Vec<u8>>,
    /// The serialized rows: table, key and value of each.
    pub(in crate::store) rows: Vec<u8>,
}

/// A snapshot that is being received.
pub(super) struct IncomingSnapshot {
    /// Raft's snapshot message, which is passed to Raft once all chunks have arrived.
    offer: Box<Message>,
    loader: StateLoader,
    cursor: Vec<u8>,
    /// The Raft ticks at which the last chunk arrived and the last chunk request was sent.
    last_chunk: u64,
    last_request: u64,
}

impl OutgoingSnapshots {
    pub(super) fn new(shared: Arc<SharedStoreState>) -> Self {
        Self { shared, now: 0, by_member: HashMap::new() }
    }

    /// Returns the metadata of a snapshot for member `to`. A running transfer's snapshot is reused while
    /// the log still continues from it, so that the transfer can resume. Returns `None` while the applied
    /// state is older than `needed` or does not include the member.
    pub(super) fn snapshot_for_member(
        &mut self,
        to: u64,
        needed: u64,
    ) -> Result<Option<Snapshot>, Error> {
        let existing = self.by_member.get(&to).filter(|offer| offer.state.index >= needed);
        let state =
            existing.map_or_else(|| self.shared.state.load_full(), |offer| offer.state.clone());
        let members = decode_members(&state.members)?;
        if state.index < needed || !to_members(&members).contains(to) {
            return Ok(None);
        }

        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = state.index;
        metadata.term = state.term;
        metadata.set_conf_state(members);

        let offer =
            OutgoingSnapshot { state, last_request: self.now, sent_all: false, reported: false };
        self.by_member.insert(to, offer);
        Ok(Some(snapshot))
    }

    /// Returns the chunk after `cursor`, or `None` if that snapshot is no longer retained.
    fn chunk_after_cursor(
        &mut self,
        to: u64,
        index: u64,
        cursor: Vec<u8>,
        bytes_max: usize,
    ) -> Result<Option<Chunk>, Error> {
        let offer = self.by_member.get_mut(&to).filter(|offer| offer.state.index == index);
        let Some(offer) = offer else { return Ok(None) };

        offer.last_request = self.now;
        let (rows, next) = rows::serialize_row_page(&offer.state, &cursor, bytes_max)?;
        Ok(Some(Chunk { index, cursor, next, rows }))
    }

    /// Returns the lowest index of the snapshots being sent. Their receivers need the log after it.
    pub(super) fn oldest_snapshot_index(&self) -> Option<u64> {
        self.by_member.values().map(|offer| offer.state.index).min()
    }
}

impl Node {
    /// Handles the leader's `MsgSnapshot`. Starts pulling the chunks, unless raft-rs can respond without
    /// the snapshot data.
    pub(super) fn handle_snapshot_offer(&mut self, message: Box<Message>) {
        let metadata = message.get_snapshot().get_metadata();
        let index = metadata.index;
        let term = metadata.term;
        let raft = &self.raw.raft;
        let redundant = index < raft.raft_log.committed
            || (raft.pending_request_snapshot == 0 && raft.raft_log.match_term(index, term));
        if message.term < raft.term || redundant {
            return self.step(*message);
        }

        if self.update_disk_full_flags().is_some() {
            // The disk is too full for a snapshot. The leader will resend its `MsgSnapshot`.
            return;
        }

        let now = self.ticks;
        match &mut self.incoming {
            // The leader resent the same `MsgSnapshot` after a lost chunk. Resume the transfer.
            Some(incoming) if incoming.offer.from == message.from && incoming.index() == index => {
                incoming.offer = message;
            }
            _ => {
                tracing::info!(from = message.from, index, "receiving snapshot from the leader");
                self.incoming = Some(IncomingSnapshot {
                    offer: message,
                    loader: StateLoader::default(),
                    cursor: Vec::new(),
                    last_chunk: now,
                    last_request: now,
                });
                self.request_chunk();
            }
        }
    }

    fn request_chunk(&mut self) {
        let Some(incoming) = &mut self.incoming else { return };
        incoming.last_request = self.ticks;

        let request =
            PeerMessage::ChunkRequest { index: incoming.index(), cursor: incoming.cursor.clone() };
        let from = incoming.offer.from;
        self.send_to(from, &request);
    }

    /// Responds to a member's request for the next chunk.
    pub(super) fn handle_chunk_request(&mut self, to: u64, index: u64, cursor: Vec<u8>) {
        let max = self.config.snapshot_piece_bytes;
        let chunk = self.raw.store().offers.borrow_mut().chunk_after_cursor(to, index, cursor, max);
        let response = match chunk {
            Ok(Some(chunk)) => PeerMessage::Chunk(chunk),
            Ok(None) => PeerMessage::ChunkUnavailable { index },
            // The peer requested an invalid snapshot position. The local state is not corrupt.
            Err(error) => {
                tracing::warn!(to, %error, "snapshot chunk request has an invalid cursor");
                PeerMessage::ChunkUnavailable { index }
            }
        };

        let last = matches!(&response, PeerMessage::Chunk(chunk) if chunk.next.is_none());
        if self.send_to(to, &response) && last {
            self.report_snapshot_status(to, SnapshotStatus::Finish);
        }
    }

    /// Reports a transfer's outcome, so that Raft resumes replicating to the member or probes it.
    fn report_snapshot_status(&mut self, to: u64, status: SnapshotStatus) {
        if let Some(offer) = self.raw.store().offers.borrow_mut().by_member.get_mut(&to) {
            offer.sent_all = status == SnapshotStatus::Finish;
            offer.reported = true;
        }
        self.raw.report_snapshot(to, status);
    }

    /// Loads a received chunk and requests the next one.
    pub(super) fn handle_chunk(&mut self, from: u64, chunk: Chunk) -> Result<(), Error> {
        let now = self.ticks;
        let Some(incoming) = &mut self.incoming else { return Ok(()) };
        let expected = (incoming.offer.from, incoming.index(), &incoming.cursor);
        if expected != (from, chunk.index, &chunk.cursor) {
            return Ok(());
        }

        incoming.last_chunk = now;
        if let Err(error) = incoming.loader.load_serialized_rows(&chunk.rows) {
            if matches!(error, Error::UnsupportedVersion(_)) {
                return Err(error);
            }
            tracing::error!(from, %error, "failed to decode snapshot chunk");
            self.incoming = None;
            return Ok(());
        }

        match chunk.next {
            Some(next) => {
                incoming.cursor = next;
                self.request_chunk();
            }
            None => self.finish_snapshot(),
        }
        Ok(())
    }

    /// Abandons a transfer whose snapshot the leader no longer retains. The leader will offer a new one.
    pub(super) fn handle_chunk_unavailable(&mut self, from: u64, index: u64) {
        self.incoming.take_if(|incoming| incoming.offer.from == from && incoming.index() == index);
    }

    /// Builds the state after the last chunk, and passes the snapshot message to Raft.
    fn finish_snapshot(&mut self) {
        let Some(IncomingSnapshot { offer, loader, .. }) = self.incoming.take() else { return };
        let metadata = offer.get_snapshot().get_metadata();
        let expected = (metadata.index, metadata.term);

        match loader.finish() {
            Ok(Some(state)) if (state.index, state.term) == expected => {
                self.received.push(state);
                self.step(*offer);
            }
            Ok(_) => tracing::error!(?expected, "received snapshot has the wrong position"),
            Err(error) => tracing::error!(%error, "received snapshot is inconsistent"),
        }
    }

    /// Installs a received snapshot: replaces the state once all earlier entries are applied, then resets
    /// the log.
    pub(super) fn install(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        let index = snapshot.get_metadata().index;
        let received = self.received.iter().position(|state| state.index == index);
        let missing =
            || Error::Corrupt("raft accepted a snapshot whose data was not received".to_owned());
        let state = Box::new(self.received.swap_remove(received.ok_or_else(missing)?));

        let position = Position::of(&state);
        let members = decode_members(&state.members)?;

        // The marker must be durable first, because a crash may leave a state that the log lacks.
        self.raw.store().mark_snapshot_installing(position)?;
        let (done, installed) = channel();
        self.work.send(ApplyRequest::Install { state, done }).map_err(|_| Error::Closed)?;
        self.helpers.wait(&installed)?;

        self.checks.diverged = false;
        self.raw.mut_store().reset_to_snapshot(position, members)
    }

    /// Retries stalled snapshot transfers, and abandons those that have timed out.
    pub(super) fn check_snapshot_timeouts(&mut self) {
        let now = self.ticks;
        let timeout = self.config.election_ticks as u64;
        if let Some(incoming) = &self.incoming {
            if now - incoming.last_chunk > TRANSFER_TIMEOUT_TICKS {
                self.incoming = None;
            } else if now - incoming.last_request > timeout {
                self.request_chunk();
            }
        }

        let mut timed_out = Vec::new();
        {
            let mut offers = self.raw.store().offers.borrow_mut();
            offers.now = now;
            offers.by_member.retain(|to, offer| {
                let idle = now - offer.last_request;
                if idle > 2 * timeout && !offer.reported {
                    timed_out.push(*to);
                }
                let max = if offer.sent_all { 4 * timeout } else { TRANSFER_TIMEOUT_TICKS };
                idle <= max
            });
        }

        for to in timed_out {
            let progress = self.raw.raft.prs().get(to);
            if progress.is_some_and(|progress| progress.state == ProgressState::Snapshot) {
                // The member may have restarted and lost the transfer. Let Raft probe its log.
                self.report_snapshot_status(to, SnapshotStatus::Failure);
            }
        }
    }

    /// Requests a snapshot if this member's state machine data is missing or has diverged. The leader
    /// would not send one by itself, because this member's log is not empty.
    pub(super) fn request_snapshot_if_needed(&mut self) -> Result<(), Error> {
        if self.awaits_snapshot() && self.is_leader() {
            return self.transfer_to_member_with_state();
        }

        let wanted = self.awaits_snapshot() || self.checks.diverged;
        if wanted && self.raw.store().last_log_index() > 0 && self.incoming.is_none() {
            // raft-rs rejects a snapshot request until an entry of the leader's term has arrived. The
            // next tick retries.
            let _ = self.raw.request_snapshot();
        }
        Ok(())
    }

    /// Transfers leadership to a member that has state machine data. A member without that data is only
    /// elected because it has the longest log; the target takes over once it has replicated that log.
    fn transfer_to_member_with_state(&mut self) -> Result<(), Error> {
        let self_id = self.config.node_id;
        let members = self.members();
        let candidate = |id: &u64| {
            let progress = self.raw.raft.prs().get(*id)?;
            // A member that lacks state machine data has a pending snapshot request.
            let has_state = progress.pending_request_snapshot == INVALID_INDEX;
            (progress.recent_active && has_state).then_some((progress.matched, *id))
        };

        let next = members.voters.iter().filter(|id| **id != self_id).filter_map(candidate).max();
        match next.filter(|_| self.raw.raft.lead_transferee.is_none()) {
            Some((_, id)) => self.transfer_leadership(&members, Some(id)).map(drop),
            None => Ok(()),
        }
    }

    pub(super) fn awaits_snapshot(&self) -> bool {
        self.shared.state.load().index == 0
    }

    /// Returns whether `message` transfers leadership to this member and must be dropped because the
    /// member has no state machine data. Such a member should only lead if it has the longest log.
    pub(super) fn must_drop_leader_transfer(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgTimeoutNow && self.awaits_snapshot()
    }

    /// Skips committed entries that the awaited snapshot will include. Membership changes are still
    /// applied, because this member may have to vote or lead.
    pub(super) fn skip_entries_in_snapshot(&mut self, entries: &[Entry]) -> Result<(), Error> {
        // Apply configuration changes only if the current membership is known. Otherwise the result would
        // be wrong.
        if !self.members().voters.is_empty() {
            entries.iter().try_for_each(|entry| self.change_members(entry).map(drop))?;
        }

        let store = self.raw.mut_store();
        store.skipped_index = entries.last().map_or(store.skipped_index, |entry| entry.index);
        Ok(())
    }

    /// Returns the index of the last log entry that was applied, or skipped while waiting for a snapshot.
    pub(super) fn applied_index(&self) -> u64 {
        match self.shared.state.load().index {
            0 => self.raw.store().skipped_index,
            index => index,
        }
    }
}

impl IncomingSnapshot {
    fn index(&self) -> u64 {
        self.offer.get_snapshot().get_metadata().index
    }
}
