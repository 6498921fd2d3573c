//! A real server with `--pod-network cni`, in the network namespace of the calling thread.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use serde_json::{Value, json};

use crate::net::namespace::{Namespace, command};
use crate::node::{TIMEOUT, sample_pod};
use crate::support::wait::{print_log_on_failure, text, within};
use crate::support::{installed, skipped};

const BINARY: &str = env!("CARGO_BIN_EXE_clusterd");
/// Installed as `scripted`. It runs the commands in `bin/scripted.COMMAND`.
const SCRIPTED_PLUGIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/cni-plugin");
pub const NODE_IP: &str = "10.98.9.1";
pub const NODE_IPV6: &str = "fd00:98::1";

/// It is uninstalled on drop.
pub struct Server {
    node: String,
    dir: tempfile::TempDir,
    process: Option<Child>,
}

pub struct Pod {
    pub address: String,
    pub space: Namespace,
}

/// Runs a test on a host that has no default route, and drops forwarded packets as Docker makes it do.
pub fn with_server(name: &'static str, test: fn(&mut Server)) {
    let plugins = std::env::var("CNI_PATH").unwrap_or_else(|_| "/opt/cni/bin".to_owned());
    if !Path::new(&plugins).join("bridge").exists() {
        return skipped("CNI_PATH does not have the reference plug-ins");
    }

    if ["docker", "iptables", "jq"].into_iter().all(installed)
        && let Some(namespace) = Namespace::new()
    {
        namespace.run(move || test(&mut Server::new(name, &plugins)));
    }
}

impl Server {
    fn new(name: &str, plugins: &str) -> Self {
        command("ip link add out type veth peer name far");
        command(&format!("ip address add {NODE_IP}/24 dev out"));
        for link in ["lo", "far", "out"] {
            command(&format!("ip link set {link} up"));
        }
        command("iptables -P FORWARD DROP");

        let node = format!("cni-{name}-{}", std::process::id());
        let server = Self { node, dir: tempfile::tempdir().unwrap(), process: None };
        for directory in ["bin", "net.d"] {
            fs::create_dir(server.path(directory)).unwrap();
        }
        std::os::unix::fs::symlink(SCRIPTED_PLUGIN, server.path("bin/scripted")).unwrap();

        let config = json!({"node-name": server.node, "node-ip": NODE_IP, "pod-network": "cni",
            "data-dir": server.path("data"), "write-kubeconfig": server.path("kubeconfig"),
            "cni-conf-dir": server.path("net.d"), "cni-bin-dir": [server.path("bin"), plugins]});
        server.write("config.yaml", &config.to_string());
        server
    }

    /// Sets keys of the configuration file, for the next start.
    pub fn set(&self, settings: &[(&str, &str)]) {
        let mut config: Value =
            serde_json::from_slice(&fs::read(self.path("config.yaml")).unwrap()).unwrap();
        for (key, value) in settings {
            config[*key] = json!(value);
        }
        self.write("config.yaml", &config.to_string());
    }

    /// Starts the server, after killing it if it runs.
    pub fn start(&mut self, flags: &str) {
        self.kill();

        let log = fs::File::options().create(true).append(true).open(self.path("log")).unwrap();
        let line = format!("server --config config.yaml --disable monitoring,logging {flags}");
        self.process = Some(self.command(&line).stdout(Stdio::null()).stderr(log).spawn().unwrap());
        self.wait_for("get serviceaccounts -o name", "serviceaccount/default");
    }

    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces a file at once, because the server may be reading it.
    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path("new"), text).unwrap();
        fs::rename(self.path("new"), self.path(name)).unwrap();
    }

    /// Writes a network whose first plug-in allocates from the node's pod CIDR.
    pub fn configure(&self, plugins: Value) {
        self.configure_with_routes(plugins, json!([{"dst": "10.0.0.0/8", "gw": "10.42.0.1"}]));
    }

    pub fn configure_with_routes(&self, mut plugins: Value, routes: Value) {
        plugins[0]["capabilities"] = json!({"ipRanges": true});
        plugins[0]["ipam"] = json!({"type": "host-local", "dataDir": self.path("ipam"),
            "routes": routes});

        let list = json!({"cniVersion": "1.0.0", "name": "pods", "plugins": plugins});
        self.write("net.d/10-pods.conflist", &list.to_string());
    }

    /// Returns the number of addresses that host-local has given out.
    pub fn allocated(&self) -> usize {
        let files = fs::read_dir(self.path("ipam/pods")).unwrap().flatten();
        files.filter(|file| file.file_name().to_string_lossy().parse::<IpAddr>().is_ok()).count()
    }

    fn command(&self, line: &str) -> Command {
        let mut program = Command::new(BINARY);
        program.args(line.split_whitespace()).current_dir(self.dir.path());
        program
    }

    pub fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    pub fn ctl(&self, line: &str) -> String {
        let output = self.run(&format!("ctl --kubeconfig kubeconfig {line}"));
        assert!(output.status.success(), "ctl {line}: {}", text(&output));
        text(&output)
    }

    /// Repeats a `ctl` command until its output has the expected text.
    pub fn wait_for(&self, line: &str, expected: &str) {
        within(TIMEOUT, &format!("`{line}` prints `{expected}`"), || {
            let output = self.run(&format!("ctl --kubeconfig kubeconfig {line}"));
            String::from_utf8_lossy(&output.stdout).contains(expected).then_some(())
        });
    }

    pub fn create(&self, object: &Value) {
        self.write("object.json", &object.to_string());
        self.ctl("create -f object.json");
    }

    /// Returns a pod that is bound to the node, and has the label `app: NAME`.
    pub fn pod(&self, name: &str) -> Value {
        let mut pod = sample_pod(name);
        pod["metadata"]["labels"] = json!({"app": name});
        pod["spec"]["nodeName"] = json!(self.node);
        pod["spec"]["terminationGracePeriodSeconds"] = json!(1);
        pod
    }

    pub fn wait_for_pod(&self, name: &str) -> Pod {
        self.wait_for(&format!("get pod {name}"), "Running");
        let field = |path: &str| self.ctl(&format!("get pod {name} -o jsonpath={{{path}}}"));

        let container = field(".status.containerStatuses[0].containerID").replace("docker://", "");
        let pid = command(&format!("docker inspect -f {{{{.State.Pid}}}} {container}"));
        Pod { address: field(".status.podIP"), space: Namespace::of_process(pid.trim()) }
    }

    pub fn uninstall(&mut self) -> Output {
        self.kill();
        self.run(&format!("uninstall --yes --config config.yaml --node-name {}", self.node))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        print_log_on_failure("server", &self.path("log"));
        self.uninstall();
    }
}
