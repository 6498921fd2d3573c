//! etcd leases and the operations on them. `state::lease` describes how they expire.

/// The replicated state of a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lease {
    /// The lease id, never 0.
    pub id: i64,
    /// The time to live in seconds.
    pub ttl: u64,
    /// The index of the Raft log entry that granted or last renewed the lease.
    pub renewed: u64,
}

/// An operation on a lease. It must be the only operation of its transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseOp {
    /// Creates a lease. Does nothing if the id is already in use.
    Grant {
        /// The lease id. Must not be 0.
        id: i64,
        /// The time to live in seconds.
        ttl: u64,
    },
    /// Restarts the lease's TTL.
    Renew {
        /// The lease to renew.
        id: i64,
    },
    /// Deletes the lease and its keys.
    Revoke {
        /// The lease to revoke.
        id: i64,
        /// If set, the lease is only revoked if its last renewal has this log index.
        renewed: Option<u64>,
    },
}
