//! An index of the assigned pods by label, so that counting the pods of a new selector reads only those
//! that may match it.
//!
//! Pods that share a [`PodInfo`], as replicas do, share an entry.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};

use super::podset::{NamespaceLabels, PodSet, required_labels};
use crate::scheduler::pod::PodInfo;
use crate::scheduler::sparse::shrink_if_sparse;

/// The address of a [`PodInfo`]. Its entry keeps it allocated.
type EntryId = usize;

#[derive(Debug)]
struct Entry {
    info: Arc<PodInfo>,
    /// The number of pods by node index.
    rows: HashMap<u32, u32>,
}

#[derive(Debug, Default)]
pub(super) struct PodIndex {
    entries: HashMap<EntryId, Entry>,
    /// By the hash of a namespace, a label key and its value. A collision only adds candidates.
    by_label: HashMap<u64, HashSet<EntryId>>,
    by_namespace: HashMap<String, HashSet<EntryId>>,
    hasher: foldhash::fast::RandomState,
    /// The number of entries by pod priority.
    priorities: BTreeMap<i32, usize>,
}

impl PodIndex {
    fn label_hash(&self, namespace: &str, key: &str, value: &str) -> u64 {
        self.hasher.hash_one((namespace, key, value))
    }

    pub(super) fn add(&mut self, row: usize, info: &Arc<PodInfo>) {
        let id = Arc::as_ptr(info).addr();
        if !self.entries.contains_key(&id) {
            for (key, value) in info.labels().into_iter().flatten() {
                let hash = self.label_hash(&info.key.0, key, value);
                self.by_label.entry(hash).or_default().insert(id);
            }
            match self.by_namespace.get_mut(&info.key.0) {
                Some(ids) => _ = ids.insert(id),
                None => _ = self.by_namespace.insert(info.key.0.clone(), HashSet::from_iter([id])),
            }
            *self.priorities.entry(info.priority).or_default() += 1;
        }

        let new_entry = || Entry { info: info.clone(), rows: HashMap::default() };
        *self.entries.entry(id).or_insert_with(new_entry).rows.entry(row as u32).or_default() += 1;
    }

    pub(super) fn remove(&mut self, row: usize, info: &Arc<PodInfo>) {
        let id = Arc::as_ptr(info).addr();
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let row = row as u32;
        match entry.rows.get_mut(&row) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = entry.rows.remove(&row),
        }
        if !entry.rows.is_empty() {
            shrink_if_sparse(&mut entry.rows);
            return;
        }

        // That was the entry's last pod.
        self.entries.remove(&id);
        for (key, value) in info.labels().into_iter().flatten() {
            let hash = self.label_hash(&info.key.0, key, value);
            let Some(ids) = self.by_label.get_mut(&hash) else { continue };
            ids.remove(&id);
            if ids.is_empty() {
                self.by_label.remove(&hash);
            }
        }

        if let Some(ids) = self.by_namespace.get_mut(&info.key.0) {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_namespace.remove(&info.key.0);
            }
        }

        shrink_if_sparse(&mut self.entries);
        shrink_if_sparse(&mut self.by_label);

        match self.priorities.get_mut(&info.priority) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.priorities.remove(&info.priority),
        }
    }

    pub(super) fn lowest_priority(&self) -> Option<i32> {
        self.priorities.keys().next().copied()
    }

    /// Returns the pods that match all of `sets`, each with the index of its node.
    pub(super) fn matching(
        &self,
        sets: &[PodSet],
        namespaces: &NamespaceLabels,
    ) -> Vec<(usize, &PodInfo)> {
        let narrowest = sets
            .iter()
            .map(|set| self.candidates(set, namespaces))
            .min_by_key(|all| all.iter().map(|ids| ids.len()).sum::<usize>());
        let narrowest = narrowest.unwrap_or_else(|| self.by_namespace.values().collect());

        // A namespace may be selected both by name and by label.
        let candidates: HashSet<EntryId> = narrowest.into_iter().flatten().copied().collect();

        let mut pods = Vec::new();
        for entry in candidates.iter().filter_map(|id| self.entries.get(id)) {
            if sets.iter().all(|set| set.matches(&entry.info, namespaces)) {
                for (row, count) in &entry.rows {
                    pods.extend(std::iter::repeat_n(
                        (*row as usize, &*entry.info),
                        *count as usize,
                    ));
                }
            }
        }
        pods
    }

    /// For each namespace of `set`, returns the entries with the rarest label that it requires, or all
    /// if it requires none.
    fn candidates(&self, set: &PodSet, namespaces: &NamespaceLabels) -> Vec<&HashSet<EntryId>> {
        let mut selected: Vec<&String> = set.namespaces.iter().collect();
        if !set.namespace_selector.nothing {
            let names = self.by_namespace.keys();
            selected.extend(
                names.filter(|name| set.namespace_selector.matches_labels(namespaces.get(*name))),
            );
        }

        let in_namespace = |namespace: &String| {
            required_labels(&set.labels)
                .map(|(key, value)| self.by_label.get(&self.label_hash(namespace, key, value)))
                .min_by_key(|ids| ids.map_or(0, |ids| ids.len()))
                .unwrap_or_else(|| self.by_namespace.get(namespace))
        };
        selected.into_iter().filter_map(in_namespace).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::selector::Selector;
    use crate::scheduler::testing::pod_with_labels;

    #[test]
    fn pods_are_found_by_any_selector_until_they_are_removed() {
        let web = pod_with_labels("web", "1", json!({"app": "web", "tier": "a"}), json!({}));
        let labels = json!({"app": "db", "tier": "a"});
        let db = pod_with_labels("db", "1", labels, json!({"priority": -5}));
        let mut index = PodIndex::default();
        let pods = [(0, &web), (0, &web), (1, &web), (2, &db)];
        pods.iter().for_each(|(row, pod)| index.add(*row, pod));
        let rows = |index: &PodIndex, namespace: &str, selector: &str| {
            let set = PodSet::in_namespace(namespace, Selector::parse(selector).unwrap());
            let found = index.matching(&[set], &NamespaceLabels::new());
            let mut rows: Vec<usize> = found.iter().map(|(row, _)| *row).collect();
            rows.sort_unstable();
            rows
        };
        assert_eq!(rows(&index, "default", "app=web,tier=a"), [0, 0, 1]);
        assert_eq!(rows(&index, "default", "app notin (web)"), [2]);
        assert!(rows(&index, "default", "app=other,tier=a").is_empty());
        assert!(rows(&index, "other", "app=web").is_empty());
        assert_eq!(index.lowest_priority(), Some(-5));
        index.remove(0, &web);
        assert_eq!(rows(&index, "default", "tier=a"), [0, 1, 2]);
        pods[1..].iter().for_each(|(row, pod)| index.remove(*row, pod));
        assert!(index.entries.is_empty() && index.by_label.is_empty());
        assert!(index.by_namespace.is_empty());
        assert_eq!(index.lowest_priority(), None);
    }
}
