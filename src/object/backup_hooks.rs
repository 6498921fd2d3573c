//! The pod annotations with the commands that a node runs around a backup of the pod's volumes.

pub(crate) const PRE_HOOK: &str = "backup.clusterd.io/pre-hook";
pub(crate) const POST_HOOK: &str = "backup.clusterd.io/post-hook";
pub(crate) const HOOK_CONTAINER: &str = "backup.clusterd.io/hook-container";
pub(crate) const HOOK_TIMEOUT: &str = "backup.clusterd.io/hook-timeout";
