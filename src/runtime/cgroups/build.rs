//! The cgroup in which the steps of a build run, beside that of all pods.

use std::path::Path;

use anyhow::{Result, bail, ensure};

use super::hierarchy::{self, Driver, Hierarchy};
use super::limits::CgroupLimits;
use crate::runtime::Host;
use crate::stdx::os::memory::available_bytes;
use crate::stdx::tasks::blocking::spawn_blocking;

/// Gives a build the CPU weight of a tenth of a core. The pods together have the weight of all cores.
const CPU_MILLICORES: i64 = 100;
const PIDS_MAX: i64 = 4096;
/// What a build leaves of the free memory, so that the pods can grow meanwhile.
const SPARE_BYTES: i64 = 200 << 20;
const MEMORY_BYTES_MIN: i64 = 128 << 20;

pub(in crate::runtime) struct BuildCgroup {
    hierarchy: Hierarchy,
    pub memory_bytes: i64,
}

pub(super) fn root_name(node_dir: &Path) -> String {
    format!("{}_build", hierarchy::root_name(node_dir))
}

impl BuildCgroup {
    /// Creates the cgroup. It gets half of the host's memory, or less if that much is not free.
    pub(in crate::runtime) async fn create(host: &Host) -> Result<Self> {
        let driver = match host.engine.features().await?.cgroup_driver.as_str() {
            "cgroupfs" => Driver::Cgroupfs,
            "systemd" => Driver::Systemd,
            _ => bail!("the node's Docker uses no cgroups"),
        };
        let can_limit = host.engine_info.read().memory_limits;
        ensure!(can_limit, "the node's kernel has no memory cgroups: turn them on");

        let directory = host.config.data_dir.clone();
        let hierarchy = spawn_blocking(move || Hierarchy::new(&root_name(&directory), driver));
        let hierarchy = hierarchy.await??;

        let free = available_bytes().and_then(|bytes| i64::try_from(bytes).ok());
        let memory_bytes = (host.machine.memory / 2).min(free.unwrap_or(i64::MAX) - SPARE_BYTES);
        ensure!(memory_bytes >= MEMORY_BYTES_MIN, "the node has too little free memory");

        let limits = CgroupLimits {
            memory: Some(memory_bytes),
            pids: Some(PIDS_MAX),
            ..CgroupLimits::unlimited(CPU_MILLICORES)
        };
        hierarchy.apply(&[], &limits).await?;
        Ok(Self { hierarchy, memory_bytes })
    }

    /// Returns the value of `--cgroup-parent` for Docker's own containers.
    pub(in crate::runtime) fn engine_parent(&self) -> String {
        self.hierarchy.engine_parent(&[])
    }

    /// Returns the same for BuildKit, which takes a path whatever Docker's cgroup driver is.
    pub(in crate::runtime) fn path(&self) -> String {
        format!("/{}", self.engine_parent().trim_start_matches('/'))
    }

    /// A slice stays, because systemd stops it only later, which could kill the next build.
    pub(in crate::runtime) async fn remove(self) {
        if self.hierarchy.driver == Driver::Cgroupfs
            && let Err(error) = self.hierarchy.remove(&[]).await
        {
            tracing::debug!("failed to remove the cgroup of a build: {error:#}");
        }
    }
}
