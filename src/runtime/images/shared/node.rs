//! A node's part in sharing images: it takes uploads, and serves and fetches copies.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::BodyExt;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore, SetOnce};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::io::ReaderStream;

use super::commit::Terms;
use super::placement::COPIES;
use super::source::ArchiveSource;
use super::store::Store;
use crate::interfaces::fan_out::{NodeService, NodeServices};
use crate::interfaces::node::{NodeBody, full_body};
use crate::interfaces::service::stream_body;
use crate::model::shared_images::catalog::Watched;
use crate::model::shared_images::{ImageId, LayerDigest, PART_BYTES};
use crate::object::Status;
use crate::reconcile::informer::CacheSync;
use crate::runtime::images::manager::NamedLocks;
use crate::runtime::volumes::system::run_on_blocking_thread;

pub(super) const NODE_SERVICE: &str = "images";
pub(super) const PULLED_SERVICE: &str = "pulled-images";

/// For this long after its start, a node starts no pod without knowing the catalog.
const CATALOG_WAIT: Duration = Duration::from_secs(30);
/// A transfer that delivers nothing for this long has failed.
const SILENCE_MAX: Duration = Duration::from_secs(60);
pub(super) const BUFFER_BYTES: usize = 64 << 10;
/// How many pulled images a node fetches from others at a time.
const STAGINGS_MAX: usize = 3;

pub(in crate::runtime) struct SharedImages {
    pub(super) catalog: Watched,
    pub(super) store: Store,
    /// Tells the upkeep about a file that it may have to remove.
    pub(super) file_added: Notify,
    catalog_deadline: Instant,
    pub(super) source: SetOnce<Arc<dyn ArchiveSource>>,
    fetches: NamedLocks,
    pub(super) staging_turns: Semaphore,
}

/// Asks a node which of the `layers` it has as part of the `bases`.
#[derive(Serialize, Deserialize)]
pub(super) struct LayerQuery {
    pub layers: Vec<LayerDigest>,
    pub bases: Vec<ImageId>,
}

/// A node's images, until they are connected to the masters.
pub(crate) struct ImageSharing {
    pub(super) pushed: Arc<SharedImages>,
    /// Set with `--embedded-registry`.
    pub(super) pulled: Option<Arc<dyn NodeService>>,
}

impl ImageSharing {
    /// Serves the masters through `services`, and fetches from `source`.
    pub(crate) fn connect(&self, services: &NodeServices, source: Arc<dyn ArchiveSource>) {
        // A second source would reach the same masters.
        self.pushed.source.set(source).ok();
        services.insert(NODE_SERVICE, self.pushed.clone());

        if let Some(service) = &self.pulled {
            services.insert(PULLED_SERVICE, service.clone());
        }
    }
}

impl SharedImages {
    pub(super) fn new(catalog: Watched, node_dir: &Path) -> Self {
        Self {
            catalog,
            store: Store::new(node_dir),
            file_added: Notify::new(),
            catalog_deadline: Instant::now() + CATALOG_WAIT,
            source: SetOnce::new(),
            fetches: NamedLocks::default(),
            staging_turns: Semaphore::new(STAGINGS_MAX),
        }
    }

    /// The wait is limited, because a node may start while no master is reachable.
    pub(super) async fn wait_for_catalog(&self) {
        timeout_at(self.catalog_deadline, self.catalog.0.synced()).await.ok();
    }

    /// Runs blocking `work` on the store.
    pub(super) async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = self.store.clone();
        run_on_blocking_thread(move || work(&store)).await
    }

    async fn has(&self, id: &ImageId) -> Result<bool> {
        let id = id.clone();
        self.with_store(move |store| Ok(store.has(&id)?)).await
    }

    /// Fetches the image unless this node has it.
    pub(super) async fn keep(&self, id: &ImageId) -> Result<()> {
        let _lock = self.fetches.lock(id.as_str()).await;
        if self.has(id).await? {
            return Ok(());
        }

        let source = timeout(SILENCE_MAX, self.source.wait()).await;
        let source = source.context("this node has not reached a master yet")?;

        // One node's copy may be damaged, or that node may fail meanwhile.
        let mut failure = None;
        for skip in 0..COPIES {
            let body = match source.open(id, skip, &[]).await {
                Ok(body) => body,
                Err(status) => return Err(failure.unwrap_or_else(|| status.into())),
            };
            match self.fetch(source.as_ref(), id, skip, body).await {
                Ok(()) => return Ok(()),
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Stores an image whose `first` response is either the whole archive or only the configuration. The
    /// configuration shows which layers this node must ask for.
    async fn fetch(
        &self,
        source: &dyn ArchiveSource,
        id: &ImageId,
        skip: usize,
        first: NodeBody,
    ) -> Result<()> {
        let missing = self.receive(id, first).await?;
        if missing.is_empty() {
            return Ok(());
        }

        let layers = source.open(id, skip, &missing).await?;
        let missing = self.receive(id, layers).await?;
        ensure!(missing.is_empty(), "layers of the image are missing after the transfer");
        Ok(())
    }

    /// Stores an archive, or returns the indexes of the layers that are missing for that.
    async fn receive(&self, id: &ImageId, body: NodeBody) -> Result<Vec<usize>> {
        let key = format!("fetch{}", id.hex());
        let mut chunks = body.into_data_stream();
        let mut part = Vec::new();
        let mut offset = 0;

        loop {
            let chunk = timeout(SILENCE_MAX, chunks.next()).await;
            let chunk = chunk.context("the other node has stopped sending")?.transpose()?;
            part.extend_from_slice(chunk.as_deref().unwrap_or_default());

            if chunk.is_none() || part.len() >= PART_BYTES {
                let length = part.len() as u64;
                self.write_part(&key, offset, std::mem::take(&mut part).into()).await?;
                offset += length;
            }
            if chunk.is_none() {
                let id = id.clone();
                return self.with_store(move |store| store.commit_copy(&key, &id)).await;
            }
        }
    }

    async fn write_part(&self, key: &str, offset: u64, bytes: Bytes) -> Result<()> {
        let key = key.to_owned();
        self.with_store(move |store| store.write_part(&key, offset, &bytes)).await?;

        if offset == 0 {
            self.file_added.notify_one();
        }
        Ok(())
    }

    async fn commit(&self, key: &str, id: ImageId, terms: &[u8]) -> Result<u64> {
        let terms: Terms = serde_json::from_slice(terms)?;
        let key = key.to_owned();
        self.with_store(move |store| store.commit(&key, &id, &terms)).await
    }

    async fn known_layers(&self, query: LayerQuery) -> Result<Vec<LayerDigest>> {
        let LayerQuery { mut layers, bases } = query;
        let sources = self.with_store(move |store| Ok(store.sources(&bases)?)).await?;
        layers.retain(|digest| sources.contains_key(digest));
        Ok(layers)
    }

    /// Streams an image. `layers` is a JSON list of indexes. An image that is stored whole is sent whole.
    async fn read(&self, id: ImageId, layers: &[u8]) -> Result<NodeBody> {
        let wanted = id.clone();
        let layered = self.with_store(move |store| Ok(store.complete_config(&wanted)?)).await?;
        let Some(config) = layered else { return Ok(stream_files(vec![self.store.path(&id)])) };

        let layers: Vec<usize> = serde_json::from_slice(layers)?;
        Ok(stream_files(self.store.files(&config, |index| layers.contains(&index))))
    }

    async fn serve(&self, path: &str, body: Bytes) -> Result<NodeBody> {
        match path.split('/').skip(1).collect::<Vec<_>>()[..] {
            ["has", id] => to_json(self.has(&ImageId::parse(id)?).await?),
            ["keep", id] => to_json(self.keep(&ImageId::parse(id)?).await.map(|()| true)?),
            ["write", key, offset] => {
                self.write_part(key, offset.parse()?, body).await?;
                to_json(true)
            }
            ["commit", key, id] => to_json(self.commit(key, ImageId::parse(id)?, &body).await?),
            ["layers"] => to_json(self.known_layers(serde_json::from_slice(&body)?).await?),
            ["read", id] => self.read(ImageId::parse(id)?, &body).await,
            _ => bail!("the node does not understand the request: upgrade it"),
        }
    }
}

#[async_trait]
impl NodeService for SharedImages {
    async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody, Status> {
        let result = self.serve(path, body).await;
        result.map_err(|error| Status::bad_request(format!("{error:#}")))
    }
}

fn stream_files(paths: Vec<PathBuf>) -> NodeBody {
    let files = stream::iter(paths).then(tokio::fs::File::open);
    stream_body(files.map_ok(|file| ReaderStream::with_capacity(file, BUFFER_BYTES)).try_flatten())
}

pub(super) fn to_json(value: impl Serialize) -> Result<NodeBody> {
    Ok(full_body(serde_json::to_vec(&value)?))
}
