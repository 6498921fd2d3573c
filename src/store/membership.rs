//! The store's API for reading and changing the membership.
//!
//! A change is expressed as a goal, and the call returns once this member has applied a membership that
//! satisfies it. Each request makes the leader take one step towards the goal (one configuration change
//! at a time; a leadership transfer before the leader is removed). A step that is lost with a leader is
//! simply requested again.

use tokio::sync::oneshot;

use super::error::Error;
use super::members::{ChangeStatus, Consistency, Members, MembershipGoal, Progress};
use super::raft::RaftThreadInput;
use super::raft::storage::{decode_members, to_members};
use super::{Leadership, Store};

/// The timeout of one request to the leader, in multiples of the retry interval.
const RESPONSE_INTERVALS: u32 = 5;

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
    pub(crate) fn watch_members(&self) -> tokio::sync::watch::Receiver<Members> {
        self.shared.members.subscribe()
    }

    /// Returns the replication progress of each member. Empty unless this member is the leader.
    pub fn progress(&self) -> Vec<Progress> {
        self.shared.progress.lock().clone()
    }

    /// Returns the results of the latest consistency check, as far as this member has received them.
    pub(crate) fn consistency(&self) -> Vec<Consistency> {
        self.shared.consistency.borrow().clone()
    }

    /// Subscribes to the results of consistency checks.
    pub(crate) fn watch_consistency(&self) -> tokio::sync::watch::Receiver<Vec<Consistency>> {
        self.shared.consistency.subscribe()
    }

    /// Adds a learner. Succeeds without a change if `id` is already a member.
    pub(crate) async fn add_learner(&self, id: u64) -> Result<(), Error> {
        self.change_membership(MembershipGoal::Learner(id), |members, _| members.contains(id)).await
    }

    /// Promotes a learner to voter. Returns [`Error::Behind`] until it has caught up.
    pub(crate) async fn promote(&self, id: u64) -> Result<(), Error> {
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
    pub(crate) async fn transfer_leadership(&self, to: Option<u64>) -> Result<(), Error> {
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
                let seen = *leadership.borrow_and_update();
                if reached(&members.borrow_and_update(), &seen) {
                    return Ok(());
                }

                match self.request_membership_step(goal, seen.leader_id).await? {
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

    /// Asks `leader` to take the next step of a membership change. Returns `None` if it did not respond,
    /// or no longer leads.
    pub(super) async fn request_membership_step(
        &self,
        goal: MembershipGoal,
        leader: Option<u64>,
    ) -> Result<Option<ChangeStatus>, Error> {
        let (reply, response) = oneshot::channel();
        self.inputs
            .send(RaftThreadInput::MembershipRequest { goal, leader, reply })
            .map_err(|_| Error::Closed)?;

        let timeout = self.retry_interval * RESPONSE_INTERVALS;
        Ok(tokio::time::timeout(timeout, response).await.ok().and_then(Result::ok))
    }
}
