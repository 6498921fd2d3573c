//! The selectors of Services, ReplicaSets, StatefulSets and ReplicationControllers, for default
//! spreading, and PodDisruptionBudgets, for preemption.
//!
//! They are copied out of the informers so that a scheduling cycle is a function of plain values, which
//! tests can construct.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use super::podset::{NamespaceLabels, PodSet, SetIndex, required_labels, selector_of};
use crate::object::selector::Selector;
use crate::reconcile::Object;
use crate::scheduler::pod::PodInfo;
use crate::scheduler::sparse::shrink_if_sparse;

/// Kind, namespace and name of an owner.
type OwnerKey = (String, String, String);

/// The selectors of Services and of pod controllers.
#[derive(Debug, Default)]
pub struct Workloads {
    services: Vec<Option<PodSet>>,
    free: Vec<usize>,
    service_ids: HashMap<(String, String), usize>,
    index: SetIndex,
    owners: HashMap<OwnerKey, Selector>,
}

impl Workloads {
    /// Sets the selector of a Service; `None` or an empty selector removes it.
    pub fn set_service(
        &mut self,
        namespace: &str,
        name: &str,
        selector: Option<&BTreeMap<String, String>>,
    ) {
        let key = (namespace.to_owned(), name.to_owned());
        if let Some(id) = self.service_ids.remove(&key)
            && let Some(old) = self.services[id].take()
        {
            self.index.remove(id, &old);
            self.free.push(id);
            shrink_if_sparse(&mut self.service_ids);
        }

        let Some(labels) = selector.filter(|labels| !labels.is_empty()) else { return };
        let id = self.free.pop().unwrap_or_else(|| {
            self.services.push(None);
            self.services.len() - 1
        });
        let set = PodSet::in_namespace(namespace, Selector::from_pairs(labels));
        self.index.insert(id, &set);
        self.services[id] = Some(set);
        self.service_ids.insert(key, id);
    }

    /// Sets the selector of a pod controller; `None` removes it.
    pub(crate) fn set_owner(
        &mut self,
        kind: &str,
        namespace: &str,
        name: &str,
        selector: Option<Selector>,
    ) {
        let key = (kind.to_owned(), namespace.to_owned(), name.to_owned());
        match selector {
            Some(selector) => self.owners.insert(key, selector),
            None => self.owners.remove(&key),
        };
        shrink_if_sparse(&mut self.owners);
    }

    /// Returns the selector for default topology spreading, which combines the selectors of the pod's
    /// Services and its controller (upstream's `DefaultSelector`). It matches everything if there are
    /// none.
    pub(crate) fn selector_for(&self, pod: &PodInfo) -> Selector {
        let mut labels = BTreeMap::new();
        // Services select within their own namespace, so namespace labels are irrelevant.
        let namespaces = NamespaceLabels::new();
        let candidates = self.index.candidates(pod).into_iter();
        let services = candidates.filter_map(|id| self.services[id].as_ref());
        for service in services.filter(|service| service.matches(pod, &namespaces)) {
            let pairs = required_labels(&service.labels);
            labels.extend(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        }
        let mut selector = Selector::from_pairs(&labels);

        let Some(owner) = pod.pod.controller() else { return selector };
        let version = match owner.kind.as_str() {
            "ReplicationController" => "v1",
            _ => "apps/v1",
        };
        let key = (owner.kind.clone(), pod.key.0.clone(), owner.name.clone());
        if let Some(of_owner) = self.owners.get(&key)
            && owner.api_version == version
        {
            let new = |requirement: &&_| !selector.requirements.contains(requirement);
            let more: Vec<_> = of_owner.requirements.iter().filter(new).cloned().collect();
            selector.requirements.extend(more);
        }
        selector
    }
}

/// The selector and status of a PodDisruptionBudget.
#[derive(Clone, Debug)]
pub struct Budget {
    pods: PodSet,
    /// `status.disruptionsAllowed`.
    pub allowed: i32,
    /// The pod names in `status.disruptedPods`.
    disrupted: BTreeSet<String>,
}

impl Budget {
    /// Extracts the PodDisruptionBudget fields that preemption needs.
    pub fn of(budget: &PodDisruptionBudget) -> Self {
        let spec = budget.spec.as_ref();
        let labels = selector_of(spec.and_then(|spec| spec.selector.as_ref()));
        let status = budget.status.as_ref();
        let disrupted = status.and_then(|status| status.disrupted_pods.as_ref());
        Self {
            pods: PodSet::in_namespace(budget.namespace(), labels),
            allowed: status.and_then(|status| status.disruptions_allowed).unwrap_or(0),
            disrupted: disrupted.into_iter().flatten().map(|(name, _)| name.clone()).collect(),
        }
    }

    /// Whether preempting the pod with this template and name counts against this PodDisruptionBudget. As in
    /// upstream's preemption, an empty selector matches no pod.
    pub(crate) fn applies_to_replica(&self, pod: &PodInfo, name: &str) -> bool {
        let labelled = pod.labels().is_some_and(|labels| !labels.is_empty());
        labelled
            && !self.pods.labels.is_everything()
            && self.pods.matches(pod, &NamespaceLabels::new())
            && !self.disrupted.contains(name)
    }
}
