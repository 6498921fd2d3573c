//! The peer groups that confined namespaces use, and those of policies as far as their budgets allow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;

use crate::model::confinement::{is_confined, reachable_namespaces};
use crate::model::network_policy::{PeerGroup, PodPeer};
use crate::model::policy_budget;
use crate::reconcile::{Informer, ObjectKey, Queue};
use crate::stdx::budget::Exceeded;

/// A policy that does not fit its namespace's budget.
pub(super) struct Refusal {
    pub policy: Arc<NetworkPolicy>,
    pub reason: Exceeded,
}

struct UsedGroup {
    group: PeerGroup,
    namespaces: usize,
}

#[derive(Default)]
pub(super) struct UsedGroups {
    by_id: BTreeMap<String, UsedGroup>,
    ids_by_namespace: BTreeMap<String, BTreeSet<String>>,
    /// One policy can push out or let in others, so a namespace is counted as a whole, once for a batch of
    /// changes.
    changed: BTreeSet<String>,
    unreported: BTreeMap<String, Vec<Refusal>>,
    /// Gets the groups that start or stop being used.
    queue: Option<Queue<ObjectKey>>,
}

/// Returns by ID the groups of the pods that a namespace may connect to, or none unless it is confined.
pub(super) fn groups_of_confinement(namespace: &Namespace) -> BTreeMap<String, PeerGroup> {
    if !is_confined(&namespace.metadata) {
        return BTreeMap::new();
    }

    let names = reachable_namespaces(&namespace.metadata);
    let peers = names.iter().map(|name| PodPeer::all_in(name));
    peers.map(|peer| (peer.group_id(), PeerGroup::Pods(peer))).collect()
}

impl UsedGroups {
    pub(super) fn new(queue: Queue<ObjectKey>) -> Self {
        Self { queue: Some(queue), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn get(&self, id: &str) -> Option<&PeerGroup> {
        self.by_id.get(id).map(|used| &used.group)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &PeerGroup)> {
        self.by_id.iter().map(|(id, used)| (id, &used.group))
    }

    pub(super) fn mark_changed(&mut self, namespace: &str) {
        self.changed.insert(namespace.to_owned());
    }

    pub(super) fn take_refusals(&mut self, namespace: &str) -> Vec<Refusal> {
        self.unreported.remove(namespace).unwrap_or_default()
    }

    /// Counts the groups of the namespaces that have changed.
    pub(super) fn recount(
        &mut self,
        policies: &Informer<NetworkPolicy>,
        namespaces: &Informer<Namespace>,
    ) {
        for namespace in std::mem::take(&mut self.changed) {
            let object = namespaces.get("", &namespace);
            let mut groups = object.map(|it| groups_of_confinement(&it)).unwrap_or_default();
            let mut refusals = Vec::new();
            for budgeted in policy_budget::parse_namespace(policies.list(&namespace)) {
                let own = budgeted.policy.peer_groups().into_iter();
                groups.extend(own.map(|group| (group.id(), group)));
                if let Some(reason) = budgeted.refusal {
                    refusals.push(Refusal { policy: budgeted.object, reason });
                }
            }

            self.unreported.insert(namespace.clone(), refusals);
            self.replace(namespace, groups);
        }
    }

    fn replace(&mut self, namespace: String, groups: BTreeMap<String, PeerGroup>) {
        let old = self.ids_by_namespace.remove(&namespace).unwrap_or_default();
        let new = BTreeSet::from_iter(groups.keys().cloned());

        for (id, group) in groups.into_iter().filter(|(id, _)| !old.contains(id)) {
            self.by_id.entry(id).or_insert(UsedGroup { group, namespaces: 0 }).namespaces += 1;
        }
        for id in old.difference(&new) {
            match self.by_id.get_mut(id) {
                Some(used) if used.namespaces > 1 => used.namespaces -= 1,
                _ => _ = self.by_id.remove(id),
            }
        }

        if let Some(queue) = &self.queue {
            for id in old.symmetric_difference(&new) {
                queue.add(ObjectKey::new("", id.as_str()));
            }
        }
        if !new.is_empty() {
            self.ids_by_namespace.insert(namespace, new);
        }
    }
}
