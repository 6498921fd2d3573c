//! Rejects nodes with insufficient resources and prefers the least allocated ones.
//!
//! All insufficient resources are reported, so that `kubectl describe` shows every one.

use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;

use super::resource_scoring::ScoringStrategy;
use crate::model::predicates::{Amounts, amounts};
use crate::scheduler::cluster::Cluster;
use crate::scheduler::cluster::table::NodeRow;
use crate::scheduler::framework::{
    ClusterEvent, EventKind, FilterFailure, Plugin, Reasons, SCORE_MAX,
};
use crate::scheduler::pod::PodInfo;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Fit {
    pub ignored_resources: Vec<String>,
    pub ignored_resource_groups: Vec<String>,
    pub scoring_strategy: Option<ScoringStrategy>,
}

impl Fit {
    fn ignores(&self, resource: &str) -> bool {
        self.ignored_resources.iter().any(|name| name == resource)
            || self
                .ignored_resource_groups
                .iter()
                .any(|group| resource.split_once('/').is_some_and(|(domain, _)| domain == group))
    }

    /// Whether the pod could fit on the node if the node were empty.
    fn fits_empty_node(&self, pod: &PodInfo, node: &Node, cluster: &Cluster) -> bool {
        let have = allocatable(node);
        let enough = |(resource, requested): (&String, &i64)| {
            *requested == 0
                || have.get(resource).is_some_and(|have| have >= requested)
                || self.ignores(resource)
                || cluster.table.is_device_resource(resource)
        };
        have.get("pods").is_some_and(|pods| *pods > 0) && pod.requests.iter().all(enough)
    }
}

fn allocatable(node: &Node) -> Amounts {
    amounts(node.status.as_ref().and_then(|status| status.allocatable.as_ref()))
}

/// The free fraction of a resource, scaled to [`SCORE_MAX`].
fn free_share(used: i64, all: i64) -> i64 {
    if all == 0 || used > all { 0 } else { (all - used) * SCORE_MAX / all }
}

/// Whether the node's allocatable amount of a requested resource has increased.
fn allocatable_increased(pod: &PodInfo, old: &Node, new: &Node) -> bool {
    let old = allocatable(old);
    let new = allocatable(new);
    let more = |resource: &str| new.get(resource) > old.get(resource);
    more("pods")
        || pod.requests.iter().any(|(resource, requested)| *requested > 0 && more(resource))
}

impl Plugin for Fit {
    fn name(&self) -> &'static str {
        "NodeResourcesFit"
    }

    fn filter(&self, pod: &PodInfo, node: &NodeRow<'_>) -> Result<(), FilterFailure> {
        let is_full = node.pod_count() + 1 > node.pods_max();
        let is_insufficient = |&(resource, requested): &(&String, &i64)| {
            *requested > 0
                && *requested > node.allocatable(resource) - node.requested(resource)
                && !self.ignores(resource)
                && !node.leaves_to_devices(resource)
        };
        let insufficient = || pod.requests.iter().filter(is_insufficient);
        let mut names = insufficient().map(|(resource, _)| resource.as_str());

        // Preemption fails this filter several times for each node, so the usual reasons do not allocate.
        let reasons = match (is_full, names.next(), names.next()) {
            (false, None, _) => return Ok(()),
            (false, Some("cpu"), None) => Reasons::One("Insufficient cpu"),
            (false, Some("memory"), None) => Reasons::One("Insufficient memory"),
            _ => {
                let resources = insufficient().map(|(name, _)| format!("Insufficient {name}"));
                let pods = is_full.then(|| "Too many pods".to_owned());
                Reasons::Many(pods.into_iter().chain(resources).collect())
            }
        };

        let unresolvable =
            insufficient().any(|(name, requested)| *requested > node.allocatable(name));
        Err(FilterFailure { reasons, unresolvable })
    }

    fn weight(&self) -> i64 {
        1
    }

    /// By default `LeastAllocated`: the mean of the free fractions of CPU and memory.
    fn score(&self, pod: &PodInfo, node: &NodeRow<'_>) -> i64 {
        if let Some(strategy) = &self.scoring_strategy {
            return strategy.score(pod, node);
        }

        let (used_cpu, used_memory) = node.non_zero_requested();
        let (own_cpu, own_memory) = pod.weighed;
        let cpu = node.allocatable("cpu");
        let memory = node.allocatable("memory");

        let kinds = i64::from(cpu > 0) + i64::from(memory > 0);
        let sum =
            free_share(used_cpu + own_cpu, cpu) + free_share(used_memory + own_memory, memory);
        sum / kinds.max(1)
    }

    fn wakes_on(&self) -> &'static [EventKind] {
        &[EventKind::Node, EventKind::PodLeft]
    }

    fn helps(&self, pod: &PodInfo, event: &ClusterEvent<'_>, cluster: &Cluster) -> bool {
        match event {
            ClusterEvent::Node { old: None, new: Some(new) } => {
                self.fits_empty_node(pod, new, cluster)
            }
            ClusterEvent::Node { old: Some(old), new: Some(new) } => {
                self.fits_empty_node(pod, new, cluster) && allocatable_increased(pod, old, new)
            }
            ClusterEvent::Node { .. } => false,
            // A deleted pod frees at least one pod slot.
            ClusterEvent::Pod { old: Some(_), new: None } => true,
            ClusterEvent::Pod { old: Some(old), new: Some(new) } => old.requests != new.requests,
            ClusterEvent::Pod { .. } => false,
        }
    }
}
