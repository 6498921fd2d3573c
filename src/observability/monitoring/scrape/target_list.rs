//! Collects the targets of one namespace until they reach one of its limits.

use std::time::Duration;

use super::target::TargetSpec;
use crate::observability::monitoring::deadline::{Deadline, TooSlow};
use crate::stdx::budget::{Charge, Exceeded};

/// The most targets that the pods of one namespace may have on a node.
pub(super) const TARGETS_MAX: usize = 1000;
/// The time to find them, during which changes in other namespaces wait.
const DISCOVERY_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum TargetLimit {
    #[error("a namespace may have {TARGETS_MAX} targets on a node")]
    Count,
    #[error(transparent)]
    Memory(#[from] Exceeded),
    #[error("selecting and relabeling the namespace's targets is too slow: {0}")]
    Time(#[from] TooSlow),
}

pub(super) struct TargetList {
    pub(super) specs: Vec<TargetSpec>,
    /// The memory of the targets once they run.
    pub(super) charge: Charge,
    pub(super) deadline: Deadline,
}

impl TargetList {
    pub(super) fn new(charge: Charge) -> Self {
        Self { specs: Vec::new(), charge, deadline: Deadline::after(DISCOVERY_TIME_MAX) }
    }

    pub(super) fn push(&mut self, spec: TargetSpec) -> Result<(), TargetLimit> {
        if self.specs.len() == TARGETS_MAX {
            return Err(TargetLimit::Count);
        }

        self.charge.add(spec.running_bytes())?;
        self.specs.push(spec);
        Ok(())
    }
}
