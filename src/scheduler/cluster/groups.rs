//! Per-node counts of the pods that match a selector, updated incrementally.
//!
//! Topology spread and pod affinity need the number of matching pods in each topology domain for every
//! scheduling cycle. A *group* is the set of pods that match one list of selectors. It is counted in full
//! on first use; after that, adding or removing a pod adjusts only the groups that match it.

use std::collections::HashMap;
use std::sync::Arc;

use super::domain_counts::{DomainCounts, SumCache};
use super::podset::{NamespaceLabels, PodSet, SetIndex};
use super::topology::Topology;
use crate::scheduler::pod::PodInfo;
use crate::scheduler::sparse::shrink_if_sparse;

/// Maximum number of label selector lists with cached pod counts. The least recently used is evicted and
/// recounted when needed.
pub const GROUPS_MAX: usize = 512;

/// The number of pods on one node that match a group's selectors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodCounts {
    /// All matching pods.
    pub all: i64,
    /// Matching pods that are not terminating.
    pub staying: i64,
}

#[derive(Debug)]
struct PodSelectorGroup {
    /// The pod selectors that a pod must all match to be counted.
    sets: Arc<[PodSet]>,
    rows: foldhash::HashMap<usize, PodCounts>,
    all_sums: SumCache,
    staying_sums: SumCache,
    last_used: u64,
}

/// An LRU cache of the per-node counts of the pods that match each list of selectors.
#[derive(Debug, Default)]
pub struct Groups {
    groups: Vec<Option<PodSelectorGroup>>,
    free: Vec<usize>,
    ids: HashMap<Arc<[PodSet]>, usize>,
    index: SetIndex,
    uses: u64,
}

impl Groups {
    /// Returns the id of the cached pod counts for a list of selectors, if there are any.
    pub fn find(&mut self, sets: &[PodSet]) -> Option<usize> {
        let id = *self.ids.get(sets)?;
        self.uses += 1;
        if let Some(group) = &mut self.groups[id] {
            group.last_used = self.uses;
        }
        Some(id)
    }

    /// Caches the per-node counts of the pods that match `sets`, and returns the new group's id. `pods`
    /// yields all assigned pods with their node indexes.
    pub fn insert<'a>(
        &mut self,
        sets: Vec<PodSet>,
        pods: impl Iterator<Item = (usize, &'a PodInfo)>,
        namespaces: &NamespaceLabels,
    ) -> usize {
        if self.ids.len() >= GROUPS_MAX {
            self.evict_oldest();
        }

        self.uses += 1;
        let mut group = PodSelectorGroup {
            sets: sets.into(),
            rows: Default::default(),
            all_sums: SumCache::default(),
            staying_sums: SumCache::default(),
            last_used: self.uses,
        };
        for (row, pod) in pods {
            if group.sets.iter().all(|set| set.matches(pod, namespaces)) {
                group.adjust_pod_count(row, pod, 1);
            }
        }

        let id = self.free.pop().unwrap_or_else(|| {
            self.groups.push(None);
            self.groups.len() - 1
        });
        if let Some(first) = group.sets.first() {
            self.index.insert(id, first);
        }
        self.ids.insert(group.sets.clone(), id);
        self.groups[id] = Some(group);
        id
    }

    /// Iterates over the nodes that have pods matching a cached selector list, yielding each node's index
    /// and pod counts.
    pub fn rows(&self, id: usize) -> impl Iterator<Item = (usize, PodCounts)> {
        let group = self.groups.get(id).and_then(Option::as_ref);
        group.into_iter().flat_map(|group| group.rows.iter().map(|(row, counts)| (*row, *counts)))
    }

    /// The number of a group's pods on one node that are not terminating.
    pub(crate) fn staying_on(&self, id: usize, row: usize) -> i64 {
        let group = self.groups.get(id).and_then(Option::as_ref);
        group.and_then(|group| group.rows.get(&row)).map_or(0, |counts| counts.staying)
    }

    /// The number of a group's pods that are not terminating, by the domains of a topology key.
    pub(crate) fn staying_by_domain(
        &mut self,
        id: usize,
        key: usize,
        topology: &Topology,
    ) -> Vec<i64> {
        let mut counts = DomainCounts::default();
        if let Some(group) = self.groups.get_mut(id).and_then(Option::as_mut) {
            let mut rows = group.rows.iter().map(|(row, counts)| (*row, counts.staying));
            counts.add_all(topology, key, 1, &mut rows, &mut group.staying_sums);
        }
        counts.by_domain(topology, key)
    }

    /// Adds `weight` for each of a group's pods to its domain of a topology key.
    pub(crate) fn add_to(
        &mut self,
        counts: &mut DomainCounts,
        id: usize,
        key: usize,
        weight: i64,
        topology: &Topology,
    ) {
        let Some(group) = self.groups.get_mut(id).and_then(Option::as_mut) else { return };
        let mut rows = group.rows.iter().map(|(row, counts)| (*row, counts.all));
        counts.add_all(topology, key, weight, &mut rows, &mut group.all_sums);
    }

    /// Updates the counts for a pod that was added to (`sign` 1) or removed from (-1) a node.
    pub fn count(&mut self, row: usize, pod: &PodInfo, sign: i64, namespaces: &NamespaceLabels) {
        for id in self.index.candidates(pod) {
            if let Some(group) = &mut self.groups[id]
                && group.sets.iter().all(|set| set.matches(pod, namespaces))
            {
                group.adjust_pod_count(row, pod, sign);
            }
        }
    }

    /// Evicts the groups in which a removed pod was the last.
    pub(crate) fn forget_emptied_by(&mut self, pod: &PodInfo) {
        for id in self.index.candidates(pod) {
            if self.groups[id].as_ref().is_some_and(|group| group.rows.is_empty()) {
                self.remove_group(id);
            }
        }
    }

    /// Evicts the pod counts that depend on a namespace selector. Called when namespace labels change.
    pub(crate) fn forget_selected_namespaces(&mut self) {
        let stale: Vec<usize> = (0..self.groups.len())
            .filter(|&id| {
                self.groups[id].as_ref().is_some_and(PodSelectorGroup::has_namespace_selector)
            })
            .collect();
        stale.into_iter().for_each(|id| self.remove_group(id));
    }

    fn evict_oldest(&mut self) {
        let groups = self.groups.iter().enumerate();
        let last_used = groups.filter_map(|(id, group)| Some((group.as_ref()?.last_used, id)));
        if let Some((_, id)) = last_used.min() {
            self.remove_group(id);
        }
    }

    fn remove_group(&mut self, id: usize) {
        let Some(group) = self.groups[id].take() else { return };
        if let Some(first) = group.sets.first() {
            self.index.remove(id, first);
        }
        self.ids.remove(&group.sets);
        self.free.push(id);
    }
}

impl PodSelectorGroup {
    fn has_namespace_selector(&self) -> bool {
        self.sets.iter().any(|set| !set.namespace_selector.nothing)
    }

    fn adjust_pod_count(&mut self, row: usize, pod: &PodInfo, sign: i64) {
        let counts = self.rows.entry(row).or_default();
        counts.all += sign;
        counts.staying += if pod.terminating { 0 } else { sign };
        if *counts == PodCounts::default() {
            self.rows.remove(&row);
            shrink_if_sparse(&mut self.rows);
        }

        self.all_sums.record(row, sign);
        if !pod.terminating {
            self.staying_sums.record(row, sign);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::selector::Selector;
    use crate::scheduler::cluster::Cluster;
    use crate::scheduler::cluster::domain_counts::PENDING_CHANGES_MAX;
    use crate::scheduler::testing::{node, pod};

    #[test]
    fn cached_totals_follow_pods_and_nodes() {
        let set_zone = |cluster: &mut Cluster, at: usize, zone: usize| {
            let metadata = json!({"name": at.to_string(), "labels": {"zone": zone.to_string()}});
            cluster.set_node(node("", "1", json!({"metadata": metadata})));
        };
        let totals = |cluster: &mut Cluster| {
            let key = cluster.table.topology_key("zone");
            let id = cluster.group(vec![PodSet::in_namespace("default", Selector::everything())]);
            cluster.groups.staying_by_domain(id, key, cluster.table.topology())
        };
        let cluster = &mut Cluster::default();
        for at in 0..100 {
            set_zone(cluster, at, at % 2);
            cluster.add_pod(pod(&format!("p{at}"), "0", json!({})), &at.to_string());
        }
        assert_eq!(totals(cluster), [50, 50]);
        cluster.remove_pod("p0");
        let terminating = PodInfo { terminating: true, ..(*pod("p2", "0", json!({}))).clone() };
        cluster.add_pod(terminating.into(), "2");
        assert_eq!(totals(cluster), [48, 50]);
        set_zone(cluster, 1, 2);
        cluster.table.remove_node("3");
        assert_eq!(totals(cluster), [48, 48, 1]);
        for at in 0..=PENDING_CHANGES_MAX {
            cluster.add_pod(pod(&format!("q{at}"), "0", json!({})), "1");
        }
        assert_eq!(totals(cluster), [48, 48, 258]);
    }
}
