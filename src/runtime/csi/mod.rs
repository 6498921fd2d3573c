//! The node's side of the Container Storage Interface.
//!
//! [`registry`] finds drivers by their sockets, [`node_status`] reports them and the volumes in use
//! to the API, [`Volume`] makes the calls for one volume, and [`kubelet_dir`] provides the paths that
//! drivers' manifests expect.

pub(super) mod drivers;
pub(crate) mod kubelet_dir;
pub(crate) mod messages;
pub(crate) mod node_status;
pub(crate) mod registry;
mod volume;

pub(crate) use volume::Volume;

/// The hex SHA-256 of the concatenated strings, as upstream uses in staging paths.
pub(crate) fn sha256_hex(parts: &[&str]) -> String {
    crate::stdx::crypto::sha256_hex(parts.concat())
}
