//! The lineage of live data, and pods whose data is outdated.

use super::copies::{ask, assert_refused, keep, oldest_copy, origin, promote};
use super::missing_data::wait_for_gauge;
use super::*;
use crate::model::volume_copies::{Keep, LINEAGE, Request, UNVERIFIED};
use crate::object::volume_usage::ACCEPT_EMPTY;
use crate::volume_worker::job::Origin;
use crate::volume_worker::lineage::{Generation, Lineage};

fn of_generation(number: u64) -> Origin {
    let id = number.to_string();
    let generation =
        Generation { id, number, superseded_up_to: number - 1, ..Generation::default() };
    Origin { lineage: Some(Box::new(Lineage { generation, ..Lineage::default() })), ..origin() }
}

fn describe(number: u64, former: Option<&str>) -> Request {
    Request::Describe {
        volume: of_generation(number),
        former: former.map(str::to_owned),
        former_sequence: None,
    }
}

async fn live_origin(kubelet: &SharedKubelet) -> Value {
    ask(kubelet, Request::Inspect { volume: origin() }).await.unwrap()["directory"]["origin"].take()
}

/// Starts a node with an unused volume of generation 1.
async fn start_with_data(fixture: &Fixture) -> SharedKubelet {
    let kubelet = fixture.start_kubelet();
    fixture.provision_local_path_claim().await;
    fixture.fill_volume("first").await;

    ask(&kubelet, describe(1, None)).await.unwrap();
    assert_eq!(live_origin(&kubelet).await, json!(of_generation(1)));
    kubelet
}

#[tokio::test]
async fn only_the_lineage_that_was_stored_with_the_data_counts() {
    let fixture = Fixture::new();
    let kubelet = start_with_data(&fixture).await;

    let send = Request::SendSet { volumes: vec![of_generation(2)], is_final: false };
    for request in [describe(2, None), describe(3, Some("2")), send] {
        assert_refused(&kubelet, request, "another generation").await;
    }

    // The promotion leaves no record for the second round.
    for expected in [of_generation(1), origin()] {
        ask(&kubelet, Request::Retire(Keep { origin: of_generation(2), ..keep() })).await.unwrap();
        let inventory = ask(&kubelet, Request::Inventory).await.unwrap();
        assert_eq!(inventory["kept"][0]["origin"], json!(expected));

        ask(&kubelet, promote(oldest_copy(&kubelet).await)).await.unwrap();
    }
}

#[tokio::test]
async fn an_accepted_empty_volume_has_no_lineage() {
    let fixture = Fixture::new();
    let kubelet = start_with_data(&fixture).await;

    std::fs::remove_file(fixture.dir.path().join("storage/pvc-1/rows")).unwrap();
    fixture.annotate_volume(ACCEPT_EMPTY, "true");
    fixture.fill_volume("second").await;
    assert_eq!(live_origin(&kubelet).await, json!(origin()));
}

#[tokio::test]
async fn a_new_pod_waits_on_unverified_and_on_outdated_data() {
    let fixture = Fixture::new();
    let kubelet = start_with_data(&fixture).await;

    fixture.annotate_volume(UNVERIFIED, "true");
    fixture.create_pod("web", pod_with_claim()).await;
    fixture.wait_for_event("kubectl describe pvc -n default web-v").await;
    wait_for_gauge(&fixture, &kubelet, 0).await;

    let annotations = json!({LINEAGE: json!(of_generation(2).lineage).to_string()});
    fixture.set_first_object_field("persistentvolumes", &["metadata", "annotations"], annotations);
    wait_for_gauge(&fixture, &kubelet, 1).await;
    assert!(fixture.engine.running("k8s_main_").is_none());

    ask(&kubelet, describe(2, Some("1"))).await.unwrap();
    fixture.wait_for_data_mount("web").await;
    wait_for_gauge(&fixture, &kubelet, 0).await;
}

#[tokio::test]
async fn a_container_restarts_on_a_moved_volume_only_without_a_master() {
    for is_offline in [false, true] {
        let fixture = Fixture::new();
        let network = FlakyClient::new(fixture.client.clone());
        let node = fixture.start_node_with(&Tasks::new(), network.clone());
        fixture.provision_local_path_claim().await;
        fixture.create_pod("web", pod_with_claim()).await;
        fixture.wait_for_data_mount("web").await;

        let path = ["spec", "csi", "volumeAttributes", "node"];
        fixture.set_first_object_field("persistentvolumes", &path, json!("n2"));
        network.set_offline(is_offline);
        fixture.engine.exit(&fixture.engine.running("k8s_main_").unwrap(), 1);

        if is_offline {
            fixture.wait_until(|fixture| fixture.engine.running("k8s_main_").is_some()).await;
        } else {
            fixture.wait_for_event("is now on node n2").await;
            assert!(fixture.engine.running("k8s_main_").is_none());
        }
        node.shutdown().await;
    }
}
