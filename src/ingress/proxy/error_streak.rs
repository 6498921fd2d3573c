//! Tells a route that keeps failing from one that lost a few requests, as in a rollout.
//!
//! Only failed requests update a streak. The number of successful requests follows from the route's request
//! count.

use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::failure::Failure;

/// A streak counts once it has this length, this many errors, and this share of the requests.
const DURATION_MIN: Duration = Duration::from_secs(20);
const ERRORS_MIN: u64 = 4;
const PERCENT_MIN: u64 = 5;
/// A streak ends after this time without an error.
const QUIET_PERIOD: Duration = Duration::from_secs(90);
/// How long a streak lasts if every request has failed and no other has come since. The alert `SiteFailing`
/// lasts equally long.
const UNVISITED_PERIOD: Duration = Duration::from_secs(15 * 60);
/// A route seems to have recovered once it has had this many fewer errors than its error rate predicts.
const SPARED_FOR_RECOVERY: u64 = 5;
/// The same number for ending a streak. It is higher, or chance would keep ending the streak of a busy route.
const SPARED_FOR_END: u64 = 20;
/// The counts are halved at this number of errors, so that the share follows recent requests.
const ERRORS_MAX: u64 = 64;
const EVENT_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Tells paths apart without keeping them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct PathHash(u64);

impl PathHash {
    pub(super) fn of(path: &str) -> Self {
        Self(foldhash::fast::FixedState::default().hash_one(path.trim_end_matches('/')))
    }
}

/// A request that ended with 5xx, or with a redirect to its own URL.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerError {
    pub at: Instant,
    /// The number of requests that the route has answered, including this one.
    pub ordinal: u64,
    pub status: u16,
    pub path: PathHash,
    pub endpoint: Option<SocketAddr>,
    pub failure: Option<Failure>,
}

#[derive(Debug)]
pub(super) struct ErrorStreak {
    pub last: ServerError,
    pub began: Instant,
    errors: u64,
    requests: u64,
    has_several_paths: bool,
    last_event: Option<Instant>,
}

impl ErrorStreak {
    pub(super) fn new(first: ServerError) -> Self {
        Self {
            last: first,
            began: first.at,
            errors: 1,
            requests: 1,
            has_several_paths: false,
            last_event: None,
        }
    }

    /// Adds an error, and returns whether an event about it is due.
    pub(super) fn add(&mut self, error: ServerError) -> bool {
        if self.was_repaired_before(&error)
            || !self.continues(error.at, error.ordinal, SPARED_FOR_END)
        {
            *self = Self { last_event: self.last_event, ..Self::new(error) };
            return false;
        }

        self.errors += 1;
        self.requests += error.ordinal.saturating_sub(self.last.ordinal).max(1);
        self.has_several_paths |= error.path != self.last.path;
        self.last = error;
        if self.errors == ERRORS_MAX {
            self.errors /= 2;
            self.requests /= 2;
        }

        let is_due = error.failure.is_some()
            && error.endpoint.is_some()
            && self.is_lasting()
            && self.current_percent(error.at, error.ordinal).is_some()
            && self.last_event.is_none_or(|at| error.at.duration_since(at) >= EVENT_INTERVAL);
        if is_due {
            self.last_event = Some(error.at);
        }
        is_due
    }

    /// Returns the share of failed requests, if the route still fails. A short streak counts only if no
    /// request has succeeded since it began.
    pub(super) fn failing_percent(&self, now: Instant, request_count: u64) -> Option<u64> {
        // A backend that was briefly out of reach, as while it starts, may be back without anybody asking.
        let is_current =
            self.last.failure.is_none() || now.duration_since(self.last.at) < DURATION_MIN;
        let is_outage = self.errors == self.requests && is_current;
        if !self.is_lasting() && !is_outage {
            return None;
        }
        self.current_percent(now, request_count)
    }

    /// Whether the application itself has failed, and only for one path that is not `front_page`. A single
    /// visitor who reloads a broken page causes such a streak on a site that works.
    pub(super) fn is_one_path(&self, front_page: &str) -> bool {
        self.last.failure.is_none()
            && self.last.endpoint.is_some()
            && !self.has_several_paths
            && self.last.path != PathHash::of(front_page)
    }

    fn is_lasting(&self) -> bool {
        self.last.at.duration_since(self.began) >= DURATION_MIN
    }

    /// Returns the share of failed requests, if the route still fails, however short the streak is.
    pub(super) fn current_percent(&self, now: Instant, request_count: u64) -> Option<u64> {
        let percent = 100 * self.errors / self.requests;

        // If every request has failed so far, the first that does not fail shows a repair.
        let spared_max = if self.errors == self.requests { 1 } else { SPARED_FOR_RECOVERY };
        let is_failing = self.continues(now, request_count, spared_max)
            && self.errors >= ERRORS_MIN
            && percent >= PERCENT_MIN;
        is_failing.then_some(percent)
    }

    /// Whether the route was down, and has answered a request since. The next error is then a new failure.
    fn was_repaired_before(&self, error: &ServerError) -> bool {
        let was_unreachable = self.last.failure.is_some() && error.failure.is_none();
        let is_outage = self.errors >= ERRORS_MIN
            || self.last.failure == Some(Failure::NoEndpoint)
            || was_unreachable;
        is_outage && self.errors == self.requests && error.ordinal > self.last.ordinal + 1
    }

    fn continues(&self, now: Instant, request_count: u64, spared_max: u64) -> bool {
        let later_requests = request_count.saturating_sub(self.last.ordinal);
        let spared = later_requests * self.errors / self.requests;

        // When an error is added, the count includes that request.
        let has_only_failed = self.errors == self.requests && later_requests <= 1;
        let period = if has_only_failed { UNVISITED_PERIOD } else { QUIET_PERIOD };
        spared < spared_max && now.duration_since(self.last.at) < period
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The error of a route that gets one request a second.
    fn refused(start: Instant, second: u64) -> ServerError {
        ServerError {
            at: start + Duration::from_secs(second),
            ordinal: second,
            status: 502,
            path: PathHash::of("/"),
            endpoint: "192.0.2.1:80".parse().ok(),
            failure: Some(Failure::Refused),
        }
    }

    #[test]
    fn a_dead_route_has_an_event_every_five_minutes_until_it_recovers() {
        let start = Instant::now();
        let mut streak = ErrorStreak::new(refused(start, 0));

        let events: Vec<u64> = (1..=400).filter(|it| streak.add(refused(start, *it))).collect();
        assert_eq!(events, [20, 320]);

        let now = streak.last.at;
        assert_eq!(streak.failing_percent(now, 400), Some(100));
        assert_eq!(streak.failing_percent(now, 401), None);
        assert_eq!(streak.failing_percent(now + QUIET_PERIOD, 400), Some(100));
        assert_eq!(streak.failing_percent(now + UNVISITED_PERIOD, 400), None);
    }

    #[test]
    fn a_route_that_only_fails_counts_at_once() {
        let start = Instant::now();
        let streak_of = |failure: Option<Failure>| {
            let error = |second| ServerError { failure, ..refused(start, second) };
            let mut streak = ErrorStreak::new(error(1));
            for second in 2..=4 {
                streak.add(error(second));
            }
            streak
        };

        let answered = streak_of(None);
        let now = answered.last.at;
        assert_eq!(answered.failing_percent(now, 4), Some(100));
        assert_eq!(answered.failing_percent(now + QUIET_PERIOD, 4), Some(100));
        assert_eq!(answered.failing_percent(now, 5), None, "a request has succeeded");

        let unreachable = streak_of(Some(Failure::Refused));
        assert_eq!(unreachable.failing_percent(now, 4), Some(100));
        assert_eq!(unreachable.failing_percent(now + DURATION_MIN, 4), None);
    }

    #[test]
    fn one_broken_page_is_told_from_a_broken_site() {
        let start = Instant::now();
        let is_one_path = |paths: [&str; 2], failure| {
            let error = |second, path| ServerError {
                path: PathHash::of(path),
                failure,
                ..refused(start, second)
            };
            let mut streak = ErrorStreak::new(error(1, paths[0]));
            streak.add(error(2, paths[1]));
            streak.is_one_path("/shop/")
        };

        assert!(is_one_path(["/shop/report", "/shop/report"], None));
        assert!(!is_one_path(["/shop/report", "/shop/cart"], None));
        assert!(!is_one_path(["/shop", "/shop/"], None));
        assert!(!is_one_path(["/shop/report", "/shop/report"], Some(Failure::Refused)));
    }

    #[test]
    fn a_failure_after_a_repair_has_its_own_start() {
        let start = Instant::now();
        let mut streak = ErrorStreak::new(refused(start, 0));
        for second in [1, 2, 3, 10] {
            streak.add(refused(start, second));
        }

        assert_eq!(streak.began, refused(start, 10).at);
    }

    #[test]
    fn short_bursts_of_errors_have_no_event() {
        let start = Instant::now();
        let mut streak = ErrorStreak::new(refused(start, 0));

        assert!(!(1..400).filter(|it| it % 30 < 5).any(|it| streak.add(refused(start, it))));
    }
}
