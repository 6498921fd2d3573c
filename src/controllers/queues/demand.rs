//! What a pod of a Job will request and where it may run, known before the pod exists.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Affinity, LimitRange, Node, Pod, PodSpec};

use crate::model::predicates::{self, Amounts};
use crate::object::well_known::taint;
use crate::reconcile::Object;

/// A host port is counted as a resource with this prefix, of which each node has one.
pub(super) const HOST_PORT: &str = "host port ";

/// The requests of a pod that are not zero, with its slot on a node and its host ports.
pub(super) fn requests_of(pod: &Pod) -> Amounts {
    let mut requests = predicates::reserved_requests(pod);
    requests.retain(|_, amount| *amount > 0);
    requests.insert("pods".to_owned(), 1);
    for port in predicates::host_ports(pod) {
        requests.insert(format!("{HOST_PORT}{}/{}", port.port, port.protocol), 1);
    }
    requests
}

/// Equal pod templates share one.
#[derive(Debug)]
pub(super) struct Demand {
    pub(super) requests: Amounts,
    /// A pod with only the fields that select nodes, and their JSON.
    constraints: Pod,
    pub(super) constraints_key: String,
}

impl Demand {
    fn of(job: &Job, ranges: &[Arc<LimitRange>]) -> Self {
        let mut spec =
            job.spec.as_ref().and_then(|it| it.template.spec.clone()).unwrap_or_default();
        default_requests(&mut spec, job.namespace(), ranges);

        let node_affinity = spec.affinity.take().and_then(|it| it.node_affinity);
        let constraints = PodSpec {
            affinity: Some(Affinity { node_affinity, ..Affinity::default() }),
            node_name: spec.node_name.take().filter(|name| !name.is_empty()),
            node_selector: spec.node_selector.take(),
            tolerations: spec.tolerations.take(),
            ..PodSpec::default()
        };
        let constraints = Pod { spec: Some(constraints), ..Pod::default() };

        Self {
            requests: requests_of(&Pod { spec: Some(spec), ..Pod::default() }),
            constraints_key: constraints.to_value().to_string(),
            constraints,
        }
    }

    pub(super) fn allows(&self, node: &Node) -> bool {
        let Some(spec) = &self.constraints.spec else { return true };
        let taints = node.spec.as_ref().and_then(|it| it.taints.as_deref()).unwrap_or_default();
        let tolerations = spec.tolerations.as_deref().unwrap_or_default();
        spec.node_name.as_deref().is_none_or(|name| name == node.name())
            && is_usable(node)
            && predicates::untolerated(taints, tolerations, &["NoSchedule", "NoExecute"]).is_none()
            && predicates::node_affinity_matches(&self.constraints, node)
    }
}

/// Whether a node is neither cordoned nor known to be down.
pub(super) fn is_usable(node: &Node) -> bool {
    let is_down = |key: &str| matches!(key, taint::NOT_READY | taint::UNREACHABLE);
    node.spec.as_ref().is_none_or(|spec| {
        spec.unschedulable != Some(true) && !spec.taints.iter().flatten().any(|it| is_down(&it.key))
    })
}

/// Sets the requests that the API server sets when it creates a pod: its limits, or else the defaults of
/// the namespace's LimitRanges.
fn default_requests(spec: &mut PodSpec, namespace: &str, ranges: &[Arc<LimitRange>]) {
    let own = ranges.iter().filter(|range| range.namespace() == namespace);
    let items = own.filter_map(|range| range.spec.as_ref()).flat_map(|it| &it.limits);
    let items = items.filter(|item| item.type_ == "Container");
    let defaults: Vec<_> = items.filter_map(|it| it.default_request.as_ref()).flatten().collect();

    let mut requested = Vec::new();
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let resources = container.resources.get_or_insert_default();
        let requests = resources.requests.get_or_insert_default();
        for (name, amount) in resources.limits.iter().flatten().chain(defaults.iter().copied()) {
            requests.entry(name.clone()).or_insert_with(|| amount.clone());
        }
        requested.extend(requests.keys().cloned());
    }

    if let Some(resources) = &mut spec.resources {
        let requests = resources.requests.get_or_insert_default();
        for (name, amount) in resources.limits.iter().flatten() {
            if !requested.contains(name) {
                requests.entry(name.clone()).or_insert_with(|| amount.clone());
            }
        }
    }
}

/// Remembers the demand of each Job, so that a pass reads only the templates that have changed.
#[derive(Default)]
pub(super) struct Demands {
    /// By the Job's uid, with its generation.
    by_job: HashMap<String, (Option<i64>, Arc<Demand>)>,
    distinct: HashMap<(Amounts, String), Arc<Demand>>,
    ranges: Vec<Arc<LimitRange>>,
}

impl Demands {
    /// Forgets everything if the LimitRanges have changed, or if most entries are of former Jobs.
    pub(super) fn refresh(&mut self, ranges: Vec<Arc<LimitRange>>, jobs: usize) {
        let are_same = ranges.len() == self.ranges.len()
            && ranges.iter().zip(&self.ranges).all(|(new, old)| Arc::ptr_eq(new, old));
        if !are_same || self.by_job.len().max(self.distinct.len()) > 2 * jobs {
            *self = Self { ranges, ..Self::default() };
        }
    }

    pub(super) fn of(&mut self, job: &Job) -> Arc<Demand> {
        let generation = job.metadata.generation;
        if let Some((known, demand)) = self.by_job.get(job.uid())
            && *known == generation
        {
            return demand.clone();
        }

        let demand = Demand::of(job, &self.ranges);
        let key = (demand.requests.clone(), demand.constraints_key.clone());
        let demand = self.distinct.entry(key).or_insert_with(|| Arc::new(demand)).clone();
        self.by_job.insert(job.uid().to_owned(), (generation, demand.clone()));
        demand
    }
}
