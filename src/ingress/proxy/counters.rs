//! The counters of one route, which its requests update without a lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::error_streak::{ErrorStreak, ServerError};
use crate::stdx::budget::Charge;
use crate::stdx::metrics::{AtomicHistogram, HistogramSnapshot};

/// The upper bounds of the duration histogram, in seconds.
const BUCKETS: [f64; 9] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 2.5, 10.0];
/// nginx's status for a request whose client left before the response.
pub(super) const CLIENT_CLOSED_REQUEST: u16 = 499;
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
    service: Mutex<FirstService>,
    pub(super) streak: Mutex<Option<Box<ErrorStreak>>>,
    /// The requests that the backend has redirected to their own URL.
    pub(super) redirect_loops: Mutex<Option<Box<ErrorStreak>>>,
    _charge: Option<Charge>,
}

/// The Service of a route's first backend.
#[derive(Debug, Default)]
struct FirstService {
    name: String,
    /// What the route had counted before it got this Service.
    earlier: Option<Box<Totals>>,
}

/// The values of a route's counters at one time.
#[derive(Debug)]
pub(super) struct Totals {
    pub(super) by_status: [u64; STATUS_CODES.len()],
    pub(super) others_by_class: [u64; CLASSES.len()],
    pub(super) durations: HistogramSnapshot,
    pub(super) response_bytes: u64,
}

impl Totals {
    fn subtract(&mut self, earlier: &Self) {
        let subtract = |(count, earlier): (&mut u64, &u64)| *count = count.saturating_sub(*earlier);
        self.by_status.iter_mut().zip(&earlier.by_status).for_each(subtract);
        self.others_by_class.iter_mut().zip(&earlier.others_by_class).for_each(subtract);
        subtract((&mut self.response_bytes, &earlier.response_bytes));

        self.durations.sum -= earlier.durations.sum;
        subtract((&mut self.durations.count, &earlier.durations.count));
        let buckets = self.durations.buckets.iter_mut().map(|(_, count)| count);
        buckets.zip(earlier.durations.buckets.iter().map(|(_, count)| count)).for_each(subtract);
    }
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

    fn totals(&self) -> Totals {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Totals {
            by_status: self.by_status.each_ref().map(load),
            others_by_class: self.others_by_class.each_ref().map(load),
            durations: self.durations.snapshot(),
            response_bytes: load(&self.response_bytes),
        }
    }

    pub(super) fn set_service(&self, name: &str) {
        let mut service = self.service.lock();
        if service.name != name {
            let earlier = (self.request_count() > 0).then(|| Box::new(self.totals()));
            *service = FirstService { name: name.to_owned(), earlier };
        }
    }

    pub(super) fn service_name(&self) -> String {
        self.service.lock().name.clone()
    }

    /// Returns the route's Service, and what the route has counted since it got that Service. Series that
    /// have the Service as a label are new after it changes, and must not repeat the earlier requests.
    pub(super) fn service_totals(&self) -> (String, Totals) {
        let service = self.service.lock();
        let mut totals = self.totals();
        if let Some(earlier) = &service.earlier {
            totals.subtract(earlier);
        }
        (service.name.clone(), totals)
    }

    fn request_count(&self) -> u64 {
        let counters = self.by_status.iter().chain(&self.others_by_class);
        counters.map(|counter| counter.load(Ordering::Relaxed)).sum()
    }

    /// Returns the number of requests that got a response. A visitor who gives up on a backend that hangs
    /// must not pass for a success that ends a streak of errors.
    pub(super) fn answered_count(&self) -> u64 {
        let exact = STATUS_CODES.into_iter().zip(&self.by_status);
        let answered = exact.filter(|(status, _)| *status != CLIENT_CLOSED_REQUEST);
        let counters = answered.map(|(_, counter)| counter).chain(&self.others_by_class);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_its_client_gave_up_is_not_answered() {
        let metrics = RouteMetrics(Counters::new(None));
        for status in [200, 418, 504, CLIENT_CLOSED_REQUEST] {
            metrics.observe(status, Duration::ZERO, 0);
        }

        assert_eq!(metrics.0.request_count(), 4);
        assert_eq!(metrics.0.answered_count(), 3);
    }
}
