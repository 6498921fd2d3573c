//! The node's current pressure conditions, which admission and the Node's status read.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;

#[cfg(test)]
use super::plan::Observations;
use super::plan::{self, Pressure};

/// The node's pressure conditions.
#[derive(Default)]
pub(crate) struct EvictionManager {
    pub(super) conditions: Mutex<BTreeSet<Pressure>>,
    /// Fake eviction signals that replace the machine's in unit tests.
    #[cfg(test)]
    pub(crate) fake_signals: Mutex<Observations>,
}

impl EvictionManager {
    pub fn has_condition(&self, condition: Pressure) -> bool {
        self.conditions.lock().contains(&condition)
    }

    /// Returns the reason and message if the node's pressure conditions forbid a new pod.
    pub(in crate::runtime) fn check_admission(&self, pod: &core::Pod) -> Option<(String, String)> {
        let message = plan::rejection_message(&self.conditions.lock(), pod)?;
        Some((REASON.to_owned(), message))
    }

    #[cfg(test)]
    pub(super) fn fake_observations(&self) -> Option<Observations> {
        Some(self.fake_signals.lock().clone())
    }
}

/// The `status.reason` of evicted pods, and of pods that are rejected under node pressure.
pub(super) const REASON: &str = "Evicted";
