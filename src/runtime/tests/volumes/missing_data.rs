//! Pods whose node-local volume has lost its data.

use std::fs;
use std::path::PathBuf;

use super::*;
use crate::object::volume_usage::{ACCEPT_EMPTY, HAS_HELD_DATA};

const VOLUMES: &str = "persistentvolumes";
const GAUGE: &str =
    "clusterd_volume_data_missing{namespace=\"default\",persistentvolumeclaim=\"web-v\"}";

impl Fixture {
    fn volume_annotation(&self, key: &str) -> Value {
        self.first_object(VOLUMES)["metadata"]["annotations"][key].clone()
    }

    pub(super) fn annotate_volume(&self, key: &str, value: &str) {
        self.set_first_object_field(VOLUMES, &["metadata", "annotations", key], json!(value));
    }

    /// Runs a pod that writes to the claim, removes the pod, and returns the volume's directory.
    pub(super) async fn fill_volume(&self, pod: &str) -> PathBuf {
        self.create_pod(pod, pod_with_claim()).await;
        let dir = PathBuf::from(self.wait_for_data_mount(pod).await.source);
        assert_eq!(self.volume_annotation(HAS_HELD_DATA), "true");

        fs::write(dir.join("rows"), "1").unwrap();
        self.remove_pod(pod).await;
        dir
    }

    pub(super) async fn assert_pod_waits(&self, host: &SharedKubelet, pod: &str) {
        self.create_pod(pod, pod_with_claim()).await;
        wait_for_gauge(self, host, 1).await;
        self.wait_for_event("is missing: restore it").await;

        assert!(self.engine.running("k8s_main_").is_none());
    }
}

pub(super) async fn wait_for_gauge(fixture: &Fixture, host: &SharedKubelet, value: u8) {
    let sample = format!("{GAUGE} {value}");
    fixture
        .wait_until(|_| {
            let mut text = String::new();
            host.volumes.data_guard.write_metrics(&mut text);
            text.contains(&sample)
        })
        .await;
}

#[tokio::test]
async fn a_new_pod_waits_for_a_missing_disk_and_starts_when_it_returns() {
    let fixture = Fixture::new();
    let host = fixture.start_kubelet();
    fixture.provision_local_path_claim().await;
    fixture.fill_volume("first").await;

    let storage = fixture.dir.path().join("storage");
    let away = fixture.dir.path().join("away");
    fs::rename(&storage, &away).unwrap();
    fixture.assert_pod_waits(&host, "second").await;
    assert!(!storage.exists(), "nothing is created in the disk's place");

    fs::rename(&away, &storage).unwrap();
    fixture.wait_for_data_mount("second").await;
    wait_for_gauge(&fixture, &host, 0).await;
}

#[tokio::test]
async fn an_emptied_volume_is_accepted_once() {
    let disk = tempfile::tempdir().unwrap();
    let local = json!({"local": {"path": disk.path()}});
    let host_path = json!({"hostPath": {"path": disk.path()}});
    for spec in [local_path_volume_spec("pvc-1", "n1"), local, host_path] {
        let fixture = Fixture::new();
        let host = fixture.start_kubelet();
        fixture
            .wait_until(|fixture| fixture.dir.path().join("volume-records-since").exists())
            .await;
        fixture.create_bound_claim(spec);
        let rows = fixture.fill_volume("first").await.join("rows");

        fs::remove_file(&rows).unwrap();
        fixture.assert_pod_waits(&host, "second").await;
        fixture.annotate_volume(ACCEPT_EMPTY, "true");
        fixture.wait_for_data_mount("second").await;
        assert!(fixture.volume_annotation(ACCEPT_EMPTY).is_null());

        // The second pod leaves the volume empty, which is no loss.
        fixture.remove_pod("second").await;
        fixture.fill_volume("third").await;

        fs::remove_file(&rows).unwrap();
        fixture.assert_pod_waits(&host, "fourth").await;
        host.tasks.shutdown().await;
    }
}

#[tokio::test]
async fn an_acceptance_that_is_not_needed_is_withdrawn() {
    let fixture = Fixture::new();
    let _node = fixture.start_node();
    fixture.provision_local_path_claim().await;
    fixture.create_pod("web", pod_with_claim()).await;
    fixture.wait_for_data_mount("web").await;

    fixture.annotate_volume(ACCEPT_EMPTY, "true");
    fixture.wait_until(|fixture| fixture.volume_annotation(ACCEPT_EMPTY).is_null()).await;
}

#[tokio::test]
async fn a_container_is_not_restarted_on_a_replaced_directory() {
    let fixture = Fixture::new();
    let host = fixture.start_kubelet();
    fixture.provision_local_path_claim().await;
    fixture.create_pod("web", pod_with_claim()).await;
    let dir = fixture.wait_for_data_mount("web").await.source;

    fs::rename(&dir, fixture.dir.path().join("away")).unwrap();
    fs::create_dir(&dir).unwrap();
    fixture.engine.exit(&fixture.engine.running("k8s_main_").unwrap(), 1);

    wait_for_gauge(&fixture, &host, 1).await;
    fixture.wait_for_event("is missing: restore it").await;
    assert!(fixture.engine.running("k8s_main_").is_none());
}

#[tokio::test]
async fn a_fresh_host_creates_no_volume_of_a_snapshot_whatever_its_record() {
    for record in [Some("true"), Some("unknown"), Some("false"), None] {
        let fixture = Fixture::new();
        fixture.create_bound_claim(local_path_volume_spec("pvc-1", "n1"));
        fixture.set_first_object_field(VOLUMES, &["status", "phase"], json!("Bound"));
        if let Some(record) = record {
            fixture.annotate_volume(HAS_HELD_DATA, record);
        }

        let host = fixture.start_kubelet();
        fixture.assert_pod_waits(&host, "web").await;
        host.tasks.shutdown().await;
    }
}

#[tokio::test]
async fn an_empty_local_path_volume_of_an_earlier_release_is_mounted_and_recorded() {
    let fixture = Fixture::new();
    fixture.create_bound_claim(local_path_volume_spec("pvc-1", "n1"));
    fixture.set_first_object_field(VOLUMES, &["status", "phase"], json!("Bound"));
    fs::create_dir_all(fixture.dir.path().join("storage/pvc-1")).unwrap();

    let _node = fixture.start_node();
    fixture.create_pod("web", pod_with_claim()).await;
    fixture.wait_for_data_mount("web").await;
    fixture.wait_until(|fixture| fixture.volume_annotation(HAS_HELD_DATA) == "true").await;
}
