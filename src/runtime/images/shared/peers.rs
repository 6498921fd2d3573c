//! A master's calls to the nodes that store pushed images.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, future};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::commit::Terms;
use super::node::{LayerQuery, NODE_SERVICE};
use super::placement::{COPIES, ranked};
use super::source::{read_message, successful_body};
use crate::interfaces::fan_out::{NODE_SERVICE_PREFIX, NodeDirectory};
use crate::interfaces::node::{NodeBody, full_body};
use crate::model::shared_images::{ImageId, LayerDigest};
use crate::object::status::{Result, Status};

/// The tunnel to a dead node stays open for much longer.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const CONCURRENT_PROBES_MAX: usize = 16;
/// Ranking the nodes for an image hashes all their names, so a push does it for only this many images.
const RANKED_IMAGES_MAX: usize = 32;

#[derive(Clone)]
pub(super) struct Peers(pub Arc<dyn NodeDirectory>);

/// A node that responds.
struct Probed {
    node: String,
    has_image: bool,
}

/// A node that can take an upload, and the layers that need not be sent to it.
pub(super) struct Destination {
    pub node: String,
    pub known_layers: BTreeSet<LayerDigest>,
}

/// Not a 503, after which clients would avoid this master.
fn node_error(message: impl Into<String>) -> Status {
    Status::failure(502, "BadGateway", message)
}

impl Peers {
    async fn open(&self, node: &str, path: &str, body: Bytes) -> Result<NodeBody> {
        self.open_service(node, NODE_SERVICE, path, body).await
    }

    pub(super) async fn open_service(
        &self,
        node: &str,
        service: &str,
        path: &str,
        body: Bytes,
    ) -> Result<NodeBody> {
        let request = http::Request::post(format!("{NODE_SERVICE_PREFIX}{service}{path}"));
        let request = request.body(full_body(body)).map_err(Status::internal)?;

        let body = match self.0.call(node, request).await {
            Ok(response) => successful_body(response).await,
            Err(status) => Err(status),
        };
        body.map_err(|status| node_error(format!("node {node}: {}", status.message)))
    }

    async fn call<T: DeserializeOwned>(&self, node: &str, path: &str, body: Bytes) -> Result<T> {
        let response = read_message(self.open(node, path, body).await?).await?;
        serde_json::from_slice(&response).map_err(Status::internal)
    }

    async fn probe(self, node: String, id: ImageId) -> Option<Probed> {
        let path = format!("/has/{id}");
        let response = timeout(PROBE_TIMEOUT, self.call(&node, &path, Bytes::new())).await;
        let has_image = response.ok()?.ok()?;
        Some(Probed { node, has_image })
    }

    /// Returns the nodes that respond, those that should keep the image first.
    fn responding(&self, id: &ImageId) -> BoxStream<'static, Probed> {
        let nodes = stream::iter(ranked(self.0.names(), id));
        let peers = self.clone();
        let id = id.clone();

        let probes = nodes.map(move |node| peers.clone().probe(node, id.clone()));
        probes.buffered(CONCURRENT_PROBES_MAX).filter_map(future::ready).boxed()
    }

    /// Returns the first node that has the image, after `skip` of them.
    pub(super) async fn find_holder(&self, id: &ImageId, skip: usize) -> Option<String> {
        let holders = self.responding(id).filter(|probed| future::ready(probed.has_image));
        holders.skip(skip).boxed().next().await.map(|probed| probed.node)
    }

    /// Chooses the node that has most of the image's layers, or else the first one that should keep the
    /// image.
    pub(super) async fn choose_for_upload(
        &self,
        id: &ImageId,
        query: &LayerQuery,
    ) -> Result<Destination> {
        if let Some(destination) = self.find_known_layers(id, query).await? {
            return Ok(destination);
        }

        let first = self
            .responding(id)
            .next()
            .await
            .ok_or_else(|| node_error("no node can store the image: none is connected"))?;
        Ok(Destination { node: first.node, known_layers: BTreeSet::new() })
    }

    /// Asks the keepers of the image and of its newest bases, and returns the one that has the most layers.
    async fn find_known_layers(
        &self,
        id: &ImageId,
        query: &LayerQuery,
    ) -> Result<Option<Destination>> {
        if query.layers.is_empty() || query.bases.is_empty() {
            return Ok(None);
        }

        let body = Bytes::from(serde_json::to_vec(query).map_err(Status::internal)?);
        let mut calls = Vec::new();
        for node in self.keepers(id, &query.bases) {
            calls.push(self.ask_for_layers(node, body.clone()));
        }

        // Of equal answers, `max_by_key` takes the last one.
        let answers = future::join_all(calls).await.into_iter().flatten().rev();
        let best = answers.max_by_key(|answer| answer.known_layers.len());
        Ok(best.filter(|best| !best.known_layers.is_empty()))
    }

    /// Returns up to [`CONCURRENT_PROBES_MAX`] nodes that should keep the image or one of the `bases`.
    fn keepers(&self, id: &ImageId, bases: &[ImageId]) -> Vec<String> {
        let all = self.0.names();
        let mut keepers = Vec::new();

        for image in std::iter::once(id).chain(bases).take(RANKED_IMAGES_MAX) {
            for node in ranked(all.clone(), image).into_iter().take(COPIES) {
                if !keepers.contains(&node) {
                    keepers.push(node);
                }
            }
            if keepers.len() >= all.len().min(CONCURRENT_PROBES_MAX) {
                break;
            }
        }

        keepers.truncate(CONCURRENT_PROBES_MAX);
        keepers
    }

    /// Returns `None` if the node is down.
    async fn ask_for_layers(&self, node: String, query: Bytes) -> Option<Destination> {
        let response = timeout(PROBE_TIMEOUT, self.call(&node, "/layers", query)).await;
        Some(Destination { known_layers: response.ok()?.ok()?, node })
    }

    /// Streams an image. `layers` is passed to the node.
    pub(super) async fn read(&self, id: &ImageId, skip: usize, layers: Bytes) -> Result<NodeBody> {
        let node = self.find_holder(id, skip).await.ok_or_else(|| {
            node_error(
                "no connected node has the pushed image: start one that has, or push it again",
            )
        })?;
        self.open(&node, &format!("/read/{id}"), layers).await
    }

    pub(super) async fn write(
        &self,
        node: &str,
        key: &str,
        offset: u64,
        part: Bytes,
    ) -> Result<()> {
        self.call::<bool>(node, &format!("/write/{key}/{offset}"), part).await.map(drop)
    }

    /// Has an upload verified, and returns its size.
    pub(super) async fn commit(
        &self,
        node: &str,
        key: &str,
        id: &ImageId,
        terms: &Terms,
    ) -> Result<u64> {
        let terms = serde_json::to_vec(terms).map_err(Status::internal)?;
        self.call(node, &format!("/commit/{key}/{id}"), terms.into()).await
    }

    /// Has the image copied, also in place of keepers that are down. Returns the nodes that have it then.
    pub(super) async fn replicate(&self, id: &ImageId) -> Vec<String> {
        let chosen: Vec<Probed> = self.responding(id).take(COPIES).collect().await;

        let path = format!("/keep/{id}");

        let mut calls = Vec::new();
        for Probed { node, .. } in &chosen {
            calls.push(self.call::<bool>(node, &path, Bytes::new()));
        }
        let results = future::join_all(calls).await;

        let mut nodes = Vec::new();
        for (Probed { node, .. }, result) in chosen.into_iter().zip(results) {
            match result {
                Ok(_) => nodes.push(node),
                Err(error) => tracing::warn!(%id, %error, "failed to copy a pushed image"),
            }
        }

        nodes.sort_unstable();
        nodes
    }
}
