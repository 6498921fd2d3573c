//! Pushes images from this host's Docker to the cluster, and lists and removes them.
//!
//! A push leaves out the layers that the cluster says it has. If the cluster then cannot complete the image,
//! the push sends all of it.

pub(super) mod daemon;
mod local;
mod platform;
mod receiver;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::Full;
use indicatif::HumanBytes;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::io::AsyncReadExt;
use tokio_util::io::SyncIoBridge;

pub(super) use self::daemon::docker;
pub(super) use self::local::LocalImage;
use crate::cli::ctl::output::notice;
use crate::cli::ctl::session::Session;
use crate::client::http::with_query;
use crate::model::shared_images::pack::SavedImage;
use crate::model::shared_images::{
    API_PATH, COMMIT, ImageId, LayerDigest, PART_BYTES, Pushed, SharedImage, UPLOADS, Upload,
};
use crate::object::status::{self, Status};
use crate::stdx::progress::byte_progress_bar;
use crate::stdx::tasks::blocking::spawn_blocking;

/// An image that the cluster has stored.
struct Stored {
    id: ImageId,
    pushed: Pushed,
}

/// The pushed images of one namespace.
pub(super) struct Images<'a> {
    pub session: &'a Session,
    /// The namespace, or "" for all namespaces.
    pub namespace: &'a str,
}

impl Images<'_> {
    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        parameters: &[(&str, &str)],
        body: Bytes,
    ) -> status::Result<T> {
        let parameters = [&[("namespace", self.namespace)], parameters].concat();
        let uri = with_query(format!("{API_PATH}{path}"), &parameters);
        let request = Request::builder().method(method).uri(uri).body(Full::new(body));

        let response = self.session.http.call(request.map_err(Status::internal)?).await?;
        serde_json::from_slice(&response).map_err(Status::internal)
    }

    /// Lists the namespace's pushed images, and those that were pushed for all namespaces.
    pub(super) async fn list(&self) -> status::Result<Vec<SharedImage>> {
        self.call(Method::GET, "", &[], Bytes::new()).await
    }

    /// Like [`Self::list`], but also lists the earlier builds that are kept for workloads' revisions.
    pub(super) async fn list_with_earlier(&self) -> status::Result<Vec<SharedImage>> {
        self.call(Method::GET, "", &[("earlier", "true")], Bytes::new()).await
    }

    pub(super) async fn remove(&self, name: &str) -> status::Result<()> {
        self.call(Method::DELETE, "", &[("name", name)], Bytes::new()).await.map(|IgnoredAny| ())
    }

    /// Whether a connected node has the data of a listed image.
    pub(super) async fn has_data(&self, image: &SharedImage) -> status::Result<bool> {
        Ok(self.begin(&image.name, &image.id, &[]).await?.is_none())
    }

    /// Pushes an image under its name in Docker, and returns a line that says where it is.
    pub(super) async fn push(&self, name: &str) -> Result<String> {
        self.push_image(name, &LocalImage::inspect(name).await?, None).await
    }

    /// Like [`Self::push`]. `known_id` is the image's ID in the cluster, if the caller knows it.
    pub(super) async fn push_image(
        &self,
        name: &str,
        image: &LocalImage,
        known_id: Option<&ImageId>,
    ) -> Result<String> {
        // Without the right ID, the cluster still tells which layers it has.
        let presumed_id = image.common_id().or(known_id).unwrap_or(&image.id);

        let Stored { id, pushed } = Box::pin(self.transfer(name, image, presumed_id)).await?;
        let Pushed { nodes, replaced } = pushed;
        ensure!(!nodes.is_empty(), "no node confirms that it has {name}: push it again");
        if replaced {
            notice!("Existing workloads keep their build of {name} until `ctl rollout restart`.");
        }

        if let Some(built_for) = &image.platform
            && let Some(warning) = platform::warning(name, built_for, &self.node_platforms().await)
        {
            notice!("Warning: {warning}");
        }
        Ok(format!("pushed {name} ({}), with copies on {}", id.short(), nodes.join(", ")))
    }

    /// Sends the parts of an image that the cluster lacks, and asks the cluster to commit the image.
    async fn transfer(&self, name: &str, image: &LocalImage, id: &ImageId) -> Result<Stored> {
        let Some(upload) = self.begin(name, id, &image.layers).await? else {
            return Ok(self.commit(name, id, &Upload::default()).await?);
        };

        let known = &upload.known_layers;
        let saved = image.export(known).await?;
        let id = &saved.id();
        let is_all_there_is = known.is_empty() && saved.is_exported();

        let attempt = async {
            let sent = HumanBytes(self.upload(name, saved, &upload).await?);
            let stored = self.commit(name, id, &upload).await?;

            let omitted = image.layers.iter().filter(|layer| known.contains(*layer)).count();
            if omitted > 0 {
                let all = image.layers.len();
                notice!("Sent {sent}, because the cluster already has {omitted} of {all} layers.");
            }
            anyhow::Ok(stored)
        };

        match attempt.await {
            // The image that had the layers may have been removed meanwhile, or its copy may be damaged. Or
            // Docker's files are not as expected.
            Err(error) if !is_all_there_is => {
                notice!("Sending all layers of {name}, because the push failed: {error:#}");
                let upload = self.begin(name, id, &[]).await?;
                if let Some(upload) = &upload {
                    self.upload(name, image.save().await?, upload).await?;
                }
                Ok(self.commit(name, id, &upload.unwrap_or_default()).await?)
            }
            result => result,
        }
    }

    /// Asks the cluster where to send an image, and which of the `layers` to leave out. Returns `None` if the
    /// cluster already has the image.
    async fn begin(
        &self,
        name: &str,
        id: &ImageId,
        layers: &[LayerDigest],
    ) -> status::Result<Option<Upload>> {
        let layers = serde_json::to_vec(layers).map_err(Status::internal)?;
        self.call(Method::POST, UPLOADS, &[("name", name), ("id", id.as_str())], layers.into())
            .await
    }

    /// Sends the archive, and returns the number of bytes sent.
    async fn upload(&self, name: &str, saved: SavedImage, upload: &Upload) -> Result<u64> {
        let (writer, mut reader) = tokio::io::duplex(PART_BYTES);
        let output = SyncIoBridge::new(writer);

        let known = upload.known_layers.clone();
        let bar = byte_progress_bar(&format!("Pushing {name}"), Some(0));
        let counter = bar.clone();
        let packing = spawn_blocking(move || saved.pack_without(&known, &counter, output));

        let mut sent = 0;
        loop {
            let mut part = Vec::with_capacity(PART_BYTES);
            let length = (&mut reader).take(PART_BYTES as u64).read_to_end(&mut part).await?;
            if length == 0 {
                packing.await?.context("cannot read the saved image")?;
                return Ok(sent);
            }

            let offset = sent.to_string();
            let place = [("node", upload.node.as_str()), ("key", &upload.key), ("offset", &offset)];
            let put = self.call::<IgnoredAny>(Method::PUT, UPLOADS, &place, part.into()).await;
            put.inspect_err(|_| bar.finish_and_clear())?;
            sent += length as u64;
        }
    }

    /// Gives the image its name in the cluster. `upload` is empty if the cluster has the image's data.
    async fn commit(&self, name: &str, id: &ImageId, upload: &Upload) -> status::Result<Stored> {
        let Upload { node, key, .. } = upload;
        let parameters = [("name", name), ("id", id.as_str()), ("node", node), ("key", key)];

        let pushed: status::Result<Pushed> =
            self.call(Method::POST, COMMIT, &parameters, Bytes::new()).await?;
        Ok(Stored { id: id.clone(), pushed: pushed? })
    }
}
