//! How members reach each other, and how they recognize a message of their own cluster.

use sha2::{Digest, Sha256};

/// Carries encoded messages to peers. The receiving side passes them to [`super::Store::deliver`].
pub trait Transport: Send + Sync {
    /// Sends a message without blocking. Returns false if the member is unreachable. Messages are at most
    /// slightly larger than 1 MiB. They may be dropped, as the store resends them, but those to one
    /// member must not be reordered.
    fn send(&self, to: u64, message: Vec<u8>) -> bool;
}

/// Returns the 8 bytes, derived from the cluster id, that identify the cluster in each peer message.
pub(super) fn cluster_tag(cluster_id: &str) -> [u8; 8] {
    let mut cluster_tag = [0; 8];
    cluster_tag.copy_from_slice(&Sha256::digest(cluster_id)[..8]);
    cluster_tag
}
