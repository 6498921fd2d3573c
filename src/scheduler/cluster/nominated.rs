//! Pods that are nominated for a node, and count against it before they are bound.
//!
//! Otherwise a pod of equal or lower priority could take the freed resources while the victims terminate
//! (upstream's nominator).

use std::sync::Arc;

use foldhash::HashMap;

use crate::scheduler::pod::PodInfo;

/// The nominated pods by node.
#[derive(Debug, Default)]
pub struct Nominator {
    nodes: HashMap<String, Vec<Arc<PodInfo>>>,
    node_by_pod: HashMap<String, String>,
}

impl Nominator {
    /// Nominates a pod for a node, replacing any earlier nomination.
    pub fn set(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.remove(&pod.uid);
        self.node_by_pod.insert(pod.uid.clone(), node.to_owned());
        self.nodes.entry(node.to_owned()).or_default().push(pod);
    }

    /// Removes the nomination of a pod.
    pub fn remove(&mut self, uid: &str) {
        let Some(node) = self.node_by_pod.remove(uid) else { return };
        if let Some(pods) = self.nodes.get_mut(&node) {
            pods.retain(|pod| pod.uid != uid);
            if pods.is_empty() {
                self.nodes.remove(&node);
            }
        }
    }

    /// The node that a pod is nominated for.
    pub fn node_of(&self, uid: &str) -> Option<&str> {
        self.node_by_pod.get(uid).map(String::as_str)
    }

    /// Whether no pod is nominated.
    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The pods that are nominated for a node.
    pub fn on(&self, node: &str) -> &[Arc<PodInfo>] {
        self.nodes.get(node).map(Vec::as_slice).unwrap_or_default()
    }

    /// The other pods nominated for `node` whose priority is at least that of `pod`.
    pub(crate) fn with_priority_at_least(&self, pod: &PodInfo, node: &str) -> Vec<Arc<PodInfo>> {
        let ahead = |other: &&Arc<PodInfo>| other.priority >= pod.priority && other.uid != pod.uid;
        self.on(node).iter().filter(ahead).cloned().collect()
    }

    /// All nominated pods.
    pub fn pods(&self) -> Vec<Arc<PodInfo>> {
        self.nodes.values().flatten().cloned().collect()
    }
}
