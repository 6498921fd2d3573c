//! A master's part: finds a node that has pulled an image, and passes its copy on.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future, stream};
use http_body_util::BodyExt;
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

use super::{HAS, READ};
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::stream_body;
use crate::model::shared_images::PulledImage;
use crate::object::status::{Result, Status};
use crate::runtime::images::shared::node::PULLED_SERVICE;
use crate::runtime::images::shared::peers::{CONCURRENT_PROBES_MAX, PROBE_TIMEOUT, Peers};
use crate::runtime::images::shared::source::read_message;

/// Otherwise a rollout to all nodes would take the square of their number in calls.
const NODES_ASKED_MAX: usize = 100;
/// The most that a dead node delays the pull of an image that no node has.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// A node that may have the image.
struct Candidate {
    peers: Peers,
    node: String,
    request: Bytes,
}

impl Candidate {
    async fn call(&self, path: &str) -> Result<NodeBody> {
        self.peers.open_service(&self.node, PULLED_SERVICE, path, self.request.clone()).await
    }

    /// The call fails on a node without the flag.
    async fn has_image(&self) -> bool {
        let Ok(body) = self.call(HAS).await else { return false };
        read_message(body).await.is_ok_and(|answer| answer == "true")
    }

    async fn until_lost(&self) {
        while timeout(PROBE_TIMEOUT, self.has_image()).await == Ok(true) {
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn read(self) -> io::Result<NodeBody> {
        let body = tokio::select! {
            body = self.call(READ) => body,
            () = self.until_lost() => Err(Status::timeout("it no longer offers the image")),
        };

        // The node that has asked sees only a broken response.
        body.map_err(|error| {
            tracing::info!(node = %self.node, %error, "a node did not send a pulled image");
            io::Error::other(error)
        })
    }
}

pub(in crate::runtime::images::shared) async fn read(
    peers: &Peers,
    wanted: &PulledImage,
) -> Result<NodeBody> {
    let request = serde_json::to_vec(wanted).map_err(Status::internal)?;
    let holder = find_holder(peers.clone(), request.into()).await;
    let holder = holder.ok_or_else(|| Status::failure(404, "NotFound", "no node has the image"))?;

    // The response begins at once, because packing may outlast the timeout of a request.
    Ok(stream_body(stream::once(holder.read()).map_ok(BodyExt::into_data_stream).try_flatten()))
}

async fn find_holder(peers: Peers, request: Bytes) -> Option<Candidate> {
    let mut nodes = peers.0.names();
    nodes.shuffle(&mut rand::rng());
    nodes.truncate(NODES_ASKED_MAX);

    let probes = stream::iter(nodes).map(move |node| {
        let candidate = Candidate { peers: peers.clone(), node, request: request.clone() };
        async move { candidate.has_image().await.then_some(candidate) }
    });
    let holders = probes.buffer_unordered(CONCURRENT_PROBES_MAX).filter_map(future::ready);
    timeout(SEARCH_TIMEOUT, holders.boxed().next()).await.ok()?
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::{Request, Response};
    use tokio::time::Instant;

    use super::*;
    use crate::interfaces::fan_out::NodeDirectory;
    use crate::interfaces::node::full_body;
    use crate::model::shared_images::ImageId;

    const PACKING_TIME: Duration = Duration::from_secs(100);

    /// Nodes that behave as they are named.
    struct Nodes {
        names: &'static str,
        started: Instant,
    }

    #[async_trait::async_trait]
    impl NodeDirectory for Nodes {
        fn names(&self) -> Vec<String> {
            self.names.split(' ').map(str::to_owned).collect()
        }

        fn leader(&self) -> Option<String> {
            None
        }

        async fn call(&self, name: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
            let is_read = request.uri().path().ends_with(READ);
            if is_read {
                sleep(PACKING_TIME).await;
            }

            let text = match name {
                "older" => return Err(Status::no_such_path()),
                "empty" => "false",
                "holder" if is_read => "archive",
                "holder" => "true",
                "dying" if self.started.elapsed().is_zero() => "true",
                _ => future::pending().await,
            };
            Ok(Response::new(full_body(text)))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_master_waits_for_a_busy_node_but_not_for_a_dead_one() {
        let wanted = PulledImage::new("a.test/b".to_owned(), ImageId::of_config(b""));

        for (names, expected, time) in [
            ("older empty", Err(404), Duration::ZERO),
            ("dead empty", Err(404), SEARCH_TIMEOUT),
            ("dead older empty holder", Ok(Bytes::from("archive")), PACKING_TIME),
            ("dying", Err(500), PROBE_INTERVAL + PROBE_TIMEOUT),
        ] {
            let started = Instant::now();
            let peers = Peers(Arc::new(Nodes { names, started }));
            let result = async { read_message(read(&peers, &wanted).await?).await }.await;

            assert_eq!(result.map_err(|status| status.code), expected, "{names}");
            assert_eq!(started.elapsed(), time, "{names}");
        }
    }
}
