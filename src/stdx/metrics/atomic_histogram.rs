//! A histogram of durations without a lock, for the DNS server and the ingress proxy.
//!
//! The histogram of `prometheus-client` locks a mutex for each observation, on which all cores would wait.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct AtomicHistogram<const N: usize> {
    /// The buckets' upper bounds in seconds, ascending.
    bounds: &'static [f64; N],
    /// Not cumulative.
    counts: [AtomicU64; N],
    above_bounds: AtomicU64,
    microseconds: AtomicU64,
}

/// The values of a histogram at one time.
#[derive(Debug)]
pub(crate) struct HistogramSnapshot {
    pub(crate) sum: f64,
    pub(crate) count: u64,
    /// Finite upper bounds, with counts that are not cumulative.
    pub(crate) buckets: Vec<(f64, u64)>,
}

impl<const N: usize> AtomicHistogram<N> {
    pub(crate) const fn new(bounds: &'static [f64; N]) -> Self {
        Self {
            bounds,
            counts: [const { AtomicU64::new(0) }; N],
            above_bounds: AtomicU64::new(0),
            microseconds: AtomicU64::new(0),
        }
    }

    /// Records `count` events that each took `duration`.
    pub(crate) fn observe(&self, duration: Duration, count: u64) {
        let seconds = duration.as_secs_f64();
        let bucket = self.bounds.iter().position(|bound| seconds <= *bound);
        let counter = bucket.map_or(&self.above_bounds, |bucket| &self.counts[bucket]);
        counter.fetch_add(count, Ordering::Relaxed);
        let microseconds = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.microseconds.fetch_add(microseconds.saturating_mul(count), Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> HistogramSnapshot {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let buckets: Vec<_> =
            self.bounds.iter().copied().zip(self.counts.iter().map(load)).collect();
        let count = buckets.iter().map(|(_, count)| count).sum::<u64>() + load(&self.above_bounds);
        HistogramSnapshot { sum: load(&self.microseconds) as f64 / 1e6, count, buckets }
    }
}
