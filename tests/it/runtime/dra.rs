//! Dynamic resource allocation on a real server with Docker: from a template to a device in a container.

#[path = "../../../src/runtime/tests/node_features/claims/driver.rs"]
mod driver;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use self::driver::{Driver, NAME};
use crate::runtime::node::{sample_pod, with_server};
use crate::support::cluster::Cluster;
use crate::support::wait::text;

const CDI_DIRECTORY: &str = "/var/run/cdi";

fn create_cards(server: &Cluster, kind: &str, spec: Value) {
    let object = json!({"apiVersion": "resource.k8s.io/v1", "kind": kind,
        "metadata": {"name": "cards"}, "spec": spec});
    server.create(&object);
}

/// Offers two devices, and a template that only the device "a" satisfies.
fn offer_devices(server: &Cluster) {
    let slice = json!({"driver": NAME, "nodeName": server.node,
    "pool": {"name": "main", "generation": 1, "resourceSliceCount": 1},
    "devices": [
        {"name": "b", "attributes": {"cores": {"int": 2}}},
        {"name": "a", "attributes": {"cores": {"int": 8}}},
    ]});
    create_cards(server, "ResourceSlice", slice);

    let of_driver = json!({"cel": {"expression": format!("device.driver == '{NAME}'")}});
    create_cards(server, "DeviceClass", json!({"selectors": [of_driver]}));

    let large = json!({"cel": {"expression": format!("device.attributes['{NAME}'].cores > 4")}});
    let exactly = json!({"deviceClassName": "cards", "selectors": [large]});
    let devices = json!({"requests": [{"name": "for-a", "exactly": exactly}]});
    create_cards(server, "ResourceClaimTemplate", json!({"spec": {"devices": devices}}));
}

fn write_cdi_spec(kind: &str) -> NamedTempFile {
    let edits = json!({"deviceNodes": [{"path": "/dev/card", "hostPath": "/dev/full"}]});
    let spec = json!({"cdiVersion": "0.6.0", "kind": kind,
        "devices": [{"name": "a", "containerEdits": edits}]});

    fs::create_dir_all(CDI_DIRECTORY).unwrap();
    let file = tempfile::Builder::new().suffix(".json").tempfile_in(CDI_DIRECTORY).unwrap();
    fs::write(&file, spec.to_string()).unwrap();
    file
}

fn create_pod(server: &Cluster, name: &str) {
    let mut pod = sample_pod(name);
    let spec = &mut pod["spec"];
    spec["terminationGracePeriodSeconds"] = json!(1);
    spec["resourceClaims"] = json!([{"name": "it", "resourceClaimTemplateName": "cards"}]);
    spec["containers"][0]["resources"] = json!({"claims": [{"name": "it", "request": "for-a"}]});
    server.create(&pod);
}

fn root_directory(pod: &Value) -> PathBuf {
    let id = pod["status"]["containerStatuses"][0]["containerID"].as_str().unwrap();
    let inspect = ["inspect", "-f", "{{.State.Pid}}", id.trim_start_matches("docker://")];
    let output = Command::new("docker").args(inspect).output().unwrap();
    format!("/proc/{}/root", text(&output).trim()).into()
}

#[test]
fn a_selected_device_reaches_a_container_and_then_passes_to_the_next_pod() {
    with_server("dra", |server| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _context = runtime.enter();
        let cdi_kind = format!("example.com/{}", server.node);
        let _spec = write_cdi_spec(&cdi_kind);
        let driver = Driver::start(&server.path("data/node"), "v1", &cdi_kind);
        offer_devices(server);

        create_pod(server, "first");
        let root = root_directory(&server.wait_for_phase("first", "Running"));
        let card = fs::metadata(root.join("dev/card")).unwrap();
        assert_eq!(card.rdev(), fs::metadata("/dev/full").unwrap().rdev());

        let metrics = server.ctl(&format!("get --raw /api/v1/nodes/{}/proxy/metrics", server.node));
        for sample in [
            r#"dra_resource_claims_in_use{driver_name="<any>"} 1"#,
            r#"_count{is_error="false",operation_name="PrepareResources"} 1"#,
            r#"grpc_status_code="OK""#,
        ] {
            assert!(metrics.contains(sample), "{sample}");
        }

        driver.fault.send_replace("too hot");
        server.wait_for("pod first", "shows the fault", |pod| pod.to_string().contains("too hot"));

        create_pod(server, "second");
        server.wait_for("pod second", "waits", |pod| pod.to_string().contains("Unschedulable"));
        server.ctl("delete pod first");
        server.wait_for_phase("second", "Running");
        assert_eq!(
            *driver.calls.lock(),
            ["NodePrepareResources", "NodeUnprepareResources", "NodePrepareResources"]
        );

        server.ctl("delete pod second");
        server.wait_for("resourceclaims", "are gone", |list| list["items"] == json!([]));
        assert!(driver.prepared.lock().is_empty());
    });
}
