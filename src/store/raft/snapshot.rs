//! The state on its way to another member: offered by Raft's own message, pulled in pieces.
//!
//! Why pulled: the member that lacks it asks for the next rows when it has room for them, so
//! neither side ever holds more than a piece beside its state, no message is large, and what gets
//! lost is asked for again from where it stood. Why rows: each carries its checksum and format, so a
//! snapshot needs neither of its own, and what a member installs is what it would have written
//! itself. An offered state never changes; holding it costs what has changed since.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::channel;

use ::raft::eraftpb::{Entry, Message, MessageType, Snapshot};
use ::raft::{INVALID_INDEX, ProgressState, SnapshotStatus};

use super::node::Node;
use super::storage::{decode_members, plain_members};
use super::wire::Wire;
use crate::store::encoding::rows::{self, Loader};
use crate::store::error::Error;
use crate::store::shared::Shared;
use crate::store::state::apply::Work;
use crate::store::state::machine::State;

/// Ticks that an offered state is held for a member that has fallen silent, and what it has got so
/// far is held there.
const SILENT_TICKS_MAX: u64 = 600;

/// A state on its way to a member.
struct Offer {
    state: Arc<State>,
    /// The tick at which the member asked last.
    asked: u64,
    /// The member has all of it; it may still ask for the last piece again.
    given: bool,
    /// Raft was told how it went.
    reported: bool,
}

/// The states on their way to other members.
pub(super) struct Offers {
    shared: Arc<Shared>,
    now: u64,
    by_member: HashMap<u64, Offer>,
}

/// The next rows of an offered state.
#[derive(Clone, PartialEq, Debug)]
pub(in crate::store) struct Piece {
    /// The log entry that the state stands at.
    pub(in crate::store) index: u64,
    /// What was asked for: the rows behind this.
    pub(in crate::store) cursor: Vec<u8>,
    /// What to ask for next; `None`: that was all.
    pub(in crate::store) next: Option<Vec<u8>>,
    /// Table, key and value of each.
    pub(in crate::store) rows: Vec<u8>,
}

/// A state on its way to this member.
pub(super) struct Incoming {
    /// Raft's message, which is taken once the state is here.
    offer: Box<Message>,
    loader: Loader,
    cursor: Vec<u8>,
    /// When a piece came last, and when one was asked for.
    came: u64,
    asked: u64,
}

impl Offers {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, now: 0, by_member: HashMap::new() }
    }

    /// The head of a snapshot for a member: the one it is being given, while the log still reaches
    /// it, so that a broken transfer goes on where it stood. `None` while the applied state is older
    /// than `needed`, or does not know the member.
    pub(super) fn offer(&mut self, to: u64, needed: u64) -> Result<Option<Snapshot>, Error> {
        let kept = self.by_member.get(&to).filter(|offer| offer.state.index >= needed);
        let state = kept.map_or_else(|| self.shared.state.load_full(), |offer| offer.state.clone());
        let members = decode_members(&state.members)?;
        if state.index < needed || !plain_members(&members).contains(to) {
            return Ok(None);
        }
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (state.index, state.term);
        metadata.set_conf_state(members);
        let offer = Offer { state, asked: self.now, given: false, reported: false };
        self.by_member.insert(to, offer);
        Ok(Some(snapshot))
    }

    /// The rows behind `cursor`; `None` where that state is no longer held.
    fn piece(
        &mut self,
        to: u64,
        index: u64,
        cursor: Vec<u8>,
        bytes_max: usize,
    ) -> Result<Option<Piece>, Error> {
        let offer = self.by_member.get_mut(&to).filter(|offer| offer.state.index == index);
        let Some(offer) = offer else { return Ok(None) };
        offer.asked = self.now;
        let (rows, next) = rows::pack(&offer.state, &cursor, bytes_max)?;
        Ok(Some(Piece { index, cursor, next, rows }))
    }

    /// The entry behind which the log is still needed by members that are being given a state.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.by_member.values().map(|offer| offer.state.index).min()
    }
}

impl Node {
    /// A leader offers its state: takes it, unless Raft has an answer that needs no state.
    pub(super) fn take_offer(&mut self, message: Box<Message>) {
        let metadata = message.get_snapshot().get_metadata();
        let (index, term) = (metadata.index, metadata.term);
        let raft = &self.raw.raft;
        let needless = index < raft.raft_log.committed
            || (raft.pending_request_snapshot == 0 && raft.raft_log.match_term(index, term));
        if message.term < raft.term || needless {
            return self.step(*message);
        }
        if self.low().is_some() {
            // The leader offers it again; until there is room, this member goes on as it is.
            return;
        }
        let now = self.ticks;
        match &mut self.incoming {
            // The same one again, because a piece got lost: the pieces that are here stay.
            Some(known) if known.offer.from == message.from && known.index() == index => {
                known.offer = message;
            }
            _ => {
                tracing::info!(from = message.from, index, "getting the state from the leader");
                let (loader, cursor) = (Loader::default(), Vec::new());
                let offer = message;
                self.incoming = Some(Incoming { offer, loader, cursor, came: now, asked: now });
                self.ask_piece();
            }
        }
    }

    fn ask_piece(&mut self) {
        let Some(incoming) = &mut self.incoming else { return };
        incoming.asked = self.ticks;
        let ask = Wire::AskPiece { index: incoming.index(), cursor: incoming.cursor.clone() };
        let from = incoming.offer.from;
        self.tell(from, &ask);
    }

    /// A member asks for the next rows of the state that it was offered.
    pub(super) fn give_piece(&mut self, to: u64, index: u64, cursor: Vec<u8>) {
        let most = self.config.snapshot_piece_bytes;
        let piece = self.raw.store().offers.borrow_mut().piece(to, index, cursor, most);
        let answer = match piece {
            Ok(Some(piece)) => Wire::Piece(piece),
            Ok(None) => Wire::NoPiece { index },
            // The peer's mistake, not this disk's.
            Err(error) => {
                tracing::warn!(to, "a state was asked for at no place of it: {error}");
                Wire::NoPiece { index }
            }
        };
        let last = matches!(&answer, Wire::Piece(piece) if piece.next.is_none());
        if self.tell(to, &answer) && last {
            self.report_offer(to, SnapshotStatus::Finish);
        }
    }

    /// Lets Raft send entries again: behind the state, or to find out what the member holds.
    fn report_offer(&mut self, to: u64, status: SnapshotStatus) {
        if let Some(offer) = self.raw.store().offers.borrow_mut().by_member.get_mut(&to) {
            (offer.given, offer.reported) = (status == SnapshotStatus::Finish, true);
        }
        self.raw.report_snapshot(to, status);
    }

    /// Rows that were asked for.
    pub(super) fn take_piece(&mut self, from: u64, piece: Piece) -> Result<(), Error> {
        let now = self.ticks;
        let Some(incoming) = &mut self.incoming else { return Ok(()) };
        let asked = (incoming.offer.from, incoming.index(), &incoming.cursor);
        if asked != (from, piece.index, &piece.cursor) {
            return Ok(());
        }
        incoming.came = now;
        if let Err(error) = incoming.loader.rows(&piece.rows) {
            if matches!(error, Error::UnsupportedVersion(_)) {
                return Err(error);
            }
            tracing::error!(from, "the state that is offered cannot be read: {error}");
            self.incoming = None;
            return Ok(());
        }
        match piece.next {
            Some(next) => {
                incoming.cursor = next;
                self.ask_piece();
            }
            None => self.take_state(),
        }
        Ok(())
    }

    /// The leader no longer holds what it offered; it will offer again.
    pub(super) fn lose_offer(&mut self, from: u64, index: u64) {
        self.incoming.take_if(|known| known.offer.from == from && known.index() == index);
    }

    /// Everything is here: now Raft may take its message.
    fn take_state(&mut self) {
        let Some(Incoming { offer, loader, .. }) = self.incoming.take() else { return };
        let metadata = offer.get_snapshot().get_metadata();
        let expected = (metadata.index, metadata.term);
        match loader.finish() {
            Ok(Some(state)) if (state.index, state.term) == expected => {
                self.received.push(state);
                self.step(*offer);
            }
            Ok(_) => tracing::error!(?expected, "the state that was offered is another"),
            Err(error) => tracing::error!("the state that was offered does not fit: {error}"),
        }
    }

    /// Replaces the state by the one that a leader's snapshot stands for, after everything before
    /// it, then the log.
    pub(super) fn install(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        let index = snapshot.get_metadata().index;
        let received = self.received.iter().position(|state| state.index == index);
        let missing = || Error::Corrupt("a snapshot without its state".to_owned());
        let state = Box::new(self.received.swap_remove(received.ok_or_else(missing)?));
        let position = (state.index, state.term);
        let members = decode_members(&state.members)?;
        self.raw.store().announce_install(position)?;
        let (done, installed) = channel();
        self.work.send(Work::Install { state, done }).map_err(|_| Error::Closed)?;
        self.helpers.wait(&installed)?;
        self.checks.distrusted = false;
        self.raw.mut_store().restart_behind(position, members)
    }

    /// What falls silent is asked again, and let go in the end.
    pub(super) fn tend_snapshots(&mut self) {
        let (now, patience) = (self.ticks, self.config.election_ticks as u64);
        if let Some(incoming) = &self.incoming {
            if now - incoming.came > SILENT_TICKS_MAX {
                self.incoming = None;
            } else if now - incoming.asked > patience {
                self.ask_piece();
            }
        }
        let mut given_up = Vec::new();
        {
            let mut offers = self.raw.store().offers.borrow_mut();
            offers.now = now;
            offers.by_member.retain(|to, offer| {
                let silent = now - offer.asked;
                if silent > 2 * patience && !offer.reported {
                    given_up.push(*to);
                }
                let most = if offer.given { 4 * patience } else { SILENT_TICKS_MAX };
                silent <= most
            });
        }
        for to in given_up {
            let progress = self.raw.raft.prs().get(to);
            if progress.is_some_and(|progress| progress.state == ProgressState::Snapshot) {
                // It may have been restarted and know of nothing: Raft finds out what it holds.
                self.report_offer(to, SnapshotStatus::Failure);
            }
        }
    }

    /// This member has no state of its own yet, lost it, or holds another than everyone: the leader
    /// must send one. A log that is not empty would hide that from the leader.
    pub(super) fn ask_for_state(&mut self) -> Result<(), Error> {
        if self.awaits_state() && self.is_leader() {
            return self.lead_to_state();
        }
        let wanted = self.awaits_state() || self.checks.distrusted;
        if wanted && self.raw.store().last() > 0 && self.incoming.is_none() {
            // Refused until an entry of the leader's term is here; the next tick asks again.
            let _ = self.raw.request_snapshot();
        }
        Ok(())
    }

    /// Who leads without a state has what the others lack of the log, and nothing else to give: when one
    /// that has a state holds the log too, that one leads.
    fn lead_to_state(&mut self) -> Result<(), Error> {
        let (own, members) = (self.config.node_id, self.members());
        let able = |id: &u64| {
            let progress = self.raw.raft.prs().get(*id)?;
            // Who lacks a state has asked for one.
            let has_state = progress.pending_request_snapshot == INVALID_INDEX;
            (progress.recent_active && has_state).then_some((progress.matched, *id))
        };
        let next = members.voters.iter().filter(|id| **id != own).filter_map(able).max();
        match next.filter(|_| self.raw.raft.lead_transferee.is_none()) {
            Some((_, id)) => self.hand_over(&members, Some(id)).map(drop),
            None => Ok(()),
        }
    }

    pub(super) fn awaits_state(&self) -> bool {
        self.shared.state.load().index == 0
    }

    /// Whether it is a leader's wish that this member take over, which has no state: only who has the
    /// longest log leads without one.
    pub(super) fn cannot_take_over(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgTimeoutNow && self.awaits_state()
    }

    /// Committed entries that will be in the state which the leader sends. Who the members are must be
    /// known before, for this one may have to vote and lead.
    pub(super) fn pass_by(&mut self, entries: &[Entry]) -> Result<(), Error> {
        // Changes of unknown members would make wrong ones.
        if !self.members().voters.is_empty() {
            entries.iter().try_for_each(|entry| self.change_members(entry).map(drop))?;
        }
        let store = self.raw.mut_store();
        store.passed = entries.last().map_or(store.passed, |entry| entry.index);
        Ok(())
    }

    /// The last entry that needs nothing more to be done here.
    pub(super) fn done(&self) -> u64 {
        match self.shared.state.load().index {
            0 => self.raw.store().passed,
            index => index,
        }
    }
}

impl Incoming {
    fn index(&self) -> u64 {
        self.offer.get_snapshot().get_metadata().index
    }
}
