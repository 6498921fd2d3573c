//! Image volumes: the files of an image, mounted read-only.
//!
//! Docker before version 28 cannot mount an image, so each image is extracted once, to `image-volumes/ID` in
//! the kubelet's directory. A pod's volume is a symlink to that extraction, and an extraction that no symlink
//! points to is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio::sync::OwnedRwLockReadGuard;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tokio_util::sync::CancellationToken;

use super::manager::PULL_DELAY;
use super::temporary::never_started_container;
use super::{ImageError, ImageRequest, extract, waiting_state};
use crate::reconcile::{EventType, Object};
use crate::runtime::Host;
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::runtime::volumes::{self, IMAGE_VOLUMES, Volumes};
use crate::stdx::ids;
use crate::stdx::os::optional_io::or_log;

/// The directory of extracted image volumes, in the kubelet's directory.
const STORE: &str = "image-volumes";

/// A lock guard that blocks garbage collection of extracted image volumes.
type StoreGuard = Arc<OwnedRwLockReadGuard<()>>;

/// Pulls and extracts the image volumes that a container mounts, and returns their host paths. A volume keeps
/// its content for the life of its pod.
pub(crate) async fn ensure(
    host: &Host,
    model: &PodModel,
    unit: &PodContainer,
    secrets: &BTreeMap<String, Arc<core::Secret>>,
) -> Result<Volumes, ImageError> {
    let mut paths = Volumes::new();
    for volume in model.spec().volumes.iter().flatten() {
        let is_mounted =
            || unit.spec.volume_mounts.iter().flatten().any(|one| one.name == volume.name);
        let Some(source) = volume.image.as_ref().filter(|_| is_mounted()) else { continue };

        let link = host.config.pod_dir(model.pod.uid()).join(IMAGE_VOLUMES).join(&volume.name);
        if or_log(tokio::fs::try_exists(&link).await, &link) != Some(true) {
            let reference = source.reference.as_deref().unwrap_or("");
            let request = ImageRequest::new(host, model, None, reference, secrets);
            let image = request.ensure(source.pull_policy.as_deref()).await?;
            let linked = link_extraction(host, model, &image.id, &link).await;
            host.images.collect.notify_one();
            linked.map_err(|error| {
                let message =
                    format!("ImageVolumeMountFailed: volume {:?}: {error:#}", volume.name);
                request.record_event(EventType::Warning, "Failed", format!("Error: {message}"));
                let retry = Some(host.clock.now() + PULL_DELAY);
                ImageError { waiting: waiting_state("CreateContainerError", message), retry }
            })?;
        }
        paths.insert(volume.name.clone(), link);
    }
    Ok(paths)
}

async fn link_extraction(host: &Host, model: &PodModel, image_id: &str, link: &Path) -> Result<()> {
    let _extracting = host.images.lock_pull(&format!("extract {image_id}")).await;
    let guard = Arc::new(host.images.volume_store.clone().read_owned().await);

    let name = utf8_percent_encode(image_id, NON_ALPHANUMERIC).to_string();
    let extraction = host.config.data_dir.join(STORE).join(&name);
    if !tokio::fs::try_exists(&extraction).await? {
        extract_image(host, model, image_id, &extraction, guard.clone()).await?;
    }

    if let Some(parent) = link.parent() {
        tokio::fs::create_dir_all(parent).await?;
    }
    // The link is in `pods/UID/volumes/PLUGIN`. A relative target survives a move of the data directory.
    match tokio::fs::symlink(format!("../../../../{STORE}/{name}"), link).await {
        // Another container of the pod has already created the volume's symlink.
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        linked => Ok(linked?),
    }
}

/// Extracts an image through a container that is never started.
async fn extract_image(
    host: &Host,
    model: &PodModel,
    image_id: &str,
    extraction: &Path,
    guard: StoreGuard,
) -> Result<()> {
    let spec = never_started_container(host, model, "image-volume", image_id);
    let id = host.engine.create(&spec).await?;

    let partial = extraction.with_file_name(format!("partial-{}", ids::suffix(10)));
    let unpacked = unpack_container(host, &id, partial.clone(), guard).await;

    // Check that the container still exists: if it is removed during the export, Docker silently omits
    // files.
    let inspected = host.engine.inspect(&id).await;
    host.engine.remove(&id).await?;
    unpacked?;
    inspected?;
    Ok(tokio::fs::rename(partial, extraction).await?)
}

async fn unpack_container(host: &Host, id: &str, root: PathBuf, guard: StoreGuard) -> Result<()> {
    // Cancel the archive stream when this future is dropped, so that the blocking extraction thread
    // exits.
    let cancelled = CancellationToken::new();
    let _cancel_on_drop = cancelled.clone().drop_guard();
    let archive = host.engine.export(id).await?.take_until(cancelled.cancelled_owned()).boxed();
    let archive = SyncIoBridge::new(StreamReader::new(archive));

    let store = host.config.data_dir.join(STORE);
    run_on_blocking_thread(move || {
        let _guard = guard;
        // The host's users must not read private images.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(store)?;
        extract::unpack_root_filesystem(archive, &root)?;
        Ok(rustix::fs::syncfs(fs::File::open(root)?)?)
    })
    .await
}

/// Returns the paths in a directory, which may be missing.
fn list_directory(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    use std::io::ErrorKind::{NotADirectory, NotFound};
    match fs::read_dir(dir) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn image_id_of_extraction(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    percent_decode_str(&name).decode_utf8_lossy().into_owned()
}

fn linked_image_ids(node_dir: &Path) -> Result<BTreeSet<String>> {
    let mut ids = BTreeSet::new();
    for pod_dir in list_directory(&node_dir.join("pods"))? {
        let links = list_directory(&pod_dir.join(IMAGE_VOLUMES))?;
        let targets = links.iter().filter_map(|link| or_log(fs::read_link(link), link));
        ids.extend(targets.map(|target| image_id_of_extraction(&target)));
    }
    Ok(ids)
}

/// Returns the ids of the images that pods use as volumes.
pub(super) async fn image_ids_in_use(host: &Host) -> Result<BTreeSet<String>> {
    let node_dir = host.config.data_dir.clone();
    run_on_blocking_thread(move || linked_image_ids(&node_dir)).await
}

/// Removes the extracted images that no pod mounts, unless a volume is being set up. Returns whether any
/// remain.
pub(super) async fn remove_unused_extractions(host: &Host) -> Result<bool> {
    let Ok(guard) = host.images.volume_store.clone().try_write_owned() else { return Ok(true) };
    let node_dir = host.config.data_dir.clone();
    run_on_blocking_thread(move || {
        let _guard = guard;
        let extractions = list_directory(&node_dir.join(STORE))?;
        if extractions.is_empty() {
            return Ok(false);
        }

        let in_use = linked_image_ids(&node_dir)?;
        for path in
            extractions.iter().filter(|path| !in_use.contains(&image_id_of_extraction(path)))
        {
            // Rename the directory first, so that a partly removed image is never mistaken for a complete
            // one.
            let partial = path.with_file_name(format!("partial-{}", ids::suffix(10)));
            fs::rename(path, &partial)?;
            volumes::clean(&partial)?;
        }
        Ok(!in_use.is_empty())
    })
    .await
}
