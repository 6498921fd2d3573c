//! Per-zone eviction rate limits. Evictions slow down if much of a zone is down, and stop if all nodes
//! are down.
//!
//! Many nodes that become unresponsive together are more likely partitioned than dead, and evicting all
//! their pods would do more harm (upstream's `handleDisruption`).

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;

use crate::object::well_known::label;
use crate::reconcile::Object;

/// Nodes per second that are tainted in a zone (upstream's `--node-eviction-rate`).
const RATE: f64 = 0.1;
/// Nodes per second that are tainted in a large, partially disrupted zone
/// (`--secondary-node-eviction-rate`).
const SECONDARY_RATE: f64 = 0.01;
/// A zone with more nodes than this is large (`--large-cluster-size-threshold`). Evictions stop in a
/// smaller zone that is partially disrupted.
const LARGE_ZONE_NODES: usize = 50;
/// The fraction of unready nodes at which a zone is partially disrupted (`--unhealthy-zone-threshold`).
const UNHEALTHY_FRACTION: f64 = 0.55;
/// The minimum number of unready nodes for a partial disruption.
const UNHEALTHY_NODES_MIN: usize = 3;
/// The burst size of a zone's eviction rate limiter, in nodes.
const BURST: f64 = 1.0;
/// Tolerance for the floating-point error that accumulates when a token bucket is refilled.
const ROUNDING: f64 = 1e-6;

/// The label that excludes a node from zone health.
const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";

/// Region and zone of a node.
pub type ZoneKey = (String, String);

pub fn zone_of(node: &Node) -> ZoneKey {
    let value = |beta, key| node.label(beta).or(node.label(key)).unwrap_or("").to_owned();
    (value(label::BETA_REGION, label::REGION), value(label::BETA_ZONE, label::ZONE))
}

/// Whether a node counts towards its zone's health.
pub fn counts_toward_zone_health(node: &Node) -> bool {
    node.label(EXCLUDED).is_none()
}

/// The numbers of ready and unready nodes in a zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ZoneHealth {
    pub ready: usize,
    pub down: usize,
}

impl ZoneHealth {
    /// The eviction rate in nodes per second.
    fn eviction_rate(self) -> f64 {
        let nodes = self.ready + self.down;
        let partially_disrupted = self.ready > 0
            && self.down >= UNHEALTHY_NODES_MIN
            && self.down as f64 / nodes as f64 >= UNHEALTHY_FRACTION;
        match partially_disrupted {
            false => RATE,
            true if nodes > LARGE_ZONE_NODES => SECONDARY_RATE,
            true => 0.0,
        }
    }
}

struct EvictionTokenBucket {
    tokens: f64,
    at: Duration,
    rate: f64,
}

impl EvictionTokenBucket {
    fn refill(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.at).as_secs_f64();
        self.tokens = (self.tokens + elapsed * self.rate).min(BURST);
        self.at = now;
    }
}

/// Whether the whole cluster is disrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterOutage {
    /// At least one node is ready.
    None,
    /// A node is ready again after all nodes were unready. Reported only once per outage.
    Over,
    /// No node is ready.
    Full,
}

/// A token bucket for each zone, limiting how fast nodes get `NoExecute` taints. A controller restart
/// refills the buckets, which allows one extra node eviction.
#[derive(Default)]
pub struct ZoneRateLimiters {
    buckets: BTreeMap<ZoneKey, EvictionTokenBucket>,
    all_down: bool,
}

impl ZoneRateLimiters {
    /// Refills the buckets and sets their rates from the health of each zone. `now` is monotonic.
    pub fn update(
        &mut self,
        health_by_zone: &BTreeMap<ZoneKey, ZoneHealth>,
        now: Duration,
    ) -> ClusterOutage {
        self.buckets.retain(|zone, _| health_by_zone.contains_key(zone));
        for (zone, zone_health) in health_by_zone {
            let fresh = || EvictionTokenBucket { tokens: BURST, at: now, rate: RATE };
            let bucket = self.buckets.entry(zone.clone()).or_insert_with(fresh);
            bucket.refill(now);
            bucket.rate = zone_health.eviction_rate();
        }

        let was = self.all_down;
        let down: usize = health_by_zone.values().map(|zone_health| zone_health.down).sum();
        self.all_down =
            down > 0 && health_by_zone.values().all(|zone_health| zone_health.ready == 0);
        match (was, self.all_down) {
            (_, true) => ClusterOutage::Full,
            (true, false) => ClusterOutage::Over,
            (false, false) => ClusterOutage::None,
        }
    }

    /// The delay until the zone's rate limiter allows tainting another node, or `None` if evictions in
    /// the zone are stopped.
    pub fn wait(&self, zone: &ZoneKey) -> Option<Duration> {
        let bucket = self.buckets.get(zone).filter(|bucket| bucket.rate > 0.0)?;
        Some(Duration::from_secs_f64((1.0 - bucket.tokens).max(0.0) / bucket.rate))
    }

    /// Takes a token from the zone's rate limiter to taint one node. Returns whether one was available.
    pub fn take(&mut self, zone: &ZoneKey) -> bool {
        let Some(bucket) = self.buckets.get_mut(zone) else { return false };
        let available = bucket.rate > 0.0 && bucket.tokens >= 1.0 - ROUNDING;
        if available {
            bucket.tokens = (bucket.tokens - 1.0).max(0.0);
        }
        available
    }

    /// Gives an unused token from [`Self::take`] back to the zone's rate limiter.
    pub fn refund_token(&mut self, zone: &ZoneKey) {
        if let Some(bucket) = self.buckets.get_mut(zone) {
            bucket.tokens = (bucket.tokens + 1.0).min(BURST);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone_health(ready: usize, down: usize) -> BTreeMap<ZoneKey, ZoneHealth> {
        BTreeMap::from([(ZoneKey::default(), ZoneHealth { ready, down })])
    }

    /// The number of nodes tainted in ten minutes.
    fn evicted_nodes(ready: usize, down: usize) -> usize {
        let (mut zones, zone) = (ZoneRateLimiters::default(), ZoneKey::default());
        let passes = (0..600).map(|second| {
            zones.update(&zone_health(ready, down), Duration::from_secs(second));
            zones.take(&zone)
        });
        passes.filter(|taken| *taken).count()
    }

    #[test]
    fn the_eviction_rate_depends_on_zone_health() {
        assert_eq!(evicted_nodes(10, 2), 60);
        assert_eq!(evicted_nodes(4, 6), 0, "small and partially disrupted");
        assert_eq!(evicted_nodes(40, 60), 6, "large and partially disrupted");
        assert_eq!(evicted_nodes(1, 2), 60, "two unready nodes are below the minimum");
        assert_eq!([evicted_nodes(46, 54), evicted_nodes(45, 55)], [60, 6], "55 % are unready");
        assert_eq!([evicted_nodes(10, 40), evicted_nodes(10, 41)], [0, 6], "51 nodes are many");
    }

    #[test]
    fn a_full_outage_ends_when_one_node_is_ready() {
        let mut zones = ZoneRateLimiters::default();
        let mut update = |ready, down, second| {
            zones.update(&zone_health(ready, down), Duration::from_secs(second))
        };
        assert_eq!(update(0, 0, 0), ClusterOutage::None);
        assert_eq!(update(2, 1, 0), ClusterOutage::None);
        assert_eq!(update(0, 3, 1), ClusterOutage::Full);
        assert_eq!(update(0, 3, 2), ClusterOutage::Full);
        assert_eq!(update(1, 2, 3), ClusterOutage::Over);
        assert_eq!(update(1, 2, 4), ClusterOutage::None);
    }
}
