//! Cluster membership: the member list, replication progress and membership changes.
//!
//! A change is expressed as a goal, and the call returns once this member has applied a membership that
//! satisfies it. Each request makes the leader take one step towards the goal (one configuration change
//! at a time; a leadership transfer before the leader is removed). A step that is lost with a leader is
//! simply requested again.

use tokio::sync::oneshot;

use super::error::Error;
use super::raft::RaftThreadInput;
use super::raft::storage::{decode_members, to_members};
use super::{Leadership, Store};

/// The timeout of one request to the leader, in multiples of the retry interval.
const RESPONSE_INTERVALS: u32 = 5;

/// The cluster membership as of a log entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members {
    /// The ids of the voting members.
    pub voters: Vec<u64>,
    /// The previous voters during joint consensus. Until this is empty, both sets need a quorum.
    pub outgoing: Vec<u64>,
    /// The ids of members that replicate the log but do not vote.
    pub learners: Vec<u64>,
}

impl Members {
    /// Returns whether `id` is a voter, an outgoing voter or a learner.
    pub fn contains(&self, id: u64) -> bool {
        self.ids().any(|member| member == id)
    }

    /// Returns all member ids. During joint consensus, a voter in both configurations appears twice.
    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.voters.iter().chain(&self.outgoing).chain(&self.learners).copied()
    }

    pub(super) fn is_sole_voter(&self, id: u64) -> bool {
        self.voters == [id] && self.outgoing.is_empty()
    }
}

/// A member's replication progress, as seen by the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// The member id.
    pub id: u64,
    /// The last Raft log index known to be replicated to the member.
    pub matched: u64,
    /// The number of log entries by which the member lags behind the leader.
    pub behind: u64,
    /// Whether the leader heard from the member within the last election timeout.
    pub active: bool,
}

/// The result of the latest consistency check for one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Consistency {
    /// The member id.
    pub id: u64,
    /// The Raft log index at which the member's state was last hashed.
    pub index: u64,
    /// Whether the member's state hash matched that of a majority. `None` if that is not known yet, or if
    /// it matched in an earlier check and the member sent no hash for the latest one. If hashes differ
    /// and none has a majority, this is `false` for every member that was compared.
    pub agrees: Option<bool>,
}

/// The desired outcome of a membership change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MembershipGoal {
    /// The member is added as a learner.
    Learner(u64),
    /// The member is promoted to voter.
    Voter(u64),
    /// The member is removed.
    Removed(u64),
    /// The member becomes leader. `None` means any member but the current leader.
    Leader(Option<u64>),
}

/// The leader's response to a [`MembershipGoal`].
#[derive(Clone, PartialEq, Debug)]
pub(super) enum ChangeStatus {
    /// The requested membership or leadership change is already in effect.
    Done,
    /// A configuration change or leadership transfer was started, or must wait for an earlier one. The
    /// caller checks the membership and retries.
    InProgress,
    /// The membership change is not allowed. The string gives the reason.
    Rejected(String),
    /// The learner lags too far behind to be promoted.
    Behind { id: u64, entries: u64 },
}

impl Store {
    /// Returns this member's Raft id.
    pub fn member_id(&self) -> u64 {
        self.shared.member
    }

    /// Returns the membership as applied on this member. It is at least as recent as any [`super::View`]
    /// obtained before the call.
    pub fn members(&self) -> Members {
        let state = self.shared.state.load();
        // Decoding cannot fail: a state only becomes visible after its membership was decoded once.
        to_members(&decode_members(&state.members).unwrap_or_default())
    }

    /// Subscribes to the membership as applied on this member.
    pub fn watch_members(&self) -> tokio::sync::watch::Receiver<Members> {
        self.shared.members.subscribe()
    }

    /// Returns the replication progress of each member. Empty unless this member is the leader.
    pub fn progress(&self) -> Vec<Progress> {
        self.shared.progress.lock().clone()
    }

    /// Returns the results of the latest consistency check, as far as this member has received them.
    pub fn consistency(&self) -> Vec<Consistency> {
        self.shared.consistency.borrow().clone()
    }

    /// Subscribes to the results of consistency checks.
    pub fn watch_consistency(&self) -> tokio::sync::watch::Receiver<Vec<Consistency>> {
        self.shared.consistency.subscribe()
    }

    /// Adds a learner. Succeeds without a change if `id` is already a member.
    pub async fn add_learner(&self, id: u64) -> Result<(), Error> {
        self.change_membership(MembershipGoal::Learner(id), |members, _| members.contains(id)).await
    }

    /// Promotes a learner to voter. Returns [`Error::Behind`] until it has caught up.
    pub async fn promote(&self, id: u64) -> Result<(), Error> {
        let is_voter = |members: &Members, _: &Leadership| {
            members.voters.contains(&id) && members.outgoing.is_empty()
        };
        self.change_membership(MembershipGoal::Voter(id), is_voter).await
    }

    /// Removes a member, even an unreachable one. The leader transfers leadership before it is removed.
    /// Fails for the last voter, and if the remaining voters would have no quorum.
    pub async fn remove(&self, id: u64) -> Result<(), Error> {
        self.change_membership(MembershipGoal::Removed(id), |members, _| !members.contains(id))
            .await
    }

    /// Transfers leadership to the voter `to`, or to the most up-to-date voter if `to` is `None`.
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<(), Error> {
        let before = self.shared.leadership.borrow().leader_id;
        let is_leader = |_: &Members, leadership: &Leadership| match to {
            Some(_) => leadership.leader_id == to,
            None => leadership.leader_id.is_some() && leadership.leader_id != before,
        };
        self.change_membership(MembershipGoal::Leader(to), is_leader).await
    }

    /// Sends a membership change request to the leader repeatedly, until `reached` reports that the
    /// change is in effect on this member.
    async fn change_membership(
        &self,
        goal: MembershipGoal,
        reached: impl Fn(&Members, &Leadership) -> bool,
    ) -> Result<(), Error> {
        let mut members = self.shared.members.subscribe();
        let mut leadership = self.shared.leadership.subscribe();
        let work = async {
            loop {
                if reached(&members.borrow_and_update(), &leadership.borrow_and_update()) {
                    return Ok(());
                }
                match self.request_membership_step(goal).await? {
                    // A removed member may never receive the log entry that removes it.
                    Some(ChangeStatus::Done)
                        if goal == MembershipGoal::Removed(self.shared.member) =>
                    {
                        return Ok(());
                    }
                    Some(ChangeStatus::Rejected(reason)) => return Err(Error::Invalid(reason)),
                    Some(ChangeStatus::Behind { id, entries }) => {
                        return Err(Error::Behind { id, entries });
                    }
                    Some(ChangeStatus::Done | ChangeStatus::InProgress) | None => {}
                }
                tokio::select! {
                    changed = members.changed() => changed.map_err(|_| Error::Closed)?,
                    changed = leadership.changed() => changed.map_err(|_| Error::Closed)?,
                    () = tokio::time::sleep(self.retry_interval) => {}
                }
            }
        };
        tokio::time::timeout(self.txn_timeout, work).await.unwrap_or(Err(Error::Timeout))
    }

    /// Asks the leader to take the next step of a membership change. Returns `None` if no leader
    /// responded.
    async fn request_membership_step(
        &self,
        goal: MembershipGoal,
    ) -> Result<Option<ChangeStatus>, Error> {
        let (reply, response) = oneshot::channel();
        self.inputs
            .send(RaftThreadInput::MembershipRequest(goal, reply))
            .map_err(|_| Error::Closed)?;
        let timeout = self.retry_interval * RESPONSE_INTERVALS;
        Ok(tokio::time::timeout(timeout, response).await.ok().and_then(Result::ok))
    }
}
