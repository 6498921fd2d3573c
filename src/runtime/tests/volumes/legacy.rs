//! FlexVolume drivers, and cloud volumes that are translated for a CSI driver.

use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::model::attachment::VolumeId;

/// Logs its arguments, and prints the file that is named as the command, or else a success.
const FLEX_DRIVER: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
echo "$@" >>calls
cat "$1" 2>/dev/null || echo '{"status": "Success", "device": "/dev/test"}'
"#;

impl Fixture {
    fn flex_file(&self, name: &str) -> std::path::PathBuf {
        self.dir.path().join("flex/test~disk").join(name)
    }

    fn start_node_with_flex_driver(&self) -> Tasks {
        let program = self.flex_file("disk");
        std::fs::create_dir_all(program.parent().unwrap()).unwrap();
        std::fs::write(&program, FLEX_DRIVER).unwrap();
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();

        let volume_plugin_dir = self.dir.path().join("flex");
        let options = KubeletOptions { volume_plugin_dir, ..KubeletOptions::default() };
        let tasks = Tasks::new();
        self.build_node_with_options(&tasks, self.client.clone(), options).start();
        tasks
    }

    /// Returns the arguments of each call of a command.
    fn flex_calls(&self, command: &str) -> Vec<String> {
        let log = std::fs::read_to_string(self.flex_file("calls")).unwrap_or_default();
        let prefix = format!("{command} ");
        log.lines().filter_map(|line| line.strip_prefix(&prefix)).map(str::to_owned).collect()
    }

    fn attach(&self, id: &VolumeId) {
        let attachment = json!({"metadata": {"name": id.attachment_name("n1")},
            "spec": {"attacher": id.driver, "nodeName": "n1", "source": {}},
            "status": {"attached": true}});
        self.server.put(&gvr_for_resource("volumeattachments"), attachment);
    }
}

#[tokio::test]
async fn a_flex_driver_gets_its_options_and_only_a_secret_of_its_type() {
    let fixture = Fixture::new();
    let _node = fixture.start_node_with_flex_driver();
    let init = r#"{"status": "Success", "capabilities": {"attach": false}}"#;
    std::fs::write(fixture.flex_file("init"), init).unwrap();

    let secret = json!({"metadata": {"name": "login", "namespace": "default"},
        "data": {"key": "c2VzYW1l"}});
    fixture.server.put(&gvr_for_resource("secrets"), secret);
    let source = json!({"driver": "test/disk", "options": {"share": "$(id) 'a'"},
        "secretRef": {"name": "login"}, "readOnly": true});
    fixture.create_pod("web", pod_with_volume(json!({"flexVolume": source}))).await;
    fixture.wait_for_event("must have the type test/disk").await;

    fixture.set_first_object_field("secrets", &["type"], json!("test/disk"));
    let mount = fixture.wait_for_data_mount("web").await;
    assert!(mount.read_only);

    let call = fixture.flex_calls("mount").remove(0);
    let options: Value = serde_json::from_str(call.strip_prefix(&mount.source).unwrap()).unwrap();
    assert_eq!(options["share"], "$(id) 'a'");
    assert_eq!(options["kubernetes.io/secret/key"], "c2VzYW1l");
    assert_eq!(options["kubernetes.io/readwrite"], "ro");
    assert_eq!(options["kubernetes.io/pod.name"], "web");

    fixture.remove_pod("web").await;
    assert_eq!(fixture.flex_calls("unmount"), [mount.source]);
    assert!(fixture.flex_calls("attach").is_empty() && fixture.flex_calls("detach").is_empty());
}

#[tokio::test]
async fn a_flex_volume_is_detached_after_its_last_pod_even_across_a_restart() {
    let fixture = Fixture::new();
    let node = fixture.start_node_with_flex_driver();
    fixture.create_bound_claim(json!({"flexVolume": {"driver": "test/disk"}}));
    fixture.attach(&VolumeId::of_flex("pv"));

    for pod in ["a", "b"] {
        fixture.create_pod(pod, pod_with_claim()).await;
        fixture.wait_for_data_mount(pod).await;
    }
    assert!(fixture.flex_calls("mountdevice")[0].contains(" /dev/test {"));

    fixture.remove_pod("a").await;
    assert!(fixture.flex_calls("detach").is_empty());

    node.shutdown().await;
    fixture.delete_pod("b", Some(0)).await;
    let _node = fixture.start_node_with_flex_driver();
    fixture.wait_until(|fixture| fixture.flex_calls("detach") == ["pv n1"]).await;
    assert_eq!(fixture.flex_calls("unmount").len(), 2);
}

#[tokio::test]
async fn a_pod_never_starts_on_a_directory_that_its_flex_driver_did_not_mount() {
    for (response, event) in [
        (r#"{"status": "Failure", "message": "no route"}"#, "failed (mount): no route"),
        (r#"{"status": "Not supported"}"#, "has mounted nothing"),
        ("+ mount -o password=sesame", "printed no JSON result"),
    ] {
        let fixture = Fixture::new();
        let node = fixture.start_node_with_flex_driver();
        std::fs::write(fixture.flex_file("mount"), response).unwrap();

        let volume = json!({"flexVolume": {"driver": "test/disk"}});
        fixture.create_pod("web", pod_with_volume(volume)).await;
        fixture.wait_for_event(event).await;
        assert!(fixture.engine.containers().is_empty());
        assert!(!fixture.event_messages().concat().contains("sesame"));

        fixture.remove_pod("web").await;
        assert_eq!(fixture.flex_calls("detach"), ["v n1"]);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_cloud_disk_is_staged_by_its_csi_driver_with_or_without_a_claim() {
    const EBS: &str = "ebs.csi.aws.com";
    let disk = json!({"awsElasticBlockStore": {"volumeID": "aws://z/vol-1", "partition": 2}});

    for pod in [pod_with_claim(), pod_with_volume(disk.clone())] {
        let fixture = Fixture::new();
        let driver = MockCsiDriver::start_as(EBS, fixture.dir.path());
        let node = fixture.start_node();
        fixture.create_bound_claim(disk.clone());
        fixture.attach(&VolumeId::new(EBS, "vol-1"));

        fixture.create_pod("web", pod).await;
        fixture.wait_for_data_mount("web").await;
        let stage: messages::NodeStageVolumeRequest = driver.requests("NodeStageVolume").remove(0);
        assert_eq!([&stage.volume_id, &stage.volume_context["partition"]], ["vol-1", "2"]);

        let in_use = &fixture.first_object("nodes")["status"]["volumesInUse"];
        assert_eq!(*in_use, json!(["kubernetes.io/csi/ebs.csi.aws.com^vol-1"]));

        fixture.remove_pod("web").await;
        assert_eq!(driver.csi_call_counts(), [1; 4]);
        node.shutdown().await;
    }
}
