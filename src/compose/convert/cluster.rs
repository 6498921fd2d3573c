//! Decodes what is known of the cluster, and tells which nodes suit a service.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Context as _;
use k8s_openapi::Resource;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, NodeSelectorRequirement, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::output::Key;
use crate::model::stack::one_off::is_one_off;
use crate::object::annotations::SERVICE_LABEL;
use crate::object::well_known::label::HOSTNAME;
use crate::object::{Value, meta};
use crate::reconcile::Object;

/// What is known of the cluster. A list is empty if the user may not read it, or no cluster is contacted.
#[derive(Default)]
pub(crate) struct Cluster {
    pub nodes: Vec<Value>,
    /// All PVCs of the namespace.
    pub claims: Vec<Value>,
    /// The stack's workloads.
    pub workloads: Vec<Arc<Value>>,
    /// The stack's pods.
    pub pods: Vec<Arc<Pod>>,
    /// The node that gets new absolute bind mounts, if it can.
    pub preferred_node: Option<String>,
}

/// A [`Cluster`], decoded and indexed.
#[derive(Default)]
pub(super) struct ClusterState {
    nodes: HashMap<String, Node>,
    preferred_node: Option<String>,
    /// The runtimes that at least one node has.
    pub runtimes: HashSet<String>,
    pub claims: HashMap<String, PersistentVolumeClaim>,
    /// The node to which each deployed workload is bound.
    bound_nodes: HashMap<Key, String>,
    /// The nodes of the pods, by the label of their service.
    pod_nodes: HashMap<String, BTreeSet<String>>,
}

impl ClusterState {
    pub(super) fn new(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut state = Self { preferred_node: cluster.preferred_node.clone(), ..Self::default() };
        for node in &cluster.nodes {
            state.add_node(decode(node)?);
        }

        for claim in &cluster.claims {
            state.claims.insert(meta::name(claim).to_owned(), decode(claim)?);
        }

        for pod in &cluster.pods {
            state.add_pod(pod);
        }

        for object in &cluster.workloads {
            match meta::text(object, &["kind"]) {
                Deployment::KIND => state.add_workload(Deployment::KIND, object),
                Job::KIND => state.add_workload(Job::KIND, object),
                _ => {}
            }
        }
        Ok(state)
    }

    fn add_node(&mut self, node: Node) {
        let handlers = node.status.iter().flat_map(|status| &status.runtime_handlers).flatten();
        self.runtimes.extend(handlers.filter_map(|handler| handler.name.clone()));
        self.nodes.insert(node.name().to_owned(), node);
    }

    fn add_pod(&mut self, pod: &Pod) {
        // An evicted pod has a reason.
        let reason = pod.status.as_ref().and_then(|status| status.reason.as_deref());
        if let Some(service) = pod.label(SERVICE_LABEL)
            && !pod.is_deleting()
            && !is_one_off(pod)
            && reason.is_none_or(str::is_empty)
        {
            let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
            self.pod_nodes.entry(service.to_owned()).or_default().extend(node);
        }
    }

    fn add_workload(&mut self, kind: &'static str, workload: &Value) {
        if let Some(node) = bound_node(workload) {
            let name = Some(meta::name(workload).to_owned());
            let key = Key::new(kind, &ObjectMeta { name, ..ObjectMeta::default() });
            self.bound_nodes.insert(key, node.to_owned());
        }
    }

    /// Returns the node to which a deployed workload is bound, or else the nodes of its service's pods.
    pub(super) fn nodes_of(&self, workload: &Key, service_label: &str) -> BTreeSet<String> {
        match self.bound_nodes.get(workload) {
            Some(node) => [node.clone()].into(),
            None => self.pod_nodes.get(service_label).cloned().unwrap_or_default(),
        }
    }

    /// Whether a node meets all constraints. Of an unknown node, only the name can be checked.
    pub(super) fn allows(&self, name: &str, constraints: &[NodeSelectorRequirement]) -> bool {
        if let Some(node) = self.nodes.get(name) {
            return constraints.iter().all(|wanted| meets(node.label(&wanted.key), wanted));
        }

        let mut on_name = constraints.iter().filter(|constraint| constraint.key == HOSTNAME);
        on_name.all(|constraint| meets(Some(name), constraint))
    }

    /// Returns the node that reports this address as its own.
    pub(super) fn node_with(&self, address: IpAddr) -> Option<&str> {
        let has_it = |node: &&Node| {
            let mut all = node.status.iter().flat_map(|status| &status.addresses).flatten();
            all.any(|own| own.address.parse() == Ok(address))
        };
        let nodes = self.nodes.values().filter(has_it).map(Node::name);
        if address.is_loopback() { None } else { nodes.min() }
    }

    /// Returns the node for new data.
    pub(super) fn choose_node(&self, constraints: &[NodeSelectorRequirement]) -> Option<String> {
        if self.nodes.is_empty() && constraints.is_empty() {
            return self.preferred_node.clone();
        }

        let usable = self.nodes.values().filter(|node| takes_pods(node)).map(Node::name);
        let allowed = usable.filter(|name| self.allows(name, constraints));
        let best =
            allowed.min_by_key(|name| (self.preferred_node.as_deref() != Some(*name), *name));
        best.map(str::to_owned)
    }
}

/// Fails if the object is malformed. Without that object, a service could be moved away from its data.
fn decode<T: Object>(object: &Value) -> anyhow::Result<T> {
    T::from_value(object.clone())
        .with_context(|| format!("cannot decode the {} {:?}", T::KIND, meta::name(object)))
}

fn bound_node(workload: &Value) -> Option<&str> {
    let affinity = &workload["spec"]["template"]["spec"]["affinity"]["nodeAffinity"];
    let terms = &affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"];
    terms[0]["matchFields"][0]["values"][0].as_str()
}

/// `label` is the value that a node has for the constraint's key.
fn meets(label: Option<&str>, constraint: &NodeSelectorRequirement) -> bool {
    let is_listed = constraint.values.iter().flatten().any(|value| Some(value.as_str()) == label);
    match constraint.operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => label.is_some(),
        _ => label.is_none(),
    }
}

fn takes_pods(node: &Node) -> bool {
    // A node that is not ready has a taint too.
    node.spec.as_ref().is_none_or(|spec| {
        spec.unschedulable != Some(true)
            && spec.taints.iter().flatten().all(|taint| taint.effect == "PreferNoSchedule")
    })
}
