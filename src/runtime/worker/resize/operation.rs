//! Applies a resize to a pod's cgroup and its running containers, and records it in the pod's directory.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use serde::{Deserialize, Serialize};

use crate::reconcile::Object;
use crate::runtime::cgroups::{self, CgroupLimits};
use crate::runtime::engine::Container;
use crate::runtime::pod::allocation::Allocation;
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::pod::placement::Placement;
use crate::runtime::pod::resources::{ContainerResources, container_cgroup_settings};
use crate::runtime::{Host, Kubelet, SharedKubelet};
use crate::stdx::tasks::blocking::spawn_blocking;

/// A container that was started before a resize and does not have the allocated resources yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct OutdatedContainer {
    pub id: String,
    /// The resources to report in the container's status.
    pub reported: core::ResourceRequirements,
    /// The resources currently applied to the container's cgroup.
    pub actual: ContainerResources,
    /// Whether the container's `resizePolicy` requires a restart.
    pub needs_restart: bool,
}

/// A resize that the node has accepted and not yet completed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AcceptedResize {
    /// The pod's `metadata.generation` at which the resize was requested.
    pub generation: Option<i64>,
    /// The pod-level resources to report until the resize completes.
    pub reported: core::ResourceRequirements,
    /// The pod cgroup's limits during the resize, high enough for both the old and the new container
    /// resources.
    pub interim_limits: CgroupLimits,
}

/// The state of a pod's resizes that must survive a restart. Only a resized pod has this file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub allocation: Allocation,
    pub accepted: Option<AcceptedResize>,
    /// The containers that have not been resized yet, by name.
    pub outdated: BTreeMap<String, OutdatedContainer>,
}

impl Checkpoint {
    fn path(host: &Host, model: &PodModel) -> PathBuf {
        host.config.pod_dir(model.pod.uid()).join("resources.json")
    }

    /// Returns `None` without a usable file. The pod's status then gives the allocation.
    pub(super) async fn read(kubelet: &Kubelet, model: &PodModel) -> Option<Self> {
        let path = Self::path(kubelet, model);
        let read = tokio::fs::read(&path).await;

        match read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(checkpoint) => Some(checkpoint),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "failed to read the pod's resources");
                None
            }
        }
    }

    async fn write(&self, host: &Host, model: &PodModel) -> anyhow::Result<()> {
        let path = Self::path(host, model);
        let bytes = serde_json::to_vec(self)?;

        let write = move || {
            path.parent().map(std::fs::create_dir_all).transpose()?;
            crate::stdx::os::files::replace(&path, &bytes)
        };
        let written = spawn_blocking(write).await?;
        written.map_err(|error| anyhow::anyhow!("cannot record the pod's resources: {error}"))
    }
}

/// The result of a [`ResizeOperation`].
#[derive(Debug, Default)]
pub(in crate::runtime::worker) struct ResizeOutcome {
    /// The names of the containers that now have the allocated resources.
    pub(super) updated: Vec<String>,
    /// Whether the pod's cgroup has its final limits.
    pub(super) is_complete: bool,
    pub(super) error: Option<String>,
}

/// A running container that is resized without a restart.
pub(super) struct InPlaceResize {
    pub unit: PodContainer,
    pub container: Container,
    /// The resources currently applied to the container's cgroup.
    pub actual: ContainerResources,
}

/// One attempt to apply a resize to the pod's cgroups. It can be repeated after a failure or a crash.
pub(super) struct ResizeOperation {
    pub kubelet: SharedKubelet,
    pub model: Arc<PodModel>,
    pub placement: Placement,
    pub checkpoint: Checkpoint,
    pub in_place: Vec<InPlaceResize>,
    pub interim_limits: CgroupLimits,
    /// The pod cgroup's limits after the resize; `None` while a container that must restart still runs.
    pub final_limits: Option<CgroupLimits>,
}

impl ResizeOperation {
    pub(super) async fn run(mut self) -> ResizeOutcome {
        let mut updated = Vec::new();
        let error = self.apply(&mut updated).await.err().map(|error| format!("{error:#}"));
        ResizeOutcome {
            updated,
            is_complete: error.is_none() && self.final_limits.is_some(),
            error,
        }
    }

    /// Applies the resize. The pod cgroup's limits are raised first and lowered last, because container
    /// limits cannot exceed them.
    async fn apply(&mut self, updated: &mut Vec<String>) -> anyhow::Result<()> {
        let kubelet = &self.kubelet;
        let model = &self.model;
        self.checkpoint.write(kubelet, model).await?;

        for InPlaceResize { unit, container, actual } in &self.in_place {
            self.check_container_memory(unit, container, actual).await?;
        }

        self.placement.set_pod_limits(kubelet, model, &self.interim_limits).await?;
        for InPlaceResize { unit, container, .. } in &self.in_place {
            let settings = container_cgroup_settings(model, unit, &kubelet.machine);
            kubelet.engine.update(&container.id, &settings).await?;
            let memory_limit = ContainerResources::new(model, unit).memory_limit;
            if cgroups::needs_memory_options(kubelet, memory_limit) {
                cgroups::set_container_memory_options(container, memory_limit).await;
            }

            self.checkpoint.outdated.remove(unit.name());
            updated.push(unit.name().to_owned());
        }

        if let Some(limits) = &self.final_limits {
            self.check_pod_memory(limits).await?;
            self.placement.set_pod_limits(kubelet, model, limits).await?;
            self.checkpoint.accepted = None;
        }

        self.checkpoint.write(kubelet, model).await
    }

    async fn check_container_memory(
        &self,
        unit: &PodContainer,
        container: &Container,
        actual: &ContainerResources,
    ) -> anyhow::Result<()> {
        let limit = ContainerResources::new(&self.model, unit).memory_limit;
        if limit == 0 || (1..=limit).contains(&actual.memory_limit) {
            return Ok(());
        }

        let used = self.kubelet.engine.usage(&container.id).await?.working_set;
        check_memory_limit(&format!("container {:?}", unit.name()), limit, used)
    }

    async fn check_pod_memory(&self, limits: &CgroupLimits) -> anyhow::Result<()> {
        let lowered = limits.memory.filter(|_| limits.memory != self.interim_limits.memory);
        let Some(limit) = lowered else { return Ok(()) };
        let Some(cgroup) = self.kubelet.cgroups.pod_cgroup(&self.model.pod) else { return Ok(()) };

        let usage = spawn_blocking(move || cgroup.usage()).await?;
        check_memory_limit("pod", limit, usage.map_or(0, |usage| usage.working_set))
    }
}

/// Refuses a memory limit that would cause an OOM kill at once.
fn check_memory_limit(subject: &str, limit: i64, used: u64) -> anyhow::Result<()> {
    anyhow::ensure!(
        used < limit.unsigned_abs(),
        "cannot decrease memory limits: attempting to set {subject} memory limit ({limit}) below \
         current usage ({used})"
    );
    Ok(())
}
