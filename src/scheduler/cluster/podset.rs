//! Pod selectors with their namespaces, and an index from a pod to the selectors that may match it.
//!
//! A cluster has thousands of selectors, one per workload, and a pod event must not be tested against all
//! of them. Nearly every selector requires one exact label, so it is indexed by that label.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::object::selector::{Operator, Requirement, Selector};
pub(crate) use crate::scheduler::affinity::{PodSet, selector_of};
use crate::scheduler::pod::PodInfo;

/// The labels of each namespace, by its name.
pub type NamespaceLabels = HashMap<String, BTreeMap<String, String>>;

impl PodSet {
    /// Selects matching pods in one namespace.
    pub fn in_namespace(namespace: &str, labels: Selector) -> Self {
        let namespaces = BTreeSet::from([namespace.to_owned()]);
        Self { namespaces, namespace_selector: Selector::nothing(), labels }
    }

    /// Whether the pod's namespace and labels match this selector.
    pub fn matches(&self, pod: &PodInfo, namespaces: &NamespaceLabels) -> bool {
        #[cfg(test)]
        crate::scheduler::testing::count_visit();
        let namespace = &pod.key.0;
        let inside = self.namespaces.contains(namespace)
            || self.namespace_selector.matches_labels(namespaces.get(namespace));
        inside && self.labels.matches_labels(pod.labels())
    }
}

/// Iterates over the labels that every matching pod must have.
pub(super) fn required_labels(selector: &Selector) -> impl Iterator<Item = (&str, &str)> {
    let exact = |requirement: &&Requirement| {
        requirement.operator == Operator::In && requirement.values.len() == 1
    };
    let requirements = selector.requirements.iter().filter(exact);
    requirements.filter_map(|one| Some((one.key.as_str(), one.values.first()?.as_str())))
}

#[derive(Debug, Default)]
struct LabelIndex {
    by_label: HashMap<String, HashMap<String, Vec<usize>>>,
    unindexed: Vec<usize>,
}

impl LabelIndex {
    /// Chooses the label that the fewest selectors use, because many may share one such as `tier=web`.
    fn bucket_for_selector(&mut self, selector: &Selector) -> &mut Vec<usize> {
        let users = |(key, value): &(&str, &str)| {
            self.by_label.get(*key).and_then(|values| values.get(*value)).map_or(0, Vec::len)
        };
        let rarest = required_labels(selector).min_by_key(users);
        match rarest {
            Some((key, value)) => {
                let values = self.by_label.entry(key.to_owned()).or_default();
                values.entry(value.to_owned()).or_default()
            }
            None => &mut self.unindexed,
        }
    }

    fn remove(&mut self, id: usize, selector: &Selector) {
        self.unindexed.retain(|other| *other != id);
        for (key, value) in required_labels(selector) {
            let Some(values) = self.by_label.get_mut(key) else { continue };
            values.get_mut(value).into_iter().for_each(|ids| ids.retain(|other| *other != id));
            if values.get(value).is_some_and(Vec::is_empty) {
                values.remove(value);
            }
            if values.is_empty() {
                self.by_label.remove(key);
            }
        }
    }

    fn collect_candidate_ids(&self, pod: &PodInfo, into: &mut Vec<usize>) {
        into.extend(&self.unindexed);
        for (key, value) in pod.labels().into_iter().flatten() {
            let found = self.by_label.get(key).and_then(|values| values.get(value));
            into.extend(found.into_iter().flatten());
        }
    }
}

/// An index from a pod's namespace and labels to the ids of the [`PodSet`] selectors that may match it.
#[derive(Debug, Default)]
pub struct SetIndex {
    namespaces: HashMap<String, LabelIndex>,
    /// The index of the pod selectors that have a namespace selector.
    any_namespace: LabelIndex,
}

impl SetIndex {
    /// Adds a pod selector to the index under `id`.
    pub fn insert(&mut self, id: usize, set: &PodSet) {
        if !set.namespace_selector.nothing {
            self.any_namespace.bucket_for_selector(&set.labels).push(id);
            return;
        }

        for namespace in &set.namespaces {
            self.namespaces
                .entry(namespace.clone())
                .or_default()
                .bucket_for_selector(&set.labels)
                .push(id);
        }
    }

    /// Removes a pod selector from the index.
    pub fn remove(&mut self, id: usize, set: &PodSet) {
        if !set.namespace_selector.nothing {
            self.any_namespace.remove(id, &set.labels);
            return;
        }

        for namespace in &set.namespaces {
            let Some(index) = self.namespaces.get_mut(namespace) else { continue };
            index.remove(id, &set.labels);
            if index.by_label.is_empty() && index.unindexed.is_empty() {
                self.namespaces.remove(namespace);
            }
        }
    }

    /// Returns the ids of the pod selectors that may match `pod`, without duplicates. Confirm each with
    /// [`PodSet::matches`].
    pub fn candidates(&self, pod: &PodInfo) -> Vec<usize> {
        let mut found = Vec::new();
        self.any_namespace.collect_candidate_ids(pod, &mut found);
        if let Some(index) = self.namespaces.get(&pod.key.0) {
            index.collect_candidate_ids(pod, &mut found);
        }
        found
    }
}
