//! Wall-clock and monotonic time behind a trait, so that tests can control them.
//!
//! Deadlines use monotonic time, which is not affected by jumps of the wall clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A source of time.
pub trait Clock: Send + Sync + 'static {
    /// Returns the wall-clock time, for timestamps in objects.
    fn now(&self) -> Timestamp;
    /// Returns the monotonic time since an arbitrary origin, for deadlines.
    fn monotonic(&self) -> Duration;

    /// Returns whether history may be deleted for its age. That is false while this host's clock disagrees
    /// with the masters', and for a while after a jump ahead, which may be a mistake.
    fn is_settled(&self) -> bool {
        true
    }
}

/// A reference-counted [`Clock`].
pub type SharedClock = Arc<dyn Clock>;

/// How often [`wait_until_clock_is_set`] looks at the wall clock.
const JUMP_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A smaller step of the wall clock does not count as setting it.
const JUMP_MIN: Duration = Duration::from_secs(60);

/// Wakes its waiters soon after the host's wall clock has been set. One task watches the clock for all of
/// them.
pub(crate) static CLOCK_WAS_SET: Notify = Notify::const_new();

/// Sleeps for `longest`, but ends early if the wall clock is set meanwhile, in either direction.
pub(crate) async fn sleep_until_clock_is_set(clock: &dyn Clock, longest: Duration) {
    tokio::time::timeout(longest, wait_until_clock_is_set(clock)).await.ok();
}

/// Returns after the wall clock has been set, in either direction.
pub(crate) async fn wait_until_clock_is_set(clock: &dyn Clock) {
    let wall_start = clock.now();
    let monotonic_start = clock.monotonic();

    loop {
        tokio::time::sleep(JUMP_CHECK_INTERVAL).await;
        let expected = wall_start + clock.monotonic().saturating_sub(monotonic_start);
        if clock.now().duration_since(expected).unsigned_abs() >= JUMP_MIN {
            return;
        }
    }
}

/// The operating system's clock.
#[derive(Debug)]
pub struct SystemClock {
    start: Instant,
}

impl SystemClock {
    /// Creates a clock whose monotonic time starts at zero.
    pub fn shared() -> SharedClock {
        Arc::new(Self { start: Instant::now() })
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    fn is_settled(&self) -> bool {
        super::cluster_time::ClusterTime::of_process().is_settled()
    }
    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }
}

/// A clock based on tokio's time, so it follows `tokio::time::pause` and `advance` in tests.
#[derive(Debug)]
pub struct TokioClock {
    base: Timestamp,
    start: tokio::time::Instant,
}

impl TokioClock {
    /// Creates a clock whose wall-clock time starts at `base`.
    pub fn from(base: Timestamp) -> SharedClock {
        Arc::new(Self { base, start: tokio::time::Instant::now() })
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Timestamp {
        self.base + self.start.elapsed()
    }
    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }
}

/// A test clock that moves only when [`advance`](Self::advance) is called.
#[derive(Debug)]
pub struct ManualClock {
    state: Mutex<(Timestamp, Duration)>,
}

impl ManualClock {
    /// Creates a clock that is stopped at `now`.
    pub fn at(now: Timestamp) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new((now, Duration::ZERO)) })
    }

    /// Advances both the wall-clock and the monotonic time.
    pub fn advance(&self, by: Duration) {
        let mut state = self.state.lock();
        state.0 += by;
        state.1 += by;
    }

    /// Sets only the wall-clock time, as an administrator or NTP does.
    #[cfg(test)]
    pub(crate) fn set(&self, now: Timestamp) {
        self.state.lock().0 = now;
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        self.state.lock().0
    }
    fn monotonic(&self) -> Duration {
        self.state.lock().1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_clock_moves_only_when_advanced() {
        let start = Timestamp::from_second(1_700_000_000).unwrap();
        let clock = ManualClock::at(start);
        assert_eq!(clock.now(), start);
        clock.advance(Duration::from_secs(5));
        assert_eq!(clock.now().as_second(), 1_700_000_005);
        assert_eq!(clock.monotonic(), Duration::from_secs(5));
    }
}
