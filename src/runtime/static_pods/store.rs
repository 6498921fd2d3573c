//! Keeps the static pods and their status, as the API server does for other pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use tokio::sync::watch;

use crate::reconcile::{Object, ObjectKey};

/// The node's static pods, with their status.
#[derive(Default)]
pub(crate) struct StaticPods(watch::Sender<StaticPodSet>);

#[derive(Default)]
pub(super) struct StaticPodSet {
    pub(super) pods: BTreeMap<ObjectKey, Arc<core::Pod>>,
    /// The last `resourceVersion` given to a static pod. It is unrelated to the cluster's revision.
    pub(super) revision: u64,
    /// Whether the manifests have been read since the kubelet started.
    pub(super) is_loaded: bool,
}

impl StaticPodSet {
    fn store(&mut self, mut pod: core::Pod) -> Arc<core::Pod> {
        self.revision += 1;
        pod.metadata.resource_version = Some(self.revision.to_string());
        let pod = Arc::new(pod);
        self.pods.insert(pod.key(), pod.clone());
        pod
    }
}

impl StaticPods {
    /// Replaces a static pod's status and returns the new pod, or `None` if there is no such static pod.
    pub fn set_status(&self, uid: &str, status: &core::PodStatus) -> Option<Arc<core::Pod>> {
        let mut stored = None;
        self.0.send_if_modified(|set| {
            let Some(pod) = set.pods.values().find(|pod| pod.uid() == uid) else { return false };
            let pod = core::Pod { status: Some(status.clone()), ..(**pod).clone() };
            stored = Some(set.store(pod));
            true
        });
        stored
    }

    pub(super) fn list(&self) -> BTreeMap<ObjectKey, Arc<core::Pod>> {
        self.0.borrow().pods.clone()
    }

    pub(super) fn insert(&self, pod: core::Pod) {
        self.0.send_modify(|set| drop(set.store(pod)));
    }

    pub(super) fn remove(&self, key: &ObjectKey) {
        self.0.send_if_modified(|set| set.pods.remove(key).is_some());
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.0.borrow().is_loaded
    }

    pub(super) fn mark_loaded(&self) {
        self.0.send_if_modified(|set| !std::mem::replace(&mut set.is_loaded, true));
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<StaticPodSet> {
        self.0.subscribe()
    }
}
