//! The node's side of backups, restores, moves, standby copies and the undoing of deletions.
//!
//! | module | purpose |
//! |---|---|
//! | `service`, `call`, `interrupt` | the requests of [`crate::model::volume_copies`], and their streams |
//! | `reading`, `hooks`, `readers` | copies of live data, which pods may be using |
//! | `slots`, `live` | the filling of slots; the replacement and retirement of live data |
//! | `store`, `promotion` | the directories, and the renames between them |
//! | `image` | the ext4 images of volumes with an enforced size |
//! | `upkeep`, `space` | recovery after a crash, and the removal of copies |

mod call;
mod hooks;
mod image;
pub(super) mod interrupt;
pub(super) mod live;
mod promotion;
pub(in crate::runtime) mod readers;
mod reading;
pub(in crate::runtime) mod service;
mod slots;
pub(in crate::runtime) mod space;
pub(crate) mod store;
#[cfg(test)]
mod tests;
pub(in crate::runtime) mod upkeep;
