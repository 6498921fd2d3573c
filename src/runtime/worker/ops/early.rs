//! Creates the container of a stack's service while its first sandbox starts, to save a serial step.
//!
//! 1. The setup announces the sandbox as soon as Docker has created it and the volumes are ready.
//! 2. The worker begins the container's start, which gets the image, creates the container and then waits.
//! 3. If the setup succeeds with that sandbox, the start goes on. Otherwise it removes the container.
//!
//! So no program runs before its network is attached. A crash leaves at most a container that has never
//! started, which the next start replaces.

use std::path::Path;

use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::StartContainerOperation;
use crate::object::annotations::STACK_LABEL;
use crate::object::container_settings::ContainerSettings;
use crate::reconcile::Object;
use crate::runtime::engine::ContainerSpec;
use crate::runtime::pod::joined::NETWORK_FILES;
use crate::runtime::pod::model::PodModel;
use crate::runtime::server::streaming::first_attach::awaits_client;
use crate::runtime::volumes::{self, Volumes};
use crate::runtime::worker::event::CreatedSandbox;
use crate::runtime::worker::plan::{self, POD_KEY};
use crate::runtime::worker::setup::try_remove_container;
use crate::runtime::worker::{Event, Mailbox, OperationResult, StartError, Worker};

/// The worker's hold on a start that has begun during the pod's setup.
pub(in crate::runtime::worker) struct EarlyStart {
    /// The id of the sandbox that the container is created for.
    sandbox: String,
    /// Lets the container start.
    set_up: CancellationToken,
    stop: CancellationToken,
}

/// Whether a new pod has one container, whose spec needs nothing that only the finished setup knows.
pub(in crate::runtime::worker) fn is_possible(model: &PodModel) -> bool {
    let [unit] = model.units.as_slice() else { return false };
    let settings = ContainerSettings::of(&model.pod);

    let sources = unit.spec.env.iter().flatten().filter_map(|entry| entry.value_from.as_ref());
    let mut fields = sources.filter_map(|source| source.field_ref.as_ref());
    let needs_address = fields.any(|field| field.field_path.starts_with("status.podIP"))
        || unit.spec.lifecycle.as_ref().is_some_and(|hooks| hooks.post_start.is_some());

    // The network files of a shared network are kept if they exist, so they must never exist empty.
    model.pod.label(STACK_LABEL).is_some()
        && settings.joins.is_empty()
        && settings.shares.is_empty()
        && !needs_address
        && !awaits_client(&model.pod, unit.name())
        && !model.was_created(unit.name())
}

/// Tells the worker of a new sandbox, if the setup creates one. After a failure, the container is created
/// when the setup has finished, as in any other pod.
pub(in crate::runtime::worker) async fn announce(
    mailbox: &Mailbox,
    created: oneshot::Receiver<CreatedSandbox>,
    pod_dir: &Path,
    volumes: Volumes,
) {
    let Ok(sandbox) = created.await else { return };
    match create_network_files(pod_dir).await {
        Ok(()) => mailbox.send(Event::SandboxCreated { sandbox: Box::new(sandbox), volumes }),
        Err(error) => tracing::debug!(%error, "failed to create the pod's network files"),
    }
}

/// Docker creates a container only if the sources of its mounts exist. The setup fills these files later.
async fn create_network_files(pod_dir: &Path) -> std::io::Result<()> {
    tokio::fs::create_dir_all(pod_dir).await?;
    for name in NETWORK_FILES {
        tokio::fs::File::options().create(true).append(true).open(pod_dir.join(name)).await?;
    }
    Ok(())
}

impl Worker {
    pub(in crate::runtime::worker) fn start_early(
        &mut self,
        sandbox: CreatedSandbox,
        volumes: Volumes,
    ) {
        let [unit] = self.model.units.as_slice() else { return };
        if !self.attempts.is_empty() || self.busy.contains(unit.name()) || !self.wants_starts() {
            return;
        }

        let early = EarlyStart {
            sandbox: sandbox.id.clone(),
            set_up: CancellationToken::new(),
            stop: self.cancel_starts.child_token(),
        };
        let unit = unit.clone();
        let start = StartContainerOperation {
            placement: sandbox.placement,
            volumes,
            set_up: Some(early.set_up.clone()),
            stop: early.stop.clone(),
            ..self.begin_start(&unit, 0, sandbox.id)
        };
        self.early_start = Some(early);

        let name = unit.name().to_owned();
        let clock = self.kubelet.clock.clone();
        self.spawn_operation(unit.name(), async move {
            let stop = start.stop.clone();
            let mut result = start.run().await;
            if let Err(error) = &mut result
                && stop.is_cancelled()
            {
                // The container is not to blame, so it need not wait once the pod has another sandbox.
                error.retry = Some(clock.now());
            }
            OperationResult::Start { name, result }
        });
    }

    /// Lets an early start go on, or ends it, once the pod's setup is over.
    pub(in crate::runtime::worker) fn settle_early_start(&mut self) {
        if self.busy.contains(POD_KEY) {
            return;
        }
        let Some(early) = self.early_start.take() else { return };

        match self.sandbox_id.as_ref() == Some(&early.sandbox) && self.wants_starts() {
            true => early.set_up.cancel(),
            false => early.stop.cancel(),
        }
    }

    fn wants_starts(&self) -> bool {
        !self.is_stopping() && !plan::is_held(&self.model)
    }
}

impl StartContainerOperation {
    /// Waits until the pod is set up. Returns the container's id if it was created meanwhile.
    pub(super) async fn create_during_setup(
        &self,
        spec: &ContainerSpec,
    ) -> Result<Option<String>, StartError> {
        let Self { kubelet, model, .. } = self;
        let set_up = match &self.set_up {
            Some(set_up) if !set_up.is_cancelled() => set_up,
            _ => return Ok(None),
        };

        // This takes no permit, because the permits for sandboxes limit how many pods get here at once.
        let created = match kubelet.shims.needs_own_shim(model, spec, self.attempt) {
            true => None,
            false => Some(self.create(spec).await?),
        };

        self.stop.run_until_cancelled(set_up.cancelled()).await;
        if self.stop.is_cancelled() {
            if let Some(id) = &created {
                try_remove_container(kubelet, id).await;
            }
            return Err(self.retryable_start_error("ContainerCreating", ""));
        }

        // A copy of a volume may have begun during the wait.
        volumes::manager::wait_for_copies(kubelet, model.pod.uid()).await;
        Ok(created)
    }
}
