//! The cgroup, the OCI runtime and the shim in which a pod's containers run.
//!
//! They are chosen once per sandbox and recorded in its labels. A sandbox of an older release has no such
//! labels, so its pod stays in Docker's default cgroup.

use std::sync::LazyLock;
use std::time::Duration;

use k8s_openapi::api::node::v1::RuntimeClass;

use super::model::PodModel;
use super::settings::{self, Ceiling};
use super::shims::ShimGrouping;
use super::shims::network_volumes::has_network_volume;
use super::shims::seats::Workload;
use crate::client::Target;
use crate::object::container_settings::{ContainerSettings, OPEN_FILES_DEFAULT};
use crate::object::{Status, meta};
use crate::reconcile::Object;
use crate::runtime::cgroups::{CgroupLimits, PIDS_MAX};
use crate::runtime::engine::{Container, ContainerSpec, EngineError};
use crate::runtime::{Host, Kubelet, labels};

const CGROUP_PARENT_LABEL: &str = "io.clusterd.cgroup-parent";
const RUNTIME_LABEL: &str = "io.clusterd.runtime";

/// The kernel's highest limit of open files (`RLIMIT_NOFILE`).
static OPEN_FILES_MAX: LazyLock<Option<i64>> = LazyLock::new(|| {
    const PATH: &str = "/proc/sys/fs/nr_open";
    let kernel_max = std::fs::read_to_string(PATH)
        .inspect_err(|error| tracing::debug!(%error, "failed to read {PATH}"))
        .ok()?;
    kernel_max.trim().parse().ok()
});

/// The runtime or the cgroup of a new sandbox cannot be determined.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum PlacementError {
    #[error("cannot get RuntimeClass {class:?}: {status}")]
    RuntimeClass { class: String, status: Box<Status> },
    #[error(
        "no runtime for {handler:?} is configured: RuntimeClass {class:?} needs it under \"runtimes\" \
         in Docker's daemon.json on node {node}, which has {}",
        configured.join(", ")
    )]
    UnknownHandler { handler: String, class: String, node: String, configured: Vec<String> },
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The engine failed while the pod's cgroup was being created.
    #[error(transparent)]
    Cgroup(anyhow::Error),
}

/// The cgroup parent, OCI runtime and shim group of a pod's containers. Empty values select the defaults.
#[derive(Clone, Debug, Default)]
pub(in crate::runtime) struct Placement {
    cgroup_parent: String,
    runtime: String,
    shim_group: String,
}

impl Placement {
    /// Resolves the pod's RuntimeClass and creates the pod's cgroup, for a new sandbox.
    pub(in crate::runtime) async fn prepare(
        kubelet: &Kubelet,
        model: &PodModel,
        limits: &CgroupLimits,
    ) -> Result<Self, PlacementError> {
        let runtime = match model.spec().runtime_class_name.as_deref() {
            None | Some("") => String::new(),
            Some(class) => resolve_runtime_class(kubelet, class).await?,
        };

        let parent = match kubelet.cgroups.apply_pod(kubelet, &model.pod, limits).await {
            Ok(parent) => parent,
            // Fail pod setup on a container engine error, instead of running the pod without its cgroup.
            Err(error) if error.is::<EngineError>() => return Err(PlacementError::Cgroup(error)),
            Err(error) => {
                kubelet.cgroups.warn_once(&error);
                None
            }
        };

        let shim_group = choose_shim_group(kubelet, model).await;
        Ok(Self {
            cgroup_parent: parent.unwrap_or_default(),
            runtime,
            shim_group: shim_group.unwrap_or_default(),
        })
    }

    pub(in crate::runtime) fn from_sandbox(sandbox: &Container) -> Self {
        let label = |name: &str| sandbox.labels.get(name).cloned().unwrap_or_default();
        Self {
            cgroup_parent: label(CGROUP_PARENT_LABEL),
            runtime: label(RUNTIME_LABEL),
            // A sandbox without a group has a shim of its own, which its id names.
            shim_group: sandbox.labels.get(labels::SHIM_GROUP).unwrap_or(&sandbox.id).clone(),
        }
    }

    /// Returns the same placement with a shim for this pod alone.
    pub(in crate::runtime) fn with_own_shim(&self) -> Self {
        Self { shim_group: String::new(), ..self.clone() }
    }

    pub(in crate::runtime) fn cgroup_parent(&self) -> &str {
        &self.cgroup_parent
    }

    fn sandbox_labels(&self) -> impl Iterator<Item = (String, String)> {
        let all = [
            (CGROUP_PARENT_LABEL, &self.cgroup_parent),
            (RUNTIME_LABEL, &self.runtime),
            (labels::SHIM_GROUP, &self.shim_group),
        ];
        let set = all.into_iter().filter(|(_, value)| !value.is_empty());
        set.map(|(name, value)| (name.to_owned(), value.clone()))
    }

    pub(in crate::runtime) fn supports_recursive_read_only(&self, kubelet: &Kubelet) -> bool {
        kubelet.engine_features.lock().recursive_read_only_runtimes.contains(&self.runtime)
    }

    /// Sets the limits of the pod's cgroup, if the pod has one.
    pub(in crate::runtime) async fn set_pod_limits(
        &self,
        kubelet: &Kubelet,
        model: &PodModel,
        limits: &CgroupLimits,
    ) -> anyhow::Result<()> {
        if self.cgroup_parent.is_empty() {
            return Ok(());
        }
        kubelet.cgroups.apply_pod(kubelet, &model.pod, limits).await.map(drop)
    }

    /// Completes the sandbox's spec. The sandbox always uses the default OCI runtime, because the node
    /// configures its network namespace.
    pub(in crate::runtime) fn apply_to_sandbox(&self, model: &PodModel, spec: &mut ContainerSpec) {
        if !self.shim_group.is_empty() {
            let Workload { name, controller, .. } = Workload::of(model);
            spec.labels.insert(labels::WORKLOAD.to_owned(), name);
            spec.labels.insert(labels::CONTROLLER.to_owned(), controller);
        }

        spec.labels.extend(self.sandbox_labels());
        spec.cgroup_parent.clone_from(&self.cgroup_parent);
        spec.shim_group.clone_from(&self.shim_group);
        spec.discards_output = true;
    }

    /// Sets the cgroup, the OCI runtime and the limits of one of the pod's containers.
    pub(in crate::runtime) fn apply(
        &self,
        host: &Host,
        model: &PodModel,
        spec: &mut ContainerSpec,
    ) {
        // Raising the limit of open files needs CAP_SYS_RESOURCE, as does the lowest OOM score.
        let may_raise_limits = host.machine.oom_floor <= -1000;
        // Another runtime may need another kind of shim, and is often chosen for its isolation.
        let shim_group = self.runtime.is_empty().then(|| self.shim_group.clone());

        // This is the limit of k3s. Docker's default can be a billion, and some programs allocate memory or
        // loop for each possible descriptor.
        let open_files = OPEN_FILES_MAX.map(|highest| highest.min(OPEN_FILES_DEFAULT));
        let ceiling = Ceiling { may_raise_limits, open_files: *OPEN_FILES_MAX };
        // Without an explicit PID limit, a container gets systemd's low default `TasksMax`.
        let default_pids = (!self.cgroup_parent.is_empty()).then_some(PIDS_MAX);
        let own_pids =
            ContainerSettings::of(&model.pod).pids_limit.map(|limit| limit.min(PIDS_MAX));

        spec.stop_timeout = Some(Duration::from_secs(model.grace_seconds().max(0).unsigned_abs()));
        spec.runtime.clone_from(&self.runtime);
        spec.open_files_limit = if may_raise_limits { open_files } else { None };
        spec.pids_limit = own_pids.or(default_pids);
        spec.tuning = settings::tuning(host, model, ceiling);
        spec.cgroup_parent.clone_from(&self.cgroup_parent);
        spec.shim_group = shim_group.unwrap_or_default();
    }
}

/// Returns the group of a new sandbox, or `None` if its pod gets a shim of its own.
async fn choose_shim_group(kubelet: &Kubelet, model: &PodModel) -> Option<String> {
    // An earlier attempt may have left a seat.
    kubelet.shims.leave(model.pod.uid());

    let scope = {
        let features = kubelet.engine_features.lock();
        let scope = format!("{}/{}", kubelet.config.name, features.containerd_revision);
        features.has_shim_groups.then_some(scope)?
    };

    let may_share = match kubelet.options.shim_grouping {
        ShimGrouping::Pod => false,
        ShimGrouping::Node => true,
        ShimGrouping::Pool => {
            kubelet.shims.is_open_to(model.pod.namespace()).await
                && !has_network_volume(model, &kubelet.volumes.records).await
        }
    };
    may_share.then(|| kubelet.shims.place(model, &scope))
}

/// Returns the handler of a RuntimeClass, if Docker has a runtime of that name.
async fn resolve_runtime_class(host: &Host, class: &str) -> Result<String, PlacementError> {
    let found = host.client.get(&Target::object(&RuntimeClass::gvr(), "", class)).await;
    let found = found.map_err(|status| PlacementError::RuntimeClass {
        class: class.to_owned(),
        status: Box::new(status),
    })?;
    let handler = meta::text(&found, &["handler"]);

    let runtimes = host.engine.features().await?.runtimes;
    if runtimes.iter().any(|runtime| runtime == handler) {
        return Ok(handler.to_owned());
    }

    Err(PlacementError::UnknownHandler {
        handler: handler.to_owned(),
        class: class.to_owned(),
        node: host.config.name.clone(),
        configured: runtimes,
    })
}
