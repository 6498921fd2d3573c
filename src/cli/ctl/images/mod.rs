//! Pushes images from this host's Docker to the cluster, and lists and removes them.
//!
//! A push leaves out the layers that the cluster says it has. If the cluster then cannot complete the image,
//! the push sends all of it.

mod platform;

use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::Full;
use indicatif::HumanBytes;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio_util::io::SyncIoBridge;

use crate::cli::ctl::output::notice;
use crate::cli::ctl::session::Session;
use crate::cli::ctl::temp_dir::TempDir;
use crate::client::http::with_query;
use crate::model::shared_images::pack::SavedImage;
use crate::model::shared_images::{
    API_PATH, COMMIT, PART_BYTES, Pushed, SharedImage, UPLOADS, Upload,
};
use crate::object::status::{self, Status};
use crate::stdx::progress::byte_progress_bar;
use crate::stdx::tasks::blocking::spawn_blocking;

/// An image on its way to the cluster.
struct Outgoing<'a> {
    name: &'a str,
    saved: Arc<SavedImage>,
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

    /// Pushes an image under its name in Docker, and returns a line that says where it is.
    pub(super) async fn push(&self, name: &str) -> Result<String> {
        let dir = TempDir::new("clusterd-image")?;
        let image = Outgoing { name, saved: Arc::new(save(name, &dir).await?) };

        let Pushed { nodes, replaced } = self.transfer(&image).await?;
        ensure!(!nodes.is_empty(), "no node confirms that it has {name}: push it again");
        if replaced {
            notice!("Existing workloads keep their build of {name} until `ctl rollout restart`.");
        }

        if let Some(built_for) = image.saved.platform()
            && let Some(warning) = platform::warning(name, &built_for, &self.node_platforms().await)
        {
            notice!("Warning: {warning}");
        }

        let id = image.saved.id();
        Ok(format!("pushed {name} ({}), with copies on {}", id.short(), nodes.join(", ")))
    }

    /// Sends the parts of an image that the cluster lacks, and asks the cluster to commit the image.
    async fn transfer(&self, image: &Outgoing<'_>) -> Result<Pushed> {
        let layers = image.saved.digests();
        let upload = self.begin(image, serde_json::to_vec(layers)?.into()).await?;
        let sent = self.upload(image, upload.as_ref()).await?;
        let pushed = self.commit(image, upload.as_ref()).await;

        let known = upload.map(|upload| upload.known_layers).unwrap_or_default();
        if known.is_empty() {
            return Ok(pushed?);
        }

        match pushed {
            Ok(pushed) => {
                let omitted = layers.iter().filter(|layer| known.contains(*layer)).count();
                let all = layers.len();
                let sent = HumanBytes(sent);
                notice!("Sent {sent}, because the cluster already has {omitted} of {all} layers.");
                Ok(pushed)
            }
            // The image that had the layers may have been removed meanwhile, or its copy may be damaged.
            Err(status) => {
                notice!("Sending all layers of {}, because the push failed: {status}", image.name);
                let upload = self.begin(image, Bytes::new()).await?;
                self.upload(image, upload.as_ref()).await?;
                Ok(self.commit(image, upload.as_ref()).await?)
            }
        }
    }

    /// Asks the cluster where to send an image, and which of the `layers` to leave out. Returns `None` if the
    /// cluster already has the image.
    async fn begin(&self, image: &Outgoing<'_>, layers: Bytes) -> status::Result<Option<Upload>> {
        let id = image.saved.id();
        self.call(Method::POST, UPLOADS, &[("name", image.name), ("id", id.as_str())], layers).await
    }

    /// Sends the archive if there is an `upload`, and returns the number of bytes sent.
    async fn upload(&self, image: &Outgoing<'_>, upload: Option<&Upload>) -> Result<u64> {
        let Some(upload) = upload else { return Ok(0) };
        let (writer, mut reader) = tokio::io::duplex(PART_BYTES);
        let output = SyncIoBridge::new(writer);

        let saved = image.saved.clone();
        let known = upload.known_layers.clone();
        let bar = byte_progress_bar(&format!("Pushing {}", image.name), Some(0));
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

    async fn commit(
        &self,
        image: &Outgoing<'_>,
        upload: Option<&Upload>,
    ) -> status::Result<Pushed> {
        let id = image.saved.id();
        let node = upload.map_or("", |upload| upload.node.as_str());
        let key = upload.map_or("", |upload| upload.key.as_str());

        let parameters = [("name", image.name), ("id", id.as_str()), ("node", node), ("key", key)];
        self.call::<status::Result<Pushed>>(Method::POST, COMMIT, &parameters, Bytes::new()).await?
    }
}

async fn save(name: &str, dir: &TempDir) -> Result<SavedImage> {
    // Given a name without a tag, Docker would save all tags of the repository.
    let id = docker(&["image", "inspect", "--format={{.Id}}", "--", name]).await?;

    let path = dir.path().join("image.tar");
    docker(&["save", &format!("--output={}", path.display()), "--", &id]).await?;

    let saved = spawn_blocking(move || SavedImage::open(&path)).await?;
    saved.context("cannot read the output of docker save")
}

/// Runs `docker`, and returns what it prints.
pub(super) async fn docker(arguments: &[&str]) -> Result<String> {
    let output = Command::new("docker").args(arguments).stdin(Stdio::null()).output().await;
    let output = output.context("cannot run docker, which must have the image")?;

    ensure!(output.status.success(), "docker: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
