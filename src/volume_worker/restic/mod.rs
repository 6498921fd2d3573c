//! The jobs on a backup repository, which run the `restic` program.
//!
//! A snapshot holds the directory `/volume`, and its tags name the PVC, so `restic` alone can restore it.

mod backup;
mod cache;
mod confirmation;
mod error;
mod holder;
mod link_targets;
mod live_mount;
mod locks;
mod maintenance;
mod process;
mod program;
mod restore;
mod seed;
mod snapshots;
#[cfg(test)]
mod tests;
mod view;

pub(super) use backup::backup;
pub(crate) use cache::CACHE_DIRECTORY;
pub(super) use confirmation::confirm;
pub(super) use maintenance::{check, forget, list, rebuild_index};
pub(super) use restore::{restore, test_restore};
pub(super) use seed::seed;
