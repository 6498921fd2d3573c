//! The Raft thread's main loop.
//!
//! Each round takes all pending inputs, proposes them in a few entries, persists Raft's `Ready` with one
//! fsync, and applies committed entries or passes them to the apply thread. Only the leader proposes,
//! because raft-rs would forward a follower's proposal without an id. The sibling modules hold further
//! `impl Node` blocks.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use ::raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType, Message, MessageType};
use ::raft::{RawNode, Ready, SnapshotStatus, StateRole};
use prost::Message as _;
use tokio::sync::oneshot;

use super::apply::ApplyRequest;
use super::conf_change::PendingRemoval;
use super::consistency::HashChecks;
use super::election_timeout::{self, AdaptiveTimeout};
use super::group_commit::GroupCommit;
use super::idle::TickTimer;
use super::reads::PendingReads;
use super::snapshot::IncomingSnapshot;
use super::storage::{LogStore, encode_members, to_committed_entry, to_members};
use super::wire::{Fragmenter, PeerMessage};
use super::writes::LeaderTransferBackoff;
use super::{HelperThreads, Proposal, RaftThreadInput, logger};
use crate::store::config::Config;
use crate::store::disk::space::SpaceMonitor;
use crate::store::disk::{Batch, Disk};
use crate::store::error::Error;
use crate::store::members::{ChangeStatus, Members};
use crate::store::shared::{Leadership, SharedStoreState};
use crate::store::state::machine::State;
use crate::store::state::retention::Retention;

/// The maximum number of inputs that one iteration of the Raft loop handles before it writes to disk.
const INPUTS_PER_ROUND_MAX: usize = 4096;
/// The maximum size of the entries in one append message.
const MESSAGE_BYTES_MAX: u64 = 1024 * 1024;
/// The maximum number of in-flight append messages per peer.
const INFLIGHT_MESSAGES_MAX: usize = 256;
/// The maximum size of the committed entries passed to the apply thread at once.
const COMMITTED_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// The state of the Raft thread.
pub(in crate::store) struct Node {
    pub(super) raw: RawNode<LogStore>,
    pub(super) config: Config,
    pub(super) disk: Arc<Disk>,
    pub(super) shared: Arc<SharedStoreState>,
    pub(super) work: Sender<ApplyRequest>,
    pub(super) inputs: Sender<RaftThreadInput>,
    pub(super) helpers: Box<dyn HelperThreads>,
    pub(super) space: SpaceMonitor,
    pub(super) retention: Retention,
    fragmenter: Fragmenter,
    /// The transactions to propose in the current iteration of the Raft loop.
    pub(super) proposals: Vec<Proposal>,
    /// Deferrable transactions, which wait for another write or the next tick.
    pub(super) deferrable: Vec<Proposal>,
    pub(super) group_commit: GroupCommit,
    /// The sequence number of the next transaction batch that this member proposes.
    pub(super) next_group: u64,
    /// The term and leader to which pending transactions were submitted; a change resubmits them.
    submitted_to: TermLeader,
    pub(super) reads: PendingReads,
    /// Membership requests forwarded to the leader, by request id.
    pub(super) membership_requests: HashMap<u64, oneshot::Sender<ChangeStatus>>,
    pub(super) next_request_id: u64,
    /// Pending voter removals, by member id.
    pub(super) removals: HashMap<u64, PendingRemoval>,
    /// The snapshot being received from the leader.
    pub(super) incoming: Option<IncomingSnapshot>,
    /// Fully received snapshots, held until Raft accepts or ignores them.
    pub(super) received: Vec<State>,
    pub(super) ticks: u64,
    /// The monotonic time of the last tick.
    last_tick: Duration,
    /// The tick of the last message from each member.
    pub(super) last_heard: HashMap<u64, u64>,
    /// When the last message from the leader arrived.
    leader_heard: LeaderContact,
    pub(super) checks: HashChecks,
    timeout: AdaptiveTimeout,
    election: ElectionTimeout,
    /// Limits how often a leader with a nearly full disk transfers leadership.
    pub(super) transfer_backoff: LeaderTransferBackoff,
    /// During shutdown, the tick at which to stop even if the leadership transfer has not finished.
    stop_deadline: Option<u64>,
    /// The number of applied transactions when the store was last checked for being idle.
    pub(super) idle_check_txns: u64,
    /// The value that `written_index` must reach before the next [`ApplyRequest::Write`] is sent.
    pub(super) write_target: u64,
    /// The Raft index that RocksDB must have flushed before another memtable flush starts.
    pub(super) flush_target: u64,
}

/// A term and its leader.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct TermLeader {
    term: u64,
    leader_id: u64,
}

/// The term and tick in which a message from the leader arrived.
#[derive(Clone, Copy, Default)]
struct LeaderContact {
    term: u64,
    tick: u64,
}

/// The randomized election timeout, and the term and timeout multiplier for which it was computed.
struct ElectionTimeout {
    term: u64,
    multiplier: u64,
    ticks: usize,
}

/// The arguments of [`Node::new`].
pub(in crate::store) struct NodeArgs {
    pub(in crate::store) config: Config,
    pub(in crate::store) disk: Arc<Disk>,
    pub(in crate::store) log: LogStore,
    pub(in crate::store) shared: Arc<SharedStoreState>,
    pub(in crate::store) work: Sender<ApplyRequest>,
    pub(in crate::store) inputs: Sender<RaftThreadInput>,
    pub(in crate::store) helpers: Box<dyn HelperThreads>,
}

pub(super) fn raft_error(error: ::raft::Error) -> Error {
    Error::Corrupt(format!("raft: {error}"))
}

impl Node {
    /// Starts Raft from the recovered log and state.
    pub(in crate::store) fn new(args: NodeArgs) -> Result<Self, Error> {
        let NodeArgs { config, disk, log, shared, work, inputs, helpers } = args;
        let applied = match shared.state.load().index {
            // The state machine is empty. The leader's snapshot will include the committed entries.
            0 => log.skipped_index,
            index => index,
        };

        let raft = ::raft::Config {
            id: config.node_id,
            election_tick: config.election_ticks,
            max_election_tick: 2 * config.election_ticks * election_timeout::FACTOR_MAX as usize,
            heartbeat_tick: config.heartbeat_ticks,
            applied,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: INFLIGHT_MESSAGES_MAX,
            check_quorum: true,
            pre_vote: true,
            max_committed_size_per_ready: COMMITTED_BYTES_MAX,
            ..::raft::Config::default()
        };

        let checks = HashChecks::new(log.last_log_index());
        let raw = RawNode::new(&raft, log, &logger::logger()).map_err(raft_error)?;

        let mut node = Self {
            raw,
            space: SpaceMonitor::new(
                &config.dir,
                disk.clone(),
                config.clock.clone(),
                config.disk_free_bytes_min,
                config.ballast_bytes,
            ),
            retention: Retention::new(config.history_age_max, config.history_bytes_max),
            last_tick: config.clock.monotonic(),
            fragmenter: Fragmenter::new(shared.cluster_tag),
            config,
            disk,
            shared,
            work,
            inputs,
            helpers,
            proposals: Vec::new(),
            deferrable: Vec::new(),
            group_commit: GroupCommit::default(),
            next_group: 0,
            submitted_to: TermLeader::default(),
            reads: PendingReads::default(),
            membership_requests: HashMap::new(),
            next_request_id: 0,
            removals: HashMap::new(),
            incoming: None,
            received: Vec::new(),
            ticks: 0,
            last_heard: HashMap::new(),
            leader_heard: LeaderContact::default(),
            checks,
            timeout: AdaptiveTimeout::default(),
            election: ElectionTimeout { term: u64::MAX, multiplier: 0, ticks: 0 },
            transfer_backoff: LeaderTransferBackoff::default(),
            stop_deadline: None,
            idle_check_txns: 0,
            write_target: 0,
            flush_target: 0,
        };

        // Check the free space before the log is replayed, because replay may write rows.
        node.update_disk_full_flags();
        if node.is_sole_voter() {
            // No other member can become leader, so do not wait for the election timeout.
            node.raw.campaign().map_err(raft_error)?;
        }
        Ok(node)
    }

    /// Runs until it receives [`RaftThreadInput::Stop`].
    pub(in crate::store) fn run(mut self, inputs: &Receiver<RaftThreadInput>) -> Result<(), Error> {
        let mut timer = TickTimer::new(self.config.tick, Instant::now());
        let mut is_running = self.run_once(None, inputs, false)?;

        while is_running {
            let input = match inputs.recv_timeout(timer.wait(Instant::now())) {
                Ok(input) => self.wait_for_writers(input, inputs),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };

            let now = Instant::now();
            self.count_skipped_ticks(timer.wake(now));

            let tick = timer.take_tick(now);
            let last_index = self.raw.store().last_log_index();
            is_running = self.run_once(input, inputs, tick)?;
            self.group_commit.end_round(Instant::now());

            // A tick that has proposed something, such as one step of a compaction, may have more to do.
            if tick && last_index == self.raw.store().last_log_index() {
                timer.allow_skipping(self.skippable_ticks());
            }
        }
        Ok(())
    }

    /// Runs one iteration: handles `input` and those queued after it, ticks if `tick` is set, then
    /// persists and sends. Returns false once shutdown is complete, including any leadership transfer.
    pub(in crate::store) fn run_once(
        &mut self,
        mut input: Option<RaftThreadInput>,
        inputs: &Receiver<RaftThreadInput>,
        tick: bool,
    ) -> Result<bool, Error> {
        let mut taken = 0;
        while let Some(next) = input.take() {
            if matches!(next, RaftThreadInput::Stop) && !self.begin_shutdown()? {
                return Ok(false);
            }
            self.handle_input(next)?;
            taken += 1;
            if taken < INPUTS_PER_ROUND_MAX {
                input = inputs.try_recv().ok();
            }
        }

        if tick {
            self.tick()?;
        }
        self.process_pending_work()?;

        let transferred = || !self.is_leader() && self.shared.pending.lock().is_empty();
        Ok(self.stop_deadline.is_none_or(|latest| self.ticks < latest && !transferred()))
    }

    fn handle_input(&mut self, input: RaftThreadInput) -> Result<(), Error> {
        match input {
            RaftThreadInput::Propose(proposal) => self.enqueue_proposal(proposal),
            RaftThreadInput::Read(waiter) => self.reads.queued.push(waiter),
            RaftThreadInput::Message(from, wire) => self.handle_message(from, wire)?,
            RaftThreadInput::MemberDown(id) => self.handle_member_down(id),
            RaftThreadInput::MemberConnected(id) => self.handle_member_connected(id),
            RaftThreadInput::MembershipRequest { goal, leader, reply } => {
                self.request_membership_change(goal, leader, reply)?
            }
            RaftThreadInput::HashState(state) => self.hash_state(state)?,
            RaftThreadInput::Hashed(index, hash) => self.broadcast_hash(index, hash)?,
            RaftThreadInput::Applied | RaftThreadInput::Stop => {}
        }
        Ok(())
    }

    fn handle_message(&mut self, from: u64, wire: PeerMessage) -> Result<(), Error> {
        self.last_heard.insert(from, self.ticks);
        if self.leader() == Some(from) {
            let now = LeaderContact { term: self.raw.raft.term, tick: self.ticks };
            let before = std::mem::replace(&mut self.leader_heard, now);
            if before.term == now.term {
                let base = self.config.election_ticks as u64;
                self.timeout.record_delay(now.tick, now.tick - before.tick, base);
            }
        }

        match wire {
            PeerMessage::Raft(message) if message.get_msg_type() == MessageType::MsgSnapshot => {
                self.handle_snapshot_offer(message);
            }
            PeerMessage::Raft(message) if self.check_lost_log(&message)? => {}
            PeerMessage::Raft(message) if self.lacks_space_for(&message) => {}
            PeerMessage::Raft(message) if self.must_drop_leader_transfer(&message) => {}
            PeerMessage::Raft(message) if self.is_stale_rejection(&message) => {}
            PeerMessage::Raft(message) => self.step(*message),
            PeerMessage::Write(write) => self.handle_forwarded_write(from, write)?,
            PeerMessage::WriteRejected { session, group, attempt, reason } => {
                self.handle_write_rejected(session, group, attempt, reason);
            }
            PeerMessage::ChunkRequest { index, cursor } => {
                self.handle_chunk_request(from, index, cursor)
            }
            PeerMessage::Chunk(chunk) => self.handle_chunk(from, chunk)?,
            PeerMessage::ChunkUnavailable { index } => self.handle_chunk_unavailable(from, index),
            PeerMessage::MembershipRequest { request_id, goal } => {
                self.handle_membership_request(from, request_id, goal)?
            }
            PeerMessage::MembershipResponse { request_id, status } => {
                if let Some(reply) = self.membership_requests.remove(&request_id) {
                    let _ = reply.send(status);
                }
            }
            PeerMessage::Hash { index, hash } => self.record_hash(from, index, hash)?,
            PeerMessage::HashMismatch => self.handle_hash_mismatch(from),
            PeerMessage::Fragment { message, number, count, bytes } => {
                if let Some(complete) =
                    self.fragmenter.reassemble(from, (message, number, count), bytes)
                {
                    self.handle_reassembled_message(from, &complete)?;
                }
            }
        }
        Ok(())
    }

    fn handle_reassembled_message(&mut self, from: u64, bytes: &[u8]) -> Result<(), Error> {
        match PeerMessage::decode(bytes, self.shared.cluster_tag, (from, self.config.node_id)) {
            // Fragments do not nest, which bounds the recursion.
            Ok(PeerMessage::Fragment { .. }) => {}
            Ok(wire) => self.handle_message(from, wire)?,
            Err(error) => tracing::warn!(from, %error, "rejected peer message"),
        }
        Ok(())
    }

    pub(super) fn step(&mut self, message: Message) {
        self.record_handover(&message);
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(%error, "raft rejected peer message");
        }
    }

    /// Sends a message to a peer. Returns false if it is unreachable. The caller retries lost messages.
    pub(super) fn send_to(&mut self, to: u64, wire: &PeerMessage) -> bool {
        let Some(transport) = &self.config.transport else { return false };
        self.fragmenter.split(to, wire).into_iter().all(|message| transport.send(to, message))
    }

    fn process_pending_work(&mut self) -> Result<(), Error> {
        self.handle_leader_change()?;
        self.propose()?;
        self.send_read_index();

        loop {
            while self.raw.has_ready() {
                self.on_ready()?;
            }

            let applied = self.applied_index();
            if applied != 0 {
                self.raw.advance_apply_to(applied);
            }

            // `advance_apply_to` may have proposed the entry that leaves joint consensus.
            if !self.raw.has_ready() {
                break;
            }
        }

        self.received.clear();
        self.set_election_timeout();
        self.publish_leadership();
        Ok(())
    }

    /// Resubmits all pending reads and writes after a leader change.
    fn handle_leader_change(&mut self) -> Result<(), Error> {
        let now = TermLeader { term: self.raw.raft.term, leader_id: self.raw.raft.leader_id };
        if self.leader().is_none() || now == self.submitted_to {
            return Ok(());
        }

        self.submitted_to = now;
        self.reads.requeue_all();
        self.resubmit(true)
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub(super) fn leader(&self) -> Option<u64> {
        Some(self.raw.raft.leader_id).filter(|id| *id != ::raft::INVALID_ID)
    }

    /// Returns the cluster membership as of the last committed Raft entry.
    pub(super) fn members(&self) -> Members {
        to_members(&self.raw.store().members)
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        let members = &self.raw.store().members;
        members.voters == [self.config.node_id] && members.voters_outgoing.is_empty()
    }

    /// Returns whether this is the only member in both the committed and the applied membership. If so,
    /// no other member can have acknowledged a write that is not applied here.
    fn is_sole_member(&self) -> bool {
        let self_id = [self.config.node_id];
        let is_sole = |members: &Members| members.voters == self_id && members.ids().eq(self_id);
        is_sole(&self.members()) && is_sole(&self.shared.members.borrow())
    }

    /// Begins shutdown. Returns true if a leadership transfer has to finish first.
    fn begin_shutdown(&mut self) -> Result<bool, Error> {
        if self.is_leader() {
            self.transfer_leadership(&self.members(), None)?;
        }

        if self.raw.raft.lead_transferee.is_some() {
            self.stop_deadline = Some(self.ticks + self.config.election_ticks as u64);
        }
        Ok(self.stop_deadline.is_some())
    }

    fn on_ready(&mut self) -> Result<(), Error> {
        let mut ready = self.raw.ready();
        if ready.ss().is_some_and(|soft| soft.raft_state != StateRole::Leader) {
            self.shared.sole_member.store(false, Ordering::SeqCst);
            self.retention.clear_proposed_compactions();
        }

        // A leader sends its entries before its own fsync, so that followers write in parallel.
        self.send_raft_messages(ready.take_messages());
        for read in ready.take_read_states() {
            self.complete_reads(&read.request_ctx, read.index);
        }

        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot().clone();
            self.install(&snapshot)?;
        }

        let mut committed = ready.take_committed_entries();
        if committed.iter().all(|entry| entry.get_entry_type() == EntryType::EntryNormal) {
            // Let the apply thread process these entries during the fsync. A batch with a configuration
            // change must wait until this `Ready` is persisted.
            self.dispatch_committed(std::mem::take(&mut committed))?;
        }

        // Votes and acknowledgements may only be sent once what they promise is durable.
        self.persist(&ready)?;
        self.send_raft_messages(ready.take_persisted_messages());

        let mut light = self.raw.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().hard_state.commit = commit;
        }
        self.send_raft_messages(light.take_messages());

        committed.append(&mut light.take_committed_entries());
        self.dispatch_committed(committed)?;

        if self.is_leader() && self.raw.raft.prs().get(self.config.node_id).is_none() {
            // An earlier leader's entry removed this member. Step down, or raft-rs would panic.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, ::raft::INVALID_ID);
        }
        Ok(())
    }

    /// Persists entries and hard state in one batch, with an fsync if Raft requires it.
    fn persist(&mut self, ready: &Ready) -> Result<(), Error> {
        if ready.entries().is_empty() && ready.hs().is_none() {
            return Ok(());
        }

        let store = self.raw.mut_store();
        let mut batch = Batch::default();
        if let Some(hard_state) = ready.hs() {
            store.hard_state = hard_state.clone();
        }
        store.append(&mut batch, ready.entries());
        store.add_hard_state(&mut batch);

        self.disk.write_log(batch, ready.must_sync())?;
        if ready.must_sync() {
            self.shared.counters.syncs.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    fn send_raft_messages(&mut self, messages: Vec<Message>) {
        for mut message in messages {
            self.mark_if_disk_full(&mut message);
            let to = message.to;
            let kind = message.get_msg_type();

            if self.send_to(to, &PeerMessage::Raft(Box::new(message))) {
                continue;
            }

            self.raw.report_unreachable(to);
            self.reads.send_failed |= kind == MessageType::MsgReadIndex;
            if kind == MessageType::MsgSnapshot {
                self.raw.report_snapshot(to, SnapshotStatus::Failure);
            }
        }
    }

    fn dispatch_committed(&mut self, entries: Vec<Entry>) -> Result<(), Error> {
        let Some(last) = entries.last().map(|entry| entry.index) else { return Ok(()) };
        if self.awaits_snapshot() {
            return self.skip_entries_in_snapshot(&entries);
        }

        let mut committed = Vec::with_capacity(entries.len());
        for entry in entries {
            let members = self.change_members(&entry)?;
            committed.push(to_committed_entry(entry, members));
        }

        self.raw.mut_store().trim_cache(last, self.shared.sole_member.load(Ordering::SeqCst));
        self.apply(committed)
    }

    /// Applies a membership change to Raft. Returns the encoded membership for the state machine.
    pub(super) fn change_members(&mut self, entry: &Entry) -> Result<Option<bytes::Bytes>, Error> {
        let unreadable = |error: prost::DecodeError| Error::Corrupt(error.to_string());
        let change = match entry.get_entry_type() {
            EntryType::EntryNormal => return Ok(None),
            EntryType::EntryConfChange => {
                let change = ConfChange::decode(&entry.data[..]).map_err(unreadable)?;
                ::raft::eraftpb::ConfChangeV2 {
                    changes: vec![::raft::eraftpb::ConfChangeSingle {
                        change_type: change.change_type,
                        node_id: change.node_id,
                    }],
                    context: change.context,
                    ..ConfChangeV2::default()
                }
            }
            EntryType::EntryConfChangeV2 => {
                ConfChangeV2::decode(&entry.data[..]).map_err(unreadable)?
            }
        };

        // Linearizable reads must go through ReadIndex again before other members can vote.
        self.shared.sole_member.store(false, Ordering::SeqCst);
        let members = match self.raw.apply_conf_change(&change) {
            Ok(members) => members,
            Err(error) => {
                // Every member rejects this configuration change in the same way, so skipping it is safe.
                tracing::error!(index = entry.index, %error, "membership change rejected");
                return Ok(None);
            }
        };

        let encoded = encode_members(&members);
        self.raw.mut_store().set_members(members, entry.index)?;
        Ok(Some(encoded.into()))
    }

    /// Accounts for a deliberate sleep, which the next tick must not take for a stall.
    fn count_skipped_ticks(&mut self, skipped: u32) {
        self.ticks += u64::from(skipped);
        self.last_tick += skipped * self.config.tick;
    }

    fn tick(&mut self) -> Result<(), Error> {
        self.ticks += 1;

        let base = self.config.election_ticks as u64;
        let now = self.config.clock.monotonic();
        let since = now.saturating_sub(std::mem::replace(&mut self.last_tick, now));
        let stall = since.as_nanos() / self.config.tick.as_nanos().max(1);
        self.timeout.record_delay(self.ticks, u64::try_from(stall).unwrap_or(u64::MAX), base);

        let factor = self.timeout.timeout_multiplier(self.ticks, base);
        if self.is_leader() && !self.ticks.is_multiple_of(factor) {
            // Stretch the CheckQuorum interval by the same multiplier, to give followers more time.
            let elapsed = &mut self.raw.raft.election_elapsed;
            *elapsed = elapsed.saturating_sub(1);
        }

        self.raw.tick();
        self.enqueue_deferred_proposals();
        self.retry_reads();
        self.resubmit(false)?;

        self.check_snapshot_timeouts();
        self.request_snapshot_if_needed()?;
        self.yield_if_disk_full()?;

        self.propose_due_compaction()?;
        self.propose_hash_check()?;

        self.publish_progress();
        self.flush_if_idle()?;
        self.truncate_log()
    }

    /// Handles a report that member `id` has exited. If it was the leader, starts an election before the
    /// usual timeout. The election is delayed by a few heartbeats: the other members only vote once they
    /// have noticed the exit too, and a leader that is still alive gets time to respond. The delay
    /// differs per member to avoid split votes.
    fn handle_member_down(&mut self, id: u64) {
        let voters = self.members().voters;
        let others = voters.into_iter().filter(|voter| *voter != id);
        let rank = others.into_iter().position(|voter| voter == self.config.node_id);
        let Some(rank) = rank.filter(|_| self.leader() == Some(id)) else { return };

        let raft = &mut self.raw.raft;
        raft.election_elapsed = raft.election_elapsed.max(raft.election_timeout());
        let delay = self.config.heartbeat_ticks * (rank + 1);
        // The shortened election timeout stays in effect for this term if the election fails.
        self.election.ticks = (raft.election_elapsed + delay).min(self.election.ticks);
    }

    /// Sets the election timeout to between one and two times the base, derived from member id, term and
    /// salt. raft-rs's thread-local RNG would make the simulation nondeterministic. This runs every
    /// round, because raft-rs also picks new timeouts within a term.
    fn set_election_timeout(&mut self) {
        let base = self.config.election_ticks as u64;
        let term = self.raw.raft.term;
        let multiplier = self.timeout.timeout_multiplier(self.ticks, base);
        if term != self.election.term || multiplier != self.election.multiplier {
            let seed = [self.config.node_id, self.shared.salt, term];
            let ticks = election_timeout::randomize(base * multiplier, &seed);
            self.election = ElectionTimeout { term, multiplier, ticks };
        }

        self.raw.raft.set_randomized_election_timeout(self.election.ticks);
    }

    fn publish_leadership(&mut self) {
        let raft = &self.raw.raft;
        let caught_up = self.shared.state.load().term == raft.term;
        let is_self = self.is_leader() && raft.commit_to_current_term() && caught_up;
        let now = Leadership { leader_id: self.leader(), term: raft.term, is_self };

        self.shared.sole_member.store(is_self && self.is_sole_member(), Ordering::SeqCst);
        self.shared.counters.committed_index.store(raft.raft_log.committed, Ordering::Relaxed);
        self.shared.set_leadership(now);
    }
}
