//! A priority level: its configuration, its queues and the CPU accounts of its users.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::borrowing::SeatNeeds;
use super::queue_set::{LimitResponse, QueueSet};
use crate::api::pacer::Account;
use crate::object::Value;
use crate::stdx::clock::SharedClock;

/// The seats of a server: the sum of upstream's default limits of reads and writes in flight.
const SERVER_SEATS: f64 = 600.0;
const RETRY_AFTER_SECONDS_MAX: u64 = 32;

pub(super) struct Level {
    pub name: String,
    pub clock: SharedClock,
    pub state: Mutex<LevelState>,
}

#[derive(Default)]
pub(super) struct LevelState {
    pub queue_set: QueueSet,
    pub response: LimitResponse,
    pub needs: SeatNeeds,
    /// The most seats that one request takes.
    pub request_seats_max: u32,
    /// Set when the level's object has been deleted. It serves the requests that it already has.
    pub is_quiescing: bool,
    pub retry_after: RetryAfter,
    /// The accounts by the hash of the user name.
    pub accounts: foldhash::HashMap<u64, Arc<Account>>,
}

/// Returns the part of a PriorityLevelConfiguration that holds its shares.
fn limits(object: &Value) -> &Value {
    let spec = &object["spec"];
    if spec["type"] == "Exempt" { &spec["exempt"] } else { &spec["limited"] }
}

pub(super) fn shares(object: &Value) -> f64 {
    limits(object)["nominalConcurrencyShares"].as_f64().unwrap_or(0.0)
}

impl LevelState {
    /// Reads a PriorityLevelConfiguration. The queues follow at the next division of the seats.
    pub(super) fn configure(&mut self, object: &Value, all_shares: f64) {
        let limits = limits(object);
        let queuing = &limits["limitResponse"]["queuing"];
        let number = |field: &str| queuing[field].as_u64().unwrap_or(1).max(1) as u32;
        let is_exempt = object["spec"]["type"] == "Exempt";
        self.response = match (is_exempt, queuing.is_object()) {
            (true, _) => LimitResponse::Exempt,
            (false, false) => LimitResponse::Reject,
            (false, true) => LimitResponse::Queue {
                queues: number("queues"),
                hand_size: number("handSize"),
                length_limit: number("queueLengthLimit"),
            },
        };

        let nominal = (SERVER_SEATS * shares(object) / all_shares.max(1.0)).ceil();
        let seats = |field: &str| Some((nominal * limits[field].as_f64()? / 100.0).round());
        self.needs = SeatNeeds {
            is_exempt,
            nominal,
            lower: nominal - seats("lendablePercent").unwrap_or(0.0),
            upper: nominal + seats("borrowingLimitPercent").unwrap_or(SERVER_SEATS),
            demand: self.needs.demand,
        };

        self.request_seats_max = match self.response {
            LimitResponse::Queue { hand_size, .. } => {
                ((nominal * 0.15).ceil() as u32).min(nominal as u32 / hand_size).max(1)
            }
            _ => u32::MAX,
        };
        self.is_quiescing = false;
    }
}

/// The `Retry-After` of a level. It doubles while there are three rejections per second, and then resets.
#[derive(Default)]
pub(super) struct RetryAfter {
    seconds: u64,
    window_start: u64,
    rejections: u64,
}

impl RetryAfter {
    /// Counts a rejection, and returns the seconds that the client should wait.
    pub(super) fn reject(&mut self, now: Duration) -> u32 {
        let elapsed = now.as_secs().saturating_sub(self.window_start);
        if elapsed >= self.seconds {
            let is_overloaded = self.rejections >= 3 * elapsed && elapsed <= 2 * self.seconds;
            let seconds = if is_overloaded { 2 * self.seconds } else { 1 };
            let seconds = seconds.clamp(1, RETRY_AFTER_SECONDS_MAX);
            *self = Self { seconds, window_start: now.as_secs(), rejections: 0 };
        }
        self.rejections += 1;
        self.seconds as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_doubles_during_an_overload_and_resets_after_it() {
        let mut retry = RetryAfter::default();
        let mut at = |tenths: u64| retry.reject(Duration::from_millis(100 * tenths));
        let mut delays: Vec<u32> = (100..1100).map(&mut at).collect();
        delays.dedup();
        assert_eq!(delays, [1, 2, 4, 8, 16, 32]);
        assert_eq!([at(2000), at(2010), at(2020)], [1, 1, 1]);
    }

    #[test]
    fn the_server_has_the_seats_of_both_of_upstreams_limits() {
        let reads = 400.0;
        let writes = 200.0;
        assert_eq!(SERVER_SEATS, reads + writes);
    }
}
