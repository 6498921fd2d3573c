//! Loads an image's archive into the node's Docker.

use std::io::{BufWriter, Read};

use anyhow::{Result, ensure};
use futures::StreamExt;
use tokio_util::io::{ReaderStream, SyncIoBridge};

use super::archive::{self, Loading, local_name};
use super::layers::Relative;
use super::node::{BUFFER_BYTES, SharedImages};
use super::oci::OciManifest;
use super::store::has_room;
use crate::model::shared_images::ImageId;
use crate::runtime::Host;
use crate::runtime::engine::{Credentials, Image};
use crate::runtime::images::credentials::Login;
use crate::runtime::images::pull::inspect_pulled_image;
use crate::runtime::images::records::CompletedPull;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::stdx::ids;

/// How many stored images a node looks for in Docker, to learn which layers Docker has.
const RELATIVES_MAX: usize = 32;

impl SharedImages {
    /// Returns the image if Docker has it.
    pub(in crate::runtime::images) async fn find(
        &self,
        host: &Host,
        id: &ImageId,
    ) -> Result<Option<Image>> {
        match host.engine.image(id.as_str()).await? {
            Some(image) => Ok(Some(image)),
            // Docker's containerd image store has IDs of its own.
            None => Ok(host.engine.image(&local_name(id)).await?),
        }
    }

    /// Gets the image into Docker, and records it so that no pod can use it by Docker's name or ID.
    pub(in crate::runtime::images) async fn load(
        &self,
        host: &Host,
        id: &ImageId,
    ) -> Result<Image> {
        let name = local_name(id);
        let _lock = host.images.lock_pull(&name).await;
        if let Some(image) = self.find(host, id).await? {
            return Ok(image);
        }
        self.keep(id).await?;

        let records = host.images.records.load(&host.config.data_dir).await?;
        let images_before = &host.engine.images().await?;
        let intent = records.lock().add_intent([name.as_str()].into_iter(), images_before);
        records.save().await?;

        if let Err(error) = self.send_to_docker(host, id).await {
            if !self.remove_if_damaged(id).await? {
                return Err(error);
            }
            self.keep(id).await?;
            self.send_to_docker(host, id).await?;
        }
        let image = inspect_pulled_image(host, &name).await?;

        let login = Some(&login_of_nobody());
        let pull = CompletedPull { image: &image, names: [&name, &name], login, images_before };
        records.lock().record_pull(&pull, Some(&intent), host.clock.now());
        records.save().await?;

        host.images.collect.notify_one();
        Ok(image)
    }

    async fn send_to_docker(&self, host: &Host, id: &ImageId) -> Result<()> {
        if let Some(relative) = self.relative_in_docker(host, id).await? {
            // Garbage collection may remove the relative meanwhile. The containerd store may then report no
            // error, although the image lacks layers.
            match self.send_upper_layers(host, id, relative.common_layers).await {
                Ok(()) if host.engine.image(relative.id.as_str()).await?.is_some() => return Ok(()),
                result => tracing::debug!(%id, ?result, "loading all layers of an image"),
            }
        }
        self.send_upper_layers(host, id, 0).await
    }

    async fn send_upper_layers(&self, host: &Host, id: &ImageId, omitted: usize) -> Result<()> {
        let oci_manifest = self.oci_manifest(id).await?;
        let loading = Loading { name: local_name(id), present_layers: omitted, oci_manifest };

        let stored = id.clone();
        let archive = self.with_store(move |store| Ok(store.open(&stored, omitted)?)).await?;
        load_archive(host, archive, id.clone(), loading).await
    }

    async fn oci_manifest(&self, id: &ImageId) -> Result<Option<OciManifest>> {
        let id = id.clone();
        self.with_store(move |store| Ok(store.oci_manifest(&id)?)).await
    }

    /// Returns the pushed image in Docker that has most of an image's lowest layers, with its ID there.
    /// Docker does not need those layers again to load the image.
    async fn relative_in_docker(&self, host: &Host, id: &ImageId) -> Result<Option<Relative>> {
        let id = id.clone();
        let relatives = self.with_store(move |store| Ok(store.relatives(&id)?)).await?;

        for relative in relatives.into_iter().take(RELATIVES_MAX) {
            if host.engine.image(relative.id.as_str()).await?.is_some() {
                return Ok(Some(relative));
            }

            // A damaged relative is of no use, but is no reason to fail.
            if let Ok(Some(manifest)) = self.oci_manifest(&relative.id).await
                && host.engine.image(manifest.id().as_str()).await?.is_some()
            {
                return Ok(Some(Relative { id: manifest.id(), ..relative }));
            }
        }
        Ok(None)
    }

    async fn remove_if_damaged(&self, id: &ImageId) -> Result<bool> {
        let id = id.clone();
        self.with_store(move |store| store.remove_if_damaged(&id)).await
    }
}

/// Verifies an archive while it loads it into Docker.
pub(super) async fn load_archive(
    host: &Host,
    archive: impl Read + Send + 'static,
    id: ImageId,
    loading: Loading,
) -> Result<()> {
    let (writer, reader) = tokio::io::duplex(BUFFER_BYTES);
    let output = BufWriter::with_capacity(BUFFER_BYTES, SyncIoBridge::new(writer));

    let writing = run_on_blocking_thread(move || {
        Ok(archive::write_for_docker(archive, &id, loading, output)?)
    });
    let input = ReaderStream::with_capacity(reader, BUFFER_BYTES).boxed();
    let mut loaded = host.engine.load(input);

    // Docker's error says more than the broken pipe that it causes.
    tokio::select! {
        result = &mut loaded => result?,
        written = writing => {
            let names = loaded.await?;
            written?;
            names
        }
    };
    Ok(())
}

/// Fails unless the disk of Docker's images has `bytes` to spare.
pub(super) async fn check_room_in_docker(host: &Host, bytes: u64) -> Result<()> {
    let directory = host.engine.features().await?.image_directory;
    let directory = directory.unwrap_or_else(|| host.engine_info.read().root.clone().into());

    let disk = run_on_blocking_thread(move || Ok(rustix::fs::statvfs(directory)?)).await?;
    ensure!(has_room(&disk, bytes), "Docker's disk is nearly full");
    Ok(())
}

/// Returns a pull secret that no pod has. Only the catalog gives access to a pushed image.
pub(super) fn login_of_nobody() -> Login {
    let credentials = Credentials { password: ids::uid(), ..Credentials::default() };
    Login { credentials, owner_uid: Some(String::new()) }
}
