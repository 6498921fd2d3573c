//! Transactions on their way into the log, through whoever leads.
//!
//! What arrives in a round becomes a group, and a group one log entry. A follower sends it to the
//! leader, who proposes it with its origin; the member that was asked answers from its own apply.
//! Why nothing fails when leadership moves: a group is submitted again, to the new leader or after
//! silence, until its log entry comes by here or the caller's time is over. The state remembers
//! which groups it has applied (`machine::settle`), so a repeat changes nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Proposal;
use super::node::{Node, raft_error};
use super::wire::{Refusal, Wire, Write};
use crate::store::encoding::command::{self, Origin};
use crate::store::error::Error;
use crate::store::shared::Group;

/// Bytes of transactions after which a group becomes an entry.
const ENTRY_BYTES_MAX: usize = 1024 * 1024;
/// Most doublings of the time after which a silent leader is asked again.
const DOUBLINGS_MAX: u64 = 3;
/// Ticks between two attempts to let another member lead, for one without room: at first …
const WAY_TICKS: u64 = 600;
/// … and at most.
const WAY_TICKS_MAX: u64 = 36_000;
/// The tick of those whose entry is in this leader's own log: only another leader can lose it.
const NEVER: u64 = u64::MAX;

/// When a member without room asks another one to lead.
pub(super) struct Way {
    /// The tick from which on it does.
    due: u64,
    /// Ticks until the time after that.
    pause: u64,
}

impl Default for Way {
    fn default() -> Self {
        Self { due: 0, pause: WAY_TICKS }
    }
}

/// A group on its way.
struct Due {
    number: u64,
    /// How often it was handed to a leader before.
    attempt: u64,
    only_deletes: bool,
    data: Arc<Vec<u8>>,
}

impl Node {
    /// Whether this member takes transactions into its log, and changes of members.
    pub(super) fn takes_writes(&self) -> bool {
        self.is_leader() && self.raw.raft.lead_transferee.is_none() && !self.awaits_state()
    }

    /// Makes groups of this round's transactions.
    pub(super) fn propose(&mut self) -> Result<(), Error> {
        if self.proposals.is_empty() {
            return Ok(());
        }
        self.end_patience();
        self.make_way()?;
        let mut proposals = std::mem::take(&mut self.proposals);
        if self.takes_writes() {
            proposals = self.refuse_growth(proposals);
            return self.group(proposals);
        }
        // Apart, for a leader whose disk is nearly full takes only the one kind.
        let only_deletes = |proposal: &Proposal| proposal.only_deletes;
        let (deletes, others) = proposals.into_iter().partition(only_deletes);
        self.group(deletes)?;
        self.group(others)
    }

    /// Those that waited for company go first: a lease whose renewal came in time must not end.
    pub(super) fn end_patience(&mut self) {
        let later = std::mem::replace(&mut self.proposals, std::mem::take(&mut self.patient));
        self.proposals.extend(later);
    }

    /// Lets another member lead where this one's disk is nearly full: it would refuse what the others
    /// have room for. In turn, so that they find who has; and less and less often, as perhaps nobody has.
    pub(super) fn make_way(&mut self) -> Result<(), Error> {
        if self.low().is_none() {
            self.way = Way::default();
            return Ok(());
        }
        if self.ticks < self.way.due || !self.takes_writes() || self.is_sole_voter() {
            return Ok(());
        }
        let next = self.next_active(&self.members());
        if next.is_some() {
            self.hand_over(&self.members(), next)?;
            let pause = self.way.pause;
            self.way = Way { due: self.ticks + pause, pause: (pause * 2).min(WAY_TICKS_MAX) };
            tracing::warn!("the disk is nearly full: another member is asked to lead");
        }
        Ok(())
    }

    /// The bytes free where the disk is too full for more.
    pub(super) fn low(&mut self) -> Option<u64> {
        let low = self.space.low();
        self.shared.counters.disk_full.store(low.is_some(), Ordering::Relaxed);
        let cramped = low.is_some_and(|free| free < self.space.needed() / 2);
        self.shared.counters.disk_cramped.store(cramped, Ordering::Relaxed);
        low
    }

    fn refuse_growth(&mut self, proposals: Vec<Proposal>) -> Vec<Proposal> {
        let Some(free) = self.low() else { return proposals };
        let needed = self.space.needed();
        let (pass, refuse): (Vec<_>, Vec<_>) =
            proposals.into_iter().partition(|proposal| proposal.only_deletes);
        for proposal in refuse {
            let _ = proposal.waiter.reply.send(Err(Error::DiskFull { free, needed }));
        }
        pass
    }

    fn group(&mut self, proposals: Vec<Proposal>) -> Result<(), Error> {
        let mut group = Vec::new();
        let mut bytes = 0;
        for proposal in proposals {
            bytes += proposal.bytes.len();
            group.push(proposal);
            if bytes >= ENTRY_BYTES_MAX {
                self.submit_new(std::mem::take(&mut group))?;
                bytes = 0;
            }
        }
        match group.is_empty() {
            true => Ok(()),
            false => self.submit_new(group),
        }
    }

    fn submit_new(&mut self, group: Vec<Proposal>) -> Result<(), Error> {
        let compact = match self.takes_writes() {
            // History that is due to go rides along.
            true => self.retention.due(&self.shared.state.load()),
            false => Vec::new(),
        };
        let data = command::encode(&compact, group.iter().map(|proposal| &proposal.bytes[..]));
        let data = Arc::new(data);
        let only_deletes = group.iter().all(|proposal| proposal.only_deletes);
        let number = self.next_group;
        self.next_group += 1;
        // Who decides alone cannot lose an entry to another leader.
        let kept = (!self.is_sole_voter()).then(|| data.clone());
        let waiters = group.into_iter().map(|proposal| proposal.waiter).collect();
        let group =
            Group { waiters, only_deletes, data: kept, attempts: 0, refused: 0, again: NEVER };
        // Before the proposal: the apply thread may be faster than this one.
        self.shared.waiting.lock().insert(number, group);
        self.submit(Due { number, attempt: 0, only_deletes, data })
    }

    /// Hands a group to whoever leads; where nobody does, or it gets lost, its time comes again.
    fn submit(&mut self, due: Due) -> Result<(), Error> {
        let Due { number, attempt, only_deletes, data } = due;
        let low = if only_deletes || !self.takes_writes() { None } else { self.low() };
        if let Some(free) = low {
            // It was made when another one led, or was about to.
            let full = Error::DiskFull { free, needed: self.space.needed() };
            let group = self.shared.waiting.lock().remove(&number);
            group.into_iter().for_each(|group| group.refuse(attempt, &full));
            return Ok(());
        }
        let oldest = self.shared.waiting.lock().keys().next().copied().unwrap_or(number);
        let (member, session) = (self.config.node_id, self.shared.session);
        let origin = Origin { member, session, group: number, oldest: oldest.min(number) };
        let patience = (self.config.election_ticks as u64) << attempt.min(DOUBLINGS_MAX);
        let again = if self.takes_writes() {
            self.append(&origin, data)?.then_some(NEVER)
        } else {
            let write = Wire::Write(Write { origin, attempt, only_deletes, data });
            let leader = self.leader().filter(|leader| *leader != member);
            let sent = leader.is_some_and(|leader| self.tell(leader, &write));
            sent.then_some(self.ticks + patience)
        };
        if let Some(group) = self.shared.waiting.lock().get_mut(&number) {
            group.attempts = attempt + u64::from(again.is_some());
            group.again = again.unwrap_or(self.ticks + 1);
        }
        Ok(())
    }

    /// Puts a group into this leader's log; false where Raft does not take it now.
    fn append(&mut self, origin: &Origin, data: Arc<Vec<u8>>) -> Result<bool, Error> {
        match self.raw.propose(origin.encode(), Arc::unwrap_or_clone(data)) {
            Ok(()) => Ok(true),
            Err(::raft::Error::ProposalDropped) => Ok(false),
            Err(error) => Err(raft_error(error)),
        }
    }

    /// Lets history go that is due, where no transaction takes it along.
    pub(super) fn compact(&mut self) -> Result<(), Error> {
        let state = self.shared.state.load_full();
        self.retention.sample(self.config.clock.monotonic(), &state);
        if !self.takes_writes() || !self.retention.is_due(&state) {
            return Ok(());
        }
        let data = command::encode(&self.retention.due(&state), std::iter::empty());
        match self.raw.propose(Vec::new(), data) {
            Ok(()) | Err(::raft::Error::ProposalDropped) => Ok(()),
            Err(error) => Err(raft_error(error)),
        }
    }

    /// Submits what may have got lost: everything to a new leader, and what the present one has been
    /// silent about for too long. Those whose callers have gone are given up.
    pub(super) fn submit_again(&mut self, new_leader: bool) -> Result<(), Error> {
        let now = self.ticks;
        let leads = self.takes_writes();
        let mut due = Vec::new();
        let mut lost = Vec::new();
        {
            let mut waiting = self.shared.waiting.lock();
            waiting.retain(|_, group| group.waiters.iter().any(|waiter| !waiter.reply.is_closed()));
            for (number, group) in waiting.iter().filter(|(_, g)| new_leader || g.again <= now) {
                let (attempt, only_deletes) = (group.attempts, group.only_deletes);
                match &group.data {
                    Some(data) => {
                        let data = data.clone();
                        due.push(Due { number: *number, attempt, only_deletes, data });
                    }
                    None if !leads => lost.push(*number),
                    // In this member's own log.
                    None => {}
                }
            }
            lost.into_iter().filter_map(|number| waiting.remove(&number)).for_each(|group| {
                group.fail(&Error::Unknown);
            });
        }
        due.into_iter().try_for_each(|due| self.submit(due))
    }

    /// A follower's group: into the log, or back with the reason.
    pub(super) fn take_write(&mut self, from: u64, write: Write) -> Result<(), Error> {
        let Write { origin, attempt, only_deletes, data } = write;
        let low = if only_deletes { None } else { self.low() };
        let why = if !self.takes_writes() {
            Refusal::NotLeading
        } else if let Some(free) = low {
            Refusal::DiskFull { free, needed: self.space.needed() }
        } else if self.append(&origin, data)? {
            return Ok(());
        } else {
            Refusal::NotLeading
        };
        let Origin { session, group, .. } = origin;
        self.tell(from, &Wire::Refused { session, group, attempt, why });
        Ok(())
    }

    /// The leader did not take a group.
    pub(super) fn take_refusal(
        &mut self,
        (session, number, attempt): (u64, u64, u64),
        why: Refusal,
    ) {
        let mut waiting = self.shared.waiting.lock();
        // One of an earlier attempt says nothing about the last.
        let group = waiting.get_mut(&number).filter(|group| group.attempts == attempt + 1);
        let Some(group) = group.filter(|_| session == self.shared.session) else { return };
        match why {
            Refusal::NotLeading => {
                group.refused += u64::from(group.refused == attempt);
                group.again = self.ticks + 1;
            }
            Refusal::DiskFull { free, needed } => {
                let full = Error::DiskFull { free, needed };
                let group = waiting.remove(&number);
                group.into_iter().for_each(|group| group.refuse(attempt, &full));
            }
        }
    }
}
