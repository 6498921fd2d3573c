//! The ephemeral storage of pods in `/stats/summary`: writable layers, logs and emptyDir volumes on disk.
//!
//! Measuring walks directories. As for volumes, a request starts what is due and waits only briefly for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::ephemeral_cache::{ContainerUsage, EmptyDirUsage, EphemeralUsageCache, PodUsage};
use super::history::ContainerStats;
use super::machine::{self, Disk};
use super::volumes::{WAIT, cache_duration};
use crate::object::time;
use crate::reconcile::Object;
use crate::runtime::engine::EngineError;
use crate::runtime::volumes::{system, tree};
use crate::runtime::{Host, Kubelet, SharedKubelet};

struct DuePod {
    pod: Arc<core::Pod>,
    container_ids: Vec<String>,
}

/// The filesystems that hold the parts of ephemeral storage.
pub(super) struct Filesystems {
    node: Disk,
    images: Disk,
    logs: Disk,
}

impl Filesystems {
    pub(super) fn read(kubelet: &Kubelet) -> Self {
        let docker_root = kubelet.engine_info.read().root.clone();
        Self {
            node: machine::disk(&kubelet.config.data_dir).unwrap_or_default(),
            images: machine::disk(&kubelet.image_directory()).unwrap_or_default(),
            logs: machine::disk(docker_root.as_ref()).unwrap_or_default(),
        }
    }
}

/// Measures the pods whose usage is old or lacks a container. `pods` has the running containers by pod uid.
pub(super) async fn refresh(kubelet: &SharedKubelet, pods: &BTreeMap<&str, Vec<&ContainerStats>>) {
    let cache = &kubelet.ephemeral_usage;
    let Ok(measuring) = cache.measuring.clone().try_lock_owned() else { return };
    let due = cache.find_due(pods, kubelet.clock.monotonic());
    if due.is_empty() {
        return;
    }

    let (done, finished) = oneshot::channel();
    let own = kubelet.clone();
    kubelet.tasks.spawn_once("ephemeral storage usage", async move {
        own.tasks.stop_token().run_until_cancelled(measure_pods(&own, due)).await;
        drop(measuring);
        done.send(()).ok();
    });
    tokio::time::timeout(WAIT, finished).await.ok();
}

async fn measure_pods(kubelet: &Kubelet, due: Vec<DuePod>) {
    for DuePod { pod, container_ids } in due {
        let started = kubelet.clock.monotonic();
        let mut containers = BTreeMap::new();
        for id in container_ids {
            let usage = measure_container(kubelet, &id).await.inspect_err(|error| {
                tracing::debug!(container = %id, %error, "failed to measure disk usage");
            });
            containers.insert(id, usage.ok());
        }
        let empty_dirs = measure_empty_dirs(kubelet, &pod).await;

        let now = kubelet.clock.monotonic();
        let expires = now + cache_duration(now.saturating_sub(started));
        let usage = PodUsage { containers, empty_dirs, at: kubelet.clock.now(), expires };
        kubelet.ephemeral_usage.pods.lock().insert(pod.uid().to_owned(), usage);
    }
}

async fn measure_container(host: &Host, id: &str) -> Result<ContainerUsage, EngineError> {
    let total = host.engine.disk_usage(id).await?;
    let logs = host.engine.log_disk_usage(id).await?;
    Ok(ContainerUsage { writable_layer: total.saturating_sub(logs), logs })
}

async fn measure_empty_dirs(host: &Host, pod: &core::Pod) -> Vec<EmptyDirUsage> {
    let root = host.config.pod_dir(pod.uid()).join("volumes/kubernetes.io~empty-dir");
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();

    let mut measured = Vec::new();
    for volume in volumes {
        let Some(source) = &volume.empty_dir else { continue };
        if source.medium.as_deref().is_some_and(|medium| !medium.is_empty()) {
            continue;
        }

        let name = volume.name.clone();
        let path = root.join(&name);
        match system::run_on_blocking_thread(move || tree::disk_usage(&path)).await {
            Ok(tree::DiskUsage { bytes, inodes }) => {
                measured.push(EmptyDirUsage { name, bytes, inodes })
            }
            Err(error) => tracing::debug!(volume = name, "failed to measure disk usage: {error:#}"),
        }
    }
    measured
}

impl EphemeralUsageCache {
    /// Forgets the pods that no longer run, and returns those that need a measurement.
    fn find_due(&self, pods: &BTreeMap<&str, Vec<&ContainerStats>>, now: Duration) -> Vec<DuePod> {
        let mut known = self.pods.lock();
        known.retain(|uid, _| pods.contains_key(uid.as_str()));

        let due = pods.iter().filter(|(uid, containers)| {
            known.get(**uid).is_none_or(|usage| {
                usage.expires <= now
                    || containers.iter().any(|one| !usage.containers.contains_key(&one.id))
            })
        });
        due.filter_map(|(_, containers)| {
            let container_ids = containers.iter().map(|one| one.id.clone()).collect();
            Some(DuePod { pod: containers.first()?.pod.clone(), container_ids })
        })
        .collect()
    }

    /// Adds the usage to a pod's entry, whose containers are in the order of `containers`.
    pub(super) fn add_to_summary(
        &self,
        entry: &mut Value,
        containers: &[&ContainerStats],
        filesystems: &Filesystems,
    ) {
        let known = self.pods.lock();
        let Some(usage) = containers.first().and_then(|one| known.get(one.pod.uid())) else {
            return;
        };
        let at = time::seconds(usage.at);
        let mut total = 0;

        for (position, container) in containers.iter().enumerate() {
            let Some(Some(used)) = usage.containers.get(&container.id) else { continue };
            let stats = &mut entry["containers"][position];
            stats["rootfs"] = usage_json(filesystems.images, used.writable_layer, &at);
            stats["logs"] = usage_json(filesystems.logs, used.logs, &at);
            total += used.writable_layer + used.logs;
        }

        let mut volumes = entry["volume"].as_array().cloned().unwrap_or_default();
        for empty_dir in &usage.empty_dirs {
            let mut stats = usage_json(filesystems.node, empty_dir.bytes, &at);
            stats["name"] = json!(empty_dir.name);
            stats["inodesUsed"] = json!(empty_dir.inodes);
            volumes.push(stats);
            total += empty_dir.bytes;
        }
        if !volumes.is_empty() {
            entry["volume"] = volumes.into();
        }

        entry["ephemeral-storage"] = usage_json(filesystems.node, total, &at);
    }
}

/// Describes a part of a filesystem. Docker does not tell how many inodes a container uses.
fn usage_json(filesystem: Disk, used: u64, at: &str) -> Value {
    json!({
        "time": at,
        "availableBytes": filesystem.available,
        "capacityBytes": filesystem.capacity,
        "usedBytes": used,
        "inodesFree": filesystem.inodes_free,
        "inodes": filesystem.inodes,
    })
}
