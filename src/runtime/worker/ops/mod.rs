//! A pod worker's operations: setup, container start and teardown. Each is a future that
//! returns an [`OperationResult`] and has no access to the worker's state.

mod compose;
pub(super) mod early;
mod launch;

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::LifecycleHandler;
use tokio_util::sync::CancellationToken;

use super::compose_hooks::{ComposeHooks, Moment};
use super::health::PostStart;
use super::kill::KillContainerOperation;
use super::own_files::Heritage;
use super::plan::{self, POD_KEY, Round};
use super::setup::{SandboxRequest, read_env_and_volume_inputs, set_up_pod, try_remove_container};
use super::status::Waiting;
use super::{OperationResult, RETRY, StartError, Worker, hooks};
use crate::object::annotations::STACK_LABEL;
use crate::object::lifecycle::HOOK_TIME_MAX;
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{EventType, Object};
use crate::runtime::engine::{Container, ContainerSpec, EngineError, State};
use crate::runtime::node::cri_logs;
use crate::runtime::pod::config_cache::SyncTimeout;
use crate::runtime::pod::container_spec::{self, ContainerInputs};
use crate::runtime::pod::env::Snapshot;
use crate::runtime::pod::env_files::EnvFiles;
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::pod::placement::Placement;
use crate::runtime::pod::resources::ContainerResources;
use crate::runtime::pod::user;
use crate::runtime::server::streaming::first_attach::awaits_client;
use crate::runtime::volumes::copies::restore_test;
use crate::runtime::volumes::stack::{anonymous, host_paths, rescue};
use crate::runtime::volumes::{self, Volumes};
use crate::runtime::{
    Host, SharedHost, SharedKubelet, cgroups, devices, images, labels, static_pods,
};
use crate::stdx::tasks::blocking::spawn_blocking;

/// Timeout for the initial sync of the Service informer.
const SERVICES_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of container instances retained per container name: the current and the previous one.
const RETAINED_ATTEMPTS: usize = 2;
/// The same in a stack, whose log also has the runs before a crash.
const RETAINED_STACK_ATTEMPTS: usize = 10;

/// The cluster state that a container's environment needs has not arrived.
#[derive(Debug, thiserror::Error)]
enum InputsError {
    #[error("services have not yet been read at least once, cannot construct envvars")]
    Services,
    #[error(transparent)]
    Sources(#[from] SyncTimeout),
}

/// A step of a pod's teardown has failed.
#[derive(Debug, thiserror::Error)]
enum TeardownError {
    #[error("{0:#}")]
    Network(anyhow::Error),
    #[error("{0:#}")]
    Data(anyhow::Error),
    #[error(transparent)]
    Sandbox(#[from] EngineError),
    #[error(transparent)]
    Claims(#[from] devices::ClaimError),
    #[error(transparent)]
    Unmount(volumes::manager::UnmountError),
    #[error(transparent)]
    Files(#[from] std::io::Error),
    #[error(transparent)]
    FilesTask(#[from] tokio::task::JoinError),
}

impl Worker {
    pub(super) fn start_pod_setup(&mut self, attempt: u32) {
        self.busy.insert(POD_KEY.to_owned());
        self.forget_backoff_if_joining();
        if attempt > 0 && self.sandbox.is_some() {
            let message = "Pod sandbox changed, it will be killed and re-created.".to_owned();
            self.kubelet.pod_event(&self.model, EventType::Normal, "SandboxChanged", message);
        }

        if self.credentials.is_none() {
            let mailbox = self.mailbox.clone();
            let on_change = Arc::new(move || mailbox.send(super::Event::Sources));
            self.credentials =
                self.kubelet.credentials.follow(&self.kubelet.host, &self.model, on_change);
        }

        let credentials = self.credentials.clone();
        let kubelet = self.kubelet.clone();
        let model = self.model.clone();
        let stop = self.cancel_starts.clone();
        let request = SandboxRequest {
            attempt,
            existing: self.sandbox.clone(),
            limits: self.pod_cgroup_limits(),
            last_runs: self.last_runs(),
            announce_to: (attempt == 0 && early::is_possible(&model)).then(|| self.mailbox.clone()),
        };
        self.spawn_operation(POD_KEY, async move {
            let result = set_up_pod(&kubelet, &model, request, credentials, &stop).await;
            OperationResult::Setup(result.map_err(|error| error.to_string()))
        });
    }

    pub(super) fn start_container(&mut self, name: &str, attempt: u32) {
        let Some(unit) = self.model.unit(name).cloned() else { return };
        let Some(sandbox) = self.sandbox_id.clone() else { return };
        let start = self.begin_start(&unit, attempt, sandbox);

        let name = name.to_owned();
        self.spawn_operation(unit.name(), async move {
            let result = start.run().await;
            OperationResult::Start { name, result }
        });
    }

    /// Marks a container as starting, and returns the operation that the caller must run.
    fn begin_start(
        &mut self,
        unit: &PodContainer,
        attempt: u32,
        sandbox: String,
    ) -> StartContainerOperation {
        let name = unit.name();
        self.busy.insert(name.to_owned());
        if ComposeHooks::of(&self.model, unit, Moment::PostStart).is_some() {
            self.checks.post_start = Some(PostStart::Running);
        }

        let target = unit.target.as_ref().and_then(|target| {
            plan::newest(&self.attempts, target).map(|container| container.id.clone())
        });
        StartContainerOperation {
            kubelet: self.kubelet.clone(),
            model: self.model.clone(),
            unit: unit.clone(),
            attempt,
            round: Round::current(&self.model, &self.attempts).number,
            sandbox,
            placement: self.sandbox.as_ref().map(Placement::from_sandbox).unwrap_or_default(),
            target,
            volumes: self.volumes.clone(),
            addresses: self.addresses.clone(),
            address: self.probe_pod_ip(),
            unstarted: plan::newest(&self.attempts, name)
                .filter(|last| last.state == State::Created)
                .map(|last| last.id.clone()),
            remove: self.obsolete_containers(name),
            heritage: Heritage::of(&self.model, unit, &self.attempts),
            set_up: None,
            stop: self.cancel_starts.clone(),
        }
    }

    /// Returns the ids of the instances of a container that are removed before its next start.
    fn obsolete_containers(&self, name: &str) -> Vec<String> {
        let list = self.attempts.get(name).map(Vec::as_slice).unwrap_or_default();
        let is_of_stack = self.model.pod.label(STACK_LABEL).is_some();
        let retained = if is_of_stack { RETAINED_STACK_ATTEMPTS } else { RETAINED_ATTEMPTS };
        let old = list.iter().rev().skip(retained - 1);
        // Remove a container that was created but never started, because the new one needs its name.
        let unstarted = list.last().filter(|last| last.state == State::Created);

        unstarted.into_iter().chain(old).map(|container| container.id.clone()).collect()
    }

    /// Returns the name and the id of the last instance of each container that has been started.
    fn last_runs(&self) -> Vec<(String, String)> {
        let last = self.attempts.iter().filter_map(|(name, list)| {
            let last = list.iter().rfind(|container| container.state != State::Created)?;
            Some((name.clone(), last.id.clone()))
        });
        last.collect()
    }

    pub(super) fn start_pod_teardown(&mut self) {
        self.busy.insert(POD_KEY.to_owned());
        self.sandbox_id = None;
        self.credentials = None;
        let sandbox = self.sandbox.take();

        let kubelet = self.kubelet.clone();
        let model = self.model.clone();
        let last_runs = self.last_runs();
        self.spawn_operation(POD_KEY, async move {
            let result = async {
                rescue::park(&kubelet, &model, &last_runs).await.map_err(TeardownError::Data)?;
                teardown(&kubelet, &model, sandbox).await
            };
            let result = result.await;
            OperationResult::TearDown(result.map_err(|error| error.to_string()))
        });
    }
}

/// The operation that starts one container.
#[derive(Clone)]
struct StartContainerOperation {
    kubelet: SharedKubelet,
    model: Arc<PodModel>,
    unit: PodContainer,
    attempt: u32,
    round: u32,
    sandbox: String,
    placement: Placement,
    target: Option<String>,
    volumes: Volumes,
    addresses: Vec<IpAddr>,
    address: Option<IpAddr>,
    /// The id of a container that was created for this attempt, and is not known to have started.
    unstarted: Option<String>,
    remove: Vec<String>,
    heritage: Option<Heritage>,
    /// For a start that begins during the pod's setup: signals that the setup has succeeded.
    set_up: Option<CancellationToken>,
    stop: CancellationToken,
}

impl StartContainerOperation {
    /// Returns the id of the started container.
    async fn launch(&self) -> Result<String, StartError> {
        if let Some(id) = self.finish_left_start().await {
            return Ok(id);
        }

        if let Some(heritage) = &self.heritage {
            let kept = heritage.take_back(&self.kubelet).await;
            kept.map_err(|error| self.create_error(format!("{error:#}")))?;
        }
        self.remove_old_attempts().await;

        let spec = tokio::select! {
            built = Box::pin(self.build_spec_with_volumes_of_service()) => built?,
            // The pod is terminating, so the container is no longer needed.
            () = self.stop.cancelled() => return Err(self.retryable_start_error("ContainerCreating", "")),
        };

        let created = Box::pin(self.create_during_setup(&spec)).await?;
        let permit = tokio::select! {
            permit = self.wait_for_permit() => permit,
            () = self.stop.cancelled() => return Err(self.retryable_start_error("ContainerCreating", "")),
        };
        permit.run(self.create_and_start(spec, created)).await
    }

    async fn run(self) -> Result<Container, StartError> {
        let id = self.launch().await?;
        let container = self.inspect_container(&id).await?;

        let memory_limit = ContainerResources::new(&self.model, &self.unit).memory_limit;
        if cgroups::needs_memory_options(&self.kubelet, memory_limit) {
            cgroups::set_container_memory_options(&container, memory_limit).await;
        }

        if let Some(hooks) = ComposeHooks::of(&self.model, &self.unit, Moment::PostStart) {
            return Box::pin(self.run_compose_hooks(hooks, &id)).await;
        }

        let lifecycle = self.unit.spec.lifecycle.as_ref();
        let Some(hook) = lifecycle.and_then(|lifecycle| lifecycle.post_start.as_ref()) else {
            return Ok(container);
        };
        self.run_post_start_hook(&id, hook).await?;
        self.inspect_container(&id).await
    }

    async fn remove_old_attempts(&self) {
        for id in &self.remove {
            try_remove_container(&self.kubelet, id).await;
        }

        let Some(old) = self.attempt.checked_sub(RETAINED_ATTEMPTS as u32) else { return };
        let pod_dir = self.kubelet.config.pod_dir(self.model.pod.uid());
        let file = container_spec::termination_file(&pod_dir, self.unit.name(), old);
        if let Err(error) = tokio::fs::remove_file(&file).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::debug!(path = %file.display(), %error, "failed to remove a termination message");
        }
    }

    /// Builds the container's engine spec from its environment, images and devices.
    async fn build_container_spec(&self) -> Result<ContainerSpec, StartError> {
        let Self { kubelet, model, unit, .. } = self;
        let snapshot =
            self.read_container_inputs().await.map_err(|error| self.config_error(error))?;

        let image =
            images::ensure(kubelet, model, unit, &snapshot.secrets).await.map_err(image_error)?;
        let image_volumes = images::volumes::ensure(kubelet, model, unit, &snapshot.secrets).await;
        let mut volumes = image_volumes.map_err(image_error)?;
        volumes.extend(self.volumes.clone());
        volumes.extend(
            restore_test::lent_to(kubelet, model).map_err(|error| self.create_error(error))?,
        );

        let checked = volumes::manager::check_container_volumes(kubelet, model, unit).await;
        checked.map_err(|error| self.create_error(error))?;
        // Boxed, because few pods use it and every start would carry its state.
        Box::pin(images::populate::fill_empty_volumes(kubelet, model, unit, &image.id, &volumes))
            .await
            .map_err(|error| self.create_error(format!("{error:#}")))?;

        let inputs = ContainerInputs {
            attempt: self.attempt,
            sandbox: &self.sandbox,
            image: &image,
            snapshot: &snapshot,
            volumes: &volumes,
            target: self.target.as_deref(),
        };
        let mut spec = self.build_base_spec(&inputs).await?;
        let mounted = Box::pin(self.mount_lasting_data(&mut spec)).await;
        mounted.map_err(|error| self.create_error(format!("{error:#}")))?;

        Box::pin(volumes::selinux::relabel(kubelet, model, &volumes, &spec.mounts)).await;
        let user = Box::pin(user::apply(kubelet, model, unit, &image, &mut spec)).await;
        user.map_err(|error| self.config_error(error))?;
        let mounted = cri_logs::mount_if_needed(kubelet, model, unit, &mut spec).await;
        mounted
            .map_err(|error| self.create_error(format!("cannot provide /var/log/pods: {error}")))?;

        let of_host = devices::take_host_devices(model, unit, &mut spec).await;
        spec.devices = of_host.map_err(|error| self.config_error(format!("{error:#}")))?;
        let of_volumes = kubelet.volumes.container_volume_devices(model, unit);
        spec.devices.extend(of_volumes.map_err(|error| self.create_error(error))?);

        self.placement.apply(kubelet, model, &mut spec);
        // Viewers can read a log, and the output may be a database's dump.
        spec.discards_output = awaits_client(&model.pod, unit.name());
        let of_plugins = devices::prepare_container(kubelet, model, unit).await;
        of_plugins.map_err(|error| self.create_error(error))?.apply(&mut spec);

        let is_supported = self.placement.supports_recursive_read_only(kubelet);
        spec.recursive_read_only = container_spec::recursive_read_only_targets(unit, is_supported)
            .map_err(|error| self.config_error(error))?;
        if !spec.recursive_read_only.is_empty() {
            spec.labels.insert(labels::RECURSIVE_READ_ONLY.to_owned(), "true".to_owned());
        }

        Box::pin(volumes::manager::wait_for_copies(kubelet, model.pod.uid())).await;
        Ok(spec)
    }

    /// Puts the image's `VOLUME`s and a stack's anonymous volumes on PVCs, and checks a stack's bind mounts.
    async fn mount_lasting_data(&self, spec: &mut ContainerSpec) -> anyhow::Result<()> {
        let Self { kubelet, model, unit, .. } = self;
        let _lock = kubelet.volumes.acquire_named_lock(model.pod.uid()).await;
        host_paths::guard(kubelet, model).await?;

        let left = rescue::before_start(kubelet, model, unit, self.attempt == 0).await?;
        images::declared_volumes::mount_from_claims(kubelet, model, unit, spec).await?;
        anonymous::add_mounts(kubelet, model, unit, spec).await?;
        rescue::mount_in_place(spec, &left);
        Ok(())
    }

    /// Builds the part of the container's spec that follows from the pod and its env files.
    async fn build_base_spec(
        &self,
        inputs: &ContainerInputs<'_>,
    ) -> Result<ContainerSpec, StartError> {
        let Self { kubelet, model, unit, .. } = self;
        let files = self.read_env_files().await?;
        let mut spec =
            container_spec::build_container(kubelet, &kubelet.volumes, model, unit, inputs, &files)
                .map_err(|error| self.config_error(error))?;

        if self.round > 0 {
            spec.labels.insert(labels::ROUND.to_owned(), self.round.to_string());
        }
        Ok(spec)
    }

    async fn read_env_files(&self) -> Result<EnvFiles, StartError> {
        if !EnvFiles::are_used_by(&self.unit) {
            return Ok(EnvFiles::default());
        }

        let model = self.model.clone();
        let unit = Box::new(self.unit.clone());
        let volumes = self.volumes.clone();
        let read = spawn_blocking(move || EnvFiles::read(&model, &unit, &volumes));
        let files = read.await.map_err(|error| self.config_error(error))?;
        files.map_err(|error| self.config_error(error))
    }

    async fn inspect_container(&self, id: &str) -> Result<Container, StartError> {
        self.kubelet.engine.inspect(id).await.map_err(|error| {
            self.retryable_start_error("ContainerStatusUnknown", &error.to_string())
        })
    }

    async fn read_container_inputs(&self) -> Result<Snapshot, InputsError> {
        let services = &self.kubelet.services;
        // Do not wait for the Service informer for a static pod, which must start without a master.
        if !static_pods::is_static(&self.model.pod) {
            let synced = tokio::time::timeout(SERVICES_TIMEOUT, services.synced()).await;
            synced.map_err(|_| InputsError::Services)?;
        }

        let mut found =
            read_env_and_volume_inputs(&self.kubelet, &self.model, &self.addresses).await?;
        found.services = services.list(self.model.pod.namespace());
        found.services.extend(services.get("default", "kubernetes"));
        Ok(found)
    }

    async fn run_post_start_hook(
        &self,
        id: &str,
        hook: &LifecycleHandler,
    ) -> Result<(), StartError> {
        let run = hooks::run_handler(&self.kubelet, &self.unit, id, self.address, hook);
        let end = tokio::select! {
            end = run => end,
            () = self.stop.cancelled() => return Ok(()),
        };
        let Err(error) = end else { return Ok(()) };

        let name = format!("postStart hook of {}", self.unit.name());
        let error = hooks::record_failure(&self.kubelet, &self.model.pod, &name, error);
        self.kubelet.record_container_event(
            &self.model,
            &self.unit,
            EventType::Warning,
            "FailedPostStartHook",
            "PostStartHook failed".to_owned(),
        );

        let kill = KillContainerOperation {
            host: self.kubelet.host.clone(),
            model: self.model.clone(),
            unit: self.unit.clone(),
            id: id.to_owned(),
            grace: Duration::from_secs(u64::try_from(self.model.grace_seconds()).unwrap_or(0)),
            address: self.address,
            waiting_sidecars: None,
            hook_time: HOOK_TIME_MAX,
        };

        let mut failed = self.retryable_start_error("PostStartHookError", &error);
        failed.container = kill.run().await.map(Box::new);
        failed.retry = Some(self.kubelet.clock.now());
        Err(failed)
    }

    fn record_event(&self, reason: &str, message: &str) {
        self.kubelet.record_container_event(
            &self.model,
            &self.unit,
            EventType::Normal,
            reason,
            message.to_owned(),
        );
    }

    fn record_failure(&self, error: &str) {
        let message = format!("Error: {error}");
        self.kubelet.record_container_event(
            &self.model,
            &self.unit,
            EventType::Warning,
            "Failed",
            message,
        );
    }

    fn create_error(&self, error: impl Display) -> StartError {
        self.report_start_error("CreateContainerError", &error.to_string())
    }

    fn config_error(&self, error: impl Display) -> StartError {
        self.report_start_error(super::CONFIG_ERROR, &error.to_string())
    }

    fn report_start_error(&self, reason: &str, message: &str) -> StartError {
        self.record_failure(message);
        self.retryable_start_error(reason, message)
    }

    fn retryable_start_error(&self, reason: &str, message: &str) -> StartError {
        StartError {
            waiting: Waiting { reason: reason.to_owned(), message: message.to_owned() },
            retry: Some(self.kubelet.clock.now() + RETRY),
            container: None,
        }
    }
}

fn image_error(error: images::ImageError) -> StartError {
    StartError { waiting: error.waiting, retry: error.retry, container: None }
}

/// Returns a container's state after an operation on it. Without one, the worker waits for an engine event
/// or a relist.
pub(super) async fn try_inspect(host: &Host, id: &str) -> Option<Container> {
    let inspected = host.engine.inspect(id).await;
    inspected
        .inspect_err(
            |error| tracing::debug!(container = %id, %error, "failed to inspect container"),
        )
        .ok()
}

/// Releases the pod's sandbox, network, claims and volumes. Containers are retained for their logs.
async fn teardown(
    kubelet: &SharedKubelet,
    model: &PodModel,
    sandbox: Option<Container>,
) -> Result<(), TeardownError> {
    let uid = model.pod.uid();
    kubelet.shims.leave(uid);
    if !model.host_network() {
        kubelet.network.detach(uid).await.map_err(TeardownError::Network)?;
    }

    let removal = remove_sandbox(kubelet.clone(), uid.to_owned(), sandbox);
    if model.pod.is_deleting() && model.pod.label(STACK_LABEL).is_some() {
        // The sandbox has no address and no volume now, so a service's next pod need not wait for its
        // end. What remains after a failure goes with the pod's containers, or as an orphan.
        let stop = kubelet.tasks.stop_token();
        kubelet.tasks.spawn_once("sandbox removal", async move {
            if let Some(Err(error)) = stop.run_until_cancelled(removal).await {
                tracing::debug!(%error, "failed to remove a sandbox");
            }
        });
    } else {
        removal.await?;
    }

    // A failing driver must not keep the volumes, which an eviction may need to free.
    let unprepared = devices::unprepare_claims(kubelet, model).await;

    if let Err(error) = volumes::manager::unmount_pod_volumes(kubelet, uid).await {
        kubelet.pod_event(model, EventType::Warning, "FailedUnMount", error.to_string());
        return Err(TeardownError::Unmount(error));
    }

    let pod_dir = kubelet.config.pod_dir(uid);
    let cleaned = spawn_blocking(move || {
        // Termination message files are retained as long as their containers.
        volumes::clean(&pod_dir.join("volume-subpaths"))?;
        volumes::clean(&pod_dir.join("volumes"))
    });
    cleaned.await??;
    Ok(unprepared?)
}

async fn remove_sandbox(
    kubelet: SharedKubelet,
    uid: String,
    sandbox: Option<Container>,
) -> Result<(), EngineError> {
    if let Some(sandbox) = sandbox {
        kubelet.engine.remove(&sandbox.id).await?;
    }
    kubelet.cgroups.remove_pod(&uid).await;
    Ok(())
}

/// Removes all containers and files of a deleted pod.
pub(super) async fn remove_pod_resources(host: SharedHost, uid: String) {
    match host.engine.list(labels::POD_UID, &uid).await {
        Ok(containers) => {
            for container in containers {
                if let Err(error) = host.engine.remove(&container.id).await {
                    tracing::warn!(container = %container.id, %error, "failed to remove container");
                }
            }
        }
        Err(error) => tracing::warn!(%error, "failed to list containers for removal"),
    }

    let pod_dir = host.config.pod_dir(&uid);
    let cleaned = spawn_blocking(move || volumes::clean(&pod_dir)).await;
    if let Ok(Err(error)) = cleaned {
        tracing::warn!(%error, "failed to remove pod directory");
    }
}
