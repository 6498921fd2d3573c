//! A real server with `--pod-network cni`, in the network namespace of the calling thread.

use std::fs;
use std::net::IpAddr;
use std::ops::Deref;
use std::path::Path;
use std::process::Output;

use serde_json::{Value, json};

use crate::net::namespace::{Namespace, command};
use crate::runtime::node::sample_pod;
use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::{installed, skipped};

/// Installed as `scripted`. It runs the commands in `bin/scripted.COMMAND`.
const SCRIPTED_PLUGIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/cni-plugin");
pub const NODE_IPV6: &str = "fd00:98::1";

pub struct Server(Cluster);

impl Deref for Server {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

pub struct Pod {
    pub address: String,
    pub space: Namespace,
}

/// Runs a test on a host that has no default route, and drops forwarded packets as Docker makes it do.
pub fn with_server(name: &str, test: fn(&mut Server)) {
    let plugins = std::env::var("CNI_PATH").unwrap_or_else(|_| "/opt/cni/bin".to_owned());
    if !Path::new(&plugins).join("bridge").exists() {
        return skipped("CNI_PATH does not have the reference plug-ins");
    }

    if installed("jq")
        && let Some(cluster) = Cluster::on_new_host(&format!("cni-{name}"))
    {
        test(&mut Server::new(cluster, &plugins));
    }
}

impl Server {
    fn new(cluster: Cluster, plugins: &str) -> Self {
        command("iptables -P FORWARD DROP");

        let server = Self(cluster);
        for directory in ["bin", "net.d"] {
            fs::create_dir(server.path(directory)).unwrap();
        }
        std::os::unix::fs::symlink(SCRIPTED_PLUGIN, server.path("bin/scripted")).unwrap();

        let config = json!({"node-name": server.node, "node-ip": NODE_IP, "pod-network": "cni",
            "data-dir": server.path("data"), "write-kubeconfig": server.path("kubeconfig"),
            "cni-conf-dir": server.path("net.d"), "cni-bin-dir": [server.path("bin"), plugins]});
        server.write("config.yaml", config);
        server
    }

    /// Sets keys of the configuration file, for the next start.
    pub fn set(&self, settings: &[(&str, &str)]) {
        let mut config: Value =
            serde_json::from_slice(&fs::read(self.path("config.yaml")).unwrap()).unwrap();
        for (key, value) in settings {
            config[*key] = json!(value);
        }
        self.write("config.yaml", config);
    }

    /// Starts the server, after killing it if it runs.
    pub fn start(&mut self, flags: &str) {
        let line = format!("server --config config.yaml --disable monitoring,logging {flags}");
        self.0.serve(&line, &[]);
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
        self.write("net.d/10-pods.conflist", list);
    }

    /// Returns the number of addresses that host-local has given out.
    pub fn allocated(&self) -> usize {
        let files = fs::read_dir(self.path("ipam/pods")).unwrap().flatten();
        files.filter(|file| file.file_name().to_string_lossy().parse::<IpAddr>().is_ok()).count()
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
        self.wait_for_output(&format!("get pod {name}"), "Running");
        let field = |path: &str| self.ctl(&format!("get pod {name} -o jsonpath={{{path}}}"));

        let container = field(".status.containerStatuses[0].containerID").replace("docker://", "");
        let pid = command(&format!("docker inspect -f {{{{.State.Pid}}}} {container}"));
        Pod { address: field(".status.podIP"), space: Namespace::of_process(pid.trim()) }
    }

    pub fn uninstall(&mut self) -> Output {
        self.0.kill();
        self.run(&format!("uninstall --yes --config config.yaml --node-name {}", self.node))
    }
}
