//! The leader's steps towards what is wished of the group's members.
//!
//! One change at a time, and only once an entry of the leader's own term is committed: before that,
//! two leaders could each change the members by a step that the other does not know. Voters change
//! by joint consensus, which raft-rs leaves by itself; a leader that ends between the two halves
//! leaves that to the next one. A leader never removes itself: raft-rs 0.7 goes on leading a group
//! that it is no part of, so another one leads first.
//!
//! A member that has lost its log is another one, and must join as such: it has forgotten what it
//! acknowledged, and for whom it has voted.

use ::raft::ProgressState;
use ::raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Message, MessageType,
};
use tokio::sync::oneshot;

use super::node::{Node, raft_error};
use super::wire::Wire;
use crate::store::error::Error;
use crate::store::members::{Goal, Members, Progress, Step};

/// Most members of any kind: each costs the leader a copy of every entry.
const MEMBERS_MAX: usize = 16;
/// Entries that a learner may lack to be made a voter: what it catches up with at once.
const VOTER_BEHIND_MAX: u64 = 500;

/// Since when a voter's removal is asked for, in ticks.
pub(super) struct Removal {
    first: u64,
    last: u64,
}

/// What stands against a removal.
enum Objection {
    /// For good.
    Refusal(String),
    /// Too few of the others have answered since; they still have time.
    Unheard,
}

impl Node {
    /// Someone here wishes something: the leader takes the next step.
    pub(super) fn reach(&mut self, goal: Goal, reply: oneshot::Sender<Step>) -> Result<(), Error> {
        if self.is_leader() {
            let step = self.step_towards(goal)?;
            let _ = reply.send(step);
            return Ok(());
        }
        // Without a leader the reply is dropped: whoever asks does so again.
        let Some(leader) = self.leader() else { return Ok(()) };
        let question = self.next_question;
        self.next_question += 1;
        self.questions.retain(|_, reply| !reply.is_closed());
        self.questions.insert(question, reply);
        self.tell(leader, &Wire::Reach { question, goal });
        Ok(())
    }

    /// A member passes on such a wish.
    pub(super) fn reach_for(&mut self, from: u64, question: u64, goal: Goal) -> Result<(), Error> {
        if self.is_leader() {
            let step = self.step_towards(goal)?;
            self.tell(from, &Wire::Step { question, step });
        }
        Ok(())
    }

    fn step_towards(&mut self, goal: Goal) -> Result<Step, Error> {
        let members = self.members();
        let refuse = |why: String| Ok(Step::Refused(why));
        let busy = !self.raw.raft.commit_to_current_term()
            || self.raw.raft.has_pending_conf()
            || !members.outgoing.is_empty()
            || !self.takes_writes();
        let (id, kind, votes) = match goal {
            Goal::Learner(0) => return refuse("0 is no member's id".to_owned()),
            Goal::Learner(id) if members.contains(id) => return Ok(Step::Reached),
            Goal::Learner(_) if members.ids().count() >= MEMBERS_MAX => {
                return refuse(format!("the group has {MEMBERS_MAX} members, which is the most"));
            }
            Goal::Learner(id) => (id, ConfChangeType::AddLearnerNode, false),
            Goal::Voter(id) if members.voters.contains(&id) => return Ok(Step::Reached),
            Goal::Voter(id) if !members.contains(id) => {
                return refuse(format!("{id} is no member: add it as a learner first"));
            }
            Goal::Voter(id) => match self.behind(id) {
                Some(entries) => return Ok(Step::Behind { id, entries }),
                None => (id, ConfChangeType::AddNode, true),
            },
            Goal::Gone(id) if !members.contains(id) => return Ok(Step::Reached),
            Goal::Gone(id) if members.voters.contains(&id) => {
                match self.objection(&members, id) {
                    Some(Objection::Refusal(why)) => return refuse(why),
                    Some(Objection::Unheard) => return Ok(Step::Taken),
                    None => {}
                }
                if id == self.config.node_id {
                    return self.hand_over(&members, None);
                }
                (id, ConfChangeType::RemoveNode, true)
            }
            Goal::Gone(id) => (id, ConfChangeType::RemoveNode, false),
            Goal::Leader(to) => return self.hand_over(&members, to),
        };
        if busy {
            return Ok(Step::Taken);
        }
        tracing::info!(member = id, ?kind, "changing the group's members");
        let single = ConfChangeSingle { change_type: kind.into(), node_id: id };
        let mut change = ConfChangeV2 { changes: vec![single], ..ConfChangeV2::default() };
        if votes {
            change.set_transition(ConfChangeTransition::Implicit);
        }
        match self.raw.propose_conf_change(Vec::new(), change) {
            Ok(()) | Err(::raft::Error::ProposalDropped) => Ok(Step::Taken),
            Err(error) => Err(raft_error(error)),
        }
    }

    /// How many entries a learner lacks, where that is too many for a voter.
    fn behind(&self, id: u64) -> Option<u64> {
        let progress = self.raw.raft.prs().get(id)?;
        let entries = self.raw.raft.raft_log.last_index().saturating_sub(progress.matched);
        let follows = progress.state == ProgressState::Replicate && self.is_active(id);
        (!follows || entries > VOTER_BEHIND_MAX).then_some(entries)
    }

    /// Why a voter must not be removed, or not yet. Only who has answered since the question counts:
    /// one that has just died was heard of a moment ago too, and with it goes the majority.
    fn objection(&mut self, members: &Members, id: u64) -> Option<Objection> {
        let own = self.config.node_id;
        let rest: Vec<u64> = members.voters.iter().copied().filter(|voter| *voter != id).collect();
        if rest.is_empty() {
            return Some(Objection::Refusal(format!("{id} is the last voter")));
        }
        let patience = self.config.election_ticks as u64;
        let now = self.ticks;
        self.removals.retain(|_, asked| now - asked.last <= patience);
        let removal = self.removals.remove(&id).unwrap_or_else(|| {
            self.raw.ping();
            Removal { first: now, last: now }
        });
        // What came within the next tick may have been under way when the question came.
        let has_answered = |voter: &u64| {
            *voter == own || self.heard.get(voter).is_some_and(|tick| *tick > removal.first + 1)
        };
        let active = rest.iter().filter(|voter| has_answered(voter)).count();
        let (all, needed) = (rest.len(), rest.len() / 2 + 1);
        if active >= needed {
            return None;
        }
        if now - removal.first <= patience {
            self.removals.insert(id, Removal { last: now, ..removal });
            return Some(Objection::Unheard);
        }
        Some(Objection::Refusal(format!(
            "without {id} only {active} of {all} voters would answer, and {needed} are needed: \
             remove those that do not answer first"
        )))
    }

    /// Starts to hand leadership to `to`, or to who is furthest.
    pub(super) fn hand_over(&mut self, members: &Members, to: Option<u64>) -> Result<Step, Error> {
        let own = self.config.node_id;
        if to == Some(own) {
            return Ok(Step::Reached);
        }
        let matched = |id: u64| self.raw.raft.prs().get(id).map_or(0, |progress| progress.matched);
        let others = || members.voters.iter().copied().filter(|id| *id != own);
        let target = match to {
            None if others().next().is_none() => {
                return Ok(Step::Refused("there is no other voter".to_owned()));
            }
            Some(id) if !members.voters.contains(&id) => {
                return Ok(Step::Refused(format!("{id} is no voter")));
            }
            Some(id) => Some(id),
            None => others().filter(|id| self.is_active(*id)).max_by_key(|id| matched(*id)),
        };
        if let Some(target) = target {
            self.raw.transfer_leader(target);
        }
        Ok(Step::Taken)
    }

    /// Whether a message is not for this member because its log may be lost: one without any gives
    /// no vote. Who surely has lost entries must end.
    pub(super) fn has_forgotten(&self, message: &Message) -> Result<bool, Error> {
        let last = self.raw.raft.raft_log.last_index();
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => Ok(last == 0),
            // A leader speaks of no more than was acknowledged here. raft-rs would panic.
            MessageType::MsgHeartbeat if message.commit > last => Err(Error::Corrupt(format!(
                "log entry {} was here once, and now the log ends at {last}; remove this member, \
                 and let it join anew with an empty data directory",
                message.commit
            ))),
            _ => Ok(false),
        }
    }

    /// The next voter by number that was heard of, going round.
    pub(super) fn next_active(&self, members: &Members) -> Option<u64> {
        let own = self.config.node_id;
        let others = members.voters.iter().copied().filter(|id| *id != own && self.is_active(*id));
        others.min_by_key(|id| (*id < own, *id))
    }

    /// Whether a member was heard of within an election timeout.
    fn is_active(&self, id: u64) -> bool {
        let recent = |heard: &u64| self.ticks - heard <= self.config.election_ticks as u64;
        id == self.config.node_id || self.heard.get(&id).is_some_and(recent)
    }

    /// Shows how far everyone is.
    pub(super) fn tell_progress(&self) {
        let mut shown = Vec::new();
        if self.is_leader() {
            let last = self.raw.raft.raft_log.last_index();
            shown.extend(self.raw.raft.prs().iter().map(|(id, progress)| Progress {
                id: *id,
                matched: progress.matched,
                behind: last.saturating_sub(progress.matched),
                active: self.is_active(*id),
            }));
            shown.sort_unstable_by_key(|progress| progress.id);
        }
        *self.shared.progress.lock() = shown;
    }
}
