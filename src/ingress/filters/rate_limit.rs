//! Limits on the request rate and the concurrent requests of each client address, counted per node.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;
use parking_lot::Mutex;

use super::access::AddressRanges;
use crate::ingress::addresses::limited_as;
use crate::stdx::sort::StableSort;

/// The most clients whose rates a node tracks, over all Ingresses.
const TRACKED_CLIENTS_MAX: usize = 28_000;
/// Expired entries are not removed from a smaller table.
const PRUNE_LENGTH_MIN: usize = 256;

/// Identifies an Ingress and its rates by hashes, so that counts survive other changes of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct LimitId {
    pub(super) namespace: u64,
    pub(super) limit: u64,
}

/// A [`RateLimit::id`] and a client.
type ClientKey = (LimitId, IpAddr);

/// A request rate, enforced with the generic cell rate algorithm.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Rate {
    interval: Duration,
    /// How far a client may be ahead of the rate.
    tolerance: Duration,
}

impl Rate {
    /// As in nginx, an idle client may send `requests * burst_multiplier + 1` requests at once.
    pub(super) fn new(requests: u32, period: Duration, burst_multiplier: u32) -> Option<Self> {
        let interval = period.checked_div(requests)?;
        Some(Self { interval, tolerance: interval * requests.saturating_mul(burst_multiplier) })
    }

    /// As in Traefik, an idle client may send `burst` requests at once, and at least one.
    pub(super) fn with_burst(requests: u32, period: Duration, burst: u32) -> Option<Self> {
        let interval = period.checked_div(requests)?;
        Some(Self { interval, tolerance: interval * burst.saturating_sub(1) })
    }
}

/// The limits of one Ingress. All its paths count together.
#[derive(Debug)]
pub(crate) struct RateLimit {
    pub(super) id: LimitId,
    /// Per second and per minute.
    pub(super) rates: [Option<Rate>; 2],
    pub(super) connections_max: Option<u32>,
    pub(super) exempt: AddressRanges,
}

impl RateLimit {
    /// Counts a request. A refused request is not counted.
    pub(super) fn admit(
        &self,
        counters: &Arc<ClientCounters>,
        client: IpAddr,
    ) -> Result<Option<ConnectionPermit>, StatusCode> {
        self.admit_as(self.id, counters, client)
    }

    /// Counts a request under `id` instead of the limit's own.
    pub(super) fn admit_as(
        &self,
        id: LimitId,
        counters: &Arc<ClientCounters>,
        client: IpAddr,
    ) -> Result<Option<ConnectionPermit>, StatusCode> {
        const REFUSED: StatusCode = StatusCode::SERVICE_UNAVAILABLE;
        if self.exempt.contains(client) {
            return Ok(None);
        }

        let key = (id, limited_as(client));
        let acquire = |limit| ConnectionPermit::acquire(counters, key, limit).ok_or(REFUSED);
        let permit = self.connections_max.map(acquire).transpose()?;

        let has_rate = self.rates.iter().any(Option::is_some);
        if has_rate && !counters.rates.lock().admit(key, &self.rates, Instant::now()) {
            return Err(REFUSED);
        }
        Ok(permit)
    }
}

/// The counts of all Ingresses.
#[derive(Default)]
pub(super) struct ClientCounters {
    rates: Mutex<RateTable>,
    /// An entry exists only while the client has a request in progress.
    connections: Mutex<HashMap<ClientKey, u32>>,
}

#[derive(Default)]
struct RateTable {
    /// For each rate, when the client will no longer be ahead of it.
    clients: HashMap<ClientKey, [Instant; 2]>,
    prune_length: usize,
}

impl RateTable {
    fn admit(&mut self, key: ClientKey, rates: &[Option<Rate>; 2], now: Instant) -> bool {
        let mut due = self.clients.get(&key).copied().unwrap_or([now; 2]);
        for (due, rate) in due.iter_mut().zip(rates) {
            let Some(rate) = rate else { continue };
            if due.saturating_duration_since(now) > rate.tolerance {
                return false;
            }
            *due = now.max(*due) + rate.interval;
        }

        self.clients.insert(key, due);
        if self.clients.len() >= self.prune_length.max(PRUNE_LENGTH_MIN) {
            self.prune(now);
        }
        true
    }

    /// Removes the clients that are within their rates. If the table is still too full, it also removes the
    /// clients that are least ahead, so that many addresses cannot reset the count of a busy one.
    fn prune(&mut self, now: Instant) {
        self.clients.retain(|_, due| latest(due) > now);
        if self.clients.len() > TRACKED_CLIENTS_MAX / 2 {
            let cutoffs = self.cutoffs(TRACKED_CLIENTS_MAX / 2);
            self.clients.retain(|(id, _), due| {
                cutoffs.get(&id.namespace).is_none_or(|cutoff| latest(due) > *cutoff)
            });
        }

        self.prune_length = self.clients.len() * 2;
        self.clients.shrink_to(self.prune_length);
    }

    /// Shares `room` entries equally between the namespaces. For each that has more, returns the time up to
    /// which its entries must go.
    fn cutoffs(&self, mut room: usize) -> HashMap<u64, Instant> {
        let mut by_namespace: HashMap<u64, Vec<Instant>> = HashMap::new();
        for ((id, _), due) in &self.clients {
            by_namespace.entry(id.namespace).or_default().push(latest(due));
        }
        let mut largest_first: Vec<_> = by_namespace.into_iter().collect();
        largest_first.sort_stable_by_key(|(_, times)| Reverse(times.len()));

        let mut cutoffs = HashMap::new();
        while let Some((namespace, mut times)) = largest_first.pop() {
            let kept = times.len().min(room / (largest_first.len() + 1));
            room -= kept;
            if let Some(last_removed) = (times.len() - kept).checked_sub(1) {
                cutoffs.insert(namespace, *times.select_nth_unstable(last_removed).1);
            }
        }

        cutoffs
    }
}

fn latest(due: &[Instant; 2]) -> Instant {
    due[0].max(due[1])
}

/// One request in progress.
pub(super) struct ConnectionPermit {
    counters: Arc<ClientCounters>,
    key: ClientKey,
}

impl ConnectionPermit {
    fn acquire(counters: &Arc<ClientCounters>, key: ClientKey, limit: u32) -> Option<Self> {
        let mut connections = counters.connections.lock();
        if connections.get(&key).copied().unwrap_or(0) >= limit {
            return None;
        }

        *connections.entry(key).or_default() += 1;
        Some(Self { counters: counters.clone(), key })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.counters.connections.lock().entry(self.key) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn client(number: u32) -> ClientKey {
        (LimitId { namespace: 1, limit: 1 }, Ipv4Addr::from(number).into())
    }

    fn admitted(table: &mut RateTable, rates: &[Option<Rate>; 2], now: Instant) -> usize {
        (0..100).filter(|_| table.admit(client(0), rates, now)).count()
    }

    #[test]
    fn a_client_gets_its_burst_and_then_the_rate() {
        let mut table = RateTable::default();
        let start = Instant::now();
        let rates = [Rate::new(2, SECOND, 5), None];
        assert_eq!(admitted(&mut table, &rates, start), 11);
        assert_eq!(admitted(&mut table, &rates, start + SECOND), 2);
        assert_eq!(admitted(&mut table, &rates, start + SECOND * 100), 11);
    }

    #[test]
    fn both_rates_apply_and_refused_requests_do_not_count() {
        let mut table = RateTable::default();
        let start = Instant::now();
        let rates = [Rate::new(2, SECOND, 1), Rate::new(4, SECOND * 60, 1)];
        assert_eq!(admitted(&mut table, &rates, start), 3);
        assert_eq!(admitted(&mut table, &rates, start + SECOND * 2), 2);
        assert_eq!(admitted(&mut table, &rates, start + SECOND * 15), 1);
    }

    #[test]
    fn the_clients_of_another_namespace_reset_no_count() {
        let mut table = RateTable::default();
        let now = Instant::now();
        let rates = [Rate::new(1, SECOND, 1), None];
        assert_eq!(admitted(&mut table, &rates, now), 2);

        // These are further ahead of their rate than the first client is of its own.
        let slow = [None, Rate::new(1, SECOND * 60, 1)];
        for limit in 0..2 * TRACKED_CLIENTS_MAX as u64 {
            table.admit((LimitId { namespace: 2, limit }, client(0).1), &slow, now);
        }

        assert_eq!(admitted(&mut table, &rates, now), 0);
    }

    #[test]
    fn many_clients_neither_fill_memory_nor_reset_a_busy_one() {
        let mut table = RateTable::default();
        let start = Instant::now();
        let rates = [None, Rate::new(1, SECOND * 60, 5)];
        assert_eq!(admitted(&mut table, &rates, start), 6);
        for number in 1..2 * TRACKED_CLIENTS_MAX as u32 {
            let now = start + Duration::from_micros(number.into());
            assert!(table.admit(client(number), &rates, now));
            assert!(table.clients.len() <= TRACKED_CLIENTS_MAX);
        }
        assert_eq!(admitted(&mut table, &rates, start + SECOND), 0);
    }
}
