//! The scheduler cache: nodes with their pods, pod counts, affinity terms, selectors and
//! PodDisruptionBudgets.
//!
//! Adding or removing a pod updates the node table, the per-selector pod counts and the affinity term
//! index together. Tests build a cluster with the same calls as the event handlers.

pub(crate) mod assigned;
pub(crate) mod domain_counts;
pub(crate) mod groups;
pub(crate) mod nominated;
mod pod_index;
pub(crate) mod podset;
pub(crate) mod table;
pub(crate) mod terms;
pub(crate) mod topology;
pub(crate) mod workloads;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;

use super::class::EquivalenceCache;
use super::pod::PodInfo;
use crate::reconcile::CachedPod;
use assigned::AssignedPod;
use groups::Groups;
use nominated::Nominator;
use podset::{NamespaceLabels, PodSet};
use table::NodeTable;
use terms::Terms;
use workloads::{Budget, Workloads};

/// The scheduler's view of the cluster.
#[derive(Debug, Default)]
pub struct Cluster {
    /// Nodes and their assigned pods.
    pub table: NodeTable,
    /// Per-node counts of pods that match a selector.
    pub groups: Groups,
    /// Affinity terms of running pods.
    pub terms: Terms,
    /// Labels of namespaces.
    pub namespaces: NamespaceLabels,
    /// Label selectors of Services and workload controllers, for default topology spreading.
    pub workloads: Workloads,
    /// PodDisruptionBudgets, by namespace and name.
    pub budgets: HashMap<(String, String), Budget>,
    /// Pods that are nominated for a node after preemption.
    pub nominated: Nominator,
    /// The uids of preemption victims whose deletion has not been observed yet.
    pub doomed: HashSet<String>,
    /// Cached results of node-local plugins.
    pub classes: EquivalenceCache,
}

impl Cluster {
    /// Adds a bound or assumed pod to a node, replacing an earlier version of the pod.
    pub fn add_pod(&mut self, info: Arc<PodInfo>, node: &str) {
        self.assign(AssignedPod::new(info), node);
    }

    /// Like [`Self::add_pod`], for a pod that the informer reports as bound. Returns its template.
    pub(crate) fn add_bound_pod(&mut self, object: &Arc<CachedPod>) -> Arc<PodInfo> {
        let pod = self.table.templates.acquire(object);
        let template = pod.info.clone();
        self.assign(pod, &object.node_name);
        template
    }

    fn assign(&mut self, pod: AssignedPod, node: &str) {
        let info = pod.info.clone();
        let known = self.table.pod(pod.uid());
        let same = known.is_some_and(|known| known.has_same_footprint(&info))
            && self.table.node_of(pod.uid()) == Some(node);
        if same {
            self.table.replace_pod(pod);
            return;
        }

        self.remove_pod(pod.uid());
        let row = self.table.insert_pod(pod, node);
        self.groups.count(row, &info, 1, &self.namespaces);
        self.terms.count(row, &info, 1);
    }

    /// Removes a pod that was deleted, has finished, or failed to bind. Returns the cached pod.
    pub fn remove_pod(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let (row, info) = self.table.remove_pod(uid)?;
        self.groups.count(row, &info, -1, &self.namespaces);
        self.terms.count(row, &info, -1);
        Some(info)
    }

    /// Adds or updates a node.
    pub fn set_node(&mut self, node: Arc<Node>) {
        self.table.set_node(node);
    }

    /// Sets the labels of a namespace; `None` removes it.
    pub fn set_namespace(&mut self, name: &str, labels: Option<BTreeMap<String, String>>) {
        if self.namespaces.get(name) == labels.as_ref() {
            return;
        }

        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels),
            None => self.namespaces.remove(name),
        };
        self.groups.forget_selected_namespaces();
    }

    /// Returns the id of the per-node counts of the pods that match all given selectors, computing the
    /// counts if they are not cached.
    pub fn group(&mut self, sets: Vec<PodSet>) -> usize {
        match self.groups.find(&sets) {
            Some(id) => id,
            None => {
                let pods = self.table.pods_matching(&sets, &self.namespaces);
                self.groups.insert(sets, pods.into_iter(), &self.namespaces)
            }
        }
    }
}
