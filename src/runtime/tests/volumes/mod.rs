//! Persistent volumes on a node with the in-memory engine and a mock CSI driver.

use super::mock_driver::{MockCsiDriver, NAME};
use super::*;
use crate::model::local_path::{DELETE_PREFIX, DRIVER};
use crate::runtime::csi::{messages, sha256_hex};
use crate::runtime::engine::Mount;
use crate::runtime::stats;

mod copies;
mod driver_options;
mod legacy;
mod lineage;
mod missing_data;
mod pod_view;

const CLAIMS: &str = "persistentvolumeclaims";

fn gvr_for_resource(resource: &str) -> Gvr {
    let is_storage = resource.starts_with("csi") || resource == "volumeattachments";
    Gvr::new(if is_storage { "storage.k8s.io" } else { "" }, "v1", resource)
}

/// A pod that mounts this volume on /data.
fn pod_with_volume(mut volume: Value) -> Value {
    volume["name"] = json!("v");
    let mut spec = pod_spec("main");
    spec["volumes"] = json!([volume]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/data"}]);
    spec
}

fn pod_with_claim() -> Value {
    pod_with_volume(json!({"persistentVolumeClaim": {"claimName": "web-v"}}))
}

fn local_path_volume_spec(handle: &str, node: &str) -> Value {
    json!({"csi": {"driver": DRIVER, "volumeHandle": handle, "volumeAttributes": {"node": node}}})
}

impl Fixture {
    /// Returns the first API object of a resource type, or JSON null if there is none.
    fn first_object(&self, resource: &str) -> Value {
        self.server.all(&gvr_for_resource(resource)).into_iter().next().unwrap_or_default()
    }

    fn set_first_object_field(&self, resource: &str, path: &[&str], value: Value) {
        let mut object = self.first_object(resource);
        meta::set(&mut object, path, value);
        self.server.put(&gvr_for_resource(resource), object);
    }

    /// Creates the PVC `web-v`, bound to a PersistentVolume `pv` with this spec.
    fn create_bound_claim(&self, mut spec: Value) {
        let claim = json!({"metadata": {"name": "web-v", "namespace": "default"},
            "spec": {"volumeName": "pv"},
            "status": {"phase": "Bound", "capacity": {"storage": "1Mi"}}});
        spec["claimRef"] =
            json!({"uid": meta::uid(&self.server.put(&gvr_for_resource(CLAIMS), claim))});
        self.server.put(
            &gvr_for_resource("persistentvolumes"),
            json!({"metadata": {"name": "pv"}, "spec": spec}),
        );
    }

    /// Binds the claim to a new local-path volume, which like any such volume is younger than its node.
    async fn provision_local_path_claim(&self) {
        self.wait_until(|fixture| fixture.dir.path().join("volume-records-since").exists()).await;
        self.create_bound_claim(local_path_volume_spec("pvc-1", "n1"));
    }

    /// Starts the mock driver with this CSIDriver spec, and binds a claim to one of its volumes.
    fn start_mock_csi_driver(&self, spec: Value) -> Arc<MockCsiDriver> {
        self.server.put(
            &gvr_for_resource("csidrivers"),
            json!({"metadata": {"name": NAME}, "spec": spec}),
        );
        let secret = json!({"name": "login", "namespace": "default"});
        self.server.put(
            &gvr_for_resource("secrets"),
            json!({"metadata": secret, "data": {"key": "c2VzYW1l"}}),
        );
        self.create_bound_claim(
            json!({"mountOptions": ["noatime"], "accessModes": ["ReadWriteMany"],
            "csi": {"driver": NAME, "volumeHandle": "h1", "nodeStageSecretRef": secret}}),
        );
        MockCsiDriver::start(self.dir.path())
    }

    async fn wait_for_event(&self, text: &str) {
        self.wait_until(|fixture| {
            fixture.event_messages().iter().any(|event| event.contains(text))
        })
        .await;
    }

    /// Waits until the pod runs; returns its mount on /data.
    async fn wait_for_data_mount(&self, name: &str) -> Mount {
        let pod = self.wait_for_pod(name, |pod| pod_phase(pod) == "Running").await;
        let specs = self.engine.containers().into_values().map(|(spec, _)| spec);
        let own = specs.filter(|spec| spec.labels[labels::POD_UID] == meta::uid(&pod));
        own.flat_map(|spec| spec.mounts).find(|mount| mount.target == "/data").unwrap()
    }

    async fn remove_pod(&self, name: &str) {
        self.delete_pod(name, Some(30)).await;
        let is_other = |pod: &Value| meta::name(pod) != name;
        self.wait_until(|fixture| {
            fixture.server.all(&gvr_for_resource("pods")).iter().all(is_other)
        })
        .await;
    }

    fn start_kubelet(&self) -> SharedKubelet {
        let node = self.build_node(&Tasks::new(), self.client.clone());
        let host = node.kubelet.clone();
        node.start();
        host
    }
}

/// The value of one of the claim's `kubelet_volume_stats_` metrics.
async fn volume_metric_value(host: &SharedKubelet, name: &str) -> u64 {
    let series = format!("_{name}{{namespace=\"default\",persistentvolumeclaim=\"web-v\"}} ");
    for _ in 0..2000 {
        if let [_, rest] =
            stats::volumes::render_volume_metrics(host).await.split(&series).collect::<Vec<_>>()[..]
        {
            return rest.lines().next().unwrap().parse().unwrap();
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("there is not exactly one {series}");
}

#[tokio::test]
async fn a_local_path_volume_outlives_its_pod_until_its_deletion_is_requested() {
    let fixture = Fixture::new();
    let host = fixture.start_kubelet();
    fixture.create_pod("web", pod_with_claim()).await;
    fixture.wait_for_event("FailedMount: MountVolume.SetUp failed for volume \"v\"").await;
    assert_eq!(
        (pod_phase(&fixture.first_object("pods")), fixture.engine.containers().len()),
        ("Pending", 0)
    );
    fixture.provision_local_path_claim().await;
    let (mount, dir) =
        (fixture.wait_for_data_mount("web").await, fixture.dir.path().join("storage/pvc-1"));
    assert_eq!((mount.source.as_str(), mount.read_only), (dir.to_str().unwrap(), false));
    std::fs::write(dir.join("rows"), "1").unwrap();
    assert_eq!(volume_metric_value(&host, "capacity_bytes").await, 1 << 20);
    assert_eq!(volume_metric_value(&host, "inodes_used").await, 2);
    fixture.remove_pod("web").await;
    assert_eq!(stats::volumes::render_volume_metrics(&host).await, "");

    let source = json!({"persistentVolumeClaim": {"claimName": "web-v", "readOnly": true}});
    fixture.create_pod("reader", pod_with_volume(source)).await;
    assert!(fixture.wait_for_data_mount("reader").await.read_only);
    let key = format!("{DELETE_PREFIX}pvc-1");
    let path = ["metadata", "annotations", &key];
    fixture.set_first_object_field("nodes", &path, json!("requested"));
    fixture
        .wait_until(|fixture| {
            meta::text(&fixture.first_object("nodes"), &path).contains("still uses")
        })
        .await;
    assert!(dir.join("rows").exists());
    fixture.remove_pod("reader").await;
    fixture.wait_until(|fixture| meta::text(&fixture.first_object("nodes"), &path) == "done").await;
    assert!(!dir.exists());
}

#[tokio::test]
async fn a_pod_with_an_unusable_volume_waits_and_can_be_deleted() {
    let terms = json!([{"matchExpressions": [{"key": "disk", "operator": "Exists"}]}]);
    let local = json!({"path": "/no/such/disk"});
    let elsewhere =
        json!({"local": local, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
    for (pod, volume, error) in [
        (pod_with_claim(), local_path_volume_spec("../pods", "n1"), "must be a DNS label"),
        (pod_with_claim(), local_path_volume_spec("pvc-1", "n2"), "is on node \"n2\""),
        (pod_with_claim(), json!({"local": local}), "does not exist"),
        (pod_with_claim(), elsewhere, "NodeAffinity check failed"),
        (
            pod_with_claim(),
            json!({"local": local, "volumeMode": "Block"}),
            "specified in volumeMounts",
        ),
        (pod_with_claim(), json!({"flocker": {}}), "type is not supported"),
        (pod_with_claim(), json!({"flexVolume": {"driver": "a/b"}}), "a~b/b\" is missing"),
        (pod_with_claim(), json!({"flexVolume": {"driver": ".."}}), "must be VENDOR/NAME"),
        (
            pod_with_claim(),
            json!({"csi": {"driver": "x", "volumeHandle": "h"}}),
            "registered CSI drivers",
        ),
        (
            pod_with_volume(json!({"ephemeral": {}})),
            local_path_volume_spec("pvc-1", "n1"),
            "pod is not owner",
        ),
    ] {
        let fixture = Fixture::new();
        fixture.create_bound_claim(volume);
        let node = fixture.start_node();
        fixture.create_pod("web", pod).await;
        fixture.wait_for_event(error).await;
        assert_eq!(pod_phase(&fixture.first_object("pods")), "Pending", "{error}");
        fixture.remove_pod("web").await;
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_read_write_once_pod_volume_goes_to_one_pod_at_a_time() {
    let (fixture, data) = (Fixture::new(), tempfile::tempdir().unwrap());
    fixture.create_bound_claim(
        json!({"hostPath": {"path": data.path()}, "accessModes": ["ReadWriteOncePod"]}),
    );
    let _node = fixture.start_node();
    fixture.create_pod("first", pod_with_claim()).await;
    let mount = fixture.wait_for_data_mount("first").await;
    fixture.create_pod("second", pod_with_claim()).await;
    fixture.wait_for_event("already in use by another pod").await;
    fixture.remove_pod("first").await;
    assert_eq!(fixture.wait_for_data_mount("second").await, mount);
}

#[tokio::test]
async fn after_a_host_restart_a_volume_needs_no_api_object_and_is_never_replaced_by_an_empty_one() {
    let fixture = Fixture::new();
    let node = fixture.start_node();
    fixture.provision_local_path_claim().await;
    fixture.create_pod("web", pod_with_claim()).await;
    let (dir, away) =
        (fixture.wait_for_data_mount("web").await.source, fixture.dir.path().join("away"));
    node.shutdown().await;
    fixture.engine.containers().values().for_each(|(_, one)| fixture.engine.exit(&one.id, 255));
    fixture.set_first_object_field("persistentvolumes", &["spec"], json!({}));
    std::fs::rename(&dir, &away).unwrap();
    let _node = fixture.start_node();
    fixture.wait_for_event("is missing: restore it").await;
    std::fs::rename(&away, &dir).unwrap();
    fixture.wait_for_pod("web", |pod| first_container_status(pod)["restartCount"] == 1).await;
}

#[tokio::test]
async fn a_driver_is_in_the_csi_node_while_its_socket_exists() {
    let fixture = Fixture::new();
    let _node = fixture.start_node();
    fixture.wait_until(|fixture| fixture.dir.path().join("plugins_registry").exists()).await;
    let driver = MockCsiDriver::start(fixture.dir.path());
    let entries = json!([{"name": NAME, "nodeID": "id-1", "topologyKeys": ["example.com/rack"],
        "allocatable": {"count": 7}}]);
    fixture
        .wait_until(|fixture| fixture.first_object("csinodes")["spec"]["drivers"] == entries)
        .await;
    assert_eq!(fixture.first_object("nodes")["metadata"]["labels"]["example.com/rack"], "r1");
    let statuses = driver.requests::<messages::RegistrationStatus>("NotifyRegistrationStatus");
    assert!(matches!(&statuses[..], [one] if one.plugin_registered));
    std::fs::remove_file(&driver.socket).unwrap();
    fixture
        .wait_until(|fixture| fixture.first_object("csinodes")["spec"]["drivers"][0].is_null())
        .await;
}

#[tokio::test]
async fn a_csi_volume_is_mounted_after_its_attachment_and_unstaged_after_its_last_pod() {
    let fixture = Fixture::new();
    let (driver, host) =
        (fixture.start_mock_csi_driver(json!({"podInfoOnMount": true})), fixture.start_kubelet());
    let attachment = json!({"metadata": {"name": format!("csi-{}", sha256_hex(&["h1", NAME, "n1"]))},
        "spec": {"attacher": NAME, "nodeName": "n1", "source": {}},
        "status": {"attached": false, "attachError": {"message": "no free slot"}}});
    fixture.server.put(&gvr_for_resource("volumeattachments"), attachment);
    let mut spec = pod_with_claim();
    spec["securityContext"] = json!({"fsGroup": 2000});
    fixture.create_pod("a", spec).await;
    fixture.wait_for_event("no free slot").await;
    assert_eq!(driver.csi_call_counts(), [0; 4]);
    let status = json!({"attached": true, "attachmentMetadata": {"lun": "3"}});
    fixture.set_first_object_field("volumeattachments", &["status"], status);
    let mount = fixture.wait_for_data_mount("a").await;
    let stage: messages::NodeStageVolumeRequest = driver.requests("NodeStageVolume").remove(0);
    let publish: messages::NodePublishVolumeRequest =
        driver.requests("NodePublishVolume").remove(0);
    assert_eq!([&stage.secrets["key"], &stage.publish_context["lun"]], ["sesame", "3"]);
    assert_eq!((&publish.target_path, &publish.staging_path), (&mount.source, &stage.staging_path));
    assert_eq!(publish.volume_context["csi.storage.k8s.io/pod.name"], "a");
    let capability = publish.capability.unwrap();
    let options = capability.mount.unwrap();
    assert_eq!([&options.mount_flags[0], &options.volume_mount_group], ["noatime", "2000"]);
    assert_eq!(capability.access_mode.unwrap().value, 5);

    fixture.create_pod("b", pod_with_claim()).await;
    fixture.wait_for_data_mount("b").await;
    assert_eq!(volume_metric_value(&host, "used_bytes").await, 30);
    fixture.remove_pod("a").await;
    assert_eq!(driver.csi_call_counts()[1..], [2, 1, 0]);
    let in_use =
        |fixture: &Fixture| fixture.first_object("nodes")["status"]["volumesInUse"].clone();
    assert_eq!(in_use(&fixture), json!([format!("kubernetes.io/csi/{NAME}^h1")]));

    // The last pod is deleted while the node is down, and the driver is not ready at first.
    host.tasks.shutdown().await;
    fixture.delete_pod("b", Some(0)).await;
    driver.failures.lock().insert("NodeUnpublishVolume", 14);
    let _node = fixture.start_node();
    fixture.wait_until(|_| driver.csi_call_counts()[2] > 1).await;
    driver.failures.lock().clear();
    fixture.wait_until(|fixture| in_use(fixture).is_null()).await;
    assert!(matches!(driver.csi_call_counts(), [_, 2, (3..), 1]));
}

#[tokio::test]
async fn a_failed_publish_is_undone_only_if_it_may_have_had_an_effect() {
    for (code, name, unpublished) in [(13, "Internal", 0), (4, "DeadlineExceeded", 1)] {
        let fixture = Fixture::new();
        let (driver, node) =
            (fixture.start_mock_csi_driver(json!({"attachRequired": false})), fixture.start_node());
        driver.failures.lock().insert("NodePublishVolume", code);
        fixture.create_pod("web", pod_with_claim()).await;
        fixture.wait_for_event(&format!("rpc error: code = {name} desc = 100% full")).await;
        fixture.remove_pod("web").await;
        assert_eq!(driver.csi_call_counts()[2..], [unpublished, 1], "{name}");
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_pod_and_its_files_stay_while_its_volume_cannot_be_unpublished() {
    let fixture = Fixture::new();
    let (driver, _node) =
        (fixture.start_mock_csi_driver(json!({"attachRequired": false})), fixture.start_node());
    fixture.create_pod("web", pod_with_claim()).await;
    let rows = std::path::Path::new(&fixture.wait_for_data_mount("web").await.source).join("rows");
    std::fs::create_dir_all(&rows).unwrap();
    driver.failures.lock().insert("NodeUnpublishVolume", 13);
    fixture.delete_pod("web", None).await;
    fixture.wait_for_event("FailedUnMount").await;
    assert!(rows.exists() && !fixture.first_object("pods").is_null());
    assert_eq!(driver.csi_call_counts()[3], 0);
}

#[tokio::test]
async fn an_expansion_reports_its_error_and_then_its_result_in_the_claim() {
    let fixture = Fixture::new();
    let (driver, _node) =
        (fixture.start_mock_csi_driver(json!({"attachRequired": false})), fixture.start_node());
    fixture.create_pod("web", pod_with_claim()).await;
    fixture.wait_for_data_mount("web").await;
    driver.failures.lock().insert("NodeExpandVolume", 13);
    fixture.set_first_object_field(
        "persistentvolumes",
        &["spec", "capacity"],
        json!({"storage": "2Mi"}),
    );
    let step = ["status", "allocatedResourceStatuses", "storage"];
    fixture.set_first_object_field(CLAIMS, &step, json!("NodeResizePending"));
    let status = |fixture: &Fixture| fixture.first_object(CLAIMS)["status"].clone();
    fixture
        .wait_until(|fixture| status(fixture)["conditions"][0]["type"] == "NodeResizeError")
        .await;
    driver.failures.lock().clear();
    fixture.wait_until(|fixture| status(fixture)["capacity"]["storage"] == "2Mi").await;
    assert!(
        status(&fixture)["conditions"][0].is_null()
            && meta::at(&fixture.first_object(CLAIMS), &step).is_none()
    );
    let request: messages::NodeExpandVolumeRequest = driver.requests("NodeExpandVolume").remove(0);
    assert_eq!(request.capacity.unwrap().required_bytes, 2 << 20);
}

#[tokio::test]
async fn an_inline_volume_needs_the_ephemeral_mode_and_is_republished_with_new_secrets() {
    let fixture = Fixture::new();
    let (driver, _node) = (fixture.start_mock_csi_driver(json!({})), fixture.start_node());
    let source =
        json!({"driver": NAME, "readOnly": true, "nodePublishSecretRef": {"name": "login"}});
    fixture.create_pod("web", pod_with_volume(json!({"csi": source}))).await;
    fixture.wait_for_event("volume mode \"Ephemeral\" not supported").await;
    fixture.set_first_object_field(
        "csidrivers",
        &["spec", "volumeLifecycleModes"],
        json!(["Ephemeral"]),
    );
    assert!(fixture.wait_for_data_mount("web").await.read_only);
    fixture.set_first_object_field("secrets", &["data", "key"], json!("bmV3"));
    fixture.set_first_object_field("csidrivers", &["spec", "requiresRepublish"], json!(true));
    fixture.wait_until(|_| driver.csi_call_counts()[1] >= 2).await;
    let sent = driver.requests::<messages::NodePublishVolumeRequest>("NodePublishVolume");
    assert_eq!([&sent[0].secrets["key"], &sent[1].secrets["key"]], ["sesame", "new"]);
    fixture.remove_pod("web").await;
    assert_eq!(driver.csi_call_counts(), [0, 2, 1, 0]);
}
