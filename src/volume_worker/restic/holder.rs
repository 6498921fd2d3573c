//! The host name that restic sees, and writes into its locks.
//!
//! It is `clusterd-worker.CLUSTER-HOST-JOB.NAME`, with hashes for the first two parts. A restored cluster has
//! its original's host names, so those alone do not say whose a lock is.

use sha2::{Digest, Sha256};

use crate::stdx::ids;

/// The prefix that tells clusterd's locks from an operator's, also in release 0.2.0.
pub(super) const WORKER_PREFIX: &str = "clusterd-worker.";
const NAME_BYTES_MAX: usize = 64;

pub(super) struct Holder {
    /// The host name, which is unique to the job.
    pub name: String,
    /// The start of the names of this cluster's jobs.
    pub cluster_prefix: String,
    /// The start of the names of this cluster's jobs on this host.
    pub host_prefix: String,
}

impl Holder {
    pub(super) fn new(cluster: &str, host: &str) -> Self {
        let cluster_prefix = format!("{WORKER_PREFIX}{}-", short_hash(cluster));
        let host_prefix = format!("{cluster_prefix}{}-", short_hash(host));

        let name = format!("{host_prefix}{}.{host}", ids::suffix(8));
        let name = name.chars().filter(char::is_ascii).take(NAME_BYTES_MAX).collect();
        Self { name, cluster_prefix, host_prefix }
    }
}

fn short_hash(text: &str) -> String {
    ids::hex(&Sha256::digest(text)[..4])
}
