//! Times that users give as a number of seconds, as in `activeDeadlineSeconds`.
//!
//! Why a most: the API takes any number that fits its field, but no date lies 10^18 seconds ahead,
//! and to ask for it panics.

use std::time::Duration;

use crate::reconcile::queue::DELAY_MAX;

/// So many seconds: none for a negative number, and at most [`DELAY_MAX`].
pub fn of_seconds(seconds: impl Into<i64>) -> Duration {
    let seconds: i64 = seconds.into();
    Duration::from_secs(seconds.max(0).unsigned_abs()).min(DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;

    #[test]
    fn any_number_gives_a_time_that_exists() {
        assert_eq!(of_seconds(90), Duration::from_secs(90));
        assert_eq!(of_seconds(i64::MIN), Duration::ZERO);
        let end = Timestamp::UNIX_EPOCH.checked_add(of_seconds(i64::MAX));
        assert_eq!(end.unwrap().as_second().unsigned_abs(), DELAY_MAX.as_secs());
    }
}
