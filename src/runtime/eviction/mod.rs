//! The eviction manager: protects the node when memory, disk space, inodes or process IDs run low.
//!
//! [`measure`] observes the node and its pods, [`plan`] decides, and this module acts. One pod is evicted
//! at a time, and the node is observed again before the next. [`limits`] enforces the storage limits of
//! single pods.

mod options;
mod plan;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;

pub(crate) use self::options::{EvictionOptions, Signal};
pub(crate) use self::plan::{Observations, Pressure, is_critical};

#[cfg(test)]
pub(crate) use self::plan::Observation;

/// The reason of evicted pods, and of pods that are rejected under pressure.
const REASON: &str = "Evicted";
/// The grace period of a hard eviction (as upstream).
const HARD_GRACE_SECONDS: i64 = 1;
/// How long to wait for an evicted pod beyond its grace period (as upstream).
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after an eviction, in which the kernel and Docker release the pod's resources.
const RELEASE_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between attempts to reclaim disk space when there is no pod to evict.
const IDLE_RECLAIM_INTERVAL: Duration = Duration::from_secs(60);

/// The node's pressure conditions.
#[derive(Default)]
pub(crate) struct EvictionManager {
    conditions: Mutex<BTreeSet<Pressure>>,
    /// The signals in unit tests, in place of the machine's.
    #[cfg(test)]
    pub(crate) fake_signals: Mutex<Observations>,
}

impl EvictionManager {
    pub fn has_condition(&self, condition: Pressure) -> bool {
        self.conditions.lock().contains(&condition)
    }

    /// Returns the reason and message if the node's pressure conditions forbid a new pod.
    pub(super) fn check_admission(&self, pod: &core::Pod) -> Option<(String, String)> {
        let message = plan::rejection_message(&self.conditions.lock(), pod)?;
        Some((REASON.to_owned(), message))
    }
}
