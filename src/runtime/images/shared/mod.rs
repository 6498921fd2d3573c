//! Images that are pushed to the cluster instead of a registry.
//!
//! Nodes store the data, and masters only relay it over their tunnels, so no node needs a port. Pushed names
//! never become names in Docker: a pod's node looks its image up in the catalog, for the pod's namespace.
//!
//! | module | purpose |
//! |---|---|
//! | `earlier`, `cleanup` | the builds that revisions keep, and the removal of what nobody needs |
//! | `master`, `peers` | the masters' API, and their calls to nodes |
//! | `node`, `source`, `load`, `oci` | a node's service, and how it fetches and loads images |
//! | `archive`, `verified`, `store` | verification, and the files on a node |
//! | `commit`, `layers` | how a received archive is completed, and the format that has each layer once |
//! | `built` | the images that this node builds from Git repositories |
//! | `placement`, `upkeep` | which nodes keep a copy, and the task that sees to it |
//! | `pulled`, `scratch` | the same transfer for images from registries, and its temporary files |

mod archive;
mod backup;
pub(in crate::runtime) mod built;
mod cleanup;
mod commit;
mod earlier;
mod layers;
mod load;
mod master;
mod node;
mod oci;
mod peers;
mod placement;
pub(super) mod pulled;
mod scratch;
mod source;
mod store;
#[cfg(test)]
mod tests;
mod upkeep;
mod verified;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Pod;

use self::pulled::serve::PulledImages;
use super::reference::canonical_name;
use crate::model::shared_images::ImageId;
use crate::model::shared_images::catalog::Watched;
use crate::reconcile::Object;
use crate::runtime::static_pods::is_static;
use crate::runtime::{Host, SharedKubelet};

pub(in crate::runtime) use backup::{add_files, link_files, stored_ids, work_directory};
pub(crate) use cleanup::start_cleanup;
pub(crate) use master::ImageService;
pub(crate) use node::ImageSharing;
pub(super) use node::SharedImages;

/// The time within which a node's copy of the catalog shows a push.
const CATALOG_LAG: Duration = Duration::from_secs(2);

/// A pod's image, which has been pushed.
pub(super) struct PushedImage<'a> {
    pub images: &'a SharedImages,
    pub id: ImageId,
}

/// Lets a kubelet that has not started yet use pushed images.
pub(in crate::runtime) fn enable(kubelet: &SharedKubelet) -> ImageSharing {
    let images = kubelet.images.shared.get_or_init(|| {
        let catalog = Watched::start(kubelet.client.clone(), &kubelet.tasks);
        Arc::new(SharedImages::new(catalog, &kubelet.config.data_dir))
    });

    upkeep::start(kubelet, images);

    let mut sharing = ImageSharing { pushed: images.clone(), pulled: None };
    if kubelet.images.options.embedded_registry {
        let service = PulledImages::new(kubelet.host.clone(), images.store.clone());
        sharing.pulled = Some(Arc::new(service));
    }
    sharing
}

/// Returns the pushed image with this ID, if `name` stands for it in the namespace, now or as an earlier
/// build.
pub(super) fn with_id<'a>(
    host: &'a Host,
    namespace: &str,
    name: &str,
    id: &str,
) -> Option<PushedImage<'a>> {
    let images = host.images.shared.get()?;
    let catalog = images.catalog.get().ok()??;

    let name = canonical_name(name);
    let mut usable = catalog.usable_in(namespace);
    let found = usable.find(|image| image.id.as_str() == id && image.pushed_name() == name)?;
    Some(PushedImage { images, id: found.id.clone() })
}

/// Whether [`with_id`] finds the image, now or in a moment. A master may ask right after the push.
pub(super) async fn learns_of(host: &Host, namespace: &str, name: &str, id: &str) -> bool {
    let Some(images) = host.images.shared.get() else { return false };
    images.wait_for_catalog().await;

    let mut changes = images.catalog.0.changes();
    let is_known = || with_id(host, namespace, name, id).is_some();
    let waiting = async { while !is_known() && changes.changed().await.is_ok() {} };
    tokio::time::timeout(CATALOG_LAG, waiting).await.ok();
    is_known()
}

/// Whether a user has removed the pushed image of this name.
pub(super) fn was_removed(host: &Host, namespace: &str, name: &str) -> bool {
    let catalog = host.images.shared.get().and_then(|images| images.catalog.get().ok()?);
    catalog.is_some_and(|catalog| catalog.removal_of(namespace, &canonical_name(name)).is_some())
}

/// Returns the pushed image that `name` stands for in the pod's namespace and revision.
pub(super) async fn resolve<'a>(
    host: &'a Host,
    pod: &Pod,
    name: &str,
) -> Result<Option<PushedImage<'a>>> {
    let Some(images) = host.images.shared.get() else { return Ok(None) };

    // A static pod must start without a master.
    if !is_static(pod) {
        images.wait_for_catalog().await;
    }

    let catalog = images.catalog.get().context("cannot read the pushed images")?;
    let Some(catalog) = catalog else { return Ok(None) };

    let user = earlier::key_of_pod(&pod.metadata);
    let found = catalog.resolve_for(&user, pod.namespace(), &canonical_name(name));
    Ok(found.map(|image| PushedImage { images, id: image.id.clone() }))
}
