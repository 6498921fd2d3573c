//! The binary formats of log entries and state rows. Snapshots and exports consist of the same rows.
//!
//! A change to any of them must be gated on the cluster version (see `store::version`).

pub(super) mod codec;
pub(super) mod command;
pub(super) mod rows;
