//! Chooses the node for a copy of a volume. The claim's pods must be able to follow it there.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use sha2::{Digest, Sha256};

use super::error::{Error, Result, Unfit};
use super::state::{State, is_up};
use crate::controllers::common::pods;
use crate::model::predicates::{self, Amounts};
use crate::model::storage::allows_topology;
use crate::reconcile::{Object, ObjectKey};

/// What a claim and its pods require of a node.
pub(super) struct Placement<'a> {
    state: &'a State,
    namespace: String,
    class: Option<Arc<StorageClass>>,
    pods: Vec<Pod>,
}

impl<'a> Placement<'a> {
    pub fn new(state: &'a State, claim: &ObjectKey, class: &str) -> Self {
        let pods = state.pods_of(claim);
        let staying = pods.iter().filter(|pod| !pod.is_deleting());

        Self {
            state,
            namespace: claim.namespace.clone(),
            class: state.caches.classes.get("", class),
            pods: staying.filter_map(|pod| pod.decode()).collect(),
        }
    }

    pub fn check(&self, name: &str) -> Result<()> {
        let node = self.state.caches.nodes.get("", name).ok_or(Unfit::Absent);
        let checked = node.and_then(|node| self.check_node(&node));
        checked.map_err(|reason| Error::UnfitNode { node: name.to_owned(), reason })
    }

    /// Returns a fitting node other than `current`: the preferred one, if it fits.
    pub fn choose(&self, current: &str, preferred: Option<&str>) -> Result<String> {
        // The order is the same for a namespace's volumes on one node, so those of one pod stay together even
        // if they are placed at the same moment.
        let mut nodes = self.state.caches.nodes.list("");
        nodes.sort_by_cached_key(|node| {
            Sha256::digest(format!("{}/{current}/{}", self.namespace, node.name()))
        });

        let mut names = preferred.into_iter().chain(nodes.iter().map(|node| node.name()));
        let found = names.find(|name| *name != current && self.check(name).is_ok());
        found.map(str::to_owned).ok_or(Error::NoNode)
    }

    fn check_node(&self, node: &Node) -> std::result::Result<(), Unfit> {
        if !is_up(node) {
            return Err(Unfit::Down);
        }
        if node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)) {
            return Err(Unfit::Cordoned);
        }
        if self.class.as_ref().is_some_and(|class| !allows_topology(class, node)) {
            return Err(Unfit::Topology);
        }

        if self.pods.is_empty() {
            return check_pod(&Pod::default(), node);
        }
        self.pods.iter().try_for_each(|pod| check_pod(pod, node))?;
        self.check_resources(node)
    }

    fn check_resources(&self, node: &Node) -> std::result::Result<(), Unfit> {
        let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
        let mut free = predicates::amounts(allocatable);
        for other in pods::on_node(&self.state.caches.pods, node.name()) {
            if !other.is_terminal() && self.pods.iter().all(|own| own.uid() != other.uid()) {
                subtract_requests(&mut free, other.shared());
            }
        }

        let lacking = self.pods.iter().find_map(|pod| subtract_requests(&mut free, pod));
        lacking.map_or(Ok(()), |resource| Err(Unfit::Resource(resource)))
    }
}

fn check_pod(pod: &Pod, node: &Node) -> std::result::Result<(), Unfit> {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref());
    let effects = ["NoSchedule", "NoExecute"];
    if let Some(taint) = predicates::untolerated(taints, tolerations.unwrap_or_default(), &effects)
    {
        return Err(Unfit::Taint(taint.key.clone()));
    }

    if !predicates::node_affinity_matches(pod, node) {
        return Err(Unfit::Affinity(pod.name().to_owned()));
    }
    Ok(())
}

/// Returns a resource of which the pod requests more than was free.
fn subtract_requests(free: &mut Amounts, pod: &Pod) -> Option<String> {
    let mut lacking = None;
    for (resource, requested) in predicates::pod_requests(pod) {
        let left = free.entry(resource.clone()).or_default();
        *left = left.saturating_sub(requested);
        if *left < 0 && requested > 0 {
            lacking = Some(resource);
        }
    }

    lacking
}
