//! Limits the time of a job that reads or restores volumes, in proportion to their real size.
//!
//! The worker ends itself when the time is up, whatever the job is waiting for. The rates are far below those
//! of working hardware, because a slow copy is better than none.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::tree::Size;

const BASE_SECONDS: u64 = 3600;
/// The slowest data rate that a job is allowed, which is one megabit per second.
const DATA_BYTES_PER_SECOND: u64 = 128 << 10;
const HOLE_BYTES_PER_SECOND: u64 = 32 << 20;
const ENTRIES_PER_SECOND: u64 = 20;

/// The time limit of this process's only job. Zero stands for no limit.
static ALLOWED_SECONDS: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, thiserror::Error)]
#[error(
    "the copy was stopped after {minutes} minutes, the limit for its size; check the speed of the \
     node's disk and network, and look for huge sparse files in the volume"
)]
pub(super) struct Overdue {
    minutes: u64,
}

/// Gives the job the time for volumes of these sizes, counted from its start, unless it has more already.
pub(super) fn allow(sizes: impl IntoIterator<Item = Size>) {
    let seconds = sizes.into_iter().map(seconds_for).fold(BASE_SECONDS, u64::saturating_add);
    ALLOWED_SECONDS.fetch_max(seconds, Ordering::Relaxed);
}

fn seconds_for(size: Size) -> u64 {
    size.disk_bytes / DATA_BYTES_PER_SECOND
        + size.hole_bytes.min(size.hole_bytes_max()) / HOLE_BYTES_PER_SECOND
        + size.entries / ENTRIES_PER_SECOND
}

pub(super) fn check(elapsed: Duration) -> Result<(), Overdue> {
    let allowed = ALLOWED_SECONDS.load(Ordering::Relaxed);
    if allowed > 0 && elapsed.as_secs() > allowed {
        return Err(Overdue { minutes: allowed / 60 });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_buys_time_and_holes_hardly_do() {
        let day = Duration::from_secs(24 * 3600);
        assert!(seconds_for(Size { disk_bytes: 100 << 30, ..Size::default() }) > day.as_secs());

        allow([Size { hole_bytes: u64::MAX, ..Size::default() }]);
        assert!(check(Duration::from_secs(BASE_SECONDS)).is_ok());
        assert!(check(day).is_err());
    }
}
