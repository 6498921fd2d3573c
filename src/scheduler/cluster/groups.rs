//! Per-node counts of the pods that match a selector, updated incrementally.
//!
//! Topology spread and pod affinity need the number of matching pods in each topology domain for every
//! scheduling cycle. A *group* is the set of pods that match one list of selectors. It is counted in full
//! on first use; after that, adding or removing a pod adjusts only the groups that match it.

use std::collections::HashMap;

use super::podset::{NamespaceLabels, PodSet, SetIndex};
use crate::scheduler::pod::PodInfo;

/// Maximum number of label selector lists with cached pod counts. The least recently used is evicted and
/// recounted when needed.
pub const GROUPS_MAX: usize = 4_096;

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
    sets: Vec<PodSet>,
    rows: HashMap<usize, PodCounts>,
    last_used: u64,
}

/// An LRU cache of the per-node counts of the pods that match each list of selectors.
#[derive(Debug, Default)]
pub struct Groups {
    groups: Vec<Option<PodSelectorGroup>>,
    free: Vec<usize>,
    ids: HashMap<Vec<PodSet>, usize>,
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
        let mut group = PodSelectorGroup { sets, rows: HashMap::new(), last_used: self.uses };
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

    /// Evicts the pod counts that depend on a namespace selector. Called when namespace labels change.
    pub fn forget_selected_namespaces(&mut self) {
        let by_label =
            |group: &PodSelectorGroup| group.sets.iter().any(|set| !set.namespace_selector.nothing);
        let stale = |(id, group): (usize, &Option<PodSelectorGroup>)| {
            group.as_ref().is_some_and(by_label).then_some(id)
        };
        let stale: Vec<usize> = self.groups.iter().enumerate().filter_map(stale).collect();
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
    fn adjust_pod_count(&mut self, row: usize, pod: &PodInfo, sign: i64) {
        let counts = self.rows.entry(row).or_default();
        counts.all += sign;
        counts.staying += if pod.terminating { 0 } else { sign };
        if *counts == PodCounts::default() {
            self.rows.remove(&row);
        }
    }
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::PodCounts as Held;

impl Groups {
    #[doc(hidden)]
    pub fn begin<'a>(
        &mut self,
        sets: Vec<PodSet>,
        pods: impl Iterator<Item = (usize, &'a PodInfo)>,
        namespaces: &NamespaceLabels,
    ) -> usize {
        self.insert(sets, pods, namespaces)
    }
}
