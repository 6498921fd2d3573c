//! The pod cgroup hierarchy: a root for all pods, a cgroup per QoS class and one per pod, as upstream.
//!
//! Docker creates each container's cgroup below its pod's. The hierarchy is created for the first pod. If
//! that fails, pods run in Docker's default cgroup, with only their containers' limits.

mod container;
mod hierarchy;
mod limits;
mod manager;
mod options;
mod systemd;

use std::path::{Path, PathBuf};

use self::hierarchy::Hierarchy;
use self::manager::Root;
use super::SharedKubelet;

pub(super) use container::{needs_memory_options, set_container_memory_options};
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
    let existing = Hierarchy::existing(&hierarchy::root_name(node_dir));
    existing.iter().flat_map(|hierarchy| hierarchy.directories(&[])).collect()
}

/// Removes all cgroups of the node in `node_dir`, after its containers have been removed.
pub(crate) async fn remove_hierarchy(node_dir: &Path) -> anyhow::Result<()> {
    for hierarchy in Hierarchy::existing(&hierarchy::root_name(node_dir)) {
        hierarchy.remove(&[]).await?;
    }
    Ok(())
}
