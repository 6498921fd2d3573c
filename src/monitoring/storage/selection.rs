//! What a query asks of the storage, and its limits.

use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::Visibility;
use super::frame::TimeRange;
use super::matcher::Matcher;

/// The series that match all `matchers` and that the caller may see, between two times.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Selection {
    /// Unix milliseconds, inclusive like `end`.
    pub(crate) start: i64,
    pub(crate) end: i64,
    pub(crate) matchers: Vec<Matcher>,
    pub(crate) visibility: Visibility,
    pub(crate) windows: Option<Windows>,
}

/// The parts of a selection's time range that a query reads: for each `end` of `first_end`,
/// `first_end + step` and so on, the samples after `end - length` up to `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Windows {
    pub(crate) first_end: i64,
    /// Zero if there is only one window.
    pub(crate) step: i64,
    pub(crate) length: i64,
    /// Whether only the newest sample of each window is read.
    pub(crate) last_only: bool,
}

impl Windows {
    /// Returns the end of the first window that overlaps `range`.
    pub(super) fn first_overlap(&self, range: TimeRange) -> Option<i64> {
        let distance = range.min.saturating_sub(self.first_end);
        let end = match distance {
            ..=0 => self.first_end,
            _ if self.step <= 0 => return None,
            _ => range.min.saturating_add((-distance).rem_euclid(self.step)),
        };
        (range.max > end.saturating_sub(self.length)).then_some(end)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct SelectLimits {
    /// The most series, label names or label values in a result.
    pub(crate) series: usize,
    pub(crate) samples: usize,
    pub(crate) deadline: Instant,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum SelectError {
    #[error("the query selects more than {0} series: add label matchers or shorten the time range")]
    TooManySeries(usize),
    #[error("the query reads more than {0} samples: select fewer series or shorten the time range")]
    TooManySamples(usize),
    #[error(
        "the query timed out while reading samples: select fewer series or shorten the time range"
    )]
    Timeout,
}

#[derive(Debug)]
pub(crate) struct Selected<T> {
    /// Sorted and unique.
    pub(crate) items: Vec<T>,
    /// One line for each damaged file, of which a part was skipped.
    pub(crate) warnings: Vec<String>,
}
