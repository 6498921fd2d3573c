//! Runs `clusterd server` on a real Docker daemon, and reads the cgroups of its pods from the host.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use clusterd::runtime::stats::cgroup::Cgroups;
use serde_json::{Value, json};

use crate::net::namespace::{Namespace, command};
use crate::support::skipped;
use crate::support::wait::{print_log_on_failure, text, within};

const BINARY: &str = env!("CARGO_BIN_EXE_clusterd");
const TIMEOUT: Duration = Duration::from_secs(120);

/// A server that is stopped and uninstalled on drop.
struct Server {
    dir: tempfile::TempDir,
    node: String,
    process: Option<Child>,
}

impl Server {
    fn host_command(&self, subcommand: &str) -> Command {
        let mut command = Command::new(BINARY);
        command.args([subcommand, "--node-name", &self.node]);
        command.arg("--data-dir").arg(self.dir.path().join("data"));
        command.arg("--write-kubeconfig").arg(self.dir.path().join("kubeconfig"));
        command
    }

    fn start(&mut self) {
        let mut server = self.host_command("server");
        server.args(["--node-ip", "10.98.9.1", "--pod-max-pids", "200"]);
        server.args(["--system-reserved", "cpu=250m,memory=128Mi"]);
        let log = std::fs::File::create(self.dir.path().join("log")).unwrap();
        self.process = Some(server.stdout(Stdio::null()).stderr(log).spawn().unwrap());
        let is_ready = || self.ctl(&["get", "--raw", "/readyz"]).status.success().then_some(());
        within(TIMEOUT, "the server is ready", is_ready);
    }

    fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().ok();
            process.wait().ok();
        }
    }

    fn ctl(&self, args: &[&str]) -> Output {
        let mut ctl = Command::new(BINARY);
        ctl.args(["ctl", "--kubeconfig"]).arg(self.dir.path().join("kubeconfig"));
        ctl.args(args).output().unwrap()
    }

    fn must(&self, args: &[&str]) -> String {
        let output = self.ctl(args);
        assert!(output.status.success(), "{args:?}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    fn create_pod(&self, name: &str, pod_level: Option<Value>, resources: &Value) {
        let container =
            json!({"name": "main", "image": "clusterd/sample:v1", "resources": resources});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {"containers": [container], "resources": pod_level}});
        let file = self.dir.path().join("pod.json");
        std::fs::write(&file, pod.to_string()).unwrap();
        // The default ServiceAccount may not exist yet.
        let apply = || self.ctl(&["apply", "-f", file.to_str().unwrap()]).status.success();
        within(TIMEOUT, "the pod is created", || apply().then_some(()));
    }

    fn resize(&self, name: &str, spec: &Value) {
        let patch = json!({"spec": spec}).to_string();
        self.must(&["patch", "pod", name, "--subresource", "resize", "-p", &patch]);
    }

    /// Waits until a pod runs with the resources in its spec, and returns its container's cgroups.
    fn wait_for_cgroups(&self, name: &str) -> Cgroups {
        let status = within(TIMEOUT, "the pod runs with its resources", || {
            let mut pod: Value =
                serde_json::from_str(&self.must(&["get", "pod", name, "-o", "json"])).unwrap();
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

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
        print_log_on_failure("server", &self.dir.path().join("log"));
        self.host_command("uninstall").arg("--yes").output().ok();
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
    if !Command::new("docker").arg("info").output().is_ok_and(|output| output.status.success()) {
        return skipped("no Docker Engine");
    }
    let Some(namespace) = Namespace::new() else { return };
    namespace.run(|| {
        for line in [
            "ip link set lo up",
            "ip link add out type veth peer name far",
            "ip address add 10.98.9.1/24 dev out",
            "ip link set far up",
            "ip link set out up",
        ] {
            command(line);
        }
        let node = format!("resources-{}", std::process::id());
        let mut server = Server { dir: tempfile::tempdir().unwrap(), node, process: None };
        server.start();
        let root = check_limits_and_resizes(&mut server);
        drop(server);
        assert!(!root.exists(), "uninstall left {}", root.display());
    });
}

/// Returns the directory of the node's root cgroup.
fn check_limits_and_resizes(server: &mut Server) -> PathBuf {
    server.create_pod("web", None, &limited_to("200m", "32Mi"));
    server.create_pod("shared", Some(limited_to("300m", "48Mi")), &json!({}));
    server.create_pod("tiny", None, &json!({"limits": {"memory": "4Mi"}}));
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
        server.stop();
        server.start();
        for (name, levels) in [("web", 0), ("web", 1), ("shared", 0), ("shared", 1)] {
            let found = limits(&server.wait_for_cgroups(name), levels);
            assert_eq!(found[..2], expected.map(Some), "{name}, {levels} above the container");
        }
    }

    server.must(&["delete", "pod", "web"]);
    assert!(!ancestor(&web, "memory", 1).exists() && root.exists());
    root
}
