//! Loads another node's copy of an image into Docker, ahead of a pull.

use std::fs::File;
use std::io::{BufReader, Seek};
use std::time::Duration;

use anyhow::{Context, Result};
use futures::StreamExt;
use http_body_util::BodyExt;
use tokio::time::timeout;

use super::TURN_WAIT;
use crate::interfaces::node::NodeBody;
use crate::model::shared_images::PulledImage;
use crate::runtime::Host;
use crate::runtime::images::records::staging_name;
use crate::runtime::images::shared::archive;
use crate::runtime::images::shared::load::{check_room_in_docker, load_archive};
use crate::runtime::images::shared::scratch::Scratch;
use crate::runtime::images::shared::store::Store;
use crate::runtime::volumes::system::run_on_blocking_thread;

const MASTER_TIMEOUT: Duration = Duration::from_secs(10);
/// The other node packs the image before it sends anything. The master notices if it dies meanwhile.
const PACKING_TIMEOUT: Duration = Duration::from_secs(300);
const PART_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the copy's staging name, or `None` if this node needs none or no other node has one.
pub(in crate::runtime::images) async fn stage(
    host: &Host,
    wanted: &PulledImage,
) -> Result<Option<String>> {
    let Some(images) = host.images.shared.get() else { return Ok(None) };
    let Some(source) = images.source.get() else { return Ok(None) };
    if host.engine.image(&wanted.reference()).await?.is_some() {
        return Ok(None);
    }

    let turn = timeout(TURN_WAIT, images.staging_turns.acquire()).await;
    let _turn = turn.context("this node is busy with other images")??;

    let response = timeout(MASTER_TIMEOUT, source.open_pulled(wanted)).await;
    let body = match response.context("no master responds")? {
        Err(status) if status.code == 404 => return Ok(None),
        body => body?,
    };

    let mut file = receive(&images.store, body).await?;
    let reader = BufReader::new(file.try_clone()?);
    let content = run_on_blocking_thread(move || Ok(archive::identify(reader)?)).await?;

    // A staging name on one of the host's own images would make it count as pulled.
    if host.engine.image(content.id.as_str()).await?.is_some() {
        return Ok(None);
    }

    // Docker unpacks the archive to a temporary directory first.
    check_room_in_docker(host, 2 * content.layer_bytes).await?;

    let name = staging_name(&content.id);
    file.rewind()?;
    load_archive(host, file, content.id, archive::Loading::whole(name.clone())).await?;

    tracing::info!(image = %wanted.reference(), "loaded another node's copy of an image");
    Ok(Some(name))
}

async fn receive(store: &Store, body: NodeBody) -> Result<File> {
    let scratch = Scratch::create(store, 0).await?;

    let mut chunks = Box::pin(body.into_data_stream().peekable());
    let has_started = timeout(PACKING_TIMEOUT, chunks.as_mut().peek()).await.is_ok();
    anyhow::ensure!(has_started, "the other node has not started to send");

    scratch.fill(chunks, PART_TIMEOUT).await
}
