//! The pod cgroup hierarchy: a root for all pods, a cgroup per QoS class and one per pod, as upstream.
//!
//! Docker creates each container's cgroup below its pod's. The hierarchy is created for the first pod. If
//! that fails, pods run in Docker's default cgroup, with only their containers' limits.

mod build;
mod container;
mod hierarchy;
mod hugetlb;
mod limits;
mod manager;
mod options;
mod systemd;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use self::hierarchy::Hierarchy;
use self::manager::Root;
use super::SharedKubelet;
use crate::volume_worker::freezer;

pub(super) use build::BuildCgroup;
pub(super) use container::{needs_memory_options, set_container_memory_options};
pub(super) use hugetlb::HugePageLimits;
pub(super) use limits::{CgroupLimits, PIDS_MAX};
pub(crate) use manager::CgroupManager;
pub(crate) use options::CgroupOptions;

/// Computes the root cgroup's limits. Stops the kubelet if the reserved resources exceed the machine's
/// capacity.
pub(super) fn start(kubelet: &SharedKubelet) {
    let read = |file: &str| std::fs::read_to_string(file).ok()?.trim().parse::<i64>().ok();
    let limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    let pids = limits.into_iter().filter_map(read).min().unwrap_or(PIDS_MAX);

    let options = &kubelet.options.cgroups;
    if let Err(error) = options.check_reservations(&kubelet.machine, pids) {
        return kubelet.tasks.fail(error);
    }

    kubelet.cgroups.root.get_or_init(|| Root {
        name: hierarchy::root_name(&kubelet.config.data_dir),
        limits: CgroupLimits::for_root(&kubelet.machine, pids, &options.reserved()),
    });
}

/// Returns the root directories of the cgroups of the node in `node_dir`.
pub(crate) fn list_hierarchy(node_dir: &Path) -> Vec<PathBuf> {
    existing_roots(node_dir).iter().flat_map(|hierarchy| hierarchy.directories(&[])).collect()
}

/// Returns the cgroups of the node's pods and of its builds.
fn existing_roots(node_dir: &Path) -> Vec<Hierarchy> {
    let names = [hierarchy::root_name(node_dir), build::root_name(node_dir)];
    names.iter().flat_map(|name| Hierarchy::existing(name)).collect()
}

/// Returns the freezer cgroups of the node's pods, by their containers' cgroup parent. Does blocking I/O.
pub(super) fn pod_freezers(node_dir: &Path) -> BTreeMap<String, PathBuf> {
    let mut freezers = BTreeMap::new();
    for hierarchy in Hierarchy::existing(&hierarchy::root_name(node_dir)) {
        for (qos, uid) in hierarchy.pods() {
            let name = format!("pod{uid}");
            let path = [qos, &[name.as_str()]].concat();
            freezers
                .insert(hierarchy.engine_parent(&path), hierarchy.controller_dir("freezer", &path));
        }
    }

    freezers.retain(|_, dir| dir.is_dir());
    freezers
}

/// Thaws the pods that a killed copy of a volume has left frozen. Does blocking I/O.
pub(crate) fn thaw_pods(node_dir: &Path) {
    for cgroup in pod_freezers(node_dir).values() {
        if let Err(error) = freezer::thaw(cgroup) {
            tracing::warn!(cgroup = %cgroup.display(), %error, "failed to thaw a pod");
        }
    }
}

/// Removes all cgroups of the node in `node_dir`, after its containers have been removed.
pub(crate) async fn remove_hierarchy(node_dir: &Path) -> anyhow::Result<()> {
    for hierarchy in existing_roots(node_dir) {
        hierarchy.remove(&[]).await?;
    }
    Ok(())
}
