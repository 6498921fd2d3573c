//! Limits how much one container can add to the store, so that a flood does not replace all other logs.
//!
//! The rate is measured with the times of the entries. Output that accumulated while clusterd was not
//! running is therefore not mistaken for a flood.

use serde::{Deserialize, Serialize};

use crate::observability::logging::entry::{MESSAGE_BYTES_MAX, SECOND};

/// A container may write this many seconds' worth at once.
const BURST_SECONDS: u64 = 60;
/// What an entry costs in addition to its message, so that a flood of short lines is limited too.
const ENTRY_BYTES: usize = 32;
/// The interval between two notices about dropped entries.
const NOTICE_INTERVAL: i64 = 5 * SECOND;

/// A leaky bucket. It is saved with the read position.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RateLimit {
    used_bytes: f64,
    time: i64,
    /// The entries dropped since the last notice, and the time of the first of them.
    dropped: u64,
    dropped_since: i64,
}

impl RateLimit {
    /// Whether an entry may be stored at `rate` bytes per second. 0 means no limit.
    pub(super) fn admits(&mut self, rate: u64, time: i64, message: &str) -> bool {
        if rate == 0 {
            return true;
        }

        // stdout and stderr are slightly out of order. A larger step back means that the clock was set.
        let elapsed = time.saturating_sub(self.time);
        if elapsed > 0 || elapsed < -(BURST_SECONDS as i64) * SECOND {
            let drained = elapsed.max(0) as f64 / SECOND as f64 * rate as f64;
            self.used_bytes = (self.used_bytes - drained).max(0.0);
            self.time = time;
        }

        let capacity =
            rate.saturating_mul(BURST_SECONDS).max((MESSAGE_BYTES_MAX + ENTRY_BYTES) as u64);
        let used_bytes = self.used_bytes + (message.len() + ENTRY_BYTES) as f64;
        if used_bytes <= capacity as f64 {
            self.used_bytes = used_bytes;
            return true;
        }

        if self.dropped == 0 {
            self.dropped_since = time;
        }
        self.dropped += 1;
        false
    }

    /// Returns the time and text of an entry that reports the dropped entries, if one is due at `now`.
    pub(super) fn take_notice(&mut self, now: i64) -> Option<(i64, String)> {
        (self.dropped > 0 && now.abs_diff(self.dropped_since) >= NOTICE_INTERVAL as u64).then(|| {
            let count = std::mem::take(&mut self.dropped);
            (self.time, format!("clusterd dropped {count} log entries of this container: it exceeded --logging-rate-limit"))
        })
    }
}
