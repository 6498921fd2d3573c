//! Saves and restores what a cluster can lose: its objects and keys, and the data in its volumes.
//!
//! [`snapshots`] handles the objects and keys. [`volumes`] handles backups, standbys, restores and failovers.

pub(crate) mod snapshots;
pub(crate) mod volumes;
