//! Removes the containers, networks, directories, cgroups and claims of pods that no longer exist.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use tracing::Instrument;

use crate::client::{ListOptions, Target};
use crate::object::{Status, Value, meta};
use crate::reconcile::Object;
use crate::runtime::engine::{Container, EngineError};
use crate::runtime::{
    Host, Kubelet, SharedKubelet, devices, labels, orphan_span, pod_span, volumes,
};
use crate::stdx::tasks::blocking::spawn_blocking;

/// Lists the uids of this node's pods directly from a master. The informer cannot prove that a pod is
/// gone, because its cache may be stale after a start without a master.
pub(super) async fn list_pod_uids(host: &Host) -> Result<Vec<String>, Status> {
    let options = ListOptions {
        field_selector: format!("spec.nodeName={}", host.config.name),
        ..ListOptions::default()
    };
    let list = host.client.list(&Target::all(&core::Pod::gvr(), ""), &options).await?;

    let pods = list.items.iter().map(|item| serde_json::from_slice::<Value>(item));
    let uids = pods.map(|pod| pod.map(|pod| meta::uid(&pod).to_owned()));
    uids.collect::<Result<_, _>>().map_err(Status::internal)
}

/// The containers, networks and directories of pods on this host, as candidates for orphan cleanup. They
/// are collected before the pods are listed from the API, so a pod that starts during the cleanup is
/// never affected.
pub(super) struct CleanupCandidates {
    containers: Vec<Container>,
    /// Uids of pods that have a network attached.
    networks: Vec<String>,
    /// Uids of pods that have a directory.
    directories: Vec<String>,
    /// Uids of pods that have a cgroup.
    cgroups: Vec<String>,
    /// Uids of pods that hold a ResourceClaim.
    claims: BTreeSet<String>,
}

impl CleanupCandidates {
    pub(super) async fn find(kubelet: &Kubelet, containers: Vec<Container>) -> Self {
        let networks = kubelet.network.list().await;
        let directories =
            dir_entry_names(&kubelet.config.data_dir.join("pods")).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to list pod directories");
                Vec::new()
            });

        let cgroups = kubelet.cgroups.pod_uids().await;
        let claims = kubelet.devices.claims.pod_uids();
        Self { containers, networks, directories, cgroups, claims }
    }

    /// Removes the resources of the pods in `alive` from the cleanup candidates.
    pub(super) fn exclude_live_pods(&mut self, alive: &BTreeSet<String>) {
        let gone = |uid: &String| !alive.contains(uid);
        self.containers.retain(|one| one.labels.get(labels::POD_UID).is_none_or(gone));
        self.networks.retain(gone);
        self.directories.retain(gone);
        self.cgroups.retain(gone);
        self.claims.retain(gone);
    }

    pub(super) async fn remove(self, kubelet: &SharedKubelet) {
        let removals = self.containers.iter().map(|container| {
            let label = |name: &str| container.labels.get(name).map_or("", String::as_str);
            let span = pod_span(label(labels::POD_NAMESPACE), label(labels::POD_NAME));
            remove_orphaned_container(kubelet, container).instrument(span)
        });
        futures::future::join_all(removals).await;

        for uid in &self.claims {
            devices::release_orphaned_claims(kubelet, uid.clone());
        }
        for uid in &self.networks {
            detach_orphaned_network(kubelet, uid).instrument(orphan_span(uid)).await;
        }
        for uid in &self.directories {
            remove_orphaned_directory(kubelet, uid).instrument(orphan_span(uid)).await;
        }
        for uid in &self.cgroups {
            kubelet.cgroups.remove_pod(uid).instrument(orphan_span(uid)).await;
        }
    }
}

async fn remove_orphaned_container(host: &Host, container: &Container) {
    let grace = container.labels.get(labels::GRACE).and_then(|text| text.parse().ok());
    let grace = Duration::from_secs(grace.unwrap_or(30));

    tracing::info!(container = %container.id, "removing orphaned container");
    let stopped = match host.engine.stop(&container.id, grace).await {
        // The pod worker has removed the container since it was listed.
        Err(EngineError::NotFound(_)) => Ok(()),
        stopped => stopped,
    };

    if let Err(error) = stopped.and(host.engine.remove(&container.id).await) {
        tracing::warn!(container = %container.id, %error, "failed to remove orphaned container");
    }
}

async fn detach_orphaned_network(host: &Host, uid: &str) {
    if let Err(error) = host.network.detach(uid).await {
        tracing::warn!("failed to detach orphaned pod network: {error:#}");
    }
}

async fn remove_orphaned_directory(kubelet: &Kubelet, uid: &str) {
    if let Err(error) = volumes::manager::unmount_pod_volumes(kubelet, uid).await {
        // Unmounts fail until the CSI driver registers. The volume manager retries and warns.
        tracing::debug!(%error, "failed to unmount orphaned pod volumes");
        return;
    }

    let dir = kubelet.config.pod_dir(uid);
    let cleaned = spawn_blocking(move || volumes::clean(&dir)).await;
    if let Ok(Err(error)) = cleaned {
        tracing::warn!(%error, "failed to remove orphaned pod directory");
    }
}

/// Returns the entry names of a directory.
async fn dir_entry_names(dir: &Path) -> std::io::Result<Vec<String>> {
    let mut dir = tokio::fs::read_dir(dir).await?;

    let mut names = Vec::new();
    while let Some(entry) = dir.next_entry().await? {
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}
