//! Serves the images that this node has pulled for pods.

use std::fs::File;
use std::io::BufWriter;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::io::ReaderStream;

use super::{HAS, READ, TURN_WAIT};
use crate::interfaces::fan_out::NodeService;
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::stream_body;
use crate::model::shared_images::pack::SavedImage;
use crate::model::shared_images::{PART_BYTES, PulledImage};
use crate::object::Status;
use crate::runtime::SharedHost;
use crate::runtime::engine::Image;
use crate::runtime::images::shared::load::check_room_in_docker;
use crate::runtime::images::shared::node::{BUFFER_BYTES, to_json};
use crate::runtime::images::shared::scratch::Scratch;
use crate::runtime::images::shared::store::Store;
use crate::runtime::volumes::system::run_on_blocking_thread;

/// Each takes a core while it packs, and disk space until it is sent.
const TRANSFERS_MAX: usize = 2;
/// Docker copies all layers to a temporary directory before it sends the first.
const SAVE_TIMEOUT: Duration = Duration::from_secs(300);

pub(in crate::runtime::images::shared) struct PulledImages {
    host: SharedHost,
    store: Store,
    turns: Arc<Semaphore>,
}

impl PulledImages {
    pub(in crate::runtime::images::shared) fn new(host: SharedHost, store: Store) -> Self {
        Self { host, store, turns: Arc::new(Semaphore::new(TRANSFERS_MAX)) }
    }

    async fn find(&self, wanted: &PulledImage) -> Result<Option<Image>> {
        let records = self.host.images.records.load(&self.host.config.data_dir).await?;
        let ids = records.lock().servable_ids(&wanted.repository);
        if ids.is_empty() || wanted.architecture != std::env::consts::ARCH {
            return Ok(None);
        }

        let image = self.host.engine.image(&wanted.reference()).await?;
        let Some(image) = image.filter(|image| ids.contains(&image.id)) else { return Ok(None) };

        // The master must choose another node if the layers came to a containerd store as a staged copy.
        let is_complete = self.host.engine.is_image_complete(&image.id).await?;
        Ok(is_complete.then_some(image))
    }

    async fn read(&self, image: &Image) -> Result<NodeBody> {
        let turn = timeout(TURN_WAIT, self.turns.clone().acquire_owned()).await;
        let turn = turn.context("it is busy with other images")??;

        // There are two copies at a time: Docker's and the saved one, and then that and the packed one.
        let room = 2 * image.size.unsigned_abs();
        check_room_in_docker(&self.host, room).await?;
        let saved = Scratch::create(&self.store, room).await?;
        let mut packed = Scratch::create(&self.store, 0).await?;

        let chunks = self.host.engine.save_image(&image.id).await?;
        let saved = saved.fill(chunks, SAVE_TIMEOUT).await?;

        // The thread has the turn, because it goes on if the request is cancelled.
        run_on_blocking_thread(move || {
            let saved = SavedImage::new(saved).context("cannot read what Docker has saved")?;
            saved.pack(BufWriter::with_capacity(PART_BYTES, &mut packed))?;
            Ok(body_with_turn(packed.finish()?, turn))
        })
        .await
    }

    async fn serve(&self, path: &str, body: &[u8]) -> Result<NodeBody> {
        let image = self.find(&serde_json::from_slice(body)?).await?;
        match path {
            HAS => to_json(image.is_some()),
            READ => self.read(&image.context("it does not have the image")?).await,
            _ => bail!("the node does not understand the request: upgrade it"),
        }
    }
}

fn body_with_turn(file: File, turn: OwnedSemaphorePermit) -> NodeBody {
    let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(file), BUFFER_BYTES);
    stream_body(chunks.inspect(move |_| {
        let _held = &turn;
    }))
}

#[async_trait]
impl NodeService for PulledImages {
    async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody, Status> {
        let result = self.serve(path, &body).await;
        result.map_err(|error| Status::bad_request(format!("{error:#}")))
    }
}
