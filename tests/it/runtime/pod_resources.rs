//! Runs `clusterd server` on a real Docker daemon, and reads the cgroups of its pods from the host.

use std::path::{Path, PathBuf};

use clusterd::runtime::stats::cgroup::Cgroups;
use serde_json::{Value, json};

use crate::net::namespace::command;
use crate::support::cluster::Cluster;
use crate::support::wait::eventually;

const FLAGS: &[&str] = &["--pod-max-pids=200", "--system-reserved=cpu=250m,memory=128Mi"];

impl Cluster {
    fn create_limited_pod(&self, name: &str, pod_level: Option<Value>, resources: &Value) {
        let container =
            json!({"name": "main", "image": "clusterd/sample:v1", "resources": resources});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {"containers": [container], "resources": pod_level}});
        self.apply(&[pod]);
    }

    fn resize(&self, name: &str, spec: &Value) {
        self.ctl(&format!("patch pod {name} --subresource resize -p {}", json!({"spec": spec})));
    }

    /// Waits until a pod runs with the resources in its spec, and returns its container's cgroups.
    fn wait_for_cgroups(&self, name: &str) -> Cgroups {
        let status = eventually("the pod runs with its resources", || {
            let mut pod = self.json(&format!("get pod {name}"));
            let is_current = pod["status"]["observedGeneration"] == pod["metadata"]["generation"]
                && !pod["status"]["conditions"].to_string().contains("PodResize");
            (is_current && pod["status"]["phase"] == "Running").then(|| pod["status"].take())
        });
        let container = &status["containerStatuses"][0];
        assert_eq!(container["restartCount"], 0);
        let id = container["containerID"].as_str().unwrap().trim_start_matches("docker://");
        let pid = command(&format!("docker inspect --format {{{{.State.Pid}}}} {id}"));
        Cgroups::of(pid.trim().parse().unwrap()).unwrap()
    }
}

/// Returns the directory `levels` above a container's cgroup, for one controller.
fn ancestor(cgroups: &Cgroups, controller: &str, levels: usize) -> PathBuf {
    let dir = match cgroups {
        Cgroups::V1 { memory, .. } => {
            let relative = memory.strip_prefix("/sys/fs/cgroup/memory").unwrap();
            Path::new("/sys/fs/cgroup").join(controller).join(relative)
        }
        Cgroups::V2(dir) => dir.clone(),
    };
    dir.ancestors().nth(levels).unwrap().to_owned()
}

/// Returns the CPU quota, the memory limit in mebibytes and the PID limit of a container's ancestor.
fn limits(cgroups: &Cgroups, levels: usize) -> [Option<i64>; 3] {
    let files = match cgroups {
        Cgroups::V1 { .. } => ["cpu.cfs_quota_us", "memory.limit_in_bytes", "pids.max"],
        Cgroups::V2(_) => ["cpu.max", "memory.max", "pids.max"],
    };
    let [quota, memory, pids] = files.map(|file| {
        let dir = ancestor(cgroups, file.split('.').next().unwrap(), levels);
        let content = std::fs::read_to_string(dir.join(file)).unwrap();
        content.split_whitespace().next()?.parse().ok().filter(|limit| (0..1 << 50).contains(limit))
    });
    [quota, memory.map(|bytes: i64| bytes >> 20), pids]
}

fn limited_to(cpu: &str, memory: &str) -> Value {
    let amounts = json!({"cpu": cpu, "memory": memory});
    json!({"requests": amounts, "limits": amounts})
}

#[test]
fn pods_run_in_their_own_cgroups_and_are_resized_in_place() {
    let Some(mut server) = Cluster::on_new_host("resources") else { return };
    server.boot(FLAGS);

    let root = check_limits_and_resizes(&mut server);
    drop(server);
    assert!(!root.exists(), "uninstall left {}", root.display());
}

/// Returns the directory of the node's root cgroup.
fn check_limits_and_resizes(server: &mut Cluster) -> PathBuf {
    server.create_limited_pod("web", None, &limited_to("200m", "32Mi"));
    server.create_limited_pod("shared", Some(limited_to("300m", "48Mi")), &json!({}));
    server.create_limited_pod("tiny", None, &json!({"limits": {"memory": "4Mi"}}));
    let [web, shared, tiny] = ["web", "shared", "tiny"].map(|name| server.wait_for_cgroups(name));
    assert_eq!(limits(&web, 1), [Some(20_000), Some(32), Some(200)]);
    assert_eq!(limits(&shared, 1), [Some(30_000), Some(48), Some(200)]);
    assert_eq!(limits(&tiny, 0)[1], Some(4));
    let root = ancestor(&web, "memory", 2);
    assert_eq!(ancestor(&tiny, "memory", 3), root, "a Burstable pod is one level lower");
    let capacity = rustix::system::sysinfo().totalram >> 20;
    assert_eq!(limits(&web, 2)[1], Some(i64::try_from(capacity).unwrap() - 128));

    for (cpu, memory, expected) in [("400m", "64Mi", [40_000, 64]), ("100m", "24Mi", [10_000, 24])]
    {
        let resources = limited_to(cpu, memory);
        server.resize("web", &json!({"containers": [{"name": "main", "resources": resources}]}));
        server.resize("shared", &json!({"resources": resources}));
        server.boot(FLAGS);
        for (name, levels) in [("web", 0), ("web", 1), ("shared", 0), ("shared", 1)] {
            let found = limits(&server.wait_for_cgroups(name), levels);
            assert_eq!(found[..2], expected.map(Some), "{name}, {levels} above the container");
        }
    }

    server.ctl("delete pod web");
    assert!(!ancestor(&web, "memory", 1).exists() && root.exists());
    root
}
