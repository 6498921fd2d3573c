//! What a query asks of the storage, and its limits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::Visibility;
use super::frame::TimeRange;
use super::matcher::Matcher;
use crate::observability::monitoring::deadline::TooSlow;

/// The series that match all `matchers` and that the caller may see, between two times.
#[derive(Clone, Debug)]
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

/// What a query may not read, although it is visible and matches.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Restrictions {
    /// When namespaces were created. Their earlier samples are those of a deleted namespace.
    pub(crate) created: BTreeMap<String, i64>,
    pub(crate) writers: WriterFilter,
}

/// Limits the series that come from the pods and rules of namespaces, which choose their names and number.
/// What clusterd itself measures about a namespace is not affected.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WriterFilter {
    /// The namespaces to which the other fields do not apply.
    pub(crate) trusted: BTreeSet<String>,
    /// The only other namespaces whose series are read.
    pub(crate) admitted: Option<BTreeSet<String>>,
    /// The most series that one namespace may contribute to a selection.
    pub(crate) series_max: Option<usize>,
}

impl WriterFilter {
    /// `writer` is the `namespace` among the common labels of a target or rule, or "".
    pub(super) fn trusts(&self, writer: &str) -> bool {
        writer.is_empty() || self.trusted.contains(writer)
    }

    pub(super) fn admits(&self, writer: &str) -> bool {
        self.admitted.as_ref().is_none_or(|names| names.contains(writer) || self.trusts(writer))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct SelectLimits {
    /// The most series, label names or label values in a result.
    pub(crate) series: usize,
    pub(crate) samples: usize,
    pub(crate) deadline: Instant,
    pub(crate) restrictions: Restrictions,
}

impl SelectLimits {
    pub(crate) fn new(series: usize, samples: usize, deadline: Instant) -> Self {
        Self { series, samples, deadline, restrictions: Restrictions::default() }
    }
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
    #[error("the pods and rules of one namespace have more than {0} of the selected series")]
    TooManyOfOneWriter(usize),
    #[error(transparent)]
    SlowRegex(TooSlow),
}

impl From<TooSlow> for SelectError {
    fn from(error: TooSlow) -> Self {
        match error {
            TooSlow::TimedOut => Self::Timeout,
            TooSlow::Search(_) => Self::SlowRegex(error),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Selected<T> {
    /// Sorted and unique.
    pub(crate) items: Vec<T>,
    /// One line for each damaged file, of which a part was skipped.
    pub(crate) warnings: Vec<String>,
}
