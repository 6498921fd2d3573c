//! Static pods and eviction on a real server with Docker, in a network namespace.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::net::namespace::command;
use crate::support::cluster::Cluster;
use crate::support::wait::eventually;

impl Cluster {
    /// Starts a pod with an emptyDir volume, and returns the volume's path on the host.
    fn run_pod_with_volume(&self, name: &str, empty_dir: Value) -> PathBuf {
        let mut pod = sample_pod(name);
        pod["spec"]["volumes"] = json!([{"name": "v", "emptyDir": empty_dir}]);
        self.create(&pod);
        let pod = self.wait_for_phase(name, "Running");
        let uid = pod["metadata"]["uid"].as_str().unwrap();
        self.path(&format!("data/node/pods/{uid}/volumes/kubernetes.io~empty-dir/v"))
    }

    fn wait_for_disk_pressure(&self, status: &str) {
        self.wait_for(&format!("node {}", self.node), "reports its disk pressure", |node| {
            let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|one| one["type"] == "DiskPressure" && one["status"] == status)
        });
    }
}

pub(crate) fn sample_pod(name: &str) -> Value {
    let image = clusterd::runtime::images::embedded::SAMPLE_IMAGES[0].0;
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"containers": [{"name": "main", "image": image}]}})
}

/// Runs a test on a server whose kubelet directory is a tmpfs of 64 MiB, which `uninstall` unmounts.
pub(crate) fn with_server(name: &str, test: fn(&Cluster)) {
    let Some(mut cluster) = Cluster::on_new_host(name) else { return };

    let data = cluster.path("data");
    fs::create_dir_all(data.join("node")).unwrap();
    fs::create_dir(data.join("pod-manifests")).unwrap();
    command(&format!("mount -t tmpfs -o size=64m tmpfs {}/node", data.display()));

    cluster.boot(&[
        "--eviction-hard=nodefs.available<32Mi",
        "--eviction-pressure-transition-period=20s",
    ]);
    test(&cluster);
}

#[test]
fn a_static_pod_has_a_mirror_pod_with_logs_and_exec() {
    with_server("static", |server| {
        let file = server.path("data/pod-manifests/web.yaml");
        fs::write(&file, format!("\u{feff}{:#}\r\n", sample_pod("web"))).unwrap();
        let mut invalid = sample_pod("invalid");
        invalid["spec"]["restartPolicy"] = json!("Sometimes");
        fs::write(file.with_file_name("invalid.yaml"), invalid.to_string()).unwrap();
        let name = format!("web-{}", server.node);
        let mirror = server.wait_for_phase(&name, "Running");
        assert_eq!(mirror["metadata"]["annotations"]["kubernetes.io/config.source"], "file");
        eventually("the pod has logged", || {
            server.ctl(&format!("logs {name}")).contains("listening").then_some(())
        });
        let page = server.ctl(&format!("exec {name} -- /sample get http://127.0.0.1:8080/"));
        assert!(page.contains(&name), "{page}");
        assert!(server.ctl(&format!("top pod {name}")).contains(&name));
        let events = server.ctl("get events");
        assert!(events.contains("invalid.yaml is ignored: spec.restartPolicy"), "{events}");
        server.ctl(&format!("delete pod {name} --wait=false"));
        let recreated = server.wait_for(&format!("pod {name}"), "is recreated", |pod| {
            pod["metadata"]["uid"] != mirror["metadata"]["uid"]
                && pod["status"]["phase"] == "Running"
        });
        let container = |pod: &Value| pod["status"]["containerStatuses"][0]["containerID"].clone();
        assert_eq!(container(&recreated), container(&mirror));
        fs::remove_file(file).unwrap();
        server.wait_for("pods", "are gone", |list| list["items"] == json!([]));
    });
}

#[test]
fn pods_that_fill_the_disk_or_their_volume_are_evicted_and_others_keep_running() {
    with_server("eviction", |server| {
        let modest = server.run_pod_with_volume("modest", json!({}));
        let limited = server.run_pod_with_volume("limited", json!({"sizeLimit": "1Mi"}));
        let large = server.run_pod_with_volume("large", json!({}));
        for (volume, mebibytes) in [(&modest, 2), (&limited, 2), (&large, 40)] {
            fs::write(volume.join("data"), vec![1; mebibytes << 20]).unwrap();
        }
        server.wait_for_disk_pressure("True");
        for (name, message) in [
            ("large", "The node was low on resource: ephemeral-storage. Threshold quantity: 32Mi"),
            ("limited", "Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\"."),
        ] {
            let status = server.wait_for_phase(name, "Failed")["status"].take();
            assert_eq!(status["reason"], "Evicted");
            assert!(status["message"].as_str().unwrap().starts_with(message), "{status:#}");
        }
        server.wait_for_disk_pressure("False");
        server.wait_for_phase("modest", "Running");
        assert!(modest.exists() && !large.exists());
    });
}
