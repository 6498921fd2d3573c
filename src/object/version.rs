//! The Kubernetes version that clusterd implements.

/// The Kubernetes minor version.
pub const MINOR: &str = "36";

/// The `gitVersion` that the server, the kubelet and the client report.
pub fn git_version() -> String {
    format!("v1.{MINOR}.2+clusterd")
}
