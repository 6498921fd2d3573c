//! A server and agents as processes, each in a network namespace of its own, joined by a cable: how
//! machines join, are reached, go on without a master, and leave.
//!
//! Both use the machine's Docker engine; their containers are told apart by the node's name.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clusterd::object::{Value, meta};
use rustix::process::{Pid, Signal, kill_process};

use super::e2e::http_get;
use super::net::namespace::{Namespace, command};
use super::support::wait::{show_end, text, within};
use crate::support::skipped;

mod identity;
mod kubelet_port;
mod masters;
mod restore;

const CLUSTERD: &str = env!("CARGO_BIN_EXE_clusterd");
/// How long anything may take before it counts as never; generous, for a loaded machine.
const PATIENCE: Duration = Duration::from_secs(120);
/// The same for one command, which `timeout` ends.
const COMMAND_SECONDS: &str = "150";
const MASTER_IP: &str = "10.96.9.1";
const AGENT_IP: &str = "10.96.9.2";

/// A machine: a namespace, a folder, and the process on it.
struct Machine {
    node: String,
    space: Namespace,
    dir: tempfile::TempDir,
    process: Option<Child>,
    /// What an agent is told of the masters.
    join: String,
    /// A library that its processes load first.
    preload: Option<PathBuf>,
}

impl Machine {
    /// Whether an agent's disk holds the sample's slice with so many ready endpoints.
    fn keeps_endpoints(&self, count: usize) -> bool {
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
        let node = format!("join-{test}-{role}-{}", std::process::id());
        let join = format!("https://{MASTER_IP}:6443");
        let dir = tempfile::tempdir().unwrap();
        Some(Self { node, space, dir, process: None, join, preload: None })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The executable with these arguments, apart from the machine's own configuration.
    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(arguments).env_remove("CLUSTERD_CONFIG").env_remove("CLUSTERD_TOKEN");
        command.env("KUBECONFIG", self.path("kubeconfig")).stdin(Stdio::null());
        if let Some(library) = &self.preload {
            command.env("LD_PRELOAD", library);
        }
        command
    }

    /// Runs it to its end.
    fn run(&self, arguments: &[&str]) -> Output {
        self.run_program(CLUSTERD, arguments)
    }

    fn run_program(&self, program: &str, arguments: &[&str]) -> Output {
        let words = [&[COMMAND_SECONDS, program], arguments].concat();
        let mut command = self.command("timeout", &words);
        self.space.run(move || command.output().unwrap())
    }

    fn start(&mut self, arguments: &[&str]) {
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        let mut command = self.command(CLUSTERD, arguments);
        command.stdout(log.try_clone().unwrap()).stderr(log);
        self.process = Some(self.space.run(move || command.spawn().unwrap()));
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.process.as_ref().unwrap()), signal).unwrap();
    }

    fn end(&mut self, signal: Signal) {
        self.signal(signal);
        self.process.take().unwrap().wait().unwrap();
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
            let ended = self.process.as_mut().unwrap().try_wait().unwrap();
            assert!(ended.is_none(), "the server ended: {ended:?}");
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

    /// `clusterd ctl …`, which must succeed: what it prints.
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
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
        show_end(&self.node, &self.path("log"));
        let data = self.path("data").display().to_string();
        let uninstall = ["uninstall", "--yes", "--node-name", &self.node, "--data-dir", &data];
        let kubeconfig = self.path("kubeconfig").display().to_string();
        let output = self.run(&[&uninstall[..], &["--write-kubeconfig", &kubeconfig]].concat());
        if !output.status.success() {
            println!("{}: {}", self.node, text(&output));
        }
    }
}

/// Looks again and again until there is an answer.
fn eventually<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    within(PATIENCE, what, look)
}

/// Whether pods can run here; a word where they cannot.
fn has_engine() -> bool {
    let answer = Command::new("docker").arg("version").output();
    let answers = answer.is_ok_and(|output| output.status.success());
    if !answers {
        skipped("no Docker Engine answers");
    }
    answers
}

/// A master without a node and a machine beside it, with a cable between them.
fn pair(test: &str) -> Option<(Machine, Machine)> {
    if !has_engine() {
        return None;
    }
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

/// The text of a new token, in a file of the agent's.
fn new_token(master: &Machine, agent: &Machine) -> String {
    let made = master.run(&["token", "create", "--ttl", "1h", "--description", "a test"]);
    assert!(made.status.success(), "{}", text(&made));
    let token = String::from_utf8(made.stdout).unwrap();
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
fn a_machine_joins_and_is_reached_though_nothing_listens_on_it() {
    let Some((mut master, mut agent)) = pair("reach") else { return };
    master.start_server();
    let token = new_token(&master, &agent);
    agent.start_agent(&["--token-file", &token, "--node-label", "rack=4", "--kubelet-port=0"]);
    let node = agent.node.clone();
    eventually("the node is there", || master.try_ctl(&format!("get node {node}")).ok());
    master.ctl(&format!("wait node/{node} --for=condition=Ready --timeout=120s"));
    let object = master.ctl_json(&format!("get node {node}"));
    assert_eq!(object["metadata"]["labels"]["rack"], "4");
    let pods = deploy_sample(&master);
    let pod = &pods[0];

    // Through the tunnel: a stream, an upgrade, connections to pods, the node itself.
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
        let refused = text(&exec("127.0.0.1:1"));
        assert!(refused.contains("refused") && refused.contains("exit code 1"), "{refused}");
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

    // After its end nothing is left on the machine.
    agent.end(Signal::TERM);
    assert!(!agent.containers().is_empty(), "pods go on without the agent");
    let data = agent.path("data").display().to_string();
    let gone = agent.run(&["uninstall", "--yes", "--node-name", &node, "--data-dir", &data]);
    assert!(gone.status.success(), "{}", text(&gone));
    assert_eq!(agent.containers(), Vec::<String>::new());
    assert!(!agent.path("data").exists());
    let links = agent.space.run(|| command("ip -brief link"));
    assert!(!links.contains("clusterd") && !links.contains("cld"), "{links}");
}

#[test]
fn a_name_is_not_stolen_and_a_false_master_learns_nothing() {
    let Some((mut master, mut agent)) = pair("steal") else { return };
    master.start_server();
    let token = new_token(&master, &agent);
    agent.start_agent(&["--token-file", &token]);
    let node = agent.node.clone();
    eventually("the node is there", || master.try_ctl(&format!("get node {node}")).ok());

    let thief = agent.path("thief").display().to_string();
    let steal = |token: &str| {
        let mut arguments = agent.agent_arguments();
        let last = arguments.len() - 1;
        arguments[last].clone_from(&thief);
        let more = ["--token-file".to_owned(), token.to_owned()];
        let arguments: Vec<String> = arguments.into_iter().chain(more).collect();
        agent.run(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let refused = steal(&token);
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused).contains("another machine holds its identity"), "{}", text(&refused));

    // A token of another cluster: its hash is not this master's.
    let foreign = std::fs::read_to_string(&token).unwrap();
    let foreign = format!("K10{}::{}", "0".repeat(64), foreign.split_once("::").unwrap().1);
    std::fs::write(agent.path("foreign"), foreign).unwrap();
    let refused = steal(agent.path("foreign").to_str().unwrap());
    assert!(text(&refused).contains("nothing was sent to it"), "{}", text(&refused));

    // With the Node object the name is free, and the door closes with the token.
    agent.end(Signal::TERM);
    master.ctl(&format!("delete node {node}"));
    let mut heir = Machine::new("steal", "heir").unwrap();
    std::mem::swap(&mut heir.space, &mut agent.space);
    heir.node.clone_from(&node);
    heir.start_agent(&["--token-file", &token]);
    eventually("the name has a new owner", || master.try_ctl(&format!("get node {node}")).ok());
    let id = std::fs::read_to_string(&token).unwrap();
    let id = id.split_once("::").unwrap().1.split('.').next().unwrap().to_owned();
    let deleted = master.run(&["token", "delete", &id]);
    assert!(deleted.status.success(), "{}", text(&deleted));
    let refused = heir.run(&[
        "agent",
        "--join",
        &format!("https://{MASTER_IP}:6443"),
        "--node-name=late",
        "--data-dir",
        &thief,
        "--token-file",
        &token,
    ]);
    assert!(text(&refused).contains("does not accept the token"), "{}", text(&refused));
}

#[test]
fn a_node_goes_on_without_a_master_also_across_its_own_restart() {
    let Some((mut master, mut agent)) = pair("alone") else { return };
    master.start_server();
    let token = new_token(&master, &agent);
    agent.start_agent(&["--token-file", &token]);
    let node = agent.node.clone();
    eventually("the node is there", || master.try_ctl(&format!("get node {node}")).ok());
    let pods = deploy_sample(&master);
    let service = master.ctl_json("get service sample");
    let address = format!("{}:80", service["spec"]["clusterIP"].as_str().unwrap());
    let answers = |agent: &Machine| {
        let address = address.clone();
        agent.space.run(move || http_get(&address)).is_ok_and(|page| page.contains("200 OK"))
    };
    eventually("the Service answers", || answers(&agent).then_some(()));
    let before = agent.containers();
    eventually("all endpoints are written down", || {
        agent.keeps_endpoints(pods.len()).then_some(())
    });

    // Somebody who asks all the time, from before the kill until the agent stands again.
    let over = Arc::new(AtomicBool::new(false));
    let (ended, asked) = (over.clone(), address.clone());
    let steady = agent.space.run(move || {
        std::thread::spawn(move || {
            let mut failures = Vec::new();
            while !ended.load(Ordering::SeqCst) {
                failures.extend(http_get(&asked).err());
            }
            failures
        })
    });
    master.end(Signal::KILL);
    agent.end(Signal::KILL);
    agent.start_agent(&[]);
    // DNS is the agent's own: it answers only when the agent knows the cluster again.
    let name = "sample.default.svc.cluster.local";
    eventually("the node's DNS answers", || {
        let asked = agent.space.run(move || lookup(name));
        asked.filter(|answer| *answer == address.split(':').next().unwrap())
    });
    over.store(true, Ordering::SeqCst);
    let failures = steady.join().unwrap();
    assert!(failures.is_empty(), "{} failed: {:?}", failures.len(), failures.first());
    assert!(answers(&agent));
    assert_eq!(agent.containers(), before, "no container was touched");

    // One that crashes is started again, though nobody can be told.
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
    eventually("the restart is told", || {
        let pods = master.ctl_json("get pods -l app=sample");
        let pods = pods["items"].as_array().unwrap().iter();
        let restarts =
            pods.filter_map(|pod| pod["status"]["containerStatuses"][0]["restartCount"].as_i64());
        (restarts.sum::<i64>() == 1).then_some(())
    });
    assert!(master.ctl(&format!("get node {node}")).contains("Ready"));
}

/// Asks the cluster's DNS for an address, by hand: the test's own resolver knows nothing of it.
fn lookup(name: &str) -> Option<String> {
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
    let mut question = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        question.push(label.len() as u8);
        question.extend_from_slice(label.as_bytes());
    }
    question.extend_from_slice(&[0, 0, 1, 0, 1]);
    socket.send_to(&question, "10.43.0.10:53").ok()?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).ok()?;
    // The address is the last thing of an answer with one record.
    let has_answer = length > question.len() && answer[7] == 1;
    let octets: [u8; 4] = answer[length.checked_sub(4)?..length].try_into().ok()?;
    has_answer.then(|| std::net::Ipv4Addr::from(octets).to_string())
}
