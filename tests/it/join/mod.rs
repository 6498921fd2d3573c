//! A server and agents as processes, in network namespaces connected by a veth pair: joining, tunnels,
//! running without a master, and uninstalling.
//!
//! All share the machine's Docker daemon. A label with the node name distinguishes their containers.

use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clusterd::object::{Value, meta};
use rustix::process::Signal;

use super::net::namespace::{Namespace, command};
use super::support::wait::{eventually, print_log_on_failure, text};
use crate::runtime::e2e::http_get;
use crate::support::process::{CLUSTERD, Process, test_command};
use crate::support::{require_docker, unique_name};

mod identity;
mod kubelet_port;
mod masters;
mod restore;
mod rotation;

/// Timeout for one command, enforced with `timeout`.
const COMMAND_SECONDS: &str = "150";
const MASTER_IP: &str = "10.96.9.1";
const AGENT_IP: &str = "10.96.9.2";

/// A simulated machine: a network namespace, a directory and a process.
struct Machine {
    node: String,
    space: Namespace,
    dir: tempfile::TempDir,
    process: Option<Process>,
    /// The agent's `--join` value.
    join: String,
    /// A library for `LD_PRELOAD`.
    preload: Option<PathBuf>,
}

impl Machine {
    /// Returns whether the agent's persisted cache has an EndpointSlice with `count` ready endpoints.
    fn has_cached_endpoints(&self, count: usize) -> bool {
        let kept = std::fs::read_dir(self.dir.path().join("data/agent/kept")).into_iter().flatten();
        let texts = kept.filter_map(|entry| std::fs::read_to_string(entry.ok()?.path()).ok());
        texts.into_iter().any(|text| {
            let newest = text.lines().rfind(|line| line.contains("\"endpoints\""));
            newest.is_some_and(|slice| slice.matches("\"ready\":true").count() == count)
        })
    }

    fn new(test: &str, role: &str) -> Option<Self> {
        let space = Namespace::new()?;
        space.run(|| command("ip link set lo up"));
        let node = unique_name(&format!("join-{test}-{role}"));
        let join = format!("https://{MASTER_IP}:6443");
        let dir = tempfile::tempdir().unwrap();
        Some(Self { node, space, dir, process: None, join, preload: None })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Builds a command that is isolated from the real machine's configuration.
    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = test_command(program);
        command.args(arguments);
        command.env("KUBECONFIG", self.path("kubeconfig"));
        if let Some(library) = &self.preload {
            command.env("LD_PRELOAD", library);
        }
        command
    }

    /// Runs clusterd to completion.
    fn run(&self, arguments: &[&str]) -> Output {
        self.run_program(&CLUSTERD, arguments)
    }

    fn run_program(&self, program: &str, arguments: &[&str]) -> Output {
        let words = [&[COMMAND_SECONDS, program], arguments].concat();
        let mut command = self.command("timeout", &words);
        self.space.run(move || command.output().unwrap())
    }

    fn start(&mut self, arguments: &[&str]) {
        let mut command = self.command(&CLUSTERD, arguments);
        let log = self.path("log");
        self.process = Some(self.space.run(move || Process::logged(&mut command, &log)));
    }

    fn signal(&self, signal: Signal) {
        self.process.as_ref().unwrap().signal(signal);
    }

    fn end(&mut self, signal: Signal) {
        self.process.take().unwrap().end(signal);
    }

    fn start_server(&mut self) {
        let (data, kubeconfig) = (self.path("data"), self.path("kubeconfig"));
        let node = self.node.clone();
        self.start(&[
            "server",
            "--disable-agent",
            "--node-ip",
            MASTER_IP,
            "--node-name",
            &node,
            "--data-dir",
            data.to_str().unwrap(),
            "--write-kubeconfig",
            kubeconfig.to_str().unwrap(),
        ]);
        eventually("the server is ready", || {
            self.process.as_mut().unwrap().assert_running();
            self.run(&["ctl", "get", "--raw", "/readyz"]).status.success().then_some(())
        });
    }

    fn agent_arguments(&self) -> Vec<String> {
        let data = self.path("data").display().to_string();
        ["agent", "--join", &self.join, "--node-name", &self.node, "--data-dir", &data]
            .map(str::to_owned)
            .into()
    }

    fn start_agent(&mut self, more: &[&str]) {
        let arguments = self.agent_arguments();
        let arguments: Vec<&str> =
            arguments.iter().map(String::as_str).chain(more.iter().copied()).collect();
        self.start(&arguments);
    }

    /// Runs `clusterd ctl`, asserts success and returns its output.
    fn ctl(&self, line: &str) -> String {
        self.try_ctl(line).unwrap_or_else(|error| panic!("ctl {line}: {error}"))
    }

    fn try_ctl(&self, line: &str) -> Result<String, String> {
        let words: Vec<&str> = ["ctl"].into_iter().chain(line.split_whitespace()).collect();
        let output = self.run(&words);
        match output.status.success() {
            true => Ok(String::from_utf8(output.stdout).unwrap()),
            false => Err(text(&output)),
        }
    }

    fn ctl_json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ctl(&format!("{line} -o json"))).unwrap()
    }

    fn containers(&self) -> Vec<String> {
        let label = format!("label=io.clusterd.node={}", self.node);
        let ids = command(&format!("docker ps -aq --no-trunc --filter {label}"));
        let mut ids: Vec<String> = ids.lines().map(str::to_owned).collect();
        ids.sort();
        ids
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.process = None;
        print_log_on_failure(&self.node, &self.path("log"));
        let data = self.path("data").display().to_string();
        let uninstall = ["uninstall", "--yes", "--node-name", &self.node, "--data-dir", &data];
        let kubeconfig = self.path("kubeconfig").display().to_string();
        let output = self.run(&[&uninstall[..], &["--write-kubeconfig", &kubeconfig]].concat());
        if !output.status.success() {
            println!("{}: {}", self.node, text(&output));
        }
    }
}

/// Returns a master without a local node and a machine for an agent, connected by a veth pair.
fn pair(test: &str) -> Option<(Machine, Machine)> {
    require_docker()?;
    let (master, agent) = (Machine::new(test, "master")?, Machine::new(test, "agent")?);
    let far = agent.space.path.display().to_string();
    master.space.run(move || {
        command(&format!("ip link add cable type veth peer name cable netns {far}"));
        command(&format!("ip addr add {MASTER_IP}/24 dev cable"));
        command("ip link set cable up");
    });
    agent.space.run(|| {
        command(&format!("ip addr add {AGENT_IP}/24 dev cable"));
        command("ip link set cable up");
    });
    Some((master, agent))
}

/// Creates a token, writes it to a file on the agent and returns the path.
fn new_token(master: &Machine, agent: &Machine) -> String {
    let created = master.run(&["token", "create", "--ttl", "1h", "--description", "a test"]);
    assert!(created.status.success(), "{}", text(&created));
    let token = String::from_utf8(created.stdout).unwrap();
    std::fs::write(agent.path("token"), &token).unwrap();
    agent.path("token").display().to_string()
}

fn deploy_sample(master: &Machine) -> Vec<String> {
    master.ctl(&format!("apply -f {}/scripts/sample.yaml", env!("CARGO_MANIFEST_DIR")));
    master.ctl("rollout status deployment/sample --timeout=120s");
    let pods = master.ctl_json("get pods -l app=sample");
    pods["items"].as_array().unwrap().iter().map(|pod| meta::name(pod).to_owned()).collect()
}

#[test]
fn an_agent_joins_and_is_reached_through_its_tunnel() {
    let Some((mut master, mut agent)) = pair("reach") else { return };
    master.start_server();
    let token = new_token(&master, &agent);
    agent.start_agent(&["--token-file", &token, "--node-label", "rack=4", "--kubelet-port=0"]);
    let node = agent.node.clone();
    eventually("the node is registered", || master.try_ctl(&format!("get node {node}")).ok());
    master.ctl(&format!("wait node/{node} --for=condition=Ready --timeout=120s"));
    let object = master.ctl_json(&format!("get node {node}"));
    assert_eq!(object["metadata"]["labels"]["rack"], "4");
    let pods = deploy_sample(&master);
    let pod = &pods[0];

    // Through the tunnel: logs, exec, proxying to pods, and the node's own API.
    assert!(master.ctl(&format!("logs {pod}")).contains("listening"));
    let page = master.ctl(&format!("exec {pod} -- /sample get http://sample.default"));
    assert!(pods.iter().any(|pod| page.contains(pod.as_str())), "{page}");
    if crate::support::installed("kubectl") {
        // client-go's SPDY executor, which operators use.
        let exec = |url: &str| {
            let spdy = "KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false";
            master.run_program("env", &[spdy, "kubectl", "exec", pod, "--", "/sample", "get", url])
        };
        let page = exec("127.0.0.1:8080");
        assert!(page.status.success() && text(&page).contains(pod), "{}", text(&page));
        let rejected = text(&exec("127.0.0.1:1"));
        assert!(rejected.contains("refused") && rejected.contains("exit code 1"), "{rejected}");
    }
    let missing = master.try_ctl(&format!("exec {pod} -c none -- /sample")).unwrap_err();
    assert!(missing.contains("container none is not valid for pod"), "{missing}");
    let proxied = master.ctl(&format!("get --raw /api/v1/namespaces/default/pods/{pod}/proxy/"));
    assert!(proxied.contains(pod), "{proxied}");
    let services = "/api/v1/namespaces/default/services/sample:http/proxy/";
    let proxied = master.ctl(&format!("get --raw {services}"));
    assert!(pods.iter().any(|pod| proxied.contains(pod.as_str())), "{proxied}");
    let stats = master.ctl(&format!("get --raw /api/v1/nodes/{node}/proxy/stats/summary"));
    assert!(stats.contains(&node), "{stats}");

    let tokens = master.run(&["token", "list"]);
    let listed = text(&tokens);
    assert!(listed.contains("a test") && listed.contains("<forever>"), "{listed}");

    // `uninstall` leaves nothing on the machine.
    agent.end(Signal::TERM);
    assert!(!agent.containers().is_empty(), "pods keep running without the agent");
    let data = agent.path("data").display().to_string();
    let gone = agent.run(&["uninstall", "--yes", "--node-name", &node, "--data-dir", &data]);
    assert!(gone.status.success(), "{}", text(&gone));
    assert_eq!(agent.containers(), Vec::<String>::new());
    assert!(!agent.path("data").exists());
    let links = agent.space.run(|| command("ip -brief link"));
    assert!(!links.contains("clusterd") && !links.contains("cld"), "{links}");
}

#[test]
fn a_node_name_cannot_be_stolen_and_a_wrong_ca_gets_no_token() {
    let Some((mut master, mut agent)) = pair("steal") else { return };
    master.start_server();
    let token = new_token(&master, &agent);
    agent.start_agent(&["--token-file", &token]);
    let node = agent.node.clone();
    eventually("the node is registered", || master.try_ctl(&format!("get node {node}")).ok());

    let thief = agent.path("thief").display().to_string();
    let steal = |token: &str| {
        let mut arguments = agent.agent_arguments();
        let last = arguments.len() - 1;
        arguments[last].clone_from(&thief);
        let more = ["--token-file".to_owned(), token.to_owned()];
        let arguments: Vec<String> = arguments.into_iter().chain(more).collect();
        agent.run(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let rejected = steal(&token);
    assert_eq!(rejected.status.code(), Some(1));
    assert!(text(&rejected).contains("another machine holds its identity"), "{}", text(&rejected));

    // A token of another cluster has a different CA hash.
    let foreign = std::fs::read_to_string(&token).unwrap();
    let foreign = format!("K10{}::{}", "0".repeat(64), foreign.split_once("::").unwrap().1);
    std::fs::write(agent.path("foreign"), foreign).unwrap();
    let rejected = steal(agent.path("foreign").to_str().unwrap());
    assert!(text(&rejected).contains("nothing was sent to it"), "{}", text(&rejected));

    // Deleting the Node frees its name, and deleting the token prevents further joins.
    agent.end(Signal::TERM);
    master.ctl(&format!("delete node {node}"));
    let mut successor = Machine::new("steal", "heir").unwrap();
    std::mem::swap(&mut successor.space, &mut agent.space);
    successor.node.clone_from(&node);
    successor.start_agent(&["--token-file", &token]);
    eventually("the name has a new owner", || master.try_ctl(&format!("get node {node}")).ok());
    let id = std::fs::read_to_string(&token).unwrap();
    let id = id.split_once("::").unwrap().1.split('.').next().unwrap().to_owned();
    let deleted = master.run(&["token", "delete", &id]);
    assert!(deleted.status.success(), "{}", text(&deleted));
    let rejected = successor.run(&[
        "agent",
        "--join",
        &format!("https://{MASTER_IP}:6443"),
        "--node-name=late",
        "--data-dir",
        &thief,
        "--token-file",
        &token,
    ]);
    assert!(text(&rejected).contains("does not accept the token"), "{}", text(&rejected));
}

#[test]
fn a_node_keeps_working_and_restarts_without_a_master() {
    let Some((mut master, mut agent)) = pair("alone") else { return };
    master.start_server();
    let token = new_token(&master, &agent);
    agent.start_agent(&["--token-file", &token]);
    let node = agent.node.clone();
    eventually("the node is registered", || master.try_ctl(&format!("get node {node}")).ok());
    let pods = deploy_sample(&master);
    let service = master.ctl_json("get service sample");
    let address = format!("{}:80", service["spec"]["clusterIP"].as_str().unwrap());
    let responds = |agent: &Machine| {
        let address = address.clone();
        agent.space.run(move || http_get(&address)).is_ok_and(|page| page.contains("200 OK"))
    };
    eventually("the Service answers", || responds(&agent).then_some(()));
    let before = agent.containers();
    eventually("all endpoints are cached on disk", || {
        agent.has_cached_endpoints(pods.len()).then_some(())
    });

    // Send requests continuously, from before the kill until the agent has restarted.
    let done = Arc::new(AtomicBool::new(false));
    let (ended, result) = (done.clone(), address.clone());
    let prober = agent.space.run(move || {
        std::thread::spawn(move || {
            let mut failures = Vec::new();
            while !ended.load(Ordering::SeqCst) {
                failures.extend(http_get(&result).err());
            }
            failures
        })
    });
    master.end(Signal::KILL);
    agent.end(Signal::KILL);
    agent.start_agent(&[]);
    // The agent serves DNS itself, so an answer proves that it has loaded its cache.
    let name = "sample.default.svc.cluster.local";
    eventually("the node's DNS answers", || {
        let result = agent.space.run(move || lookup(name));
        result.filter(|response| *response == address.split(':').next().unwrap())
    });
    done.store(true, Ordering::SeqCst);
    let failures = prober.join().unwrap();
    assert!(failures.is_empty(), "{} failed: {:?}", failures.len(), failures.first());
    assert!(responds(&agent));
    assert_eq!(agent.containers(), before, "no container was touched");

    // A crashed container is restarted even though its status cannot be reported.
    let label = format!("label=io.clusterd.node={}", agent.node);
    let sample = "label=io.kubernetes.container.name=sample";
    let running =
        || command(&format!("docker ps -q --no-trunc --filter {label} --filter {sample}"));
    let victim = running().lines().next().unwrap().to_owned();
    command(&format!("docker kill {victim}"));
    eventually("the crashed container runs again", || {
        (running().lines().count() == pods.len()).then_some(())
    });

    master.start_server();
    let node = agent.node.clone();
    master.ctl("scale deployment/sample --replicas=4");
    master.ctl("rollout status deployment/sample --timeout=120s");
    eventually("the restart is reported", || {
        let pods = master.ctl_json("get pods -l app=sample");
        let pods = pods["items"].as_array().unwrap().iter();
        let restarts =
            pods.filter_map(|pod| pod["status"]["containerStatuses"][0]["restartCount"].as_i64());
        (restarts.sum::<i64>() == 1).then_some(())
    });
    assert!(master.ctl(&format!("get node {node}")).contains("Ready"));
}

/// Resolves a name with a raw query to the cluster DNS, which the system resolver does not use.
fn lookup(name: &str) -> Option<String> {
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
    let mut request = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        request.push(label.len() as u8);
        request.extend_from_slice(label.as_bytes());
    }
    request.extend_from_slice(&[0, 0, 1, 0, 1]);
    socket.send_to(&request, "10.43.0.10:53").ok()?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response).ok()?;
    // In a response with one A record, the address is the last four bytes.
    let has_answer = length > request.len() && response[7] == 1;
    let octets: [u8; 4] = response[length.checked_sub(4)?..length].try_into().ok()?;
    has_answer.then(|| std::net::Ipv4Addr::from(octets).to_string())
}
