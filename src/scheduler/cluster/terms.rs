//! The pod affinity terms of assigned pods, indexed by the pods that they select.
//!
//! Affinity is symmetric: the terms of existing pods also repel or attract an incoming pod, and checking
//! every existing pod would be a full scan. Identical terms, such as those of a workload's replicas,
//! share one entry with a weight per node.

use std::collections::HashMap;

use super::domain_counts::{DomainCounts, SumCache};
use super::podset::{NamespaceLabels, SetIndex};
use super::table::NodeTable;
pub(crate) use crate::scheduler::affinity::{Affinity, Term};
use crate::scheduler::pod::PodInfo;
use crate::scheduler::sparse::shrink_if_sparse;

/// The score weight of an existing pod's required affinity term (upstream's `hardPodAffinityWeight`).
pub(crate) const REQUIRED_AFFINITY_WEIGHT: i64 = 1;

/// The effect of an existing pod's term on an incoming pod that it selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// The incoming pod may not run in the existing pod's topology domain.
    Forbids,
    /// The scores of the nodes in the existing pod's topology domain go up or down.
    Weighs,
}

/// A pod affinity term, and the nodes that run pods with this term.
#[derive(Debug)]
pub struct IndexedAffinityTerm {
    /// The selector and topology key.
    pub term: Term,
    effect: Effect,
    /// Per node index: the sum of the term's weights over the node's pods that declare it.
    pub rows: HashMap<usize, i64>,
    sums: SumCache,
    pod_count: usize,
}

/// The affinity terms of all assigned pods.
#[derive(Debug, Default)]
pub struct Terms {
    entries: Vec<Option<IndexedAffinityTerm>>,
    free: Vec<usize>,
    ids: HashMap<(Term, Effect), usize>,
    index: SetIndex,
    /// Replaces [`REQUIRED_AFFINITY_WEIGHT`]. It must be set before a pod is counted.
    pub(crate) required_weight: Option<i64>,
}

impl Terms {
    /// Updates the terms for a pod that was added to (`sign` 1) or removed from (-1) a node.
    pub fn count(&mut self, row: usize, pod: &PodInfo, sign: i64) {
        let Some(affinity) = &pod.affinity else { return };
        for term in &affinity.forbidden {
            self.adjust_term_weight(row, term, Effect::Forbids, 1, sign);
        }
        for term in &affinity.required {
            let weight = self.required_weight.unwrap_or(REQUIRED_AFFINITY_WEIGHT);
            self.adjust_term_weight(row, term, Effect::Weighs, weight, sign);
        }
        for (weight, term) in &affinity.preferred {
            self.adjust_term_weight(row, term, Effect::Weighs, *weight, sign);
        }
    }

    fn adjust_term_weight(
        &mut self,
        row: usize,
        term: &Term,
        effect: Effect,
        weight: i64,
        sign: i64,
    ) {
        let key = (term.clone(), effect);
        let id = match self.ids.get(&key) {
            Some(id) => *id,
            None if sign < 0 => return,
            None => self.insert(key.clone()),
        };
        let Some(entry) = &mut self.entries[id] else { return };

        let sum = entry.rows.entry(row).or_insert(0);
        *sum += sign * weight;
        if *sum == 0 {
            entry.rows.remove(&row);
            shrink_if_sparse(&mut entry.rows);
        }
        entry.sums.record(row, sign * weight);

        entry.pod_count = entry.pod_count.saturating_add_signed(sign as isize);
        if entry.pod_count == 0 {
            self.index.remove(id, &term.pods);
            self.entries[id] = None;
            self.free.push(id);
            self.ids.remove(&key);
            shrink_if_sparse(&mut self.ids);
        }
    }

    fn insert(&mut self, key: (Term, Effect)) -> usize {
        let (term, effect) = key.clone();
        let id = self.free.pop().unwrap_or_else(|| {
            self.entries.push(None);
            self.entries.len() - 1
        });

        self.index.insert(id, &term.pods);
        self.entries[id] = Some(IndexedAffinityTerm {
            term,
            effect,
            rows: HashMap::new(),
            sums: SumCache::default(),
            pod_count: 0,
        });
        self.ids.insert(key, id);
        id
    }

    /// Returns the affinity terms of assigned pods that select `pod`: either the terms that filter nodes
    /// or those that score them.
    pub(crate) fn terms_selecting_pod(
        &self,
        pod: &PodInfo,
        effect: Effect,
        namespaces: &NamespaceLabels,
    ) -> Vec<&IndexedAffinityTerm> {
        if self.ids.is_empty() {
            return Vec::new();
        }

        let candidates = self.index.candidates(pod).into_iter();
        let entry = candidates.filter_map(|id| self.entries[id].as_ref());
        entry
            .filter(|entry| entry.effect == effect && entry.term.pods.matches(pod, namespaces))
            .collect()
    }

    /// Sums the weights of [`Self::terms_selecting_pod`] by topology domain.
    pub(crate) fn weights_by_domain(
        &mut self,
        pod: &PodInfo,
        effect: Effect,
        namespaces: &NamespaceLabels,
        table: &mut NodeTable,
    ) -> DomainCounts {
        let mut counts = DomainCounts::default();
        for id in self.index.candidates(pod) {
            if let Some(entry) = &mut self.entries[id]
                && entry.effect == effect
                && entry.term.pods.matches(pod, namespaces)
            {
                let key = table.topology_key(&entry.term.topology_key);
                let mut rows = entry.rows.iter().map(|(row, weight)| (*row, *weight));
                counts.add_all(table.topology(), key, 1, &mut rows, &mut entry.sums);
            }
        }
        counts
    }
}
