//! The member list, replication progress, and the requests and responses of a membership change.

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
