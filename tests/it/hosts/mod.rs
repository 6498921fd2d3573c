//! A multi-host lifecycle test through `scripts/dev-cluster`: join, agent restart, drain under load,
//! partition, recovery and teardown.
//!
//! It is one test because starting hosts and their Docker Engines dominates the cost. The script runs in
//! its own network namespace, so that the state before and after can be compared exactly.

mod ipv6;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;

use clusterd::object::{Value, meta};

use super::net::namespace::{Namespace, command};
use crate::runtime::e2e::http_get;
use crate::support::cluster::DevCluster;
use crate::support::process::output;
use crate::support::wait::eventually;

const SAMPLE: &str = include_str!("../../../scripts/sample.yaml");
/// The number of concurrent clients of the Service.
const CLIENTS: usize = 4;
/// Pod CIDRs for only four nodes, so that a fifth must reuse a released one.
const CONFIG: &str = "cluster-cidr: 10.42.0.0/22\n";
/// Evicts pods from an unreachable node immediately instead of after five minutes.
const EVICT_IMMEDIATELY: &str = "    spec:
      tolerations:
      - {key: node.kubernetes.io/unreachable, effect: NoExecute, tolerationSeconds: 0}
";

/// The PID namespaces of the hosts. No process may remain in them after teardown. Each is kept open,
/// because the kernel would give its number to the next container of another test.
type PidNamespaces = BTreeMap<PathBuf, File>;

impl DevCluster {
    fn pods(&self) -> Vec<Value> {
        self.json("get pods -l app=sample")["items"].as_array().unwrap().clone()
    }

    /// Returns the number of sample pods on each host.
    fn pods_per_host(&self) -> BTreeMap<String, usize> {
        let mut pods_per_host = BTreeMap::new();
        for pod in self.pods() {
            *pods_per_host.entry(host_of(&pod).to_owned()).or_default() += 1;
        }
        pods_per_host
    }

    /// Returns the UIDs of the pods that have containers, running or not, in a host's Docker Engine.
    fn pods_in_docker(&self, host: &str) -> BTreeSet<String> {
        let format = "{{.Label \"io.kubernetes.pod.uid\"}}";
        let listed = self.script(&["exec", host, "docker", "ps", "-a", "--format", format]);
        listed.lines().map(str::to_owned).collect()
    }

    fn containers(&self, host: &str) -> BTreeSet<String> {
        let listed = self.script(&["exec", host, "docker", "ps", "-q", "--no-trunc"]);
        listed.lines().map(str::to_owned).collect()
    }

    /// Captures all machine state that creating and removing hosts may change.
    fn state(&self, pid_namespaces: &PidNamespaces) -> Vec<String> {
        let (dir, group) = (self.dir.path().display().to_string(), format!("dev-{}", self.name));
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        let mounts = mounts.lines().filter(|line| line.contains(&dir)).map(str::to_owned);
        let processes = subdirectories(Path::new("/proc")).into_iter().filter(|process| {
            let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
            let pid_namespace = std::fs::read_link(process.join("ns/pid")).unwrap_or_default();
            String::from_utf8_lossy(&line).contains(&dir)
                || pid_namespaces.contains_key(&pid_namespace)
        });
        let cgroup_roots = subdirectories(Path::new("/sys/fs/cgroup"));
        // Covers both cgroup v2 (one hierarchy) and v1 (one per controller).
        let groups =
            cgroup_roots.iter().flat_map(|top| subdirectories(top)).chain(cgroup_roots.clone());
        let groups = groups.filter(|path| path.to_string_lossy().contains(&group));
        let network =
            ["ip -brief link", "ip -4 route show table all", "ip rule", "nft list ruleset"]
                .map(command);
        let others = processes.chain(groups).map(|path| path.display().to_string());
        let state = self.dir.path().join("state").exists();
        network.into_iter().chain(mounts).chain(others).chain([state.to_string()]).collect()
    }

    fn pid_namespaces(&self) -> PidNamespaces {
        let mut pid_namespaces = PidNamespaces::new();
        for host in subdirectories(&self.state_path("hosts")) {
            let pid = std::fs::read_to_string(host.join("pid")).unwrap();
            let link = format!("/proc/{}/ns/pid", pid.trim());
            let name = std::fs::read_link(&link).unwrap();
            pid_namespaces.insert(name, File::open(link).unwrap());
        }
        pid_namespaces
    }

    /// Starts clients that send requests to the Service from the first host in a loop.
    fn load(&self) -> Load {
        let service = self.json("get service sample");
        let address = format!("{}:80", service["spec"]["clusterIP"].as_str().unwrap());
        let pid = std::fs::read_to_string(self.state_path("hosts/host1/pid")).unwrap();
        let (stopped, requests) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let clients = (0..CLIENTS).map(|_| {
            let (stopped, requests, address) = (stopped.clone(), requests.clone(), address.clone());
            let host = Namespace::of_process(pid.trim());
            std::thread::spawn(move || {
                let mut failures = Vec::new();
                while !stopped.load(Ordering::SeqCst) {
                    let address = address.clone();
                    match host.run(move || http_get(&address)) {
                        Ok(response) if response.starts_with("HTTP/1.1 200") => {}
                        other => failures.push(format!("{other:?}")),
                    }
                    requests.fetch_add(1, Ordering::SeqCst);
                }
                failures
            })
        });
        Load { clients: clients.collect(), stopped, requests }
    }
}

/// A running load generator.
struct Load {
    clients: Vec<JoinHandle<Vec<String>>>,
    stopped: Arc<AtomicBool>,
    requests: Arc<AtomicUsize>,
}

impl Load {
    /// Stops the clients and asserts that no request failed.
    fn stop(self) {
        self.stopped.store(true, Ordering::SeqCst);
        let ended = self.clients.into_iter().flat_map(|client| client.join().unwrap());
        let failures: Vec<String> = ended.collect();
        let requests = self.requests.load(Ordering::SeqCst);
        assert!(requests > CLIENTS, "too few requests were sent");
        assert!(failures.is_empty(), "{} of {requests}: {}", failures.len(), failures[0]);
        println!("{requests} requests, none failed");
    }
}

fn subdirectories(path: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}

fn host_of(pod: &Value) -> &str {
    meta::text(pod, &["spec", "nodeName"])
}

fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    let ready = conditions.any(|one| one["type"] == "Ready" && one["status"] == "True");
    ready && pod["metadata"]["deletionTimestamp"].is_null()
}

#[test]
fn hosts_join_drain_fail_recover_and_clean_up() {
    let Some(cluster) = DevCluster::stopped("hosts") else { return };
    cluster.write("config.yaml", CONFIG);
    let before = cluster.state(&PidNamespaces::new());
    cluster.script(&["3"]);
    let sample =
        SAMPLE.replace("replicas: 3", "replicas: 6").replace("    spec:\n", EVICT_IMMEDIATELY);
    assert!(sample.contains("replicas: 6") && sample.contains("tolerationSeconds"));
    cluster.apply_yaml(&sample);
    cluster.ctl("rollout status deployment/sample --timeout=120s");
    let even = ["host1", "host2", "host3"].map(|host| (host.to_owned(), 2));
    assert_eq!(cluster.pods_per_host(), even.into());
    check_connectivity(&cluster);

    let load = cluster.load();
    restart_agent(&cluster);
    replace_host(&cluster);
    load.stop();

    partition_and_heal_host(&cluster);
    let pid_namespaces = cluster.pid_namespaces();
    cluster.script(&["down"]);
    assert_eq!(cluster.state(&pid_namespaces), before);
}

/// Checks that a pod on each host reaches every pod by IP and the Service by name.
fn check_connectivity(cluster: &DevCluster) {
    let pods = cluster.pods();
    let callers: BTreeMap<&str, &str> =
        pods.iter().map(|pod| (host_of(pod), meta::name(pod))).collect();
    for caller in callers.values() {
        for pod in &pods {
            let url = format!("http://{}:8080/", meta::text(pod, &["status", "podIP"]));
            let page = cluster.ctl(&format!("exec {caller} -- /sample get {url}"));
            assert!(page.contains(meta::name(pod)), "{page}");
        }
        let page = cluster.ctl(&format!("exec {caller} -- /sample get http://sample.default/"));
        assert!(pods.iter().any(|pod| page.contains(meta::name(pod))), "{page}");
    }
}

/// Restarts an agent. The background load verifies that its pods keep serving.
fn restart_agent(cluster: &DevCluster) {
    let before = cluster.containers("host2");
    assert_eq!(before.len(), 4);
    cluster.script(&["kill", "host2"]);
    // The node's DNS server is down, so its pods fail over to other nodes.
    let named = "label=io.kubernetes.container.name=sample";
    let samples = cluster.script(&["exec", "host2", "docker", "ps", "-q", "--filter", named]);
    let sample = samples.lines().next().unwrap();
    let get =
        ["exec", "host2", "docker", "exec", sample, "/sample", "get", "http://sample.default/"];
    assert!(cluster.script(&get).contains("sample-"));
    cluster.script(&["start", "host2"]);
    // `logs` only succeeds once the restarted agent has reconnected.
    let pods = cluster.pods();
    let own = pods.iter().find(|pod| host_of(pod) == "host2").unwrap();
    let line = format!("logs {}", meta::name(own));
    eventually("the agent has reconnected", || cluster.try_ctl(&line).ok());
    assert_eq!(cluster.containers("host2"), before, "containers must survive an agent restart");
}

/// Adds a host, drains and uninstalls another, and checks that the next host reuses its pod CIDR.
fn replace_host(cluster: &DevCluster) {
    cluster.script(&["add"]);
    cluster.ctl("scale deployment/sample --replicas=8");
    cluster.ctl("rollout status deployment/sample --timeout=120s");
    assert_eq!(cluster.pods_per_host().get("host4"), Some(&2));

    let range = cluster.json("get node host3")["spec"]["podCIDR"].clone();
    cluster.ctl("drain host3 --ignore-daemonsets");
    assert_eq!(cluster.pods_per_host().get("host3"), None);
    cluster.ctl("rollout status deployment/sample --timeout=120s");
    cluster.script(&["kill", "host3"]);
    cluster.ctl("delete node host3");
    cluster.script(&["exec", "host3", "clusterd", "uninstall", "--yes"]);
    let report = output(cluster.command().args(["exec", "host3", "clusterd", "check"]));
    let report = report.unwrap_or_else(|printed| printed);
    assert!(report.contains("No clusterd resources found on this host"), "{report}");

    cluster.script(&["add"]);
    assert_eq!(cluster.json("get node host5")["spec"]["podCIDR"], range);
}

/// Partitions a host. Its pods are replaced elsewhere, and after recovery no duplicates or orphans
/// remain.
fn partition_and_heal_host(cluster: &DevCluster) {
    let lost = cluster.pods_in_docker("host2");
    cluster.script(&["cut", "host2"]);
    cluster.ctl("wait node/host2 --for=condition=Ready=Unknown --timeout=120s");
    let ready = || cluster.pods().iter().filter(|pod| is_ready(pod)).count();
    eventually("the pods run elsewhere", || {
        let elsewhere = cluster.pods().iter().all(|pod| !is_ready(pod) || host_of(pod) != "host2");
        (elsewhere && ready() == 8).then_some(())
    });
    assert_eq!(cluster.pods_in_docker("host2"), lost, "a partitioned host keeps its pods");
    cluster.script(&["heal", "host2"]);
    cluster.ctl("wait node/host2 --for=condition=Ready --timeout=120s");
    eventually("the containers match the pods", || {
        let pods = cluster.pods();
        let matches_docker = |host: &str| {
            let own = pods.iter().filter(|pod| host_of(pod) == host);
            let own: BTreeSet<String> = own.map(|pod| meta::uid(pod).to_owned()).collect();
            own == cluster.pods_in_docker(host)
        };
        let hosts = ["host1", "host2", "host4", "host5"];
        (pods.len() == 8 && ready() == 8 && hosts.into_iter().all(matches_docker)).then_some(())
    });
}
