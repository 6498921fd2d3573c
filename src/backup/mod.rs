//! Snapshots of a cluster: taken from the running one, kept in a directory or a bucket, and made into
//! a new first master when everything else is lost.
//!
//! | file | what it holds |
//! |---|---|
//! | `source` | what a master puts into one, and the path at which it hands it out |
//! | `format` | what one looks like |
//! | `place`, `bucket`, `web`, `pieces` | where they are kept |
//! | `schedule` | taking them by themselves |
//! | `restore` | from a snapshot to a data directory |
//! | `command` | `clusterd snapshot` |
//!
//! Why through the API server's port: whoever may take one is decided where everything is, and an
//! operator needs nothing but a kubeconfig.

pub mod s3;

mod chunks;
pub mod format;
mod http_client;
pub mod restore;
mod schedule;
mod source;
pub mod storage;

use std::path::Path;

pub use restore::{RESTORING, check_whole, restored_names};
pub use schedule::{Plan, start};
pub use source::{PATH, Source};
pub use storage::folder_in;

/// The folder for snapshots in a data directory.
const FOLDER: &str = "snapshots";

/// Where a master keeps its snapshots: the place that it was told, or its data directory.
pub fn address(told: Option<String>, data: &Path) -> String {
    told.unwrap_or_else(|| data.join(FOLDER).display().to_string())
}
