//! The delays before a stack's service is restarted, which are those of Docker.

use std::time::Duration;

/// The delay after the first exit, and after each run of [`GOOD_RUN`].
pub(crate) const FIRST_DELAY: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(60);
/// A run of this length resets the delay, whatever its exit code.
pub(crate) const GOOD_RUN: Duration = Duration::from_secs(10);

/// Returns the delay that follows `delay` if the next run is short.
pub(crate) fn next_delay(delay: Duration) -> Duration {
    delay.saturating_mul(2).min(DELAY_MAX)
}

/// Whether a container whose runs all last `run` needs at least `time` for this many restarts.
///
/// A count alone says little: a service that waits 3 seconds for its database restarts five times.
pub(crate) fn have_taken(restarts: u32, run: Duration, time: Duration) -> bool {
    let next = |delay: &Duration| Some(if run < GOOD_RUN { next_delay(*delay) } else { *delay });
    let mut total = Duration::ZERO;

    std::iter::successors(Some(FIRST_DELAY), next).take(restarts as usize).any(|delay| {
        total = total.saturating_add(run).saturating_add(delay);
        total >= time
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minute_has_ten_restarts_of_a_container_that_exits_at_once() {
        let minute = Duration::from_secs(60);
        for (seconds, restarts) in [(0, 10), (5, 8), (10, 6), (60, 1)] {
            let run = Duration::from_secs(seconds);
            assert!(have_taken(restarts, run, minute), "{seconds}");
            assert!(!have_taken(restarts - 1, run, minute), "{seconds}");
        }
    }
}
