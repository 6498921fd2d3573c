//! Divides replicas among clusters.

use std::cmp::Ordering;

use crate::object::Value;
use crate::object::pod_resources::{self, ResourceField};

/// The free capacity of a cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Free {
    pub cpu_millis: i64,
    pub memory_bytes: i64,
    pub pods: i64,
}

impl Free {
    /// Returns what one pod with this spec takes.
    pub(super) fn per_pod(spec: &Value) -> Self {
        let requests = pod_resources::effective_without_overhead(spec, ResourceField::Requests);
        // The API server defaults a request to the limit in pods, but not in their templates.
        let limits = pod_resources::effective_without_overhead(spec, ResourceField::Limits);
        let amount = |name: &str| requests.get(name).or_else(|| limits.get(name));
        Self {
            cpu_millis: amount("cpu").map_or(0, |it| it.millis()),
            memory_bytes: amount("memory").map_or(0, |it| it.units()),
            pods: 1,
        }
    }

    /// Returns how many such pods fit.
    pub(super) fn fits(self, pod: Self) -> i64 {
        let pairs = [
            (self.cpu_millis, pod.cpu_millis),
            (self.memory_bytes, pod.memory_bytes),
            (self.pods, pod.pods),
        ];
        let limits = pairs.into_iter().filter_map(|(free, each)| free.checked_div(each));
        limits.min().unwrap_or(0).max(0)
    }
}

/// Divides `total` in proportion to `weights` by Webster's method, in which scaling up never takes a replica
/// from a cluster. Ties go to the clusters from position `first` on, so that small workloads spread out. If
/// all weights are 0, so are all shares.
pub(super) fn by_weight(total: i64, weights: &[i64], first: usize) -> Vec<i64> {
    let sum: i128 = weights.iter().map(|weight| i128::from(*weight)).sum();
    if sum <= 0 || total <= 0 {
        return vec![0; weights.len()];
    }

    let rounded = |weight: &i64| (2 * i128::from(total) * i128::from(*weight) + sum) / (2 * sum);
    let mut shares: Vec<i64> = weights.iter().map(|weight| rounded(weight) as i64).collect();

    let count = weights.len();
    let turn = |at: usize| (at + count - first % count) % count;
    // Compares two clusters' claims to their next (`side` 1) or last (`side` -1) replica.
    let compare = |shares: &[i64], side: i128, a: usize, b: usize| -> Ordering {
        let claim = |of: usize, other: usize| {
            i128::from(weights[of]) * (2 * i128::from(shares[other]) + side)
        };
        claim(a, b).cmp(&claim(b, a)).then(turn(b).cmp(&turn(a)))
    };

    // Rounding is off by less than one replica per cluster.
    let excess: i128 = shares.iter().map(|it| i128::from(*it)).sum::<i128>() - i128::from(total);
    for _ in 0..excess.abs() {
        if excess < 0 {
            let best = (0..count).max_by(|a, b| compare(&shares, 1, *a, *b));
            shares[best.unwrap_or(0)] += 1;
        } else {
            let holders = (0..count).filter(|at| shares[*at] > 0);
            let worst = holders.min_by(|a, b| compare(&shares, -1, *a, *b));
            shares[worst.unwrap_or(0)] -= 1;
        }
    }
    shares
}

/// Changes the `present` shares to add up to `total`, and moves no replica. New replicas are divided by
/// `room`, and surplus ones are taken from all clusters in proportion.
pub(super) fn by_room(total: i64, present: &[i64], room: &[i64], first: usize) -> Vec<i64> {
    let placed = present.iter().fold(0_i64, |sum, share| sum.saturating_add(*share));
    if placed >= total {
        return by_weight(total, present, first);
    }

    let added = by_weight(total - placed, room, first);
    present.iter().zip(added).map(|(present, added)| present + added).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn shares_follow_the_weights() {
        assert_eq!(by_weight(6, &[2, 1], 0), [4, 2]);
        assert_eq!(by_weight(3, &[2, 1], 1), [2, 1]);
        assert_eq!(by_weight(5, &[0, 7], 0), [0, 5]);
        assert_eq!(by_weight(5, &[0, 0], 0), [0, 0]);
        assert_eq!(by_weight(1, &[1, 1, 1], 5), [0, 0, 1]);
        assert_eq!(by_weight(i64::MAX, &[4_000_000_000, 0], 0), [i64::MAX, 0]);
    }

    #[test]
    fn one_more_replica_changes_one_cluster() {
        for weights in [&[6, 6, 2][..], &[1, 1, 1, 1], &[100, 1, 0, 3], &[5, 3, 1]] {
            for first in 0..4 {
                let mut before = vec![0; weights.len()];
                for total in 1..60 {
                    let shares = by_weight(total, weights, first);
                    assert_eq!(shares.iter().sum::<i64>(), total);
                    assert!(
                        shares.iter().zip(&before).all(|(now, then)| now >= then),
                        "{shares:?}"
                    );
                    before = shares;
                }
            }
        }
    }

    #[test]
    fn placed_replicas_stay_where_they_are() {
        assert_eq!(by_room(8, &[0, 0], &[30, 10], 0), [6, 2]);
        assert_eq!(by_room(8, &[6, 2], &[0, 99], 0), [6, 2]);
        assert_eq!(by_room(10, &[6, 2], &[0, 99], 0), [6, 4]);
        assert_eq!(by_room(4, &[6, 2], &[0, 99], 0), [3, 1]);
    }

    #[test]
    fn the_scarcest_resource_limits_what_fits() {
        let resources = json!({"requests": {"cpu": "500m"}, "limits": {"memory": "1Ki"}});
        let pod = Free::per_pod(&json!({"containers": [{"resources": resources}]}));
        let free = Free { cpu_millis: 4000, memory_bytes: 5 << 10, pods: 100 };
        assert_eq!(free.fits(pod), 5);
        assert_eq!(free.fits(Free::per_pod(&Value::Null)), 100);
        assert_eq!(Free { cpu_millis: -600, ..free }.fits(pod), 0);
    }
}
