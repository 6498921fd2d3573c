//! Gives a stack's pod its build from the Docker that has made it, whether or not the cluster has stored it.
//!
//! The pod gets only an image that it could also use by the same name without a pin.

use std::time::Duration;

use super::{ImageError, ImageRequest, shared, waiting_state};
use crate::model::stack::images::{PUSH_TIME_MAX, name_with_id, repository_of_build};
use crate::reconcile::Object;
use crate::runtime::engine::Image;

/// How often a pod looks whether its build has been pushed.
const PUSH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl ImageRequest<'_> {
    /// Returns the image if `name` is that of a build, and this node's Docker has made it. On another node,
    /// fails while the build is still being pushed, so that the pod asks no registry for it.
    pub(super) async fn find_own_build(
        &self,
        name: &str,
        is_pushed: bool,
    ) -> Result<Option<Image>, ImageError> {
        if repository_of_build(name).is_none() {
            return Ok(None);
        }

        let found = self.find_usable_image(name).await;
        let found = found.map_err(|error| self.inspection_error(name, &error))?;
        if let Some(image) = found.filter(|image| name_with_id(name, &image.id) == name) {
            return Ok(Some(self.already_present(image)));
        }
        if is_pushed || !self.may_still_be_pushed(name) {
            return Ok(None);
        }

        let message = format!("Waiting until the image {:?} has been pushed", self.reference);
        let retry = Some(self.host.clock.now() + PUSH_CHECK_INTERVAL);
        Err(ImageError { waiting: waiting_state("ContainerCreating", message), retry })
    }

    fn may_still_be_pushed(&self, name: &str) -> bool {
        let pod = &self.model.pod;
        let created = pod.metadata.creation_timestamp.as_ref();
        created.is_some_and(|created| self.host.clock.now() < created.0 + PUSH_TIME_MAX)
            && !shared::was_removed(self.host, pod.namespace(), name)
    }
}
