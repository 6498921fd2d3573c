//! Prefers nodes whose CPU and memory utilization the pod would balance.
//!
//! The score compares the balance with and without the pod (upstream's `balancedResourceScorer`, since
//! 1.35).

use crate::scheduler::cluster::table::NodeRow;
use crate::scheduler::framework::{Plugin, SCORE_MAX};
use crate::scheduler::pod::PodInfo;

pub struct BalancedAllocation;

impl Plugin for BalancedAllocation {
    fn name(&self) -> &'static str {
        "NodeResourcesBalancedAllocation"
    }

    fn weight(&self) -> i64 {
        1
    }

    fn score(&self, pod: &PodInfo, node: &NodeRow<'_>) -> i64 {
        let request = |name: &str| pod.requests.get(name).copied().unwrap_or(0);
        let cpu = request("cpu");
        let memory = request("memory");
        if cpu == 0 && memory == 0 {
            return 0;
        }

        let allocatable = [node.allocatable("cpu"), node.allocatable("memory")];
        let used = [node.requested("cpu"), node.requested("memory")];
        let with = balance_score([used[0] + cpu, used[1] + memory], allocatable);
        let without = balance_score(used, allocatable);
        SCORE_MAX / 2 + (SCORE_MAX / 2 + with - without) / 2
    }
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
