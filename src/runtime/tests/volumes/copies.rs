//! The requests of the leader that need no worker process, and the pods around them.

use std::fs;

use futures::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};

use super::*;
use crate::interfaces::fan_out::StreamingNodeService;
use crate::model::volume_copies::{
    Candidate, INVENTORY_DIGEST, KEEP_PREFIX, Keep, KeepReason, Request, SERVICE_PATH, Slot,
};
use crate::model::volume_operations::{HELD_BY, HELD_MESSAGE};
use crate::runtime::volumes::copies::service::VolumeService;
use crate::volume_worker::frames::{self, Frame};
use crate::volume_worker::job::Origin;

pub(super) fn origin() -> Origin {
    Origin { handle: "pvc-1".to_owned(), ..Origin::default() }
}

/// It has no limit, so that the test does not depend on the free space of its disk.
pub(super) fn keep() -> Keep {
    Keep { origin: origin(), reason: KeepReason::Deleted, seconds: None, is_only_copy: false }
}

pub(super) fn promote(from: Candidate) -> Request {
    Request::Promote { volume: origin(), from, token: "t".to_owned(), displaced: keep() }
}

pub(super) async fn ask(kubelet: &SharedKubelet, request: Request) -> anyhow::Result<Value> {
    let first = Frame::request(&request)?.encode().map(hyper::body::Frame::data);
    let body = StreamBody::new(stream::iter([first]).chain(stream::pending())).boxed_unsync();
    let response = VolumeService(kubelet.clone()).open(SERVICE_PATH, body)?;

    match frames::decode(response.into_data_stream()).collect::<Vec<_>>().await.pop() {
        Some(Ok(Frame::Done(json))) => Ok(serde_json::from_slice(&json)?),
        Some(Ok(Frame::Failed(message))) => anyhow::bail!(message),
        _ => panic!("{request:?} has no result"),
    }
}

pub(super) async fn assert_refused(kubelet: &SharedKubelet, request: Request, reason: &str) {
    let message = ask(kubelet, request).await.unwrap_err().to_string();
    assert!(message.contains(reason), "{message}");
}

pub(super) async fn oldest_copy(kubelet: &SharedKubelet) -> Candidate {
    let inventory = ask(kubelet, Request::Inventory).await.unwrap();
    Candidate::Kept(inventory["kept"][0]["id"].as_str().unwrap().to_owned())
}

impl Fixture {
    fn node_annotation(&self, key: &str) -> Value {
        self.first_object("nodes")["metadata"]["annotations"][key].clone()
    }

    fn annotate_node(&self, key: &str, value: &str) {
        self.set_first_object_field("nodes", &["metadata", "annotations", key], json!(value));
    }
}

#[tokio::test]
async fn deleted_data_is_kept_and_its_promotion_starts_a_waiting_pod() {
    let fixture = Fixture::new();
    let kubelet = fixture.start_kubelet();
    fixture.provision_local_path_claim().await;
    let dir = fixture.fill_volume("first").await;

    let deletion = format!("{DELETE_PREFIX}pvc-1");
    fixture.annotate_node(&format!("{KEEP_PREFIX}pvc-1"), &json!(keep()).to_string());
    fixture.annotate_node(&deletion, "requested");
    fixture.wait_until(|fixture| fixture.node_annotation(&deletion) == "done").await;
    fixture.wait_until(|fixture| fixture.node_annotation(INVENTORY_DIGEST).is_string()).await;

    fs::create_dir(&dir).unwrap();
    fixture.assert_pod_waits(&kubelet, "second").await;
    assert_refused(&kubelet, Request::Send { volume: origin(), is_final: true }, "missing").await;

    let digest = fixture.node_annotation(INVENTORY_DIGEST);
    let promotion = promote(oldest_copy(&kubelet).await);
    ask(&kubelet, promotion.clone()).await.unwrap();
    fixture.wait_for_data_mount("second").await;
    fixture.wait_until(|fixture| fixture.node_annotation(INVENTORY_DIGEST) != digest).await;

    ask(&kubelet, promotion).await.unwrap();
    assert_eq!(fs::read(dir.join("rows")).unwrap(), b"1");
}

#[tokio::test]
async fn a_promoted_empty_copy_is_intact_and_displaces_the_live_data() {
    let fixture = Fixture::new();
    let kubelet = fixture.start_kubelet();
    fixture.provision_local_path_claim().await;
    let dir = fixture.fill_volume("first").await;

    let copy = fixture.dir.path().join("storage/.copies/kept/0123abcd");
    fs::create_dir_all(copy.join("data")).unwrap();
    fs::write(copy.join("copy.json"), "").unwrap();
    ask(&kubelet, promote(Candidate::Kept("0123abcd".to_owned()))).await.unwrap();

    let live = ask(&kubelet, Request::Inspect { volume: origin() }).await.unwrap();
    assert!(live["isPresent"] == true && live["token"] == "t", "{live}");
    assert!(!dir.join("rows").exists());

    let Candidate::Kept(displaced) = oldest_copy(&kubelet).await else { unreachable!() };
    assert!(copy.with_file_name(displaced).join("data/rows").exists());
}

#[tokio::test]
async fn a_pod_waits_while_its_volume_is_held() {
    let fixture = Fixture::new();
    let _node = fixture.start_node();
    fixture.provision_local_path_claim().await;
    fixture.annotate_volume(HELD_BY, "uid");

    fixture.create_pod("web", pod_with_claim()).await;
    fixture.wait_for_event(HELD_MESSAGE).await;
    assert!(!fixture.dir.path().join("storage/pvc-1").exists());

    fixture.set_first_object_field("persistentvolumes", &["metadata", "annotations"], json!({}));
    fixture.wait_for_data_mount("web").await;
}

#[tokio::test]
async fn unsafe_requests_are_refused() {
    let fixture = Fixture::new();
    let kubelet = fixture.start_kubelet();
    fixture.provision_local_path_claim().await;
    fixture.create_pod("web", pod_with_claim()).await;
    fixture.wait_for_data_mount("web").await;

    let huge = Origin { enforce_size: true, capacity_bytes: 1 << 60, ..origin() };
    let outside = Origin { handle: "../pods".to_owned(), ..origin() };
    for (request, reason) in [
        (Request::Inspect { volume: outside }, "not a volume handle"),
        (Request::SendKept { id: "../../..".to_owned() }, "not a backup's ID"),
        (promote(Candidate::Slot(Slot::Incoming)), "no complete copy"),
        (Request::Preserve { id: "../../..".to_owned() }, "not a backup's ID"),
        (Request::SendSet { volumes: Vec::new(), is_final: false }, "no volume"),
        (
            Request::ReceiveSet {
                volumes: vec![origin(), origin()],
                comparison: Default::default(),
            },
            "twice",
        ),
        (Request::ReceiveSet { volumes: vec![huge], comparison: Default::default() }, "too full"),
        (Request::Retire(keep()), "still uses"),
        // The fake engine has no cgroups.
        (Request::Send { volume: origin(), is_final: false }, "cannot pause pod web"),
    ] {
        assert_refused(&kubelet, request, reason).await;
    }
}
