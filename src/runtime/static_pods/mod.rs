//! Static pods: pods that the node runs from manifest files or a URL, with or without a master.
//!
//! [`Host::pods`](super::Host::pods) merges them with the pods from the API, so the rest of the kubelet
//! treats both alike. A static pod's status is kept here, and [`mirror`] copies it to a read-only mirror
//! pod in the API. Mirror pods are left out of the merged cache.

mod annotations;
mod download;
mod manifest;
mod mirror;
mod source;
mod store;

use std::path::PathBuf;

use k8s_openapi::api::core::v1 as core;
use serde_json::Value;

use self::annotations::is_mirror;
use super::{Kubelet, SharedKubelet};
use crate::reconcile::{CacheEntry, Informer};
use crate::stdx::tasks::RESTART;

pub(crate) use annotations::is_static;
pub(crate) use download::ManifestUrlOptions;
pub(crate) use store::StaticPods;

/// The default manifest directory, in the data directory (as in k3s).
pub(crate) const DIRECTORY: &str = "pod-manifests";

/// Applies the API server's defaults and validation to a new pod.
pub(crate) type PreparePod = fn(Value) -> Result<Value, String>;

/// The configuration for reading static pod manifests.
#[derive(Clone)]
pub(crate) struct ManifestSource {
    /// A manifest file, or a directory of them.
    pub path: PathBuf,
    pub prepare: PreparePod,
}

/// Starts merging API pods and static pods into the kubelet's pod cache, which is synced once both are
/// loaded.
pub(super) fn merge_pod_sources(kubelet: &Kubelet, api_pods: &Informer<core::Pod>) {
    let api_pods = api_pods.clone();
    let merged = kubelet.pods.clone();
    let static_pods = kubelet.static_pods.subscribe();
    let network = kubelet.network.clone();

    kubelet.tasks.spawn_loop("pod sources", RESTART, move || {
        let api_pods = api_pods.clone();
        let merged = merged.clone();
        let network = network.clone();
        let mut api_changes = api_pods.changes();
        let mut static_pods = static_pods.clone();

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
    kubelet: &SharedKubelet,
    api_pods: &Informer<core::Pod>,
    source: Option<ManifestSource>,
) {
    let Some(source) = source else { return kubelet.static_pods.mark_loaded() };

    let downloaded = download::start(&kubelet.options.manifest_url, &kubelet.tasks);
    let shared = kubelet.clone();
    let pods = api_pods.clone();
    kubelet.tasks.spawn_loop("static pods", RESTART, move || {
        source::ManifestWatcher::new(
            shared.clone(),
            pods.clone(),
            source.clone(),
            downloaded.clone(),
        )
        .run()
    });

    let shared = kubelet.clone();
    let pods = api_pods.clone();
    kubelet.tasks.spawn_loop("mirror pods", RESTART, move || {
        mirror::sync_mirror_pods(shared.clone(), pods.clone())
    });
}
