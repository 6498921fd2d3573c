//! Finds and removes the containers, images and mounts that clusterd nodes leave on a host.
//!
//! Cleanup runs when no kubelet is running, so it relies only on labels and names.

use std::time::Duration;

use crate::runtime::engine::{Container, ContainerEngine, Result};
use crate::runtime::labels;

pub use crate::runtime::volumes::host::remove;
pub(crate) use crate::runtime::volumes::host::{is_mount_point, mounts_below};

/// The name prefixes of the embedded images. The first is that of earlier releases.
const IMAGE_PREFIXES: [&str; 3] =
    ["clusterd/", "clusterd.invalid/pause:", "clusterd.invalid/sample:"];
/// The grace period before a container is killed.
const GRACE: Duration = Duration::from_secs(1);

/// The containers and images that clusterd has created on a host.
#[derive(Debug, Default)]
pub struct CreatedContainersAndImages {
    /// The containers of one node, or of all nodes.
    pub containers: Vec<Container>,
    /// Names of images that no node needs any more.
    pub images: Vec<String>,
}

impl CreatedContainersAndImages {
    /// Finds the containers and images of `node`, or of all nodes if it is "".
    pub(crate) async fn of_node(engine: &dyn ContainerEngine, node: &str) -> Result<Self> {
        let all = engine.list(labels::NODE, "").await?;
        let of_node = |one: &Container| {
            node.is_empty() || one.labels.get(labels::NODE).is_some_and(|of| of == node)
        };
        let (containers, others): (Vec<_>, Vec<_>) = all.into_iter().partition(of_node);

        let mut images = Vec::new();
        // Keep the images if another node on this host may need them.
        if others.is_empty() {
            let tags = engine.images().await?.into_iter().flat_map(|image| image.tags);
            let is_embedded =
                |tag: &String| IMAGE_PREFIXES.iter().any(|prefix| tag.starts_with(prefix));
            images.extend(tags.filter(is_embedded));
        }
        Ok(Self { containers, images })
    }

    /// Returns one line of description for each container and image.
    pub fn lines(&self) -> Vec<String> {
        let containers = self.containers.iter().map(|one| {
            let label = |name: &str| one.labels.get(name).map_or("", String::as_str);
            let id: String = one.id.chars().take(12).collect();
            let pod = format!("{}/{}", label(labels::POD_NAMESPACE), label(labels::POD_NAME));
            format!("container {id} {pod} {}", label(labels::CONTAINER))
        });
        containers.chain(self.images.iter().map(|tag| format!("image {tag}"))).collect()
    }

    /// Removes the containers, then their images. Returns whether an image remains because it is in use.
    pub(crate) async fn remove_unless_in_use(&self, engine: &dyn ContainerEngine) -> Result<bool> {
        let mut is_in_use = false;
        for container in &self.containers {
            engine.stop(&container.id, GRACE).await?;
            engine.remove(&container.id).await?;
        }

        for image in &self.images {
            match engine.remove_image(image).await {
                // The image is used by a container that does not belong to this node.
                Err(crate::runtime::engine::EngineError::Conflict(error)) => {
                    tracing::warn!(image, %error, "image is in use and was not removed");
                    is_in_use = true;
                }
                removed => removed?,
            }
        }
        Ok(is_in_use)
    }
}
