//! Prefers nodes whose CPU and memory utilization the pod would balance.
//!
//! The score compares the balance with and without the pod (upstream's `balancedResourceScorer`, since
//! 1.35).

use serde::Deserialize;

use super::resource_scoring::{WeightedResource, is_scored, request};
use crate::scheduler::cluster::table::NodeRow;
use crate::scheduler::framework::{Plugin, SCORE_MAX};
use crate::scheduler::pod::PodInfo;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct BalancedAllocation {
    /// CPU and memory if empty.
    pub resources: Vec<WeightedResource>,
}

impl BalancedAllocation {
    fn score_listed_resources(&self, pod: &PodInfo, node: &NodeRow<'_>) -> i64 {
        let names = self.resources.iter().map(|resource| resource.name.as_str());
        if names.clone().all(|name| request(pod, name) == 0) {
            return 0;
        }

        let mut with = Vec::new();
        let mut without = Vec::new();
        for name in names.filter(|name| is_scored(name, pod, node)) {
            let used = node.requested(name) as f64;
            let all = node.allocatable(name) as f64;
            with.push(((used + request(pod, name) as f64) / all).min(1.0));
            without.push((used / all).min(1.0));
        }
        improvement(balance_of_shares(&with), balance_of_shares(&without))
    }
}

impl Plugin for BalancedAllocation {
    fn name(&self) -> &'static str {
        "NodeResourcesBalancedAllocation"
    }

    fn weight(&self) -> i64 {
        1
    }

    fn score(&self, pod: &PodInfo, node: &NodeRow<'_>) -> i64 {
        if !self.resources.is_empty() {
            return self.score_listed_resources(pod, node);
        }

        let cpu = request(pod, "cpu");
        let memory = request(pod, "memory");
        if cpu == 0 && memory == 0 {
            return 0;
        }

        let allocatable = [node.allocatable("cpu"), node.allocatable("memory")];
        let used = [node.requested("cpu"), node.requested("memory")];
        let with = balance_score([used[0] + cpu, used[1] + memory], allocatable);
        let without = balance_score(used, allocatable);
        improvement(with, without)
    }
}

fn improvement(with: i64, without: i64) -> i64 {
    SCORE_MAX / 2 + (SCORE_MAX / 2 + with - without) / 2
}

/// Like [`balance_score`], for any number of utilizations.
fn balance_of_shares(shares: &[f64]) -> i64 {
    let count = shares.len().max(1) as f64;
    let mean = shares.iter().sum::<f64>() / count;
    let variance = shares.iter().map(|share| (share - mean).powi(2)).sum::<f64>() / count;
    ((1.0 - variance.sqrt()) * SCORE_MAX as f64) as i64
}

/// One minus the standard deviation of the utilizations, scaled to [`SCORE_MAX`].
fn balance_score(used: [i64; 2], allocatable: [i64; 2]) -> i64 {
    let share = |at: usize| (used[at] as f64 / allocatable[at] as f64).min(1.0);
    // The standard deviation of two values is half their difference.
    let has_both = allocatable.iter().all(|amount| *amount > 0);
    let deviation = if has_both { (share(0) - share(1)).abs() / 2.0 } else { 0.0 };
    ((1.0 - deviation) * SCORE_MAX as f64) as i64
}

#[cfg(test)]
mod tests {
    use super::balance_score;

    #[test]
    fn even_use_scores_highest() {
        assert_eq!(balance_score([50, 50], [100, 100]), 100);
        assert_eq!(balance_score([100, 0], [100, 100]), 50);
        assert!(balance_score([60, 40], [100, 100]) > balance_score([80, 20], [100, 100]));
    }
}
