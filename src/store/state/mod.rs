//! The replicated state machine, the thread that applies the log to it, and the leader's periodic
//! proposals that expire keys, revoke leases and compact history.

pub(super) mod apply;
pub(super) mod condition;
pub(super) mod expiry;
pub(super) mod lease;
pub(super) mod machine;
pub(super) mod retention;
mod spare_map;
pub(super) mod stored;
