//! Describes the containers through which the node reads an image's files. Docker has no other way.

use crate::reconcile::Object;
use crate::runtime::engine::ContainerSpec;
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Host, labels};
use crate::stdx::ids;

/// `purpose` becomes a part of the container's name.
pub(super) fn never_started_container(
    host: &Host,
    model: &PodModel,
    purpose: &str,
    image_id: &str,
) -> ContainerSpec {
    // With these labels the container is removed with its pod if this process dies.
    let uid = model.pod.uid();
    let labels = [(labels::NODE, host.config.name.as_str()), (labels::POD_UID, uid)];

    ContainerSpec {
        name: format!("k8s_{purpose}_{uid}_{}", ids::suffix(10)),
        image: image_id.to_owned(),
        labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        // Docker requires a command, even for a container that is never started.
        command: vec!["/never-started".to_owned()],
        ..ContainerSpec::default()
    }
}
