//! The seats and queues of one priority level: shuffle sharding and fair queuing, as upstream.
//!
//! Fair queuing imitates a server that serves all active queues at once. `round` is the work, in
//! seat-seconds, that each queue would have received from it. The next request is the one that would
//! finish first there. This module has no clock, lock or task.
//!
//! Some requests run in extra seats, which upstream does not have: see [`QueueSet::add`] and
//! [`QueueSet::bypass_stalled`].

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::atomic::Ordering;
use std::task::Waker;
use std::time::Duration;

use super::RequestInfo;
use super::borrowing::DemandMeter;
use crate::stdx::limits::REQUEST_TIMEOUT;

/// The duration that a request is charged for until its real duration is known.
pub(super) const ESTIMATED_SECONDS: f64 = 0.003;
/// Validation allows 60 bits of entropy, which are enough for 15 of 16 queues.
const HAND_SIZE_MAX: usize = 15;
/// The extra seats of heartbeats: enough for all nodes of the largest cluster at once.
const HEARTBEAT_SEATS_MAX: u32 = 20_000;
/// A request has stalled when it has run or waited for this long.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// What happens to a request for which there is no seat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LimitResponse {
    /// It runs anyway.
    Exempt,
    #[default]
    Reject,
    Queue {
        queues: u32,
        hand_size: u32,
        length_limit: u32,
    },
}

/// Why a request got a 429.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    ConcurrencyLimit,
    QueueFull,
    TimeOut,
}

pub(super) struct Request {
    pub info: RequestInfo,
    pub seats: u32,
    pub queue: Option<u32>,
    pub arrived: Duration,
    pub started: Option<Duration>,
    /// When a running request loses its seats.
    pub expires: Duration,
    /// Woken when the request starts.
    pub waker: Option<Waker>,
    arrival_round: f64,
    has_extra_seats: bool,
}

#[derive(Default)]
pub(super) struct Queue {
    pub waiting: VecDeque<u64>,
    pub waiting_seats: u32,
    pub running: u32,
    pub running_seats: u32,
    /// The round in which the first waiting request would start.
    pub next_round: f64,
}

#[derive(Default)]
pub(super) struct QueueSet {
    pub response: LimitResponse,
    pub limit: u32,
    /// The running and waiting requests by ID, which increases with arrival.
    pub requests: foldhash::HashMap<u64, Request>,
    /// Only the queues that have running or waiting requests.
    pub queues: BTreeMap<u32, Queue>,
    pub demand: DemandMeter,
    used_seats: u32,
    extra_seats: u32,
    waiting_seats: u32,
    round: f64,
    advanced_at: Duration,
    last_id: u64,
}

/// Deals a flow `hand_size` different queues out of `queues`.
fn deal(mut hash: u64, queues: u32, hand_size: usize) -> [u32; HAND_SIZE_MAX] {
    let mut picks = [0; HAND_SIZE_MAX];
    let mut hand = [0; HAND_SIZE_MAX];
    for position in 0..hand_size {
        let remaining = u64::from(queues) - position as u64;
        picks[position] = (hash % remaining) as u32;
        hash /= remaining;
        // Each pick is an index into the queues that the earlier picks have left.
        let earlier = picks[..position].iter().rev();
        hand[position] = earlier.fold(picks[position], |at, pick| at + u32::from(at >= *pick));
    }
    hand
}

impl QueueSet {
    /// Accounts for the time since the last change.
    pub(super) fn advance(&mut self, now: Duration) {
        let seconds = now.saturating_sub(self.advanced_at).as_secs_f64();
        self.advanced_at = self.advanced_at.max(now);
        let needed = self.used_seats + self.extra_seats + self.waiting_seats;
        self.demand.record(needed, seconds);
        self.round = match self.queues.len() {
            0 => 0.0,
            active => self.round + seconds * f64::from(needed.min(self.limit)) / active as f64,
        };
    }

    /// Changes the configuration. Requests stay in the queues that they are in.
    pub(super) fn configure(&mut self, now: Duration, response: LimitResponse, limit: u32) {
        self.advance(now);
        self.response = response;
        self.limit = limit;
        self.dispatch(now);
    }

    /// Starts or queues a request of the flow with the hash `flow`, and returns its ID.
    ///
    /// If the request finds an idle queue, its flow is quiet and others have taken the seats. It then gets
    /// extra seats, up to an eighth of the limit, so that it need not wait for a flood's writes to finish.
    /// A heartbeat gets an extra seat whatever its queue holds.
    pub(super) fn add(
        &mut self,
        now: Duration,
        flow: u64,
        seats: u32,
        is_heartbeat: bool,
        info: RequestInfo,
    ) -> Result<u64, Rejection> {
        self.advance(now);
        self.last_id += 1;
        let id = self.last_id;

        let has_room = self.waiting_seats == 0 && self.has_room(seats);
        let mut queue = None;
        let mut has_extra_seats = false;
        let may_start = match self.response {
            LimitResponse::Exempt => true,
            LimitResponse::Reject if has_room => true,
            LimitResponse::Reject => return Err(Rejection::ConcurrencyLimit),
            LimitResponse::Queue { .. }
                if is_heartbeat && !has_room && self.extra_seats < HEARTBEAT_SEATS_MAX =>
            {
                has_extra_seats = true;
                true
            }
            LimitResponse::Queue { queues, hand_size, length_limit } => {
                let index = self.shortest_queue(flow, queues, hand_size);
                let length = self.queues.get(&index).map(|queue| queue.waiting.len());
                if length.is_some_and(|length| length >= length_limit as usize) {
                    return Err(Rejection::QueueFull);
                }
                queue = Some(index);
                has_extra_seats =
                    !has_room && length.is_none() && self.extra_seats + seats <= self.limit / 8;
                (has_room && self.limit > 0) || has_extra_seats
            }
        };

        let mut request = Request {
            info,
            seats,
            queue,
            arrived: now,
            started: None,
            expires: Duration::MAX,
            waker: None,
            arrival_round: self.round,
            has_extra_seats,
        };
        if let Some(index) = queue {
            let new = || Queue { next_round: request.arrival_round, ..Queue::default() };
            let queue = self.queues.entry(index).or_insert_with(new);
            if queue.waiting.is_empty() {
                queue.next_round = queue.next_round.max(self.round);
            }
            if !may_start {
                queue.waiting.push_back(id);
                queue.waiting_seats += seats;
                self.waiting_seats += seats;
            }
        }

        if may_start {
            self.start(now, &mut request);
        }
        self.requests.insert(id, request);
        self.dispatch(now);
        Ok(id)
    }

    /// Removes a request that has finished or no longer waits. Returns it unless it had expired.
    pub(super) fn remove(&mut self, now: Duration, id: u64) -> Option<Request> {
        self.advance(now);
        let request = self.take(id)?;

        let stats = &request.info.schema.stats;
        match request.started {
            None => stats.waits_without_start.observe(now.saturating_sub(request.arrived), 1),
            Some(started) => {
                let duration = now.saturating_sub(started);
                stats.executions.observe(duration, 1);
                *self.seats_of(&request) -= request.seats;
                if let Some(queue) = request.queue.and_then(|index| self.queues.get_mut(&index)) {
                    queue.running -= 1;
                    queue.running_seats -= request.seats;
                    queue.next_round +=
                        f64::from(request.seats) * (duration.as_secs_f64() - ESTIMATED_SECONDS);
                }
            }
        }

        if let Some(index) = request.queue
            && self.queues.get(&index).is_some_and(|it| it.running == 0 && it.waiting.is_empty())
        {
            self.queues.remove(&index);
        }
        self.dispatch(now);
        Some(request)
    }

    /// Leaves a running request one seat, until `expires`.
    pub(super) fn keep_one_seat(&mut self, now: Duration, id: u64, expires: Duration) {
        self.advance(now);
        let Some(mut request) = self.requests.remove(&id) else { return };

        let freed = std::mem::replace(&mut request.seats, 1) - 1;
        request.expires = expires;
        *self.seats_of(&request) -= freed;
        if let Some(queue) = request.queue.and_then(|index| self.queues.get_mut(&index)) {
            let seconds = now.saturating_sub(request.started.unwrap_or(now)).as_secs_f64();
            queue.running_seats -= freed;
            queue.next_round += f64::from(freed) * (seconds - ESTIMATED_SECONDS);
        }

        self.requests.insert(id, request);
        self.dispatch(now);
    }

    /// Frees the seats of the requests that have held them for too long.
    pub(super) fn expire(&mut self, now: Duration) {
        let expired = self.requests.iter().filter(|(_, request)| request.expires <= now);
        for id in expired.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.remove(now, id);
        }
        self.requests.shrink_to(2 * self.requests.len());
    }

    /// Starts requests that stalled ones may be waiting for.
    ///
    /// A webhook or an extension API server may call back into the level whose seats its callers hold. So
    /// if stalled requests hold half of the seats, requests with another user, verb or resource get extra
    /// seats: up to the limit per call, and four times the limit in total.
    pub(super) fn bypass_stalled(&mut self, now: Duration) {
        if self.waiting_seats == 0 {
            return;
        }

        let is_old = |since: Duration| now.saturating_sub(since) >= STALLED_AFTER;
        let stalled = self.requests.values().filter(|it| it.started.is_some_and(is_old));
        let stalled_seats: u32 = stalled.clone().map(|request| request.seats).sum();
        if stalled_seats == 0 || 2 * stalled_seats < self.used_seats {
            return;
        }

        let actions: HashSet<_> = stalled.map(|request| request.info.action()).collect();
        let others = self.requests.iter().filter(|(_, it)| {
            it.started.is_none() && is_old(it.arrived) && !actions.contains(&it.info.action())
        });
        let mut others: Vec<u64> = others.map(|(id, _)| *id).collect();
        others.sort_unstable();

        let step = self.limit.max(1);
        let extra_seats_max = (self.extra_seats + step).min(4 * step);
        self.advance(now);
        for id in others {
            if self.extra_seats < extra_seats_max {
                self.start_waiting(now, id, true);
            }
        }
        self.dispatch(now);
    }

    /// A request that is wider than the limit runs alone.
    fn has_room(&self, seats: u32) -> bool {
        self.used_seats + seats <= self.limit || self.used_seats == 0
    }

    fn seats_of(&mut self, request: &Request) -> &mut u32 {
        if request.has_extra_seats { &mut self.extra_seats } else { &mut self.used_seats }
    }

    fn shortest_queue(&self, flow: u64, queues: u32, hand_size: u32) -> u32 {
        let hand_size = (hand_size.min(queues) as usize).min(HAND_SIZE_MAX);
        let hand = deal(flow, queues, hand_size);
        let load = |index: &u32| self.queues.get(index).map(|it| (it.waiting_seats, it.running));
        hand[..hand_size].iter().copied().min_by_key(load).unwrap_or(0)
    }

    fn dispatch(&mut self, now: Duration) {
        while self.waiting_seats > 0 && self.used_seats < self.limit {
            let candidates = self.queues.values().filter_map(|queue| {
                let id = *queue.waiting.front()?;
                let request = self.requests.get(&id)?;
                // A queue gets no credit for the time before its request arrived.
                let start = queue.next_round.max(request.arrival_round);
                Some((start + f64::from(request.seats) * ESTIMATED_SECONDS, id, request.seats))
            });
            match candidates.min_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1))) {
                Some((_, id, seats)) if self.has_room(seats) => self.start_waiting(now, id, false),
                _ => return,
            }
        }
    }

    /// Removes a request from the table, and from its queue if it waits.
    fn take(&mut self, id: u64) -> Option<Request> {
        let request = self.requests.remove(&id)?;
        if request.started.is_none()
            && let Some(queue) = request.queue.and_then(|index| self.queues.get_mut(&index))
            && let Ok(position) = queue.waiting.binary_search(&id)
        {
            queue.waiting.remove(position);
            queue.waiting_seats -= request.seats;
            self.waiting_seats -= request.seats;
        }
        Some(request)
    }

    fn start_waiting(&mut self, now: Duration, id: u64, has_extra_seats: bool) {
        let Some(mut request) = self.take(id) else { return };
        request.has_extra_seats = has_extra_seats;
        self.start(now, &mut request);
        self.requests.insert(id, request);
    }

    fn start(&mut self, now: Duration, request: &mut Request) {
        request.started = Some(now);
        request.expires = now + REQUEST_TIMEOUT;
        *self.seats_of(request) += request.seats;
        if let Some(queue) = request.queue.and_then(|index| self.queues.get_mut(&index)) {
            queue.running += 1;
            queue.running_seats += request.seats;
            queue.next_round = queue.next_round.max(request.arrival_round)
                + f64::from(request.seats) * ESTIMATED_SECONDS;
        }

        let stats = &request.info.schema.stats;
        stats.dispatched.fetch_add(1, Ordering::Relaxed);
        stats.waits.observe(now.saturating_sub(request.arrived), 1);
        if let Some(waker) = request.waker.take() {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_hands_are_equally_likely_and_have_no_queue_twice() {
        let hands: HashSet<_> = (0..6 * 5 * 4).map(|hash| deal(hash, 6, 3)).collect();
        assert_eq!(hands.len(), 6 * 5 * 4);
        for [a, b, c, ..] in hands {
            assert!(a != b && b != c && a != c && a.max(b).max(c) < 6, "{a} {b} {c}");
        }
    }
}
