//! The Kubernetes version that clusterd implements.

use crate::stdx::build_info::{Commit, RELEASE};

/// The Kubernetes minor version.
pub const MINOR: &str = "36";

/// The `gitVersion` that the server, the kubelet and the client report, such as
/// "v1.36.2+clusterd.0.2.0.1a2b3c4". Version comparisons ignore clusterd's release and commit after the "+".
pub fn git_version() -> String {
    format!("v1.{MINOR}.2+clusterd.{RELEASE}.{}", Commit::current().short())
}
