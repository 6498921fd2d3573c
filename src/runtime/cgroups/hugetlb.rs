//! Limits the huge pages of pods and containers.
//!
//! Neither Docker nor systemd has a setting for them, so the node writes the cgroup files itself. Programs
//! map their pages as they start, so the node creates a container's cgroup before the OCI runtime would.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::hierarchy::write_file;
use super::limits::Version;
use crate::model::predicates::{Amounts, amounts, pod_limits};
use crate::object::well_known::HUGE_PAGES_PREFIX;
use crate::runtime::host_paths::CGROUP_ROOT;
use crate::runtime::huge_pages::{self, Pool};
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::stdx::os::optional_io::or_log;

/// The limits in bytes for one container, by resource name. A size without a limit cannot be used.
pub(in crate::runtime) struct HugePageLimits {
    pools: Vec<Pool>,
    pod: Amounts,
    container: Amounts,
}

impl HugePageLimits {
    /// Returns `None` if the host has no huge pages.
    pub(in crate::runtime) fn new(model: &PodModel, unit: &PodContainer) -> Option<Self> {
        let pools = huge_pages::pools();
        pools.iter().any(|pool| pool.pages > 0).then(|| Self::with_pools(model, unit, pools))
    }

    fn with_pools(model: &PodModel, unit: &PodContainer, pools: Vec<Pool>) -> Self {
        let mut pod = pod_limits(&model.pod);
        pod.retain(|name, _| name.starts_with(HUGE_PAGES_PREFIX));

        // The container's own limit replaces the pod-level one.
        let levels = model.spec().resources.iter().chain(&unit.spec.resources);
        let container = levels.flat_map(|level| amounts(level.limits.as_ref())).collect();
        Self { pools, pod, container }
    }

    pub(in crate::runtime) fn are_requested(&self) -> bool {
        !self.pod.is_empty()
    }

    /// Limits a container's cgroup, given relative to a mount point, and its pod's. Returns the container's
    /// directory. Does blocking I/O.
    pub(super) fn apply(&self, cgroup: &Path) -> anyhow::Result<PathBuf> {
        let controller = Controller::find().context("the hugetlb cgroup controller is missing")?;
        let dir = controller.create(cgroup)?;

        // Without a request, the other containers may be using pages from a time when they had no limit.
        if let Some(pod_dir) = dir.parent().filter(|_| self.are_requested()) {
            controller.write_limits(pod_dir, &self.pools, &self.pod)?;
        }
        controller.write_limits(&dir, &self.pools, &self.container)?;
        Ok(dir)
    }
}

/// The file system that has the hugetlb controller.
struct Controller {
    mount_point: PathBuf,
    version: Version,
}

impl Controller {
    fn find() -> Option<Self> {
        let root = Path::new(CGROUP_ROOT);
        if root.join("hugetlb/tasks").exists() {
            return Some(Self { mount_point: root.join("hugetlb"), version: Version::V1 });
        }

        // A host with both versions has the controllers that v1 does not use in `unified`.
        let mount_point = [root.to_owned(), root.join("unified")].into_iter().find(|dir| {
            let names = or_log(std::fs::read_to_string(dir.join("cgroup.controllers")), dir);
            names.is_some_and(|names| names.contains("hugetlb"))
        })?;
        Some(Self { mount_point, version: Version::V2 })
    }

    /// Creates a cgroup that has this controller.
    fn create(&self, cgroup: &Path) -> anyhow::Result<PathBuf> {
        let mut dir = self.mount_point.clone();
        for name in cgroup {
            if self.version == Version::V2 {
                write_file(&dir.join("cgroup.subtree_control"), "+hugetlb")
                    .with_context(|| format!("cannot enable hugetlb in {}", dir.display()))?;
            }

            dir.push(name);
            std::fs::create_dir_all(&dir)
                .with_context(|| format!("cannot create {}", dir.display()))?;
        }
        Ok(dir)
    }

    fn write_limits(&self, dir: &Path, pools: &[Pool], limits: &Amounts) -> anyhow::Result<()> {
        let setting = match self.version {
            Version::V1 => "limit_in_bytes",
            Version::V2 => "max",
        };

        for pool in pools {
            let bytes = limits.get(&pool.resource_name()).copied().unwrap_or(0).to_string();
            let size = size_name(pool.page_bytes);
            let usage = dir.join(format!("hugetlb.{size}.{setting}"));
            write_file(&usage, &bytes).with_context(|| usage.display().to_string())?;

            // With a limit on reservations (Linux 5.7), `mmap` fails, and a program such as PostgreSQL falls
            // back to ordinary pages. The limit on usage alone would end it with SIGBUS.
            let reservations = dir.join(format!("hugetlb.{size}.rsvd.{setting}"));
            match write_file(&reservations, &bytes) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => result.with_context(|| reservations.display().to_string())?,
            }
        }
        Ok(())
    }
}

/// Returns a page size as the kernel spells it in file names.
fn size_name(bytes: i64) -> String {
    match bytes.trailing_zeros() {
        30.. => format!("{}GB", bytes >> 30),
        20.. => format!("{}MB", bytes >> 20),
        _ => format!("{}KB", bytes >> 10),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;
    use crate::runtime::pod::model::tests::pod_model_from_spec;

    const RESOURCE: &str = "hugepages-2Mi";

    #[test]
    fn a_container_has_its_own_limit_or_else_the_pod_level_one() {
        let own = json!({"limits": {RESOURCE: "2Mi"}});
        let mut spec = json!({"containers": [
            {"name": "a", "resources": own}, {"name": "b", "resources": own}, {"name": "c"}]});
        let summed = pod_model_from_spec(spec.clone());
        spec["resources"] = json!({"limits": {RESOURCE: "8Mi"}});
        let shared = pod_model_from_spec(spec);

        for (model, name, pod, container) in [
            (&summed, "a", 4, Some(2)),
            (&summed, "c", 4, None),
            (&shared, "a", 8, Some(2)),
            (&shared, "c", 8, Some(8)),
        ] {
            let limits = HugePageLimits::with_pools(model, model.unit(name).unwrap(), Vec::new());
            assert_eq!(limits.pod[RESOURCE] >> 20, pod);
            assert_eq!(limits.container.get(RESOURCE).map(|bytes| bytes >> 20), container);
        }
    }

    #[test]
    fn usage_and_reservations_are_limited_for_every_size() {
        let pools = [64 << 10, 2 << 20, 1 << 30].map(|page_bytes| Pool { page_bytes, pages: 1 });
        let limits = [(RESOURCE.to_owned(), 4 << 20)].into();

        for (version, setting) in [(Version::V1, "limit_in_bytes"), (Version::V2, "max")] {
            let dir = tempfile::tempdir().unwrap();
            let files = ["64KB", "2MB", "2MB.rsvd", "1GB"]
                .map(|size| dir.path().join(format!("hugetlb.{size}.{setting}")));
            files.iter().for_each(|file| fs::write(file, "").unwrap());

            let controller = Controller { mount_point: PathBuf::new(), version };
            controller.write_limits(dir.path(), &pools, &limits).unwrap();
            let written = files.map(|file| fs::read_to_string(file).unwrap());
            assert_eq!(written, ["0", "4194304", "4194304", "0"]);
        }
    }
}
