//! Converts API fields in seconds, such as `activeDeadlineSeconds`, to durations.
//!
//! The API accepts any value that fits the field, but adding 10^18 seconds to a timestamp panics, so the
//! value is clamped.

use std::time::Duration;

use crate::reconcile::queue::DELAY_MAX;

/// Converts seconds to a duration, clamped to the range from zero to [`DELAY_MAX`].
pub fn from_seconds(seconds: impl Into<i64>) -> Duration {
    let seconds: i64 = seconds.into();
    Duration::from_secs(seconds.max(0).unsigned_abs()).min(DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;

    #[test]
    fn extreme_values_are_clamped() {
        assert_eq!(from_seconds(90), Duration::from_secs(90));
        assert_eq!(from_seconds(i64::MIN), Duration::ZERO);
        let end = Timestamp::UNIX_EPOCH.checked_add(from_seconds(i64::MAX));
        assert_eq!(end.unwrap().as_second().unsigned_abs(), DELAY_MAX.as_secs());
    }
}
