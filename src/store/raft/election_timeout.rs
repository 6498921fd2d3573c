//! An election timeout that adapts to slow disks and CPU starvation.
//!
//! If disks stall for a second, a fixed one-second timeout causes endless elections. A member that
//! repeatedly stalls itself, or sees long gaps between messages from a live leader, therefore raises its
//! timeout by up to [`FACTOR_MAX`] times. The increase expires after at most two sampling windows of
//! [`WINDOW_TICKS`]. Three delays must be observed first, so that a single pause or leader failure does
//! not slow down the next failover. A leader extends its CheckQuorum interval by the same factor.

/// The maximum multiplier of the election timeout.
pub(super) const FACTOR_MAX: u64 = 4;
/// The election timeout is at least this multiple of recently observed stalls and gaps between the
/// leader's messages.
const MARGIN: u64 = 2;
/// The number of stalls or gaps between leader messages needed before the election timeout grows.
const SAMPLES: usize = 3;
/// The length in Raft ticks of a window in which stalls and message gaps are sampled. A sample affects
/// the election timeout during its own window and the next.
const WINDOW_TICKS: u64 = 300;

/// Tracks recent stalls and gaps between leader messages to derive the election timeout multiplier.
#[derive(Default)]
pub(super) struct AdaptiveTimeout {
    /// The longest stalls or message gaps, in ticks and longest first, of the current and the previous
    /// sampling window.
    longest: [[u64; SAMPLES]; 2],
    window: u64,
}

impl AdaptiveTimeout {
    /// Records a gap between messages of the same leader, or a stall of this member, in ticks.
    pub(super) fn record_delay(&mut self, now: u64, delay: u64, base: u64) {
        self.advance_window(now);
        let longest = &mut self.longest[0];
        // Ignore delays above the largest possible timeout: they indicate a failure, not a slow member.
        if delay <= base * FACTOR_MAX && delay > longest[SAMPLES - 1] {
            longest[SAMPLES - 1] = delay;
            longest.sort_unstable_by(|one, other| other.cmp(one));
        }
    }

    /// Returns the factor by which to extend the configured election timeout `base`.
    pub(super) fn timeout_multiplier(&mut self, now: u64, base: u64) -> u64 {
        self.advance_window(now);
        let mut all = self.longest.concat();
        all.sort_unstable_by(|one, other| other.cmp(one));
        (all[SAMPLES - 1] * MARGIN).div_ceil(base).clamp(1, FACTOR_MAX)
    }

    fn advance_window(&mut self, now: u64) {
        let window = now / WINDOW_TICKS;
        match window - self.window {
            0 => {}
            1 => self.longest = [[0; SAMPLES], self.longest[0]],
            _ => self.longest = Default::default(),
        }
        self.window = window;
    }
}

/// Returns an election timeout in ticks from `min` to twice `min`, chosen deterministically from `seed`.
pub(super) fn randomize(min: u64, seed: &[u64]) -> usize {
    let mut writer = crate::store::encoding::codec::Writer::default();
    writer.write_varints(seed);
    (min + u64::from(crc32fast::hash(&writer.0)) % min) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_delays_raise_the_timeout_up_to_a_limit_and_expire() {
        let mut timeout = AdaptiveTimeout::default();
        let mut record = |now, delays: &[u64]| {
            delays.iter().for_each(|delay| timeout.record_delay(now, *delay, 10));
            timeout.timeout_multiplier(now, 10)
        };
        assert_eq!(record(1, &[2, 2, 2, 3, 5]), 1, "normal heartbeat intervals");
        assert_eq!(record(2, &[30, 30]), 1, "two delays are not enough");
        assert_eq!(record(3, &[8]), 2);
        assert_eq!(record(4, &[30]), FACTOR_MAX);
        assert_eq!(record(WINDOW_TICKS + 2, &[]), FACTOR_MAX);
        assert_eq!(record(2 * WINDOW_TICKS, &[]), 1);
        assert_eq!(record(2 * WINDOW_TICKS, &[41, 41, 41]), 1, "very long delays are failures");
    }
}
