//! The counters of one route, which its requests update without a lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::error_streak::{ErrorStreak, ServerError};
use crate::stdx::budget::Charge;
use crate::stdx::metrics::AtomicHistogram;

/// The upper bounds of the duration histogram, in seconds.
const BUCKETS: [f64; 9] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 2.5, 10.0];
/// The status codes that have their own counter. Others are counted by their class.
pub(super) const STATUS_CODES: [u16; 28] = [
    200, 201, 202, 204, 206, 301, 302, 303, 304, 307, 308, 400, 401, 403, 404, 405, 408, 409, 413,
    422, 429, 499, 500, 501, 502, 503, 504, 101,
];
pub(super) const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// A route's reference to its counters.
#[derive(Debug)]
pub(crate) struct RouteMetrics(pub(super) Arc<Counters>);

#[derive(Debug)]
pub(super) struct Counters {
    pub(super) by_status: [AtomicU64; STATUS_CODES.len()],
    pub(super) others_by_class: [AtomicU64; CLASSES.len()],
    pub(super) durations: AtomicHistogram<{ BUCKETS.len() }>,
    pub(super) response_bytes: AtomicU64,
    /// The Service of the route's first backend.
    pub(super) service: Mutex<String>,
    pub(super) streak: Mutex<Option<Box<ErrorStreak>>>,
    /// The requests that the backend has redirected to their own URL.
    pub(super) redirect_loops: Mutex<Option<Box<ErrorStreak>>>,
    _charge: Option<Charge>,
}

impl RouteMetrics {
    pub(super) fn observe(&self, status: u16, duration: Duration, response_bytes: u64) {
        let requests = match STATUS_CODES.iter().position(|code| *code == status) {
            Some(index) => &self.0.by_status[index],
            None => &self.0.others_by_class[class_index(status)],
        };
        requests.fetch_add(1, Ordering::Relaxed);
        self.0.durations.observe(duration, 1);
        self.0.response_bytes.fetch_add(response_bytes, Ordering::Relaxed);
    }
}

pub(super) fn class_index(status: u16) -> usize {
    usize::from(status / 100).clamp(1, CLASSES.len()) - 1
}

impl Counters {
    pub(super) fn new(charge: Option<Charge>) -> Arc<Self> {
        Arc::new(Self {
            by_status: Default::default(),
            others_by_class: Default::default(),
            durations: AtomicHistogram::new(&BUCKETS),
            response_bytes: AtomicU64::new(0),
            service: Mutex::default(),
            streak: Mutex::default(),
            redirect_loops: Mutex::default(),
            _charge: charge,
        })
    }

    pub(super) fn request_count(&self) -> u64 {
        let counters = self.by_status.iter().chain(&self.others_by_class);
        counters.map(|counter| counter.load(Ordering::Relaxed)).sum()
    }

    /// Returns whether an event about the error is due.
    pub(super) fn add_error(&self, error: ServerError) -> bool {
        extend(&mut self.streak.lock(), error)
    }

    pub(super) fn add_redirect_loop(&self, redirect: ServerError) {
        extend(&mut self.redirect_loops.lock(), redirect);
    }
}

/// Adds an error to a streak, or starts one. Returns whether an event about the error is due.
fn extend(streak: &mut Option<Box<ErrorStreak>>, error: ServerError) -> bool {
    if let Some(streak) = streak {
        return streak.add(error);
    }

    *streak = Some(Box::new(ErrorStreak::new(error)));
    false
}
