//! Measures for how long the planner has seen something without interruption.
//!
//! The times are kept only in memory. After a restart, the controller waits again.

use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Default)]
pub(in crate::stacks) struct Clocks {
    /// The monotonic time of this pass.
    now: Duration,
    /// When each thing that the previous pass saw was first seen.
    previous: BTreeMap<String, Duration>,
    current: BTreeMap<String, Duration>,
    wake_in: Option<Duration>,
}

impl Clocks {
    /// Begins a pass. What the previous pass has not asked about is forgotten.
    pub(in crate::stacks) fn begin(&mut self, now: Duration) {
        *self = Self { now, previous: std::mem::take(&mut self.current), ..Self::default() };
    }

    /// Notes that `thing` is seen, and returns whether it has been seen for `duration`.
    pub(in crate::stacks) fn has_lasted(&mut self, thing: String, duration: Duration) -> bool {
        let since = self.previous.get(&thing).copied().unwrap_or(self.now);
        self.current.insert(thing, since);

        let left = duration.saturating_sub(self.now.saturating_sub(since));
        if !left.is_zero() {
            self.wake_within(left);
        }
        left.is_zero()
    }

    pub(in crate::stacks) fn wake_within(&mut self, delay: Duration) {
        self.wake_in = Some(self.wake_in.map_or(delay, |earlier| earlier.min(delay)));
    }

    /// Returns the time until a clock of this pass runs out.
    pub(in crate::stacks) fn wake_in(&self) -> Option<Duration> {
        self.wake_in
    }
}
