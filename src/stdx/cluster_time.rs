//! The time on which most masters agree, as this host knows it.
//!
//! Metrics and alerts use the cluster's time, so that the samples of a host with a wrong clock still line up
//! with those of the others. While the leader measures this host (`membership::clocks`), the cluster's time
//! advances with the monotonic clock, and setting the host's wall clock does not move it. A host that nobody
//! measures uses its wall clock.
//!
//! All clocks can be wrong together, as on a single server. So after the cluster's time has jumped ahead,
//! the clock counts as unsettled for a day of running time, and no history is deleted for its age.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::clock::{Clock, SharedClock, SystemClock};

/// A host whose clock is further than this from the cluster's time is skewed. Tokens tolerate a minute.
pub(crate) const SKEW_MAX: Duration = Duration::from_secs(30);
/// A smaller difference between two clocks may be an error of the measurement, and is ignored.
pub(crate) const PRECISION: Duration = Duration::from_secs(2);

/// How long the cluster's time stays valid without a new measurement.
const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(600);
/// How long the clock is unsettled after a jump ahead.
const SETTLING_TIME: Duration = Duration::from_secs(86_400);
/// A longer gap between two runs counts as a jump, because the host may have booted with a wrong date.
const DOWNTIME_MAX: SignedDuration = SignedDuration::from_hours(24);

static PROCESS: LazyLock<Arc<ClusterTime>> =
    LazyLock::new(|| Arc::new(ClusterTime::new(SystemClock::shared())));

/// A [`Clock`] that shows the cluster's time.
pub(crate) struct ClusterTime {
    host: SharedClock,
    state: Mutex<State>,
}

/// All durations are readings of the monotonic clock.
struct State {
    /// The cluster's time at `updated_at`.
    time: Timestamp,
    updated_at: Duration,
    measured_until: Duration,
    unsettled_until: Duration,
}

/// What a host's two clocks show at one moment.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Reading {
    pub(crate) wall: Timestamp,
    pub(crate) cluster: Timestamp,
}

/// What a process leaves for the next one, so that a restart does not hide a jump.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SavedTime {
    time: Timestamp,
    unsettled_seconds: u32,
    /// How far the wall clock is ahead, if it is skewed. `clusterd check` reads this.
    pub(crate) skew_seconds: Option<i64>,
}

impl State {
    fn step_to(&mut self, time: Timestamp) {
        if time > self.time && time.duration_since(self.time).unsigned_abs() > SKEW_MAX {
            self.unsettled_until = self.updated_at + SETTLING_TIME;
        }
        self.time = time;
    }
}

impl ClusterTime {
    pub(crate) fn new(host: SharedClock) -> Self {
        let state = State {
            time: host.now(),
            updated_at: host.monotonic(),
            measured_until: Duration::ZERO,
            unsettled_until: Duration::ZERO,
        };
        Self { host, state: Mutex::new(state) }
    }

    pub(crate) fn of_process() -> Arc<Self> {
        PROCESS.clone()
    }

    pub(crate) fn read(&self) -> Reading {
        let mut state = self.state.lock();
        let wall = self.host.now();
        let monotonic = self.host.monotonic();

        let elapsed = monotonic.saturating_sub(state.updated_at);
        state.time = state.time.checked_add(elapsed).unwrap_or(wall);
        state.updated_at = monotonic;

        let agrees = wall.duration_since(state.time).unsigned_abs() < PRECISION;
        if agrees || monotonic >= state.measured_until {
            state.step_to(wall);
        }
        Reading { wall, cluster: state.time }
    }

    /// Answers a measurement, in which the leader may move the cluster's time by `correction`.
    pub(crate) fn answer_measurement(&self, correction: SignedDuration) -> Reading {
        let Reading { wall, cluster } = self.read();
        let cluster = cluster.checked_add(correction).unwrap_or(wall);

        let mut state = self.state.lock();
        state.measured_until = state.updated_at + MEASUREMENT_LIFETIME;
        state.step_to(cluster);
        Reading { wall, cluster }
    }

    /// Returns how far the host's wall clock is ahead of the cluster's time.
    pub(crate) fn offset(&self) -> SignedDuration {
        let Reading { wall, cluster } = self.read();
        wall.duration_since(cluster)
    }

    pub(crate) fn is_skewed(&self) -> bool {
        self.offset().unsigned_abs() > SKEW_MAX
    }

    pub(crate) fn save(&self) -> SavedTime {
        let time = self.now();
        let left = self.state.lock().unsettled_until.saturating_sub(self.monotonic());
        let skew_seconds = self.is_skewed().then(|| self.offset().as_secs());
        SavedTime { time, unsettled_seconds: left.as_secs() as u32, skew_seconds }
    }

    pub(crate) fn resume(&self, saved: SavedTime) {
        let left = match self.now().duration_since(saved.time) > DOWNTIME_MAX {
            true => SETTLING_TIME,
            false => Duration::from_secs(saved.unsettled_seconds.into()).min(SETTLING_TIME),
        };
        self.state.lock().unsettled_until = self.monotonic() + left;
    }
}

impl Clock for ClusterTime {
    fn now(&self) -> Timestamp {
        self.read().cluster
    }

    fn monotonic(&self) -> Duration {
        self.host.monotonic()
    }

    fn is_settled(&self) -> bool {
        !self.is_skewed() && self.monotonic() >= self.state.lock().unsettled_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::clock::ManualClock;

    const START: Timestamp = Timestamp::constant(1_800_000_000, 0);
    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_step_of_the_wall_clock_moves_the_time_only_while_nobody_measures() {
        let host = ManualClock::at(START);
        let time = ClusterTime::new(host.clone());
        time.answer_measurement(SignedDuration::ZERO);

        host.set(START - HOUR);
        assert_eq!(time.now(), START);
        assert!(time.is_skewed() && !time.is_settled());

        host.advance(MEASUREMENT_LIFETIME);
        assert_eq!(time.now(), host.now());
        assert!(time.is_settled());
    }

    #[test]
    fn a_jump_ahead_is_unsettled_for_a_day_of_running_time() {
        let host = ManualClock::at(START);
        let first = ClusterTime::new(host.clone());
        host.set(START + HOUR);
        assert!(!first.is_settled());

        host.advance(20 * HOUR);
        let second = ClusterTime::new(host.clone());
        second.resume(first.save());
        assert!(!second.is_settled());

        host.advance(4 * HOUR);
        assert!(second.is_settled());
    }

    #[test]
    fn a_boot_at_a_much_later_date_is_unsettled() {
        let saved = ClusterTime::new(ManualClock::at(START)).save();

        for (hours, is_settled) in [(16, true), (25, false)] {
            let time = ClusterTime::new(ManualClock::at(START + hours * HOUR));
            time.resume(saved);
            assert_eq!(time.is_settled(), is_settled);
        }
    }
}
