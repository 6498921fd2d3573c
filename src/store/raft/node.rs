//! The Raft thread: inputs in, one batch and one sync per round, committed entries out.
//!
//! A round takes everything that has arrived, proposes it in few entries, writes what Raft wants
//! written with one sync, and hands on what is committed. What arrives meanwhile is the next round.
//! Nothing is ever proposed off the leader: raft-rs would forward it by itself, without an id. What
//! it does beside that stands in files of its own: `writes`, `reads`, `change` (of members),
//! `snapshot`, `upkeep`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use ::raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType, Message, MessageType};
use ::raft::{RawNode, Ready, SnapshotStatus, StateRole};
use prost::Message as _;
use tokio::sync::oneshot;

use super::conf_change::Removal;
use super::consistency::Checks;
use super::election_timeout::{self, Pace};
use super::reads::Reads;
use super::snapshot::Incoming;
use super::storage::{LogStore, encode_members, for_state, plain_members};
use super::wire::{Cutter, Wire};
use super::writes::Way;
use super::{Helpers, Input, Proposal, logger};
use crate::store::config::Config;
use crate::store::disk::space::Space;
use crate::store::disk::{Batch, Disk};
use crate::store::encoding::codec::Writer;
use crate::store::encoding::command;
use crate::store::error::Error;
use crate::store::members::{Members, Step};
use crate::store::shared::{Leadership, Shared};
use crate::store::state::apply::Work;
use crate::store::state::machine::State;
use crate::store::state::retention::Retention;

/// Most inputs taken before a round goes on to the disk.
const INPUTS_PER_ROUND_MAX: usize = 4096;
/// Bytes of one message of entries to a peer.
const MESSAGE_BYTES_MAX: u64 = 1024 * 1024;
/// Messages of entries to a peer under way at once.
const INFLIGHT_MESSAGES_MAX: usize = 256;
/// Bytes of committed entries handed on at once.
const COMMITTED_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// The Raft thread's own things.
pub(in crate::store) struct Node {
    pub(super) raw: RawNode<LogStore>,
    pub(super) config: Config,
    pub(super) disk: Arc<Disk>,
    pub(super) shared: Arc<Shared>,
    pub(super) work: Sender<Work>,
    pub(super) inputs: Sender<Input>,
    pub(super) helpers: Box<dyn Helpers>,
    pub(super) space: Space,
    pub(super) retention: Retention,
    cutter: Cutter,
    /// Transactions of this round.
    pub(super) proposals: Vec<Proposal>,
    /// Transactions that wait for company, at most until the next tick.
    pub(super) patient: Vec<Proposal>,
    /// The number of the next group of transactions.
    pub(super) next_group: u64,
    /// The term and the leader that know of all groups.
    followed: (u64, u64),
    pub(super) reads: Reads,
    /// Questions to the leader about members, by number.
    pub(super) questions: HashMap<u64, oneshot::Sender<Step>>,
    pub(super) next_question: u64,
    /// The voters that are to be removed, by their ids.
    pub(super) removals: HashMap<u64, Removal>,
    /// The state that a leader is sending.
    pub(super) incoming: Option<Incoming>,
    /// States that have come, until Raft says whether it wants them.
    pub(super) received: Vec<State>,
    pub(super) ticks: u64,
    /// The time of the last tick.
    ticked: Duration,
    /// The tick at which each member was heard last.
    pub(super) heard: HashMap<u64, u64>,
    /// The term and the tick in which its leader was heard last.
    led: (u64, u64),
    pub(super) checks: Checks,
    pace: Pace,
    /// The election timeout in ticks, and the term and factor that it is for.
    election: ((u64, u64), usize),
    /// For want of room.
    pub(super) way: Way,
    /// Told to stop: the tick at which it does even if nobody takes over.
    leaving: Option<u64>,
    /// Transactions applied when calm was last looked for.
    pub(super) calm_txns: u64,
    /// Rows that were asked for have moved the written index to this or beyond.
    pub(super) write_asked: u64,
    /// A flush that was asked for has moved the flushed index to this or beyond once it is done.
    pub(super) flush_asked: u64,
}

/// What a node is made of.
pub(in crate::store) struct Parts {
    pub(in crate::store) config: Config,
    pub(in crate::store) disk: Arc<Disk>,
    pub(in crate::store) log: LogStore,
    pub(in crate::store) shared: Arc<Shared>,
    pub(in crate::store) work: Sender<Work>,
    pub(in crate::store) inputs: Sender<Input>,
    pub(in crate::store) helpers: Box<dyn Helpers>,
}

pub(super) fn raft_error(error: ::raft::Error) -> Error {
    Error::Corrupt(format!("raft: {error}"))
}

impl Node {
    /// Starts Raft where disk and state stand.
    pub(in crate::store) fn new(parts: Parts) -> Result<Self, Error> {
        let Parts { config, disk, log, shared, work, inputs, helpers } = parts;
        let applied = match shared.state.load().index {
            // There is no state: what was committed will be in the one that the leader sends.
            0 => log.passed,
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
        let checks = Checks::new(log.last());
        let raw = RawNode::new(&raft, log, &logger::logger()).map_err(raft_error)?;
        let place = (config.dir.as_path(), disk.clone());
        let (least, ballast) = (config.disk_free_bytes_min, config.ballast_bytes);
        let mut node = Self {
            raw,
            space: Space::new(place, config.clock.clone(), least, ballast),
            retention: Retention::new(config.history_age_max, config.history_bytes_max),
            ticked: config.clock.monotonic(),
            cutter: Cutter::new(shared.mark),
            config,
            disk,
            shared,
            work,
            inputs,
            helpers,
            proposals: Vec::new(),
            patient: Vec::new(),
            next_group: 0,
            followed: (0, 0),
            reads: Reads::default(),
            questions: HashMap::new(),
            next_question: 0,
            removals: HashMap::new(),
            incoming: None,
            received: Vec::new(),
            ticks: 0,
            heard: HashMap::new(),
            led: (0, 0),
            checks,
            pace: Pace::default(),
            election: ((u64::MAX, 0), 0),
            way: Way::default(),
            leaving: None,
            calm_txns: 0,
            write_asked: 0,
            flush_asked: 0,
        };
        // Before the log is applied again, which may write rows.
        node.low();
        if node.is_sole_voter() {
            // Nobody else can lead: no need to wait for a timeout.
            node.raw.campaign().map_err(raft_error)?;
        }
        Ok(node)
    }

    /// Runs until told to stop.
    pub(in crate::store) fn run(mut self, inputs: &Receiver<Input>) -> Result<(), Error> {
        let mut next_tick = Instant::now() + self.config.tick;
        let mut goes_on = self.turn(None, inputs, false)?;
        while goes_on {
            let wait = next_tick.saturating_duration_since(Instant::now());
            let input = match inputs.recv_timeout(wait) {
                Ok(input) => Some(input),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            let tick = Instant::now() >= next_tick;
            if tick {
                // A thread that was held up (a slow disk, a paused machine) ticks once, not for
                // every tick it missed: it must not call an election for its own delay.
                next_tick = Instant::now() + self.config.tick;
            }
            goes_on = self.turn(input, inputs, tick)?;
        }
        Ok(())
    }

    /// One turn: `input` and what came behind it, a tick if one is due, then the disk and the
    /// peers. False: told to stop, and leadership is handed over where there is someone to take it.
    pub(in crate::store) fn turn(
        &mut self,
        mut input: Option<Input>,
        inputs: &Receiver<Input>,
        tick: bool,
    ) -> Result<bool, Error> {
        let mut taken = 0;
        while let Some(next) = input.take() {
            if matches!(next, Input::Stop) && !self.leave()? {
                return Ok(false);
            }
            self.take(next)?;
            taken += 1;
            if taken < INPUTS_PER_ROUND_MAX {
                input = inputs.try_recv().ok();
            }
        }
        if tick {
            self.tick()?;
        }
        self.round()?;
        let handed_over = || !self.is_leader() && self.shared.waiting.lock().is_empty();
        Ok(self.leaving.is_none_or(|latest| self.ticks < latest && !handed_over()))
    }

    fn take(&mut self, input: Input) -> Result<(), Error> {
        match input {
            Input::Propose(proposal) if proposal.patient => self.patient.push(proposal),
            Input::Propose(proposal) => self.proposals.push(proposal),
            Input::Read(waiter) => self.reads.new.push(waiter),
            Input::Message(from, wire) => self.hear(from, wire)?,
            Input::Ended(id) => self.mourn(id),
            Input::Reach(goal, reply) => self.reach(goal, reply)?,
            Input::Check(state) => self.check(state)?,
            Input::Hashed(index, hash) => self.hashed(index, hash)?,
            Input::Applied | Input::Stop => {}
        }
        Ok(())
    }

    fn hear(&mut self, from: u64, wire: Wire) -> Result<(), Error> {
        self.heard.insert(from, self.ticks);
        if self.leader() == Some(from) {
            let now = (self.raw.raft.term, self.ticks);
            let (term, before) = std::mem::replace(&mut self.led, now);
            if term == now.0 {
                let usual = self.config.election_ticks as u64;
                self.pace.note(now.1, now.1 - before, usual);
            }
        }
        match wire {
            Wire::Raft(message) if message.get_msg_type() == MessageType::MsgSnapshot => {
                self.take_offer(message);
            }
            Wire::Raft(message) if self.has_forgotten(&message)? => {}
            Wire::Raft(message) if self.lacks_room_for(&message) => {}
            Wire::Raft(message) if self.cannot_take_over(&message) => {}
            Wire::Raft(message) => self.step(*message),
            Wire::Write(write) => self.take_write(from, write)?,
            Wire::Refused { session, group, attempt, why } => {
                self.take_refusal((session, group, attempt), why);
            }
            Wire::AskPiece { index, cursor } => self.give_piece(from, index, cursor),
            Wire::Piece(piece) => self.take_piece(from, piece)?,
            Wire::NoPiece { index } => self.lose_offer(from, index),
            Wire::Reach { question, goal } => self.reach_for(from, question, goal)?,
            Wire::Step { question, step } => {
                if let Some(reply) = self.questions.remove(&question) {
                    let _ = reply.send(step);
                }
            }
            Wire::Hash { index, hash } => self.compare(from, index, hash)?,
            Wire::Distrust => self.distrust(from),
            Wire::Part { message, number, count, bytes } => {
                let Some(whole) = self.cutter.join(from, (message, number, count), bytes) else {
                    return Ok(());
                };
                match Wire::decode(&whole, self.shared.mark, (from, self.config.node_id)) {
                    Ok(Wire::Part { .. }) => {}
                    Ok(wire) => self.hear(from, wire)?,
                    Err(error) => tracing::warn!(from, "a peer's message was refused: {error}"),
                }
            }
        }
        Ok(())
    }

    /// A follower cannot refuse what the others have decided; with a disk that is all but full it
    /// does not take it yet, and falls behind until there is room. What only removes passes.
    fn lacks_room_for(&mut self, message: &Message) -> bool {
        let grows = |entry: &Entry| {
            let command = command::decode(&entry.data);
            entry.get_entry_type() == EntryType::EntryNormal
                && !entry.data.is_empty()
                && !command.is_ok_and(|command| command.only_deletes())
        };
        // Questions of readers travel in entries, too.
        message.get_msg_type() == MessageType::MsgAppend
            && self.low().is_some()
            && self.shared.is_disk_cramped()
            && message.entries.iter().any(grows)
    }

    pub(super) fn step(&mut self, message: Message) {
        if let Err(error) = self.raw.step(message) {
            tracing::debug!("a peer's message was refused: {error}");
        }
    }

    /// Says something to a member; false where it cannot be reached. What gets lost on the way is
    /// said again by whoever said it.
    pub(super) fn tell(&mut self, to: u64, wire: &Wire) -> bool {
        let Some(transport) = &self.config.transport else { return false };
        self.cutter.cut(to, wire).into_iter().all(|message| transport.send(to, message))
    }

    fn round(&mut self) -> Result<(), Error> {
        self.follow_leader()?;
        self.propose()?;
        self.ask_reads();
        loop {
            while self.raw.has_ready() {
                self.on_ready()?;
            }
            let applied = self.done();
            if applied != 0 {
                self.raw.advance_apply_to(applied);
            }
            // That may have proposed to end a change of members.
            if !self.raw.has_ready() {
                break;
            }
        }
        self.received.clear();
        self.spread_elections();
        self.tell_leadership();
        Ok(())
    }

    /// A new leader gets to know of everything that is under way.
    fn follow_leader(&mut self) -> Result<(), Error> {
        let now = (self.raw.raft.term, self.raw.raft.leader_id);
        if self.leader().is_none() || now == self.followed {
            return Ok(());
        }
        self.followed = now;
        self.reads.ask_anew();
        self.submit_again(true)
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub(super) fn leader(&self) -> Option<u64> {
        Some(self.raw.raft.leader_id).filter(|id| *id != ::raft::INVALID_ID)
    }

    /// The members as of the last committed entry.
    pub(super) fn members(&self) -> Members {
        plain_members(&self.raw.store().members)
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        let members = &self.raw.store().members;
        members.voters == [self.config.node_id] && members.voters_outgoing.is_empty()
    }

    /// Whether no other member can have acknowledged a write that is not applied here yet: neither
    /// by the committed members nor by those as of the applied state.
    fn is_alone(&self) -> bool {
        let own = [self.config.node_id];
        let alone = |members: &Members| members.voters == own && members.ids().eq(own);
        alone(&self.members()) && alone(&self.shared.members.borrow())
    }

    /// Told to stop. True: there is someone to hand leadership to, which takes a moment.
    fn leave(&mut self) -> Result<bool, Error> {
        if self.is_leader() {
            self.hand_over(&self.members(), None)?;
        }
        if self.raw.raft.lead_transferee.is_some() {
            self.leaving = Some(self.ticks + self.config.election_ticks as u64);
        }
        Ok(self.leaving.is_some())
    }

    fn on_ready(&mut self) -> Result<(), Error> {
        let mut ready = self.raw.ready();
        if ready.ss().is_some_and(|soft| soft.raft_state != StateRole::Leader) {
            self.shared.alone.store(false, Ordering::SeqCst);
            self.retention.forget_proposed();
        }
        self.send(ready.take_messages());
        for read in ready.take_read_states() {
            self.answer_read(&read.request_ctx, read.index);
        }
        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot().clone();
            self.install(&snapshot)?;
        }
        let mut committed = ready.take_committed_entries();
        let is_change = |entry: &Entry| entry.get_entry_type() != EntryType::EntryNormal;
        if !committed.iter().any(is_change) {
            // Applied while the disk syncs. Other members must wait until Raft is done with this.
            self.hand_on(std::mem::take(&mut committed))?;
        }
        self.persist(&ready)?;
        self.send(ready.take_persisted_messages());
        let mut light = self.raw.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().hard.commit = commit;
        }
        self.send(light.take_messages());
        committed.append(&mut light.take_committed_entries());
        self.hand_on(committed)?;
        if self.is_leader() && self.raw.raft.prs().get(self.config.node_id).is_none() {
            // Removed by an earlier leader's entry. raft-rs would go on leading, and panic.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, ::raft::INVALID_ID);
        }
        Ok(())
    }

    /// One batch; one sync where Raft asks for it.
    fn persist(&mut self, ready: &Ready) -> Result<(), Error> {
        if ready.entries().is_empty() && ready.hs().is_none() {
            return Ok(());
        }
        let store = self.raw.mut_store();
        let mut batch = Batch::default();
        if let Some(hard) = ready.hs() {
            store.hard = hard.clone();
        }
        store.append(&mut batch, ready.entries());
        store.add_hard(&mut batch);
        self.disk.write_log(batch, ready.must_sync())?;
        if ready.must_sync() {
            self.shared.counters.syncs.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let to = message.to;
            let kind = message.get_msg_type();
            if self.tell(to, &Wire::Raft(Box::new(message))) {
                continue;
            }
            self.raw.report_unreachable(to);
            self.reads.unsent |= kind == MessageType::MsgReadIndex;
            if kind == MessageType::MsgSnapshot {
                self.raw.report_snapshot(to, SnapshotStatus::Failure);
            }
        }
    }

    fn hand_on(&mut self, entries: Vec<Entry>) -> Result<(), Error> {
        let Some(last) = entries.last().map(|entry| entry.index) else { return Ok(()) };
        if self.awaits_state() {
            return self.pass_by(&entries);
        }
        let mut committed = Vec::with_capacity(entries.len());
        for entry in entries {
            let members = self.change_members(&entry)?;
            committed.push(for_state(entry, members));
        }
        self.raw.mut_store().trim_cache(last);
        self.work.send(Work::Entries(committed)).map_err(|_| Error::Closed)
    }

    /// Lets Raft know of new members; the encoded result goes into the state.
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
        // Before others can vote: from here on a read must ask them.
        self.shared.alone.store(false, Ordering::SeqCst);
        let members = match self.raw.apply_conf_change(&change) {
            Ok(members) => members,
            Err(error) => {
                // Every member sees the same entry and members, and skips it alike.
                tracing::error!(index = entry.index, "a change of members is void: {error}");
                return Ok(None);
            }
        };
        let encoded = encode_members(&members);
        self.raw.mut_store().set_members(members, entry.index)?;
        Ok(Some(encoded.into()))
    }

    fn tick(&mut self) -> Result<(), Error> {
        self.ticks += 1;
        let usual = self.config.election_ticks as u64;
        let now = self.config.clock.monotonic();
        let since = now.saturating_sub(std::mem::replace(&mut self.ticked, now));
        let held_up = since.as_nanos() / self.config.tick.as_nanos().max(1);
        self.pace.note(self.ticks, u64::try_from(held_up).unwrap_or(u64::MAX), usual);
        let factor = self.pace.factor(self.ticks, usual);
        if self.is_leader() && !self.ticks.is_multiple_of(factor) {
            // So much more time for its followers before it concludes that it is alone.
            let elapsed = &mut self.raw.raft.election_elapsed;
            *elapsed = elapsed.saturating_sub(1);
        }
        self.raw.tick();
        self.end_patience();
        self.ask_reads_again();
        self.submit_again(false)?;
        self.tend_snapshots();
        self.ask_for_state()?;
        self.make_way()?;
        self.compact()?;
        self.begin_check()?;
        self.tell_progress();
        self.flush_when_calm()?;
        self.cut_log()
    }

    /// Calls an election soon if that member led, instead of waiting until its silence says so. It is
    /// not called at once: the others must have noticed too, or they do not vote, and a leader that
    /// lives after all has time to say so. The voters take turns, lest they split the votes.
    fn mourn(&mut self, id: u64) {
        let voters = self.members().voters;
        let others = voters.into_iter().filter(|voter| *voter != id);
        let place = others.into_iter().position(|voter| voter == self.config.node_id);
        let Some(place) = place.filter(|_| self.leader() == Some(id)) else { return };
        let raft = &mut self.raw.raft;
        raft.election_elapsed = raft.election_elapsed.max(raft.election_timeout());
        let turn = self.config.heartbeat_ticks * (place + 1);
        // The timeout stays for this term, should the election fail.
        self.election.1 = (raft.election_elapsed + turn).min(self.election.1);
    }

    /// Election timeouts from member, term and a salt instead of raft-rs' thread-local random
    /// source: spread over one to two timeouts, and a simulation that sets the salt replays. Set
    /// each time, for raft-rs draws anew also within a term.
    fn spread_elections(&mut self) {
        let usual = self.config.election_ticks as u64;
        let key = (self.raw.raft.term, self.pace.factor(self.ticks, usual));
        if key != self.election.0 {
            let mut seed = Writer::default();
            seed.numbers(&[self.config.node_id, self.shared.salt, key.0]);
            let least = usual * key.1;
            let spread = u64::from(crc32fast::hash(&seed.0)) % least;
            self.election = (key, (least + spread) as usize);
        }
        self.raw.raft.set_randomized_election_timeout(self.election.1);
    }

    fn tell_leadership(&mut self) {
        let raft = &self.raw.raft;
        let caught_up = self.shared.state.load().term == raft.term;
        let is_self = self.is_leader() && raft.commit_to_current_term() && caught_up;
        let now = Leadership { leader_id: self.leader(), term: raft.term, is_self };
        self.shared.alone.store(is_self && self.is_alone(), Ordering::SeqCst);
        self.shared.leadership.send_if_modified(|known| {
            let changed = *known != now;
            *known = now;
            changed
        });
    }
}
