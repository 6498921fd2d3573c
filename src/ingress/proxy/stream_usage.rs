//! Limits and counts the connections and UDP sessions that are not read as HTTP.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::failure::Failure;
use super::tunnel::Copied;
use crate::ingress::table::{Router, Scheme, Source};
use crate::stdx::budget::{Charge, Pool, Resource, Tenant};
use crate::stdx::metrics::ScrapeTimeFamily;

/// How the opening of a stream ended.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Forwarded,
    NoBackend,
    ConnectFailed,
    OverLimit,
}

/// The label of each [`Outcome`].
const OUTCOME_LABELS: [&str; 4] = ["forwarded", "no_backend", "connect_failed", "over_limit"];

#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Labels {
    source: Source,
    scheme: Scheme,
}

#[derive(Default)]
struct Counters {
    by_outcome: [AtomicU64; OUTCOME_LABELS.len()],
    open: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
}

type CountersByRoute = HashMap<Labels, Arc<Counters>>;

pub(super) struct StreamUsage {
    slots: Pool,
    counters: Mutex<CountersByRoute>,
}

/// One open stream.
pub(super) struct Slot {
    counters: Arc<Counters>,
    _charge: Charge,
}

impl StreamUsage {
    /// Streams may be idle for long, so they get only half of the proxy's connections.
    pub(super) fn new(connections_max: usize) -> Self {
        let resource = Resource::Count("connections and UDP sessions");
        let slots = Pool::new(resource, connections_max / 2, connections_max / 4);
        Self { slots, counters: Mutex::default() }
    }

    /// Returns `None` if the route's namespace, or the node, has too many streams.
    pub(super) fn admit(&self, router: &Router, source: &Source, scheme: Scheme) -> Option<Slot> {
        let counters = self.counters_of(router, Labels { source: source.clone(), scheme });

        match self.slots.charge(&Tenant::Namespace(source.namespace.clone()), 1) {
            Ok(charge) => {
                counters.open.fetch_add(1, Ordering::Relaxed);
                Some(Slot { counters, _charge: charge })
            }
            Err(error) => {
                tracing::debug!(%error, "refused an ingress stream");
                counters.by_outcome[Outcome::OverLimit as usize].fetch_add(1, Ordering::Relaxed);
                None
            }
        }
    }

    fn counters_of(&self, router: &Router, labels: Labels) -> Arc<Counters> {
        let mut all = self.counters.lock();

        // Without scrapes, this is what removes the counters of deleted routes.
        if all.len() == all.capacity() && !all.contains_key(&labels) {
            remove_deleted(&mut all, router);
            let in_use = all.len();
            all.reserve(in_use);
        }

        all.entry(labels).or_default().clone()
    }

    /// Appends all counters. Those of deleted routes are written for the last time.
    pub(super) fn write_metrics(&self, router: &Router, out: &mut String) {
        let mut all = self.counters.lock();
        if !all.is_empty() {
            write_families(&all, out);
            remove_deleted(&mut all, router);
        }
    }
}

fn remove_deleted(all: &mut CountersByRoute, router: &Router) {
    let sources = router.sources();
    all.retain(|labels, counters| {
        Arc::strong_count(counters) > 1 || sources.binary_search(&labels.source).is_ok()
    });
}

fn sample(counter: &AtomicU64) -> f64 {
    counter.load(Ordering::Relaxed) as f64
}

fn write_families(all: &CountersByRoute, out: &mut String) {
    let help = "Connections and UDP sessions that clients began, by route and result.";
    let mut begun = ScrapeTimeFamily::new("clusterd_ingress_streams_total", help);
    let help = "Open connections and UDP sessions, by route.";
    let mut open = ScrapeTimeFamily::new("clusterd_ingress_open_streams", help);
    let help = "Bytes from the clients of streams, by route.";
    let mut received = ScrapeTimeFamily::new("clusterd_ingress_stream_received_bytes_total", help);
    let help = "Bytes to the clients of streams, by route.";
    let mut sent = ScrapeTimeFamily::new("clusterd_ingress_stream_sent_bytes_total", help);

    let mut routes: Vec<_> = all.iter().collect();
    routes.sort_unstable_by_key(|(labels, _)| *labels);
    for (Labels { source, scheme }, counters) in routes {
        let labels = [
            ("kind", source.kind),
            ("namespace", &source.namespace),
            ("name", &source.name),
            ("protocol", scheme.as_str()),
        ];

        for (result, counter) in OUTCOME_LABELS.into_iter().zip(&counters.by_outcome) {
            begun.add_extended_sample(&labels, &[("result", result)], sample(counter));
        }
        open.add_sample(&labels, sample(&counters.open));
        received.add_sample(&labels, sample(&counters.received_bytes));
        sent.add_sample(&labels, sample(&counters.sent_bytes));
    }

    [begun, open, received, sent].into_iter().for_each(|family| family.write(out));
}

impl Slot {
    pub(super) fn record(&self, outcome: Outcome) {
        self.counters.by_outcome[outcome as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn record_failure(&self, failure: Failure) {
        tracing::debug!(%failure, "failed to forward an ingress stream");
        self.record(match failure {
            Failure::InvalidBackend | Failure::InvalidTlsPolicy | Failure::NoEndpoint => {
                Outcome::NoBackend
            }
            _ => Outcome::ConnectFailed,
        });
    }

    pub(super) fn count(&self, copied: Copied) {
        self.counters.received_bytes.fetch_add(copied.to_backend, Ordering::Relaxed);
        self.counters.sent_bytes.fetch_add(copied.to_client, Ordering::Relaxed);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.counters.open.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_at_its_limit_leaves_room_for_others() {
        let router = Router::default();
        let usage = StreamUsage::new(64);
        let admit =
            |namespace| usage.admit(&router, &Source::new("TCPRoute", namespace, "a"), Scheme::Tcp);

        let mut held: Vec<Slot> = (0..20).filter_map(|_| admit("busy")).collect();
        assert_eq!(held.len(), 16);
        assert!(admit("other").is_some());

        let mut metrics = String::new();
        usage.write_metrics(&router, &mut metrics);
        assert!(metrics.contains(r#"result="over_limit"} 4"#), "{metrics}");

        held.pop();
        assert!(admit("busy").is_some());
    }
}
