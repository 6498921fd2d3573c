//! The node's side of backups, restores, moves, standbys and the undoing of deletions.
//!
//! | module | purpose |
//! |---|---|
//! | `service`, `call`, `interrupt` | the requests of [`crate::model::volume_copies`], and their streams |
//! | `reading`, `hooks`, `readers` | copies of live data, which pods may be using |
//! | `slots`, `replacement` | the filling of slots, and their promotion to live data |
//! | `live`, `description` | the locks and retirement of live data, and the record of its lineage |
//! | `checkpoints` | copies of live data that stay on the node, or become clones |
//! | `restore_test` | backups that are restored into scratch space |
//! | `inventory` | what the node tells the leader about its data |
//! | `store`, `promotion` | the directories, and the renames between them |
//! | `image` | the ext4 images of volumes with an enforced size |
//! | `upkeep`, `space` | recovery after a crash, the room for copies, and their removal |

mod call;
mod checkpoints;
pub(super) mod description;
mod hooks;
mod image;
pub(super) mod interrupt;
mod inventory;
pub(in crate::runtime) mod linked;
pub(super) mod live;
pub(super) mod promotion;
mod pushed_images;
pub(in crate::runtime) mod readers;
mod reading;
mod replacement;
pub(in crate::runtime) mod restore_test;
pub(in crate::runtime) mod service;
mod slots;
pub(in crate::runtime) mod space;
pub(crate) mod store;
pub(in crate::runtime) mod summary;
#[cfg(test)]
mod tests;
pub(in crate::runtime) mod upkeep;
