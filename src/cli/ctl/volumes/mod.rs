//! Work on the data of local-path volumes, for `ctl volume` and `ctl drain`.
//!
//! The cluster does the work. `ctl` only creates VolumeOperations and follows them, so it may end at any
//! time.

pub(super) mod bound_paths;
pub(super) mod claims;
pub(super) mod follow;
pub(crate) mod objects;
pub(super) mod operations;
pub(super) mod progress;
#[cfg(test)]
pub(super) mod testing;
