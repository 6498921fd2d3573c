//! The group's members: who they are, how far they are, and changing them.
//!
//! Why a goal instead of a command: whoever asks says what should be so and is answered when it is,
//! as this member has applied it. The leader does one step towards the goal whenever it is asked
//! (a change at a time, leadership handed over before the leader is removed), so a step that got
//! lost with a leader is simply asked for again.

use tokio::sync::oneshot;

use super::error::Error;
use super::raft::Input;
use super::raft::storage::{decode_members, plain_members};
use super::{Leadership, Store};

/// How many intervals between two questions to the leader an answer may take.
const ANSWER_INTERVALS: u32 = 5;

/// The members as of a log entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members {
    /// Who votes.
    pub voters: Vec<u64>,
    /// While voters change: who voted before. Both majorities are needed until it is empty.
    pub outgoing: Vec<u64>,
    /// Who only follows.
    pub learners: Vec<u64>,
}

impl Members {
    /// Whether a member is among them in any role.
    pub fn contains(&self, id: u64) -> bool {
        self.ids().any(|member| member == id)
    }

    /// Everyone; who votes before and after a change comes twice.
    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.voters.iter().chain(&self.outgoing).chain(&self.learners).copied()
    }

    /// Whether `id` alone decides.
    pub(super) fn is_sole_voter(&self, id: u64) -> bool {
        self.voters == [id] && self.outgoing.is_empty()
    }
}

/// How far a member is, as the leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// The member.
    pub id: u64,
    /// The last log entry that it is known to hold.
    pub matched: u64,
    /// How many entries it lacks.
    pub behind: u64,
    /// It was heard of within an election timeout.
    pub active: bool,
}

/// Whether a member holds what the others hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Consistency {
    /// The member.
    pub id: u64,
    /// The log entry after which its state was last compared.
    pub index: u64,
    /// Whether it was the same as that of more than half of the members; `None` while nobody can
    /// say, and of one that has fallen silent since. Where members differ and no state has such a
    /// majority, it is `false` of each that was compared.
    pub agrees: Option<bool>,
}

/// What should become so.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Goal {
    /// It follows.
    Learner(u64),
    /// It votes.
    Voter(u64),
    /// It is no member.
    Gone(u64),
    /// It leads; `None`: anyone but who leads now.
    Leader(Option<u64>),
}

/// What the leader says to a [`Goal`].
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Step {
    /// It is so.
    Reached,
    /// A step was taken, or has to wait for another: look at the members, ask again.
    Taken,
    /// It may not be: the error's text.
    Refused(String),
    /// The learner is too far behind to vote.
    Behind { id: u64, entries: u64 },
}

impl Store {
    /// This member's id.
    pub fn member_id(&self) -> u64 {
        self.shared.member
    }

    /// The group's members, as applied here: no older than any view that was taken before.
    pub fn members(&self) -> Members {
        let state = self.shared.state.load();
        // Nothing becomes the state whose members cannot be read.
        plain_members(&decode_members(&state.members).unwrap_or_default())
    }

    /// The same, now and as it changes.
    pub fn watch_members(&self) -> tokio::sync::watch::Receiver<Members> {
        self.shared.members.subscribe()
    }

    /// How far each member is. Only the leader knows; on others it is empty.
    pub fn progress(&self) -> Vec<Progress> {
        self.shared.progress.lock().clone()
    }

    /// What the last comparison of the members' states found, as far as this member has heard.
    pub fn consistency(&self) -> Vec<Consistency> {
        self.shared.consistency.borrow().clone()
    }

    /// The same, now and as it changes.
    pub fn watch_consistency(&self) -> tokio::sync::watch::Receiver<Vec<Consistency>> {
        self.shared.consistency.subscribe()
    }

    /// Adds a member that follows and does not vote. A member already is fine.
    pub async fn add_learner(&self, id: u64) -> Result<(), Error> {
        self.reach(Goal::Learner(id), |members, _| members.contains(id)).await
    }

    /// Makes a learner vote; [`Error::Behind`] until it has caught up.
    pub async fn promote(&self, id: u64) -> Result<(), Error> {
        let votes = |members: &Members, _: &Leadership| {
            members.voters.contains(&id) && members.outgoing.is_empty()
        };
        self.reach(Goal::Voter(id), votes).await
    }

    /// Removes a member, also a dead one, or the leader (which hands over first). Refused for the
    /// last voter, and where the voters that are left could not decide anything.
    pub async fn remove(&self, id: u64) -> Result<(), Error> {
        self.reach(Goal::Gone(id), |members, _| !members.contains(id)).await
    }

    /// Hands leadership to another voter, the one that is furthest where `to` is `None`.
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<(), Error> {
        let before = self.shared.leadership.borrow().leader_id;
        let leads = |_: &Members, leadership: &Leadership| match to {
            Some(_) => leadership.leader_id == to,
            None => leadership.leader_id.is_some() && leadership.leader_id != before,
        };
        self.reach(Goal::Leader(to), leads).await
    }

    /// Asks the leader until `reached` holds here.
    async fn reach(
        &self,
        goal: Goal,
        reached: impl Fn(&Members, &Leadership) -> bool,
    ) -> Result<(), Error> {
        let mut members = self.shared.members.subscribe();
        let mut leadership = self.shared.leadership.subscribe();
        let work = async {
            loop {
                if reached(&members.borrow_and_update(), &leadership.borrow_and_update()) {
                    return Ok(());
                }
                match self.ask_step(goal).await? {
                    // Who has left is not told of it by the log.
                    Some(Step::Reached) if goal == Goal::Gone(self.shared.member) => return Ok(()),
                    Some(Step::Refused(why)) => return Err(Error::Invalid(why)),
                    Some(Step::Behind { id, entries }) => {
                        return Err(Error::Behind { id, entries });
                    }
                    Some(Step::Reached | Step::Taken) | None => {}
                }
                tokio::select! {
                    changed = members.changed() => changed.map_err(|_| Error::Closed)?,
                    changed = leadership.changed() => changed.map_err(|_| Error::Closed)?,
                    () = tokio::time::sleep(self.ask_interval) => {}
                }
            }
        };
        tokio::time::timeout(self.txn_timeout, work).await.unwrap_or(Err(Error::Timeout))
    }

    /// One question; `None` where no leader answered.
    async fn ask_step(&self, goal: Goal) -> Result<Option<Step>, Error> {
        let (reply, answer) = oneshot::channel();
        self.inputs.send(Input::Reach(goal, reply)).map_err(|_| Error::Closed)?;
        let patience = self.ask_interval * ANSWER_INTERVALS;
        Ok(tokio::time::timeout(patience, answer).await.ok().and_then(Result::ok))
    }
}
