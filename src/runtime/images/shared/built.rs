//! Turns an image that this node has built into an upload, which a master then commits like any push.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use indicatif::ProgressBar;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::archive::local_name;
use super::load::{check_room_in_docker, login_of_nobody};
use super::node::SharedImages;
use super::scratch::Scratch;
use super::store::has_room;
use crate::model::shared_images::pack::SavedImage;
use crate::model::shared_images::{ImageId, PART_BYTES};
use crate::runtime::Host;
use crate::runtime::images::pull::inspect_pulled_image;
use crate::runtime::images::records::{CompletedPull, staging_name};
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::stdx::ids;

/// Docker copies all layers to a temporary directory before it sends the first.
const SAVE_TIMEOUT: Duration = Duration::from_secs(300);

pub(in crate::runtime) struct Upload {
    pub id: ImageId,
    pub key: String,
}

/// Returns a new name under which no pod may use an image, and with which garbage collection removes it.
pub(in crate::runtime) fn temporary_name() -> String {
    staging_name(&ImageId::of_config(ids::uid().as_bytes()))
}

/// Fails unless the disk of `directory` has `bytes` to spare.
pub(in crate::runtime) async fn check_room(directory: &Path, bytes: u64) -> Result<()> {
    let directory = directory.to_owned();
    let disk = run_on_blocking_thread(move || Ok(rustix::fs::statvfs(directory)?)).await?;
    ensure!(has_room(&disk, bytes), "the disk of the node's data is nearly full: free some space");
    Ok(())
}

pub(in crate::runtime) async fn check_room_for_build(host: &Host) -> Result<()> {
    check_room_in_docker(host, 0).await
}

/// Packs the image with a [`temporary_name`]. Docker keeps it as if the node had loaded it from the cluster.
pub(in crate::runtime) async fn upload(
    host: &Host,
    namespace: &ObjectMeta,
    name: &str,
) -> Result<Upload> {
    let images = host.images.shared.get().context("this node stores no pushed images")?;
    let image = inspect_pulled_image(host, name).await?;

    // There are two copies at a time: Docker's and the saved one, and then that and the packed one.
    let room = 2 * image.size.unsigned_abs();
    check_room_in_docker(host, room).await?;
    let saved = Scratch::create(&images.store, room).await?;
    let saved = saved.fill(host.engine.save_image(&image.id).await?, SAVE_TIMEOUT).await?;
    let upload = pack(images, namespace, saved).await?;

    // The record comes first, because every pod may use an image that has neither it nor the temporary name.
    let local = local_name(&upload.id);
    let records = host.images.records.load(&host.config.data_dir).await?;
    let login = Some(&login_of_nobody());
    let pull = CompletedPull { image: &image, names: [&local, &local], login, images_before: &[] };
    records.lock().record_pull(&pull, None, host.clock.now());
    records.save().await?;

    host.engine.tag_image(&image.id, &local).await?;
    host.engine.remove_image(name).await?;
    host.images.collect.notify_one();
    Ok(upload)
}

/// Writes the archive, without the layers that this node has from the namespace's other pushes.
async fn pack(images: &SharedImages, namespace: &ObjectMeta, saved: File) -> Result<Upload> {
    let catalog = images.catalog.get()?.unwrap_or_default();
    let usable = catalog.usable_in(namespace.name.as_deref().unwrap_or_default());
    let own = usable.filter(|image| Some(&image.namespace_uid) == namespace.uid.as_ref());
    let bases = Vec::from_iter(own.map(|image| image.id.clone()));

    let packing = images.with_store(move |store| {
        let saved = SavedImage::new(saved).context("cannot read what Docker has saved")?;
        let known = store.sources(&bases)?.into_keys().collect();

        let key = ids::suffix(20);
        let file = Scratch::new(File::create_new(store.partial_path(&key)?)?);
        let mut output = BufWriter::with_capacity(PART_BYTES, file);
        saved.pack_without(&known, &ProgressBar::hidden(), &mut output)?;
        output.flush()?;
        Ok(Upload { id: saved.id(), key })
    });

    // The upkeep removes the file if no master commits it.
    let upload = packing.await;
    images.file_added.notify_one();
    upload
}
