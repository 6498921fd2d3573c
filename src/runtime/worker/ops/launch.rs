//! Creates a container from its finished spec, and starts it.

use std::path::PathBuf;

use super::{StartContainerOperation, try_inspect};
use crate::reconcile::{EventType, Object};
use crate::runtime::cgroups::HugePageLimits;
use crate::runtime::engine::{ContainerSpec, EngineError, State};
use crate::runtime::pod::shims::StartOutcome;
use crate::runtime::pod::shims::seats::Workload;
use crate::runtime::pod::start_error;
use crate::runtime::worker::setup::remove_container_attempt;
use crate::runtime::worker::start_limiter::StartPermit;
use crate::runtime::worker::{StartError, plan};
use crate::stdx::os::optional_io::or_log;

impl StartContainerOperation {
    /// Waits for a start that an earlier process may have begun, and returns the container's id if it has
    /// started. A list shows such a container as created, but replacing it would run its program twice.
    pub(super) async fn finish_left_start(&self) -> Option<String> {
        let left = try_inspect(&self.kubelet, self.unstarted.as_deref()?).await?;
        let has_started =
            matches!(left.state, State::Running { .. } | State::Exited { started_at: Some(_), .. });
        has_started.then_some(left.id)
    }

    /// The pods of one controller queue one at a time. Another pod would otherwise wait behind all replicas
    /// of a workload whose starts hang.
    pub(super) async fn wait_for_permit(&self) -> StartPermit<'_> {
        let queue = format!("starts of {}", Workload::of(&self.model).controller);
        let _place = self.kubelet.volumes.acquire_named_lock(&queue).await;
        self.kubelet.turns.container().await
    }

    /// Starts the container, and returns its id. It is created first, unless `created` has its id.
    pub(super) async fn create_and_start(
        &self,
        mut spec: ContainerSpec,
        mut created: Option<String>,
    ) -> Result<String, StartError> {
        if self.kubelet.shims.needs_own_shim(&self.model, &spec, self.attempt) {
            spec.shim_group.clear();
            // A container that has the group is replaced, because the new one needs its name.
            created = None;
        }

        // Only a container with a group gets stuck, so there are at most two rounds.
        loop {
            let id = match created.take() {
                Some(id) => id,
                None => self.create(&spec).await?,
            };
            if self.start(&spec, &id).await? == StartOutcome::Started {
                self.record_event("Started", "Container started");
                return Ok(id);
            }

            Box::pin(self.discard_stuck(&id)).await?;
            spec.shim_group.clear();
        }
    }

    pub(super) async fn create(&self, spec: &ContainerSpec) -> Result<String, StartError> {
        let created = self.create_container(spec).await;
        let id = created.map_err(|error| self.create_error(error))?;
        self.record_event("Created", "Container created");
        if let Some(heritage) = &self.heritage
            && let Err(error) = heritage.pass_on(&self.kubelet, &id, &spec.image).await
        {
            self.record_failure(&format!("{error:#}"));
        }

        let Self { kubelet, model, unit, .. } = self;
        let attached = kubelet.first_attaches.connect(kubelet, model, unit, &id).await;
        attached
            .map_err(|error| self.retryable_start_error("ContainerCreating", &error.to_string()))?;
        Ok(id)
    }

    async fn create_container(&self, spec: &ContainerSpec) -> Result<String, EngineError> {
        let Self { kubelet, model, unit, .. } = self;
        match kubelet.engine.create(spec).await {
            Err(EngineError::Conflict(_)) => {
                remove_container_attempt(kubelet, model, unit.name(), self.attempt).await?;
                kubelet.engine.create(spec).await
            }
            other => other,
        }
    }

    async fn start(&self, spec: &ContainerSpec, id: &str) -> Result<StartOutcome, StartError> {
        let Self { kubelet, model, unit, .. } = self;
        let cgroup = self.limit_huge_pages(id).await;

        // A start in a frozen cgroup fails, which would count as an exit.
        let _thawed = kubelet.volumes.readers.thawed(model.pod.uid()).await;
        let error = match kubelet.shims.start(&*kubelet.engine, model, spec, id).await {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };

        let message = start_error::without_values(&error.to_string(), &unit.spec);
        self.record_failure(&message);
        let mut failed = self.retryable_start_error("RunContainerError", &message);
        failed.container = try_inspect(kubelet, id).await.map(Box::new);
        // A container that failed to start counts as exited, so the restart backoff applies.
        failed.retry = Some(kubelet.clock.now());

        // The OCI runtime, which would remove the cgroup, may not have run. But after a timeout, Docker can
        // still start the container, which then needs its limits.
        let has_exited = plan::exit_code(failed.container.as_deref()).is_some();
        if has_exited && let Some(cgroup) = cgroup {
            or_log(tokio::fs::remove_dir(&cgroup).await, &cgroup);
        }
        Err(failed)
    }

    /// Removes a container whose start was ended for the sake of its shim. That counts as no run.
    async fn discard_stuck(&self, id: &str) -> Result<(), StartError> {
        let message =
            "The start was slow and held up other pods, so the container gets its own shim";
        self.record_event("SlowStart", message);

        // The container has the files of the previous run, which would be removed with it.
        if let Some(heritage) = &self.heritage {
            let kept = heritage.take_back_from(&self.kubelet, id).await;
            kept.map_err(|error| self.create_error(format!("{error:#}")))?;
        }
        self.kubelet.engine.remove(id).await.map_err(|error| self.create_error(error))
    }

    /// Returns the cgroup that it has created. As with other pod cgroups, a failure stops no container.
    async fn limit_huge_pages(&self, id: &str) -> Option<PathBuf> {
        let Self { kubelet, model, unit, .. } = self;
        if self.placement.cgroup_parent().is_empty() {
            return None;
        }

        let limits = HugePageLimits::new(model, unit)?;
        let are_requested = limits.are_requested();
        let error = match kubelet.cgroups.limit_huge_pages(&model.pod, id, limits).await {
            Ok(cgroup) => return Some(cgroup),
            Err(error) => error.context("huge pages are not limited"),
        };

        kubelet.cgroups.warn_once(&error);
        if are_requested {
            let message = format!("{error:#}");
            kubelet.pod_event(model, EventType::Warning, "HugePagesNotLimited", message);
        }
        None
    }
}
