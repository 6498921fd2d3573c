//! ResourceClaims on the node, with a driver on a Unix socket.

mod driver;

use self::driver::{Driver, NAME};
use super::*;
use crate::runtime::devices::pod_resources::messages::PodList;
use crate::runtime::engine::EngineFeatures;

const CDI_KIND: &str = "example.com/card";
const CHECKPOINT: &str = "resource-claims.json";
const PREPARE: &str = "NodePrepareResources";
const UNPREPARE: &str = "NodeUnprepareResources";

fn gvr(resource: &str) -> Gvr {
    Gvr::new("resource.k8s.io", "v1", resource)
}

fn claim_target() -> Target {
    Target::object(&gvr("resourceclaims"), "default", "cards")
}

/// Returns a pod that uses one request of the claim "cards", or all of them for "".
fn pod_with_claim(name: &str, request: &str) -> Value {
    let mut spec = pod_spec(name);
    spec["resourceClaims"] = json!([{"name": "it", "resourceClaimName": "cards"}]);
    spec["containers"][0]["resources"] = json!({"claims": [{"name": "it", "request": request}]});
    spec
}

impl Fixture {
    fn start_dra_driver(&self, version: &'static str) -> Arc<Driver> {
        let directory = self.dir.path().join("cdi");
        let spec = json!({"kind": CDI_KIND, "devices": [
            {"name": "a", "containerEdits": {"env": ["CARD_A=a"]}},
            {"name": "b", "containerEdits": {"env": ["CARD_B=b"]}},
        ]});
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join("cards.json"), spec.to_string()).unwrap();

        let cdi_directories = vec![directory];
        self.engine.set_features(EngineFeatures { cdi_directories, ..Default::default() });
        Driver::start(self.dir.path(), version, CDI_KIND)
    }

    async fn merge_status(&self, target: Target, status: Value) {
        let target = target.sub("status");
        let patch = json!({"status": status});
        self.client
            .patch(&target, PatchKind::Merge, patch, &WriteOptions::default())
            .await
            .unwrap();
    }

    /// Does the scheduler's work: allocates a device for the claim, and reserves it for all pods.
    async fn allocate_cards(&self, device: &str) {
        if self.client.get(&claim_target()).await.is_err() {
            let claim = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim",
                "metadata": {"name": "cards", "namespace": "default"}, "spec": {}});
            let claims = Target::all(&gvr("resourceclaims"), "default");
            self.client.create(&claims, claim, &WriteOptions::default()).await.unwrap();
        }

        let pods = self.server.all(&core::Pod::gvr());
        let users: Value = pods
            .iter()
            .map(|pod| json!({"resource": "pods", "name": meta::name(pod), "uid": meta::uid(pod)}))
            .collect();
        let result = json!({"request": "for-a", "driver": NAME, "pool": "main", "device": device});
        let status =
            json!({"reservedFor": users, "allocation": {"devices": {"results": [result]}}});
        self.merge_status(claim_target(), status).await;
    }

    async fn start_node_with_claim(&self) -> Tasks {
        self.create_pod("web", pod_with_claim("web", "for-a")).await;
        self.allocate_cards("a").await;
        self.start_node()
    }

    /// Waits until a container runs, and returns its devices.
    async fn cards_of(&self, name: &str) -> String {
        self.wait_until(|it| it.container_of(name).is_some()).await;

        let prefix = format!("k8s_{name}_");
        let mut containers = self.engine.containers().into_iter();
        let (_, (spec, _)) = containers.rfind(|(name, _)| name.starts_with(&prefix)).unwrap();
        spec.env.iter().filter_map(|one| one.strip_prefix("CARD_")?.chars().last()).collect()
    }

    async fn wait_for_claim_event(&self, text: &str) {
        self.wait_until(|it| it.event_messages().iter().any(|event| event.contains(text))).await;
    }

    async fn delete_and_await_pod(&self, name: &str) {
        self.delete_pod(name, None).await;
        self.wait_until(|it| {
            it.server.all(&core::Pod::gvr()).iter().all(|pod| meta::name(pod) != name)
        })
        .await;
    }
}

#[tokio::test]
async fn a_shared_claim_is_prepared_once_and_unprepared_after_its_last_pod() {
    for version in ["v1", "v1beta1"] {
        let fixture = Fixture::new();
        let driver = fixture.start_dra_driver(version);
        let mut unused = pod_with_claim("none", "");
        unused["containers"][0]["resources"] = json!({});
        fixture.create_pod("none", unused).await;
        fixture.create_pod("all", pod_with_claim("all", "")).await;
        let node = fixture.start_node_with_claim().await;

        assert_eq!(fixture.cards_of("web").await, "a");
        assert_eq!(fixture.cards_of("all").await, "ab");
        assert_eq!(fixture.cards_of("none").await, "");

        fixture.delete_and_await_pod("web").await;
        fixture.delete_and_await_pod("all").await;
        assert_eq!(*driver.calls.lock(), [PREPARE]);
        fixture.delete_and_await_pod("none").await;
        assert_eq!(*driver.calls.lock(), [PREPARE, UNPREPARE]);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_restart_calls_no_driver_and_a_reboot_prepares_again_without_reading_the_claim() {
    let fixture = Fixture::new();
    let driver = fixture.start_dra_driver("v1");
    let node = fixture.start_node_with_claim().await;
    fixture.cards_of("web").await;
    node.shutdown().await;
    fixture.client.delete(&claim_target(), &DeleteOptions::default()).await.unwrap();

    fixture.engine.exit(&fixture.container_of("web").unwrap(), 1);
    let node = fixture.start_node();
    assert_eq!(fixture.cards_of("web").await, "a");
    assert_eq!(*driver.calls.lock(), [PREPARE]);
    node.shutdown().await;

    while let Some(id) = fixture.engine.running("k8s_") {
        fixture.engine.exit(&id, 255);
    }
    let node = fixture.start_node();
    assert_eq!(fixture.cards_of("web").await, "a");
    assert_eq!(*driver.calls.lock(), [PREPARE, PREPARE]);
    node.shutdown().await;
}

#[tokio::test]
async fn a_failed_preparation_is_undone_even_if_the_pod_is_deleted_while_the_node_is_down() {
    let fixture = Fixture::new();
    let driver = fixture.start_dra_driver("v1");
    *driver.error.lock() = "no firmware";
    let node = fixture.start_node_with_claim().await;
    fixture.wait_for_claim_event("failed for ResourceClaim cards: no firmware").await;
    assert!(fixture.engine.containers().is_empty());
    node.shutdown().await;

    *driver.error.lock() = "";
    fixture.delete_pod("web", Some(0)).await;
    assert_eq!(driver.prepared.lock().len(), 1);
    let node = fixture.start_node();
    fixture.wait_until(|_| driver.prepared.lock().is_empty()).await;
    node.shutdown().await;
}

#[tokio::test]
async fn a_pod_has_not_finished_until_its_claim_is_unprepared() {
    let fixture = Fixture::new();
    let driver = fixture.start_dra_driver("v1");
    let mut spec = pod_with_claim("job", "");
    spec["restartPolicy"] = json!("Never");
    fixture.create_pod("job", spec).await;
    fixture.allocate_cards("a").await;
    let node = fixture.start_node();
    fixture.wait_for_pod("job", |pod| pod_phase(pod) == "Running").await;

    *driver.error.lock() = "busy";
    fixture.engine.exit(&fixture.container_of("job").unwrap(), 0);
    fixture.wait_for_claim_event("FailedUnprepareDynamicResources").await;
    let pod = fixture
        .wait_for_pod("job", |pod| first_container_status(pod)["state"]["terminated"].is_object())
        .await;
    assert_eq!(pod_phase(&pod), "Running");
    node.shutdown().await;

    *driver.error.lock() = "";
    let node = fixture.start_node();
    fixture.wait_for_pod("job", |pod| pod_phase(pod) == "Succeeded").await;
    assert!(driver.prepared.lock().is_empty());
    node.shutdown().await;
}

#[tokio::test]
async fn a_pod_waits_while_its_claim_is_not_its_own_or_has_a_prepared_predecessor() {
    let fixture = Fixture::new();
    let driver = fixture.start_dra_driver("v1");
    let node = fixture.start_node_with_claim().await;
    fixture.cards_of("web").await;
    fixture.create_pod("next", pod_with_claim("next", "")).await;
    fixture.wait_for_claim_event("it is not reserved for this pod").await;
    node.shutdown().await;

    fixture.allocate_cards("b").await;
    let node = fixture.start_node();
    fixture.wait_for_claim_event("still has other devices on this node").await;
    node.shutdown().await;

    fixture.client.delete(&claim_target(), &DeleteOptions::default()).await.unwrap();
    fixture.allocate_cards("a").await;
    let node = fixture.start_node();
    fixture.wait_for_claim_event("old ResourceClaim with same name cards").await;
    assert_eq!(fixture.container_of("next"), None);
    assert_eq!(*driver.calls.lock(), [PREPARE]);
    node.shutdown().await;
}

#[tokio::test]
async fn a_damaged_checkpoint_is_rebuilt_without_restarting_pods() {
    let fixture = Fixture::new();
    let driver = fixture.start_dra_driver("v1");
    let node = fixture.start_node_with_claim().await;
    fixture.cards_of("web").await;
    let container = fixture.container_of("web");
    node.shutdown().await;

    std::fs::write(fixture.dir.path().join(CHECKPOINT), "{").unwrap();
    let node = fixture.start_node();
    fixture.wait_for_claim_event("InvalidClaimCheckpoint").await;
    fixture.wait_until(|_| driver.calls.lock().len() == 2).await;
    assert_eq!(fixture.container_of("web"), container);

    fixture.delete_and_await_pod("web").await;
    assert!(driver.prepared.lock().is_empty());
    node.shutdown().await;
}

#[tokio::test]
async fn an_extended_resource_gets_the_devices_of_its_request() {
    let fixture = Fixture::new();
    fixture.start_dra_driver("v1");
    let mut spec = pod_spec("web");
    spec["containers"][0]["resources"] = json!({"requests": {CDI_KIND: "1"}});
    fixture.create_pod("web", spec).await;
    fixture.allocate_cards("b").await;

    let pod = core::Pod::from_value(fixture.wait_for_pod("web", |_| true).await).unwrap();
    let owned = json!({"metadata": {"ownerReferences": [pod.owner_reference()]}});
    let options = WriteOptions::default();
    fixture.client.patch(&claim_target(), PatchKind::Merge, owned, &options).await.unwrap();

    let mapping = json!({"containerName": "web", "resourceName": CDI_KIND, "requestName": "for-b"});
    let claim = json!({"resourceClaimName": "cards", "requestMappings": [mapping]});
    fixture.merge_status(pod.target(), json!({"extendedResourceClaimStatus": claim})).await;

    let node = fixture.start_node();
    assert_eq!(fixture.cards_of("web").await, "b");
    node.shutdown().await;
}

#[tokio::test]
async fn claimed_devices_are_in_the_pod_status_and_the_pod_resources_api() {
    let fixture = Fixture::new();
    let driver = fixture.start_dra_driver("v1");
    let node = fixture.start_node_with_claim().await;
    fixture.wait_for_device_health("web", "Healthy").await;

    driver.fault.send_replace("too hot");
    let device =
        json!({"resourceID": "example.com/card=a", "health": "Unhealthy", "message": "too hot"});
    assert_eq!(
        fixture.wait_for_device_health("web", "Unhealthy").await,
        json!([{"name": "claim:it/for-a", "resources": [device]}])
    );

    let list: PodList = devices::call_pod_resources(&fixture, "List", &()).await.unwrap();
    let claim = &list.pods[0].containers[0].claims[0];
    assert_eq!(claim.name, "cards");
    assert!(matches!(&claim.devices[..], [only] if only.driver == NAME && only.name == "a"));

    std::fs::remove_file(fixture.dir.path().join("plugins_registry/dra.sock")).unwrap();
    fixture.wait_for_device_health("web", "Unknown").await;
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_missing_driver_loses_its_slices_and_blocks_no_deletion() {
    let fixture = Fixture::with_simulated_clock();
    let checkpoint = json!({"version": 1, "claims": [], "drivers": [NAME]});
    std::fs::write(fixture.dir.path().join(CHECKPOINT), checkpoint.to_string()).unwrap();

    let slices = gvr("resourceslices");
    for [name, node, driver] in [["own", "n1", NAME], ["far", "n2", NAME], ["other", "n1", "b.io"]]
    {
        let slice = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice",
            "metadata": {"name": name}, "spec": {"nodeName": node, "driver": driver}});
        let target = Target::all(&slices, "");
        fixture.client.create(&target, slice, &WriteOptions::default()).await.unwrap();
    }

    let node = fixture.start_node_with_claim().await;
    sleep_seconds(25).await;
    assert_eq!(fixture.server.all(&slices).len(), 3);
    fixture.wait_for_claim_event("DRA driver dra.example.com is not registered").await;

    fixture.wait_for_claim_event("DRADriverMissing").await;
    let left = fixture.server.all(&slices);
    assert_eq!(left.iter().map(meta::name).collect::<Vec<_>>(), ["far", "other"]);

    fixture.delete_and_await_pod("web").await;
    node.shutdown().await;
}
