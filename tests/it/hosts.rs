//! `scripts/dev-cluster` as a person uses it: hosts join, are emptied under load, lose their agent,
//! are cut off and return; afterwards the machine is as it was.
//!
//! Why one test for all of it: hosts and their engines cost more than what is done with them. The
//! script runs in a network namespace of its own, so that what is left there can be compared to the
//! letter, whatever else the machine does.

mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;

use clusterd::object::{Value, meta};

use super::e2e::{eventually, http_get};
use super::net::namespace::{Namespace, command};
use crate::support::skipped;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/dev-cluster");
const SAMPLE: &str = include_str!("../../scripts/sample.yaml");
/// Seconds after which a command counts as hanging.
const COMMAND_SECONDS: &str = "300";
/// Who ask through the Service at the same time.
const CLIENTS: usize = 4;
/// Room for four nodes, so that a fifth one needs a range that was given back.
const CONFIG: &str = "cluster-cidr: 10.42.0.0/22\n";
/// Pods of a node that nobody hears from are replaced at once instead of after five minutes.
const NO_PATIENCE: &str = "    spec:
      tolerations:
      - {key: node.kubernetes.io/unreachable, effect: NoExecute, tolerationSeconds: 0}
";

/// The hosts, and the machine that has them.
struct Cluster {
    name: String,
    dir: tempfile::TempDir,
    machine: Namespace,
    /// The process-id namespaces of the hosts that were there: nobody may be left in them.
    spaces: BTreeSet<PathBuf>,
}

impl Cluster {
    fn new() -> Option<Self> {
        for program in ["dockerd", "socat", "nft"] {
            // Not all know the flag; that they can be asked is enough.
            if Command::new(program).arg("--version").output().is_err() {
                skipped(&format!("{program} is not installed"));
                return None;
            }
        }
        let machine = Namespace::new()?;
        machine.run(|| command("ip link set lo up"));
        let name = format!("hosts-{}", std::process::id());
        Some(Self { name, dir: tempfile::tempdir().unwrap(), machine, spaces: BTreeSet::new() })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("state").join(&self.name).join(name)
    }

    /// Runs a program on the machine: what it says, and whether it succeeded.
    fn run(&self, program: &str, words: &[&str]) -> Result<String, String> {
        let mut command = Command::new("timeout");
        command.args([COMMAND_SECONDS, program]).args(words).stdin(Stdio::null());
        command.env("CLUSTERD_BIN", env!("CARGO_BIN_EXE_clusterd"));
        command.env("DEV_CLUSTER_DIR", self.dir.path().join("state"));
        command.env("DEV_CLUSTER_CONFIG", self.dir.path().join("config.yaml"));
        command.env("KUBECONFIG", self.path("kubeconfig.yaml")).env_remove("CLUSTERD_CONFIG");
        let output = self.machine.run(move || command.output().unwrap());
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        match output.status.success() {
            true => Ok(said),
            false => Err(said + &String::from_utf8_lossy(&output.stderr)),
        }
    }

    /// A verb of the script.
    fn script(&self, words: &[&str]) -> Result<String, String> {
        self.run(SCRIPT, &[&["--name", &self.name], words].concat())
    }

    fn must(&self, words: &[&str]) -> String {
        self.script(words).unwrap_or_else(|said| panic!("dev-cluster {words:?}: {said}"))
    }

    fn ctl(&self, line: &str) -> String {
        let words: Vec<&str> = ["ctl"].into_iter().chain(line.split_whitespace()).collect();
        let done = self.run(env!("CARGO_BIN_EXE_clusterd"), &words);
        done.unwrap_or_else(|said| panic!("ctl {line}: {said}"))
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ctl(&format!("{line} -o json"))).unwrap()
    }

    fn pods(&self) -> Vec<Value> {
        self.json("get pods -l app=sample")["items"].as_array().unwrap().clone()
    }

    /// How many pods of the sample each host has.
    fn spread(&self) -> BTreeMap<String, usize> {
        let mut spread = BTreeMap::new();
        for pod in self.pods() {
            *spread.entry(host_of(&pod).to_owned()).or_default() += 1;
        }
        spread
    }

    /// The pods that the engine of a host has containers of, running or not.
    fn on_engine(&self, host: &str) -> BTreeSet<String> {
        let format = "{{.Label \"io.kubernetes.pod.uid\"}}";
        let listed = self.must(&["exec", host, "docker", "ps", "-a", "--format", format]);
        listed.lines().map(str::to_owned).collect()
    }

    fn containers(&self, host: &str) -> BTreeSet<String> {
        let listed = self.must(&["exec", host, "docker", "ps", "-q", "--no-trunc"]);
        listed.lines().map(str::to_owned).collect()
    }

    /// Everything that making and removing hosts may change on the machine.
    fn state(&self) -> Vec<String> {
        let (dir, group) = (self.dir.path().display().to_string(), format!("dev-{}", self.name));
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        let mounts = mounts.lines().filter(|line| line.contains(&dir)).map(str::to_owned);
        let processes = folders(Path::new("/proc")).into_iter().filter(|process| {
            let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
            let space = std::fs::read_link(process.join("ns/pid")).unwrap_or_default();
            String::from_utf8_lossy(&line).contains(&dir) || self.spaces.contains(&space)
        });
        let tops = folders(Path::new("/sys/fs/cgroup"));
        // One hierarchy for all controllers, or one each.
        let groups = tops.iter().flat_map(|top| folders(top)).chain(tops.clone());
        let groups = groups.filter(|path| path.to_string_lossy().contains(&group));
        let network = self.machine.run(|| {
            ["ip -brief link", "ip -4 route show table all", "ip rule", "nft list ruleset"]
                .map(command)
        });
        let others = processes.chain(groups).map(|path| path.display().to_string());
        let state = self.dir.path().join("state").exists();
        network.into_iter().chain(mounts).chain(others).chain([state.to_string()]).collect()
    }

    fn note_spaces(&mut self) {
        for host in folders(&self.path("hosts")) {
            let pid = std::fs::read_to_string(host.join("pid")).unwrap();
            let space = std::fs::read_link(format!("/proc/{}/ns/pid", pid.trim())).unwrap();
            self.spaces.insert(space);
        }
    }

    /// Many who ask through the Service from the first host, one request after the other.
    fn load(&self) -> Load {
        let service = self.json("get service sample");
        let address = format!("{}:80", service["spec"]["clusterIP"].as_str().unwrap());
        let pid = std::fs::read_to_string(self.path("hosts/host1/pid")).unwrap();
        let (over, asked) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let clients = (0..CLIENTS).map(|_| {
            let (over, asked, address) = (over.clone(), asked.clone(), address.clone());
            let host = Namespace::of_process(pid.trim());
            std::thread::spawn(move || {
                let mut failures = Vec::new();
                while !over.load(Ordering::SeqCst) {
                    let address = address.clone();
                    match host.run(move || http_get(&address)) {
                        Ok(answer) if answer.starts_with("HTTP/1.1 200") => {}
                        other => failures.push(format!("{other:?}")),
                    }
                    asked.fetch_add(1, Ordering::SeqCst);
                }
                failures
            })
        });
        Load { clients: clients.collect(), over, asked }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in folders(&self.path("hosts")) {
                let log = std::fs::read_to_string(host.join("clusterd.log")).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let last = lines[lines.len().saturating_sub(30)..].join("\n");
                println!("{}:\n{last}\n", host.display());
            }
        }
        if let Err(said) = self.script(&["down"]) {
            println!("dev-cluster down: {said}");
        }
    }
}

/// Requests under way.
struct Load {
    clients: Vec<JoinHandle<Vec<String>>>,
    over: Arc<AtomicBool>,
    asked: Arc<AtomicUsize>,
}

impl Load {
    /// Ends it: not one request may have failed.
    fn end(self) {
        self.over.store(true, Ordering::SeqCst);
        let ended = self.clients.into_iter().flat_map(|client| client.join().unwrap());
        let failures: Vec<String> = ended.collect();
        let asked = self.asked.load(Ordering::SeqCst);
        assert!(asked > CLIENTS, "nobody asked");
        assert!(failures.is_empty(), "{} of {asked}: {}", failures.len(), failures[0]);
        println!("{asked} requests, none failed");
    }
}

fn folders(path: &Path) -> Vec<PathBuf> {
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
fn hosts_join_are_emptied_fail_and_return_and_leave_nothing() {
    let Some(mut cluster) = Cluster::new() else { return };
    std::fs::write(cluster.dir.path().join("config.yaml"), CONFIG).unwrap();
    let before = cluster.state();
    cluster.must(&["3"]);
    let sample = SAMPLE.replace("replicas: 3", "replicas: 6").replace("    spec:\n", NO_PATIENCE);
    assert!(sample.contains("replicas: 6") && sample.contains("tolerationSeconds"));
    let file = cluster.dir.path().join("sample.yaml");
    std::fs::write(&file, sample).unwrap();
    cluster.ctl(&format!("apply -f {}", file.display()));
    cluster.ctl("rollout status deployment/sample --timeout=120s");
    let even = ["host1", "host2", "host3"].map(|host| (host.to_owned(), 2));
    assert_eq!(cluster.spread(), even.into());
    everyone_is_reached(&cluster);

    let load = cluster.load();
    an_agent_dies_and_returns(&cluster);
    a_host_is_replaced(&cluster);
    load.end();

    a_host_is_cut_off_and_returns(&cluster);
    cluster.note_spaces();
    cluster.must(&["down"]);
    assert_eq!(cluster.state(), before);
}

/// From one pod of each host to every pod by address, and to the Service by name.
fn everyone_is_reached(cluster: &Cluster) {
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

/// The load tells whether its pods went on answering.
fn an_agent_dies_and_returns(cluster: &Cluster) {
    let before = cluster.containers("host2");
    assert_eq!(before.len(), 4);
    cluster.must(&["kill", "host2"]);
    // Who answered names there is away; its pods ask other hosts.
    let named = "label=io.kubernetes.container.name=sample";
    let samples = cluster.must(&["exec", "host2", "docker", "ps", "-q", "--filter", named]);
    let sample = samples.lines().next().unwrap();
    let get =
        ["exec", "host2", "docker", "exec", sample, "/sample", "get", "http://sample.default/"];
    assert!(cluster.must(&get).contains("sample-"));
    cluster.must(&["start", "host2"]);
    // What it answers comes from the agent that stands again.
    let pods = cluster.pods();
    let own = pods.iter().find(|pod| host_of(pod) == "host2").unwrap();
    let line = format!("logs {}", meta::name(own));
    eventually("the agent is reached again", || {
        let words: Vec<&str> = ["ctl"].into_iter().chain(line.split(' ')).collect();
        cluster.run(env!("CARGO_BIN_EXE_clusterd"), &words).ok()
    });
    assert_eq!(cluster.containers("host2"), before, "no container was touched");
}

/// Another host joins and gets pods; one is emptied, deleted, cleaned; its range serves the next.
fn a_host_is_replaced(cluster: &Cluster) {
    cluster.must(&["add"]);
    cluster.ctl("scale deployment/sample --replicas=8");
    cluster.ctl("rollout status deployment/sample --timeout=120s");
    assert_eq!(cluster.spread().get("host4"), Some(&2));

    let range = cluster.json("get node host3")["spec"]["podCIDR"].clone();
    cluster.ctl("drain host3 --ignore-daemonsets");
    assert_eq!(cluster.spread().get("host3"), None);
    cluster.ctl("rollout status deployment/sample --timeout=120s");
    cluster.must(&["kill", "host3"]);
    cluster.ctl("delete node host3");
    cluster.must(&["exec", "host3", "clusterd", "uninstall", "--yes"]);
    let left = cluster.script(&["exec", "host3", "clusterd", "check"]);
    let left = left.unwrap_or_else(|said| said);
    assert!(left.contains("Nothing of clusterd is on this host"), "{left}");

    cluster.must(&["add"]);
    assert_eq!(cluster.json("get node host5")["spec"]["podCIDR"], range);
}

/// Its pods are made anew elsewhere; when it is back no pod is there twice and none is left over.
fn a_host_is_cut_off_and_returns(cluster: &Cluster) {
    let lost = cluster.on_engine("host2");
    cluster.must(&["cut", "host2"]);
    cluster.ctl("wait node/host2 --for=condition=Ready=Unknown --timeout=120s");
    let ready = || cluster.pods().iter().filter(|pod| is_ready(pod)).count();
    eventually("the pods run elsewhere", || {
        let elsewhere = cluster.pods().iter().all(|pod| !is_ready(pod) || host_of(pod) != "host2");
        (elsewhere && ready() == 8).then_some(())
    });
    assert_eq!(cluster.on_engine("host2"), lost, "nobody could tell the host");
    cluster.must(&["heal", "host2"]);
    cluster.ctl("wait node/host2 --for=condition=Ready --timeout=120s");
    eventually("each pod is there once", || {
        let pods = cluster.pods();
        let at_home = |host: &str| {
            let own = pods.iter().filter(|pod| host_of(pod) == host);
            let own: BTreeSet<String> = own.map(|pod| meta::uid(pod).to_owned()).collect();
            own == cluster.on_engine(host)
        };
        let hosts = ["host1", "host2", "host4", "host5"];
        (pods.len() == 8 && ready() == 8 && hosts.into_iter().all(at_home)).then_some(())
    });
}
