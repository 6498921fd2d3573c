//! Multi-host tests on a cluster created by `scripts/dev-cluster`, with real processes and a Docker
//! Engine per host.
//!
//! Using the script also tests it. The tests wait for conditions instead of sleeping, and clean up on
//! failure.

mod ca_rotation;
mod failover;
mod floating;
mod outages;
mod upgrades;
mod volume_copies;
mod volumes;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clusterd::object::Value;
use serde_json::json;

use crate::support::skipped;

const CLUSTERD: &str = env!("CARGO_BIN_EXE_clusterd");
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/dev-cluster");
/// The timeout for `ctl wait`, generous enough for a loaded machine.
const WAIT_TIMEOUT: &str = "180s";

struct Cluster {
    name: String,
    dir: PathBuf,
}

/// Runs a command. Returns its stdout on success and all of its output on failure.
fn output(command: &mut Command) -> Result<String, String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&output.stdout) + &text(&output.stderr)),
    }
}

impl Cluster {
    /// Starts a cluster. Skips the test and returns `None` if the prerequisites are missing.
    fn named(name: &str, hosts: usize) -> Option<Self> {
        Self::with_masters(name, hosts, 1)
    }

    fn with_masters(name: &str, hosts: usize, masters: usize) -> Option<Self> {
        let prerequisites = "command -v dockerd socat && unshare --net --mount --pid --fork true";
        let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
        if output(Command::new("sh").args(["-c", prerequisites]).env("PATH", path)).is_err() {
            skipped("hosts need root, dockerd and socat");
            return None;
        }
        let name = format!("it-{name}-{}", std::process::id());
        let dir = Path::new("/var/lib/clusterd-dev").join(&name);
        let cluster = Self { name, dir };
        cluster.script(&[&hosts.to_string(), "--masters", &masters.to_string()]);
        Some(cluster)
    }

    fn command(&self) -> Command {
        let mut command = Command::new(SCRIPT);
        command.args(["--name", &self.name]).env("CLUSTERD_BIN", CLUSTERD);
        command.env_remove("DEV_CLUSTER_DIR");
        command
    }

    fn script(&self, arguments: &[&str]) -> String {
        output(self.command().args(arguments))
            .unwrap_or_else(|error| panic!("dev-cluster {arguments:?}: {error}"))
    }

    /// Runs `clusterd ctl` outside the hosts and asserts success.
    fn ctl(&self, line: &str) -> String {
        self.try_ctl(line).unwrap_or_else(|error| panic!("ctl {line}: {error}"))
    }

    fn try_ctl(&self, line: &str) -> Result<String, String> {
        let mut command = Command::new(CLUSTERD);
        command.arg("ctl").arg("--kubeconfig").arg(self.dir.join("kubeconfig.yaml"));
        output(command.args(line.split_whitespace()))
    }

    fn apply(&self, object: &Value) {
        let file = self.dir.join("object.json");
        std::fs::write(&file, object.to_string()).unwrap();
        self.ctl(&format!("apply -f {}", file.display()));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in ["host1", "host2"] {
                let log = self.dir.join("hosts").join(host).join("clusterd.log");
                let log = std::fs::read_to_string(log).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                println!("{host}:\n{}", lines[lines.len().saturating_sub(40)..].join("\n"));
            }
        }
        if let Err(error) = output(self.command().arg("down")) {
            println!("cannot remove cluster {}: {error}", self.name);
        }
    }
}

/// Builds a sample pod bound to `host`.
fn pod(name: &str, host: &str) -> Value {
    let probe = json!({"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 1});
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "labels": {"app": "web"}},
        "spec": {"nodeName": host, "containers": [
            {"name": "web", "image": "clusterd/sample:v1", "readinessProbe": probe}]}})
}

#[test]
fn pods_communicate_across_hosts_and_a_partitioned_node_recovers() {
    let Some(cluster) = Cluster::named("network", 2) else { return };
    let nodes = cluster.ctl("get nodes -o jsonpath={.items[*].metadata.name}");
    assert_eq!(nodes, "host1 host2");
    let version = cluster.ctl("get node host2 -o jsonpath={.status.nodeInfo.kubeletVersion}");
    assert!(version.contains(concat!("+clusterd.", env!("CARGO_PKG_VERSION"), ".")), "{version}");

    cluster.apply(&pod("one", "host1"));
    cluster.apply(&pod("two", "host2"));
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}}));
    cluster.ctl(&format!("wait pod/one pod/two --for=condition=Ready --timeout={WAIT_TIMEOUT}"));

    let ip = |pod: &str| cluster.ctl(&format!("get pod {pod} -o jsonpath={{.status.podIP}}"));
    for (from, to) in [("one", "two"), ("two", "one")] {
        let response = cluster.ctl(&format!("exec {from} -- /sample get http://{}:8080/", ip(to)));
        assert!(response.contains(to), "{from} to {to}: {response}");
    }
    // Each request goes to a random endpoint. Both must be reachable from both pods.
    for from in ["one", "two"] {
        let get = format!("exec {from} -- /sample get http://web.default.svc.cluster.local/");
        let mut remaining = vec!["one", "two"];
        for _ in 0..100 {
            let response = cluster.ctl(&get);
            remaining.retain(|pod| !response.contains(pod));
            if remaining.is_empty() {
                break;
            }
        }
        assert!(remaining.is_empty(), "{from} never reached {remaining:?} by the Service");
    }

    cluster.script(&["cut", "host2"]);
    cluster.ctl(&format!("wait node/host2 --for=condition=Ready=Unknown --timeout={WAIT_TIMEOUT}"));
    assert!(cluster.ctl("get node host2").contains("NotReady"));
    cluster.script(&["heal", "host2"]);
    cluster.ctl(&format!("wait node/host2 --for=condition=Ready --timeout={WAIT_TIMEOUT}"));
    cluster.wait_for_ready_nodes("web", &["host1", "host2"]);
}
