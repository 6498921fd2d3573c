//! Lets the only member of a cluster sleep through ticks that have nothing to do.
//!
//! It sends no heartbeats and holds no elections, and waking ten times a second would be a large part of the
//! CPU time of a node at rest. Any input ends the sleep.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::maintenance::METRICS_TICKS;
use super::node::Node;

/// When the Raft thread ticks.
pub(super) struct TickTimer {
    interval: Duration,
    next: Instant,
    /// How many ticks, starting with the next, may pass without waking the thread.
    skippable: u32,
}

impl TickTimer {
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Self { interval, next: now + interval, skippable: 0 }
    }

    pub(super) fn allow_skipping(&mut self, ticks: u32) {
        self.skippable = ticks;
    }

    pub(super) fn wait(&self, now: Instant) -> Duration {
        (self.next + self.skippable * self.interval).saturating_duration_since(now)
    }

    /// Ends a sleep, and returns the number of ticks that it has skipped.
    pub(super) fn wake(&mut self, now: Instant) -> u32 {
        let skippable = std::mem::take(&mut self.skippable);
        let mut skipped = 0;
        while skipped < skippable && self.next <= now {
            self.next += self.interval;
            skipped += 1;
        }
        skipped
    }

    /// Returns whether a tick is due, and if so schedules the next.
    pub(super) fn take_tick(&mut self, now: Instant) -> bool {
        let is_due = now >= self.next;
        if is_due {
            // After a stall (a slow disk, a paused machine), tick once instead of catching up. This member
            // must not start an election because of its own delay.
            self.next = now + self.interval;
        }
        is_due
    }
}

impl Node {
    /// Returns how many of the next ticks would do nothing, unless an input arrives.
    pub(super) fn skippable_ticks(&self) -> u32 {
        let is_idle = self.shared.sole_member.load(Ordering::SeqCst)
            && !self.shared.counters.disk_full.load(Ordering::Relaxed)
            && self.shared.state.load().index == self.raw.store().last_log_index()
            && self.shared.pending.lock().is_empty()
            && !self.is_log_over_limit();
        if !is_idle {
            return 0;
        }

        // Periodic work runs on multiples of this.
        (METRICS_TICKS - 1 - self.ticks % METRICS_TICKS) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    #[test]
    fn a_sleep_ends_with_one_tick_however_late() {
        for slept in [10, 500] {
            let start = Instant::now();
            let mut timer = TickTimer::new(TICK, start);
            timer.allow_skipping(9);
            assert_eq!(timer.wait(start), 10 * TICK);

            let now = start + slept * TICK;
            assert_eq!(timer.wake(now), 9);
            assert!(timer.take_tick(now));
            assert_eq!(timer.wait(now), TICK);
        }
    }

    #[test]
    fn an_input_restores_the_usual_ticks() {
        let start = Instant::now();
        let mut timer = TickTimer::new(TICK, start);
        timer.allow_skipping(9);

        let now = start + Duration::from_millis(330);
        assert_eq!(timer.wake(now), 3);
        assert!(!timer.take_tick(now));
        assert_eq!(timer.wait(now), Duration::from_millis(70));
    }
}
