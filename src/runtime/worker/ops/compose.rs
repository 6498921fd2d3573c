//! The parts of a container's start that Compose's `pre_start` and `post_start` hooks add.

use std::path::Path;

use super::StartContainerOperation;
use crate::model::stack::pods::is_pre_start_step;
use crate::reconcile::Object;
use crate::runtime::engine::{Container, ContainerSpec, Mount};
use crate::runtime::images::populate;
use crate::runtime::pod::model::ContainerKind;
use crate::runtime::worker::StartError;
use crate::runtime::worker::compose_hooks::{ComposeHooks, FAILED_POST_START};

impl StartContainerOperation {
    /// Builds the container's spec. For a `pre_start` step, it first prepares the volumes of the service's
    /// own container. As in Compose, new volumes so get the files of the service's image before a step writes
    /// to them.
    pub(super) async fn build_spec_with_volumes_of_service(
        &self,
    ) -> Result<ContainerSpec, StartError> {
        let Self { kubelet, model, unit, .. } = self;
        let mut of_service = Vec::new();
        if is_pre_start_step(&model.pod, unit.name())
            && let Some(main) = model.of(ContainerKind::Regular).next()
        {
            let service = Self { unit: main.clone(), attempt: 0, ..self.clone() };
            of_service = Box::pin(service.build_container_spec()).await?.mounts;
            let marked = populate::mark_as_filled(kubelet, model).await;
            marked.map_err(|error| self.create_error(error))?;
        }

        let mut spec = self.build_container_spec().await?;
        self.share_anonymous_volumes(of_service, &mut spec);
        Ok(spec)
    }

    /// Gives a step the service's anonymous volumes and those of `volumes_from`, which the pod's spec
    /// does not name.
    fn share_anonymous_volumes(&self, of_service: Vec<Mount>, step: &mut ContainerSpec) {
        let root = self.kubelet.config.pod_dir(self.model.pod.uid()).join("volume-subpaths");

        // No volume's name has a tilde, so the node starts the names of its own mount points with one.
        let prefix = format!("{}/~", root.display());
        for mount in of_service {
            if !mount.source.starts_with(&prefix) {
                continue;
            }

            let target = Path::new(&mount.target);
            match step.mounts.iter_mut().find(|own| Path::new(&own.target) == target) {
                Some(own) => own.source = mount.source,
                None => step.mounts.push(mount),
            }
        }
    }

    /// Runs the `post_start` hooks. The error of a failed one has the container, which runs on.
    pub(super) async fn run_compose_hooks(
        &self,
        hooks: ComposeHooks<'_>,
        id: &str,
    ) -> Result<Container, StartError> {
        let failure = self.stop.run_until_cancelled(hooks.run(&self.kubelet, id)).await.flatten();
        let container = self.inspect_container(id).await?;
        let Some(message) = failure else { return Ok(container) };

        let error = self.retryable_start_error(FAILED_POST_START, &message);
        Err(StartError { container: Some(Box::new(container)), ..error })
    }
}
