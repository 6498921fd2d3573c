//! Ends the turn of a tenant's computation on time, without reading the clock at every step.

use std::time::{Duration, Instant};

use crate::stdx::budget::is_abandoned;
use crate::stdx::regex::Regex;

/// Work is counted in bytes that are copied or compared.
const WORK_PER_CLOCK_READING: usize = 1 << 16;
/// The size of a regular expression with which a search takes one unit of work for each byte.
const REGEX_BYTES_PER_WORK: usize = 64;
/// Nothing interrupts a search, so one that could take more than about a second does not start.
const SEARCH_WORK_MAX: usize = 1 << 27;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TooSlow {
    #[error("timed out")]
    TimedOut,
    #[error("a regular expression is too large to be applied to a text of {0} bytes")]
    Search(usize),
}

#[derive(Debug)]
pub(crate) struct Deadline {
    time: Instant,
    work_since_clock_reading: usize,
}

impl Deadline {
    pub(crate) fn at(time: Instant) -> Self {
        Self { time, work_since_clock_reading: WORK_PER_CLOCK_READING }
    }

    pub(crate) fn after(duration: Duration) -> Self {
        Self::at(Instant::now() + duration)
    }

    /// Fails if the time is up, or if the request for which this thread works has ended.
    pub(crate) fn check(&self) -> Result<(), TooSlow> {
        if Instant::now() < self.time && !is_abandoned() { Ok(()) } else { Err(TooSlow::TimedOut) }
    }

    /// Announces a step that handles this many bytes.
    pub(crate) fn spend(&mut self, work: usize) -> Result<(), TooSlow> {
        self.work_since_clock_reading += work + 1;
        if self.work_since_clock_reading < WORK_PER_CLOCK_READING {
            return Ok(());
        }

        self.work_since_clock_reading = 0;
        self.check()
    }

    /// Announces a search in `text`.
    pub(crate) fn spend_on_search(&mut self, regex: &Regex, text: &str) -> Result<(), TooSlow> {
        // Each state of a search carries the positions of all groups.
        let per_byte = regex.size() / REGEX_BYTES_PER_WORK * (1 + regex.captures_len() / 16);
        match per_byte.saturating_mul(text.len() + 1) {
            work @ ..=SEARCH_WORK_MAX => self.spend(work),
            _ => Err(TooSlow::Search(text.len())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observability::monitoring::compiler::tests::compiler;

    #[test]
    fn late_work_and_endless_searches_are_refused() {
        assert_eq!(Deadline::after(Duration::ZERO).spend(1), Err(TooSlow::TimedOut));

        let regex = compiler().regex("(?:.{0,100}){20}x").unwrap();
        let mut deadline = Deadline::after(Duration::from_secs(600));
        assert_eq!(deadline.spend_on_search(&regex, "short"), Ok(()));

        let long = "a".repeat(16_000);
        assert_eq!(deadline.spend_on_search(&regex, &long), Err(TooSlow::Search(16_000)));
    }
}
