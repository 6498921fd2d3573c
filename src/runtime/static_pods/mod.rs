//! Static pods: pods that the node runs from manifest files, with or without a master.
//!
//! [`Host::pods`](super::Host::pods) merges them with the pods from the API, so the rest of the kubelet
//! treats both alike. A static pod's status is kept here, and [`mirror`] copies it to a read-only mirror
//! pod in the API. Mirror pods are left out of the merged cache.

mod manifest;
mod mirror;
mod source;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use serde_json::Value;
use tokio::sync::watch;

use super::{Host, SharedHost};
use crate::reconcile::{CacheEntry, Informer, Object, ObjectKey};
use crate::stdx::tasks::RESTART;

/// The default manifest directory, in the data directory (as in k3s).
pub(crate) const DIRECTORY: &str = "pod-manifests";
const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";
const HASH_ANNOTATION: &str = "kubernetes.io/config.hash";
/// The annotation that marks a mirror pod and holds the uid of its static pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Applies the API server's defaults and validation to a new pod.
pub(crate) type PreparePod = fn(Value) -> Result<Value, String>;

/// The configuration for reading static pod manifests.
#[derive(Clone)]
pub(crate) struct ManifestSource {
    /// A manifest file, or a directory of them.
    pub path: PathBuf,
    pub prepare: PreparePod,
}

/// Whether a pod comes from a manifest file. Anybody who creates a pod can set annotations, but the API
/// server never assigns a uid without dashes.
pub(crate) fn is_static(pod: &core::Pod) -> bool {
    pod.annotation(HASH_ANNOTATION) == Some(pod.uid()) && !pod.uid().contains('-')
}

fn is_mirror(pod: &core::Pod) -> bool {
    pod.annotation(MIRROR_ANNOTATION).is_some()
}

/// The node's static pods, with their status.
#[derive(Default)]
pub(crate) struct StaticPods(watch::Sender<StaticPodSet>);

#[derive(Default)]
struct StaticPodSet {
    pods: BTreeMap<ObjectKey, Arc<core::Pod>>,
    /// The last `resourceVersion` given to a static pod. It is unrelated to the cluster's revision.
    revision: u64,
    /// Whether the manifests have been read since the kubelet started.
    is_loaded: bool,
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

    fn list(&self) -> BTreeMap<ObjectKey, Arc<core::Pod>> {
        self.0.borrow().pods.clone()
    }

    fn insert(&self, pod: core::Pod) {
        self.0.send_modify(|set| drop(set.store(pod)));
    }

    fn remove(&self, key: &ObjectKey) {
        self.0.send_if_modified(|set| set.pods.remove(key).is_some());
    }

    fn is_loaded(&self) -> bool {
        self.0.borrow().is_loaded
    }

    fn mark_loaded(&self) {
        self.0.send_if_modified(|set| !std::mem::replace(&mut set.is_loaded, true));
    }

    fn subscribe(&self) -> watch::Receiver<StaticPodSet> {
        self.0.subscribe()
    }
}

/// Starts merging API pods and static pods into the kubelet's pod cache, which is synced once both are
/// loaded.
pub(super) fn merge_pod_sources(host: &Host, api_pods: &Informer<core::Pod>) {
    let (api_pods, merged) = (api_pods.clone(), host.pods.clone());
    let (static_pods, network) = (host.static_pods().subscribe(), host.network.clone());
    host.tasks.spawn_loop("pod sources", RESTART, move || {
        let (api_pods, merged, network) = (api_pods.clone(), merged.clone(), network.clone());
        let (mut api_changes, mut static_pods) = (api_pods.changes(), static_pods.clone());
        async move {
            loop {
                let mut progress = *api_changes.borrow_and_update();
                // The pod informer's cache is incomplete during its initial list.
                let mut entries = if progress.synced { api_pods.entries() } else { Vec::new() };
                entries.retain(|entry| !is_mirror(&entry.object));
                {
                    let set = static_pods.borrow_and_update();
                    entries.extend(set.pods.values().cloned().map(CacheEntry::changed));
                    progress.synced &= set.is_loaded;
                }
                let pods = entries.iter().map(|entry| entry.object.clone()).collect();
                network.set_pods(pods, progress.synced);
                merged.replace_entries(entries, progress);
                tokio::select! {
                    changed = api_changes.changed() => changed?,
                    changed = static_pods.changed() => changed?,
                }
            }
        }
    });
}

/// Starts reading manifests and maintaining mirror pods.
pub(super) fn start(
    host: &SharedHost,
    api_pods: &Informer<core::Pod>,
    source: Option<ManifestSource>,
) {
    let Some(source) = source else { return host.static_pods().mark_loaded() };
    let (shared, pods) = (host.clone(), api_pods.clone());
    host.tasks.spawn_loop("static pods", RESTART, move || {
        source::ManifestWatcher::new(shared.clone(), pods.clone(), source.clone()).run()
    });
    let (shared, pods) = (host.clone(), api_pods.clone());
    host.tasks.spawn_loop("mirror pods", RESTART, move || {
        mirror::sync_mirror_pods(shared.clone(), pods.clone())
    });
}
