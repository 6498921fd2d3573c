//! A registry on the loopback interface, which takes one image from `docker push`.
//!
//! `docker save` writes all layers of an image, and only a push lets Docker leave some out. The receiver
//! claims to have every blob that its caller has not asked for. It serves no data, and it names all that it
//! gets by its own hash of the content, so another local user can neither read nor change the image.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION, RANGE};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::model::shared_images::ImageId;
use crate::stdx::ids;

/// The SHA-256 of a blob or a manifest, which has the form of an ID.
pub(super) type Digest = ImageId;

/// A Docker in a virtual machine has another loopback interface, and never connects.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MANIFEST_BYTES_MAX: usize = 4 << 20;
const DIGEST_HEADER: &str = "docker-content-digest";

/// An image's manifest, or an index of manifests.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Manifest {
    pub config: Option<Descriptor>,
    pub layers: Vec<Descriptor>,
    manifests: Vec<Descriptor>,
}

#[derive(Clone, Deserialize)]
pub(super) struct Descriptor {
    pub digest: Digest,
    platform: Option<Platform>,
}

#[derive(Clone, Deserialize)]
struct Platform {
    os: String,
}

impl Descriptor {
    fn is_attestation(&self) -> bool {
        self.platform.as_ref().is_some_and(|platform| platform.os == "unknown")
    }
}

/// A blob that is being received.
struct Upload {
    file: tokio::fs::File,
    hash: Sha256,
    bytes: u64,
}

#[derive(Default)]
struct State {
    /// The blobs that the receiver admits to lack.
    wanted: BTreeSet<Digest>,
    /// By the paths of their URLs.
    uploads: BTreeMap<String, Upload>,
    blobs: BTreeMap<Digest, Arc<File>>,
    manifests: BTreeMap<Digest, Manifest>,
}

pub(super) struct Receiver {
    listener: TcpListener,
    state: Mutex<State>,
}

impl Receiver {
    pub(super) async fn bind() -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        Ok(Self { listener, state: Mutex::default() })
    }

    pub(super) fn address(&self) -> Result<SocketAddr> {
        Ok(self.listener.local_addr()?)
    }

    /// Has Docker send a blob in its next push. Docker also sends the layers whose digests it does not know.
    pub(super) fn ask_for(&self, digest: &Digest) {
        self.state.lock().wanted.insert(digest.clone());
    }

    pub(super) fn blob(&self, digest: &Digest) -> Option<Arc<File>> {
        self.state.lock().blobs.get(digest).cloned()
    }

    /// Returns the manifest of the image that has this ID in Docker, unless the image has several platforms.
    pub(super) fn manifest_of(&self, id: &Digest) -> Option<Manifest> {
        let manifests = &self.state.lock().manifests;

        // With a storage driver, the ID is the digest of the configuration. With the containerd store, it is
        // that of the manifest or the index.
        let Some(root) = manifests.get(id) else {
            let has_id = |own: &&Manifest| own.config.as_ref().map(|own| &own.digest) == Some(id);
            return manifests.values().find(has_id).cloned();
        };

        match Vec::from_iter(root.manifests.iter().filter(|own| !own.is_attestation()))[..] {
            [] => Some(root.clone()),
            [only] => manifests.get(&only.digest).cloned(),
            _ => None,
        }
    }

    /// Answers requests until it fails. Docker would retry a failed request for a minute.
    pub(super) async fn serve(&self) -> Result<std::convert::Infallible> {
        let first = timeout(CONNECT_TIMEOUT, self.listener.accept()).await;
        let (stream, _) = first.context("Docker does not reach this host's loopback")??;

        let mut connections = FuturesUnordered::new();
        connections.push(self.serve_connection(stream));
        loop {
            tokio::select! {
                accepted = self.listener.accept() => {
                    connections.push(self.serve_connection(accepted?.0));
                }
                Some(ended) = connections.next() => ended?,
            }
        }
    }

    async fn serve_connection(&self, stream: TcpStream) -> Result<()> {
        let service = service_fn(|request| self.respond(request));
        match http1::Builder::new().serve_connection(TokioIo::new(stream), service).await {
            Err(error) if error.is_user() => Err(error.into()),
            // Docker tries TLS first, and takes the answer 400 as a sign to do without.
            _ => Ok(()),
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Response<Empty<Bytes>>> {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let is_manifest = path.contains("/manifests/");
        let response = Response::builder();

        let response = match head.method.as_str() {
            "GET" if path == "/v2/" => response,
            "HEAD" if !is_manifest && self.claims_to_have(path) => {
                response.header(CONTENT_LENGTH, 1).header(CONTENT_TYPE, "application/octet-stream")
            }
            "POST" => {
                let location = format!("{path}{}", ids::suffix(20));
                response.status(StatusCode::ACCEPTED).header(LOCATION, location)
            }
            "PATCH" => {
                let upload = self.continue_upload(path, body).await?;
                let range = format!("0-{}", upload.bytes.saturating_sub(1));
                self.state.lock().uploads.insert(path.to_owned(), upload);
                response.status(StatusCode::ACCEPTED).header(LOCATION, path).header(RANGE, range)
            }
            "PUT" => {
                let digest = match is_manifest {
                    true => self.take_manifest(body).await?,
                    false => self.finish_upload(path, body).await?,
                };
                response.status(StatusCode::CREATED).header(DIGEST_HEADER, digest.as_str())
            }
            _ => response.status(StatusCode::NOT_FOUND),
        };
        Ok(response.body(Empty::new())?)
    }

    fn claims_to_have(&self, path: &str) -> bool {
        let last = path.rsplit('/').next().unwrap_or_default();
        let Ok(digest) = Digest::parse(last) else { return false };

        let state = self.state.lock();
        state.blobs.contains_key(&digest) || !state.wanted.contains(&digest)
    }

    /// Takes the upload of `path` out of the state, or begins it, and appends `body`.
    async fn continue_upload(&self, path: &str, mut body: Incoming) -> Result<Upload> {
        let begun = self.state.lock().uploads.remove(path);
        let mut upload = match begun {
            Some(upload) => upload,
            None => Upload { file: tempfile::tempfile()?.into(), hash: Sha256::new(), bytes: 0 },
        };

        while let Some(frame) = body.frame().await {
            let Ok(data) = frame?.into_data() else { continue };
            upload.hash.update(&data);
            upload.bytes += data.len() as u64;
            upload.file.write_all(&data).await?;
        }
        upload.file.flush().await?;
        Ok(upload)
    }

    async fn finish_upload(&self, path: &str, body: Incoming) -> Result<Digest> {
        let Upload { file, hash, .. } = self.continue_upload(path, body).await?;
        let digest = Digest::of_hash(hash);
        let file = Arc::new(file.into_std().await);

        self.state.lock().blobs.insert(digest.clone(), file);
        Ok(digest)
    }

    async fn take_manifest(&self, body: Incoming) -> Result<Digest> {
        let body = Limited::new(body, MANIFEST_BYTES_MAX).collect().await;
        let bytes = body.map_err(|error| anyhow!(error))?.to_bytes();
        let digest = Digest::of_config(&bytes);
        let manifest = serde_json::from_slice(&bytes)?;

        self.state.lock().manifests.insert(digest.clone(), manifest);
        Ok(digest)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn digest(text: &str) -> Digest {
        Digest::of_config(text.as_bytes())
    }

    fn index(systems: &[(&str, &str)]) -> Value {
        let entries = systems.iter();
        let entries =
            entries.map(|(name, os)| json!({"digest": digest(name), "platform": {"os": os}}));
        json!({"manifests": Vec::from_iter(entries)})
    }

    #[tokio::test]
    async fn each_kind_of_id_leads_to_the_manifest_of_the_image() {
        let receiver = Receiver::bind().await.unwrap();
        for (name, manifest) in [
            ("image", json!({"config": {"digest": digest("config")}})),
            ("attestation", json!({"config": {"digest": digest("other")}})),
            ("attested", index(&[("attestation", "unknown"), ("image", "linux")])),
            ("platforms", index(&[("image", "linux"), ("image", "windows")])),
        ] {
            let manifest = serde_json::from_value(manifest).unwrap();
            receiver.state.lock().manifests.insert(digest(name), manifest);
        }

        let config_of = |id: &str| Some(receiver.manifest_of(&digest(id))?.config?.digest);
        for id in ["config", "image", "attested"] {
            assert_eq!(config_of(id), Some(digest("config")), "{id}");
        }
        assert_eq!(config_of("platforms"), None);
        assert_eq!(config_of("unknown"), None);
    }

    #[tokio::test]
    async fn it_lacks_only_the_wanted_blobs_that_it_has_not_received() {
        let receiver = Receiver::bind().await.unwrap();
        let has = |name: &str| receiver.claims_to_have(&format!("/v2/a/blobs/{}", digest(name)));

        receiver.ask_for(&digest("new"));
        assert!(has("base") && !has("new"));

        let file = Arc::new(tempfile::tempfile().unwrap());
        receiver.state.lock().blobs.insert(digest("new"), file);
        assert!(has("new"));
    }
}
