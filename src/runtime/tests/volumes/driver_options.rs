//! Tests of the CSIDriver fields for tokens and for the node's volume limit.

use super::*;

#[tokio::test]
async fn tokens_are_passed_as_secrets_if_the_driver_asks_for_that() {
    const KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

    for in_secrets in [false, true] {
        let fixture = Fixture::new();
        let driver = fixture.start_mock_csi_driver(json!({"attachRequired": false,
            "tokenRequests": [{"audience": "vault"}], "serviceAccountTokenInSecrets": in_secrets}));
        let node = fixture.start_node_with(&Tasks::new(), FlakyClient::new(fixture.client.clone()));
        fixture.create_pod("web", pod_with_claim()).await;
        fixture.wait_for_data_mount("web").await;

        let request: messages::NodePublishVolumeRequest =
            driver.requests("NodePublishVolume").remove(0);
        assert_eq!(request.secrets.contains_key(KEY), in_secrets);
        assert_eq!(request.volume_context.contains_key(KEY), !in_secrets);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_pod_fails_on_a_full_node_if_the_driver_can_correct_its_limit() {
    for period in [Some(3600), None] {
        let fixture = Fixture::new();
        let driver =
            fixture.start_mock_csi_driver(json!({"nodeAllocatableUpdatePeriodSeconds": period}));
        let name = format!("csi-{}", sha256_hex(&["h1", NAME, "n1"]));
        let attachment = json!({"metadata": {"name": name},
            "spec": {"attacher": NAME, "nodeName": "n1", "source": {}},
            "status": {"attached": false, "attachError": {"message": "no slot", "errorCode": 8}}});
        fixture.server.put(&gvr_for_resource("volumeattachments"), attachment);

        let node = fixture.start_node();
        fixture.create_pod("web", pod_with_claim()).await;
        fixture.wait_for_event("no slot").await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(pod_phase(&fixture.first_object("pods")), "Pending");

        // The clock cannot stay paused, because the driver is behind a real socket.
        let queries = driver.requests::<()>("NodeGetInfo").len();
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(120)).await;
        tokio::time::resume();

        if period.is_some() {
            let pod = fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Failed").await;
            assert_eq!(pod["status"]["reason"], "VolumeAttachmentLimitExceeded");
            fixture.wait_until(|_| driver.requests::<()>("NodeGetInfo").len() > queries).await;
        } else {
            tokio::time::sleep(Duration::from_millis(500)).await;
            assert_eq!(pod_phase(&fixture.first_object("pods")), "Pending");
        }
        fixture.remove_pod("web").await;
        node.shutdown().await;
    }
}
