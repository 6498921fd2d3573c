//! The last measurement of each pod's ephemeral storage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;

/// The last measurement of each running pod.
#[derive(Default)]
pub(in crate::runtime) struct EphemeralUsageCache {
    /// By pod uid.
    pub(super) pods: Mutex<BTreeMap<String, PodUsage>>,
    /// Held by the one task that measures.
    pub(super) measuring: Arc<tokio::sync::Mutex<()>>,
}

pub(super) struct PodUsage {
    /// By container id; `None` if the measurement failed.
    pub(super) containers: BTreeMap<String, Option<ContainerUsage>>,
    pub(super) empty_dirs: Vec<EmptyDirUsage>,
    pub(super) at: Timestamp,
    /// On the monotonic clock.
    pub(super) expires: Duration,
}

#[derive(Clone, Copy)]
pub(super) struct ContainerUsage {
    pub(super) writable_layer: u64,
    pub(super) logs: u64,
}

pub(super) struct EmptyDirUsage {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) inodes: u64,
}
