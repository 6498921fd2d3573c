//! Bounds the search for devices, which is exponential at worst and delays all other pods.
//!
//! Work is counted in steps, so that the outcome does not depend on the machine's load. A step is one unit
//! of CEL cost, or one comparison in the search.

use std::cell::Cell;
use std::collections::HashMap;
use std::time::Duration;

use super::error::DeviceError;

const CYCLE_STEPS: u64 = 4_000_000;
const NODE_STEPS_MAX: u64 = 1_000_000;
/// Each node adds this to the cycle's steps, so that an easy node is still found after hard ones.
const STEPS_PER_NODE: u64 = 2_000;
/// A cycle that uses no more than this of [`CYCLE_STEPS`] causes no pause.
const FREE_STEPS: u64 = 500_000;
/// Several times as long as a step takes.
const PAUSE_PER_STEP: Duration = Duration::from_nanos(500);
/// A gang runs many cycles without pausing. It gives up when they have earned this pause.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The steps that one scheduling cycle has left.
pub(super) struct Steps {
    in_cycle: Cell<u64>,
    on_node: Cell<u64>,
}

impl Steps {
    pub(super) fn new() -> Self {
        Self { in_cycle: Cell::new(CYCLE_STEPS), on_node: Cell::new(CYCLE_STEPS) }
    }

    pub(super) fn begin_node(&self) {
        self.in_cycle.set(self.in_cycle.get() + STEPS_PER_NODE);
        self.on_node.set(self.in_cycle.get().min(NODE_STEPS_MAX));
    }

    pub(super) fn left(&self) -> u64 {
        self.on_node.get()
    }

    pub(super) fn spend(&self, steps: usize) -> Result<(), DeviceError> {
        let spent = self.left().min(steps as u64);
        self.on_node.set(self.left() - spent);
        self.in_cycle.set(self.in_cycle.get() - spent);
        if self.left() == 0 { Err(DeviceError::OutOfSteps) } else { Ok(()) }
    }

    /// How long the pod's namespace should wait for its next search.
    pub(super) fn pause(&self) -> Duration {
        PAUSE_PER_STEP * (CYCLE_STEPS - FREE_STEPS).saturating_sub(self.in_cycle.get()) as u32
    }
}

/// The namespaces that wait after an expensive search, so that many such pods cannot occupy the scheduler.
/// Times are monotonic clock readings.
#[derive(Default)]
pub(crate) struct Pauses(HashMap<String, Duration>);

impl Pauses {
    pub(crate) fn add(&mut self, namespace: &str, pause: Duration, now: Duration) {
        if !pause.is_zero() {
            self.0.retain(|_, end| *end > now);
            *self.0.entry(namespace.to_owned()).or_insert(now) += pause;
        }
    }

    pub(crate) fn check(&self, namespace: &str, now: Duration) -> Result<(), DeviceError> {
        self.end(namespace, now + PAUSE_MAX).map_or(Ok(()), |_| Err(DeviceError::OutOfSteps))
    }

    pub(crate) fn end(&self, namespace: &str, now: Duration) -> Option<Duration> {
        self.0.get(namespace).copied().filter(|end| *end > now)
    }
}
