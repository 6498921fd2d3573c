//! How long a member waits for a leader before it calls an election.
//!
//! Why not always the same: where disks stall for a second, a timeout of a second means a new leader
//! each time, and none gets anything done. A member that is held up itself again and again (slow
//! syncs, a starved machine), or hears a leader that goes on leading only in long intervals, waits
//! longer, up to [`FACTOR_MAX`] times. It forgets again within two windows. Why only the third time:
//! one pause, or a leader that dies, must not make the next failure last longer. A leader gives its
//! followers the same time before it concludes that it is alone.

/// How many times longer than usual at most.
pub(super) const FACTOR_MAX: u64 = 4;
/// How many times a silence that was no failure.
const MARGIN: u64 = 2;
/// Silences as long as this many are needed.
const TIMES: usize = 3;
/// Ticks over which silences are remembered, once or twice.
const WINDOW_TICKS: u64 = 300;

/// What silences a member has seen lately.
#[derive(Default)]
pub(super) struct Pace {
    /// The longest ones of this window and of the one before, in ticks, longest first.
    longest: [[u64; TIMES]; 2],
    window: u64,
}

impl Pace {
    /// The same leader was heard again, or this member went on, after so many ticks.
    pub(super) fn note(&mut self, now: u64, silence: u64, usual: u64) {
        self.turn(now);
        let longest = &mut self.longest[0];
        // Longer ones are failures, not slowness.
        if silence <= usual * FACTOR_MAX && silence > longest[TIMES - 1] {
            longest[TIMES - 1] = silence;
            longest.sort_unstable_by(|one, other| other.cmp(one));
        }
    }

    /// How many times longer than `usual` to wait.
    pub(super) fn factor(&mut self, now: u64, usual: u64) -> u64 {
        self.turn(now);
        let mut all = self.longest.concat();
        all.sort_unstable_by(|one, other| other.cmp(one));
        (all[TIMES - 1] * MARGIN).div_ceil(usual).clamp(1, FACTOR_MAX)
    }

    fn turn(&mut self, now: u64) {
        let window = now / WINDOW_TICKS;
        match window - self.window {
            0 => {}
            1 => self.longest = [[0; TIMES], self.longest[0]],
            _ => self.longest = Default::default(),
        }
        self.window = window;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_silences_widen_the_timeout_up_to_a_bound_and_are_forgotten() {
        let mut pace = Pace::default();
        let mut note = |now, silences: &[u64]| {
            silences.iter().for_each(|silence| pace.note(now, *silence, 10));
            pace.factor(now, 10)
        };
        assert_eq!(note(1, &[2, 2, 2, 3, 5]), 1, "heartbeats as they should be");
        assert_eq!(note(2, &[30, 30]), 1, "twice is an accident");
        assert_eq!(note(3, &[8]), 2);
        assert_eq!(note(4, &[30]), FACTOR_MAX);
        assert_eq!(note(WINDOW_TICKS + 2, &[]), FACTOR_MAX);
        assert_eq!(note(2 * WINDOW_TICKS, &[]), 1);
        assert_eq!(note(2 * WINDOW_TICKS, &[41, 41, 41]), 1, "those were dead");
    }
}
