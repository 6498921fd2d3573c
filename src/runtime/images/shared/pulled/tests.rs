//! Tests of `--embedded-registry` on the fake engine.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;

use super::serve::PulledImages;
use super::{HAS, READ, fetch};
use crate::interfaces::fan_out::{NodeService, NodeServices};
use crate::interfaces::node::{NodeBody, full_body};
use crate::interfaces::service::stream_body;
use crate::model::shared_images::{ImageId, PulledImage};
use crate::object::status::{Result, Status};
use crate::runtime::SharedKubelet;
use crate::runtime::engine::{ContainerEngine, EngineFeatures, Limitation};
use crate::runtime::images::options::ImageOptions;
use crate::runtime::images::shared::archive::tests::{config_with_layer, pack};
use crate::runtime::images::shared::scratch::Scratch;
use crate::runtime::images::shared::source::{ArchiveSource, read_message};
use crate::runtime::images::shared::store::Store;
use crate::runtime::images::tests::{Fixture, PRIVATE, assert_refused, request};
use crate::runtime::images::{gc, shared};

const SECRET: Option<(&str, &str)> = Some(("a", "right-password"));

/// A master with one response.
struct Master(Mutex<Option<Result<NodeBody>>>);

impl Master {
    fn new(response: Result<NodeBody>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some(response))))
    }

    fn was_asked(&self) -> bool {
        self.0.lock().is_none()
    }
}

#[async_trait]
impl ArchiveSource for Master {
    async fn open(&self, _: &ImageId, _: usize, _: &[usize]) -> Result<NodeBody> {
        Err(Status::no_such_path())
    }

    async fn open_pulled(&self, _: &PulledImage) -> Result<NodeBody> {
        self.0.lock().take().unwrap()
    }
}

fn node(fixture: &Fixture, master: &Arc<Master>, embedded_registry: bool) -> SharedKubelet {
    let kubelet = fixture.host(ImageOptions { embedded_registry, ..ImageOptions::default() });
    kubelet.engine_info.write().root = fixture.dir.path().display().to_string();
    shared::enable(&kubelet).connect(&NodeServices::default(), master.clone());
    kubelet
}

/// It is valid if `layer` is "files".
fn archive(layer: &str) -> NodeBody {
    full_body(pack(&[("config.json", &config_with_layer("files")), ("layer-0.tar", layer)]))
}

fn wanted(repository: &str, manifest: &str) -> PulledImage {
    PulledImage::new(repository.to_owned(), ImageId::of_config(manifest.as_bytes()))
}

#[tokio::test(start_paused = true)]
async fn the_pod_gets_the_registrys_image_whatever_a_node_sends() {
    let trickle = stream::repeat(Bytes::from("x")).then(|byte| async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok(byte)
    });
    let broken = stream::iter([Ok(Bytes::from("x")), Err(io::Error::other("reset"))]);

    for response in [
        Ok(archive("files")),
        Ok(archive("damaged")),
        Ok(stream_body(trickle)),
        Ok(stream_body(broken)),
        Ok(stream_body(stream::pending())),
        Err(Status::no_such_path()),
    ] {
        let fixture = Fixture::new();
        let master = Master::new(response);
        let node = node(&fixture, &master, true);

        request(&node, PRIVATE, "Always", SECRET).await.unwrap();
        assert!(master.was_asked());
        assert_eq!(fixture.engine.pulls().len(), 1);

        let images = fixture.engine.images().await.unwrap();
        assert!(!format!("{images:?}").contains("clusterd.invalid"), "{images:?}");
        assert_refused(&node, PRIVATE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_node_is_asked_without_access_or_without_the_flag() {
    let fixture = Fixture::new();
    let master = Master::new(Ok(archive("files")));

    assert_refused(&node(&fixture, &master, true), PRIVATE).await;
    request(&node(&fixture, &master, false), PRIVATE, "Always", SECRET).await.unwrap();
    assert!(!master.was_asked());
}

#[tokio::test(start_paused = true)]
async fn a_containerd_store_takes_a_copy_unless_that_would_spoil_the_image() {
    for limitations in [vec![], vec![Limitation::OmitsImageConfiguration]] {
        let fixture = Fixture::new();
        let master = Master::new(Ok(archive("files")));
        fixture.engine.set_features(EngineFeatures {
            image_directory: Some(fixture.dir.path().to_owned()),
            limitations: limitations.clone(),
            ..EngineFeatures::default()
        });

        request(&node(&fixture, &master, true), PRIVATE, "Always", SECRET).await.unwrap();
        assert_eq!(master.was_asked(), limitations.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn the_copy_of_an_interrupted_pull_is_unusable_and_collected() {
    let fixture = Fixture::new();
    let node = node(&fixture, &Master::new(Ok(archive("files"))), true);
    let name = fetch::stage(&node, &wanted("reg.test/other", "")).await.unwrap().unwrap();

    let node = fixture.host(ImageOptions::default());
    assert_refused(&node, &name).await;

    request(&node, PRIVATE, "Always", SECRET).await.unwrap();
    gc::remove_unused_images(&node).await;
    assert!(fixture.has_image(&name).await);
    assert_refused(&node, &name).await;

    fixture.clock.advance(Duration::from_secs(600));
    gc::remove_unused_images(&node).await;
    assert!(!fixture.has_image(&name).await);
}

#[tokio::test]
async fn a_node_serves_only_what_it_has_pulled_from_that_repository() {
    let fixture = Fixture::new();
    let node = fixture.host(ImageOptions::default());
    let service = PulledImages::new(node.host.clone(), Store::new(fixture.dir.path()));
    request(&node, PRIVATE, "Always", SECRET).await.unwrap();

    let foreign = PulledImage { architecture: "other".into(), ..wanted("reg.test/private", "a") };
    for (image, wanted, expected) in [
        (PRIVATE, wanted("reg.test/private", "a"), "true"),
        (PRIVATE, wanted("other.test/private", "a"), "false"),
        (PRIVATE, foreign, "false"),
        ("own:1", wanted("reg.test/private", "b"), "false"),
    ] {
        fixture.engine.tag_image(image, &wanted.reference()).await.unwrap();
        let body = Bytes::from(serde_json::to_vec(&wanted).unwrap());

        let answer = service.handle(HAS, body.clone()).await.unwrap();
        assert_eq!(read_message(answer).await.unwrap(), expected, "{wanted:?}");

        // The fake engine saves no image.
        let error = service.handle(READ, body).await.unwrap_err();
        assert_eq!(error.message.contains("does not have"), expected == "false", "{error}");
    }
}

#[tokio::test]
async fn a_transfer_needs_room_and_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(dir.path());

    let error = Scratch::create(&store, u64::MAX).await.err().unwrap();
    assert!(error.to_string().contains("nearly full"), "{error}");
    assert!(store.unwanted(None).unwrap().is_empty());
}
