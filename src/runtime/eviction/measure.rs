//! Measures the node's eviction signals, and each pod's use of a resource.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;

use super::options::Signal;
use super::plan::{Observation, Observations, PodUsage};
use crate::reconcile::Object;
use crate::runtime::engine::{Container, State};
use crate::runtime::stats::machine;
use crate::runtime::volumes::{system, tree};
use crate::runtime::{Host, Kubelet, SharedKubelet, labels, node};
use crate::stdx::sort::StableSort;

/// Maximum number of pods whose disk usage is measured concurrently.
const CONCURRENT_MEASUREMENTS_MAX: usize = 2;
/// Timeout for reading per-container memory usage and process counts. Docker may not respond on a node
/// that is out of memory.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);

fn to_signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Reads all eviction signals, using only counters that the kernel keeps in memory.
pub(super) fn observe_signals(kubelet: &Kubelet) -> Observations {
    // Unit tests must not depend on the state of the machine that runs them.
    #[cfg(test)]
    if let Some(observations) = kubelet.eviction.fake_observations() {
        return observations;
    }

    let mut all = Observations::new();
    let mut observe = |signal, available: i64, capacity: i64| {
        // Filesystems without a fixed number of inodes, such as Btrfs, report a capacity of 0.
        if capacity > 0 {
            all.insert(signal, Observation { available: available.max(0), capacity });
        }
    };

    if let Some(available) = node::read_meminfo_field("MemAvailable") {
        observe(Signal::Memory, available, kubelet.machine.memory);
    }

    let reserved = kubelet.options.cgroups.reserved().get("memory").copied().unwrap_or(0);
    // Without reserved memory, the machine runs out of memory before the pods' root cgroup reaches its
    // limit.
    if reserved > 0
        && let Some(root) = kubelet.cgroups.root_cgroup()
        && let Some(used) = root.unreclaimable_memory()
    {
        let capacity = kubelet.machine.memory - reserved;
        observe(Signal::PodsMemory, capacity - to_signed(used), capacity);
    }

    let tasks_max = to_signed(machine::tasks_max());
    observe(Signal::Pids, tasks_max - to_signed(machine::count_processes()), tasks_max);

    for (path, space, inodes) in [
        (&kubelet.config.data_dir, Signal::NodeFs, Signal::NodeFsInodes),
        (&docker_root(kubelet), Signal::ImageFs, Signal::ImageFsInodes),
    ] {
        if let Some(disk) = machine::disk(path) {
            observe(space, to_signed(disk.available), to_signed(disk.capacity));
            observe(inodes, to_signed(disk.inodes_free), to_signed(disk.inodes));
        }
    }
    all
}

fn docker_root(kubelet: &Kubelet) -> PathBuf {
    kubelet.image_directory()
}

/// Whether Docker's data is on another filesystem than the data directory.
pub(super) fn has_separate_image_filesystem(kubelet: &Kubelet) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    device(&docker_root(kubelet))
        .is_some_and(|images| Some(images) != device(&kubelet.config.data_dir))
}

/// Measures each pod's usage of the resource that an eviction signal monitors.
pub(super) async fn measure_pods(
    kubelet: &SharedKubelet,
    signal: Signal,
    pods: Vec<Arc<core::Pod>>,
) -> Vec<PodUsage> {
    if matches!(signal, Signal::Memory | Signal::PodsMemory | Signal::Pids) {
        return measure_cgroups(kubelet, signal, pods).await;
    }

    let is_shared = !has_separate_image_filesystem(kubelet);
    let is_image_fs = matches!(signal, Signal::ImageFs | Signal::ImageFsInodes);
    let measure = |pod: Arc<core::Pod>| async move {
        let mut containers = BTreeMap::new();
        let mut volumes = BTreeMap::new();
        if is_shared || is_image_fs {
            containers = measure_container_storage(kubelet, &pod, signal.counts_bytes()).await;
        }
        if is_shared || !is_image_fs {
            volumes = measure_empty_dirs(kubelet, &pod, signal.counts_bytes(), |_| true).await;
        }
        PodUsage { total: containers.values().chain(volumes.values()).sum(), containers, pod }
    };

    let measurements: Vec<_> = pods.into_iter().map(measure).collect();
    futures::stream::iter(measurements).buffered(CONCURRENT_MEASUREMENTS_MAX).collect().await
}

/// Measures the working set or the number of processes of each pod.
async fn measure_cgroups(
    kubelet: &SharedKubelet,
    signal: Signal,
    pods: Vec<Arc<core::Pod>>,
) -> Vec<PodUsage> {
    let amount = |usage: &crate::runtime::engine::Usage| {
        to_signed(if signal == Signal::Pids { usage.pids } else { usage.working_set })
    };

    let sample = tokio::time::timeout(SAMPLE_TIMEOUT, kubelet.stats.sample(&kubelet.host)).await;
    let sampled = sample.map(|sample| sample.containers).unwrap_or_default();

    let measure = |pod: Arc<core::Pod>| {
        let own = sampled.iter().filter(|one| one.pod.uid() == pod.uid());
        let containers: BTreeMap<String, i64> =
            own.map(|one| (one.container.clone(), amount(&one.usage))).collect();
        // The pod's cgroup also counts memory-backed volumes, and containers that have just started.
        let whole = kubelet.cgroups.pod_cgroup(&pod).and_then(|cgroup| cgroup.usage());
        let total = whole.as_ref().map_or(0, amount).max(containers.values().sum());
        PodUsage { pod, total, containers }
    };
    pods.into_iter().map(measure).collect()
}

/// Measures the bytes of each container's writable layer and logs, or the inodes of its writable layer.
/// Only the newest instance of a container is counted.
pub(super) async fn measure_container_storage(
    host: &Host,
    pod: &core::Pod,
    counts_bytes: bool,
) -> BTreeMap<String, i64> {
    let listed = host.engine.list(labels::POD_UID, pod.uid()).await;
    let mut containers = listed
        .inspect_err(|error| tracing::debug!(%error, "failed to list containers"))
        .unwrap_or_default();
    containers.sort_stable_by_key(|container| container.created_at);

    let mut newest = BTreeMap::new();
    for container in containers {
        newest.insert(
            container.labels.get(labels::CONTAINER).cloned().unwrap_or_default(),
            container,
        );
    }
    newest.remove(labels::SANDBOX_NAME);

    let mut usage = BTreeMap::new();
    for (name, container) in newest {
        let used = match counts_bytes {
            true => host.engine.disk_usage(&container.id).await.map_err(anyhow::Error::from),
            false => count_writable_layer_inodes(&container).await,
        };
        match used {
            Ok(used) => drop(usage.insert(name, to_signed(used))),
            Err(error) => {
                tracing::debug!(container = %container.id, "failed to measure disk usage: {error:#}");
            }
        }
    }
    usage
}

/// Counts the files that a running container has written. Docker reports only their size.
async fn count_writable_layer_inodes(container: &Container) -> anyhow::Result<u64> {
    let State::Running { pid, .. } = container.state else { return Ok(0) };
    system::run_on_blocking_thread(move || {
        let mounts = std::fs::read_to_string(format!("/proc/{pid}/mountinfo"))?;
        let Some(layer) = overlay_upper_dir(&mounts) else { return Ok(0) };
        Ok(tree::disk_usage(Path::new(layer))?.inodes)
    })
    .await
}

/// Returns the overlayfs `upperdir` (the writable layer) of the root filesystem in a process's
/// `mountinfo`.
fn overlay_upper_dir(mounts: &str) -> Option<&str> {
    let root = mounts.lines().find(|line| line.split(' ').nth(4) == Some("/"))?;
    root.rsplit(' ').next()?.split(',').find_map(|option| option.strip_prefix("upperdir="))
}

/// Measures the bytes or inodes of the selected disk-backed emptyDir volumes, by volume name.
pub(super) async fn measure_empty_dirs(
    host: &Host,
    pod: &core::Pod,
    counts_bytes: bool,
    is_selected: impl Fn(&core::EmptyDirVolumeSource) -> bool,
) -> BTreeMap<String, i64> {
    let mut usage = BTreeMap::new();
    for (name, source) in disk_backed_empty_dirs(pod) {
        if !is_selected(source) {
            continue;
        }

        let path = empty_dir_root(host, pod.uid()).join(name);
        match system::run_on_blocking_thread(move || tree::disk_usage(&path)).await {
            Ok(tree::DiskUsage { bytes, inodes }) => {
                usage.insert(name.to_owned(), to_signed(if counts_bytes { bytes } else { inodes }));
            }
            Err(error) => tracing::debug!(volume = name, "failed to measure disk usage: {error:#}"),
        }
    }
    usage
}

/// Returns the directory that holds a pod's emptyDir volumes.
fn empty_dir_root(host: &Host, uid: &str) -> PathBuf {
    host.config.pod_dir(uid).join("volumes/kubernetes.io~empty-dir")
}

/// Returns the names and sources of a pod's disk-backed emptyDir volumes. The kernel enforces the size of
/// tmpfs ones.
pub(super) fn disk_backed_empty_dirs(pod: &core::Pod) -> Vec<(&str, &core::EmptyDirVolumeSource)> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let all = volumes.filter_map(|volume| Some((volume.name.as_str(), volume.empty_dir.as_ref()?)));
    all.filter(|(_, source)| source.medium.as_deref().unwrap_or("").is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_writable_layer_is_found_in_mountinfo() {
        let mounts = "9 8 0:5 / /proc rw - proc proc rw\n\
                      8 7 0:4 / / rw master:1 - overlay overlay rw,lowerdir=/a:/b,upperdir=/c/diff,workdir=/w\n";
        assert_eq!(overlay_upper_dir(mounts), Some("/c/diff"));
        assert_eq!(overlay_upper_dir("8 7 0:4 /x / rw - btrfs /dev/sda rw\n"), None);
    }
}
