//! Clusters of real processes that run pods. Each has its own network without a default route, its own
//! directory and its own names, so any number can run at once. Each is removed on drop.
//!
//! [`Cluster`] has one host, with this machine's Docker Engine. [`DevCluster`] has several hosts, with
//! an engine each. Tests use both through [`Admin`].

mod admin;
mod dev;

use std::collections::BTreeSet;
use std::fs;
use std::ops::Deref;
use std::process::{ExitStatus, Output};

use rustix::process::Signal;

pub use self::admin::Admin;
pub use self::dev::DevCluster;
use super::process::{CLUSTERD, Process, output, test_command};
use super::unique_name;
use super::wait::{eventually, print_log_on_failure};
use crate::net::namespace::{command, enter_new_namespace};

pub const NODE_IP: &str = "10.98.14.1";
/// The flag for a server without a node. Only then may the host have an agent.
const DISABLE_AGENT: &str = "--disable-agent";

/// Moves the test, and all that it starts afterwards, to a new host with [`NODE_IP`].
pub fn enter_host() -> Option<()> {
    enter_new_namespace()?;

    command("ip link add out type veth peer name far");
    command(&format!("ip address add {NODE_IP}/24 dev out"));
    command("ip link set far up");
    command("ip link set out up");
    Some(())
}

/// A server, and optionally an agent, with one node.
pub struct Cluster {
    /// The name of the node.
    pub node: String,
    admin: Admin,
    server: Option<Process>,
    agent: Option<Process>,
}

impl Cluster {
    /// Enters a new host with Docker, without starting a server.
    pub fn on_new_host(name: &str) -> Option<Self> {
        super::require_docker()?;
        enter_host()?;
        Some(Self::stopped(name))
    }

    /// The test must have called [`enter_host`].
    pub fn stopped(name: &str) -> Self {
        Self { node: unique_name(name), admin: Admin::new(), server: None, agent: None }
    }

    /// Starts a server, and waits until it and its node are ready.
    pub fn start(name: &str, flags: &[&str]) -> Self {
        let mut cluster = Self::stopped(name);
        cluster.restart(flags);
        cluster
    }

    /// Stops the server if it is running, and starts it with these flags.
    pub fn restart(&mut self, flags: &[&str]) {
        self.stop();
        self.serve(&self.server_line(flags), flags);

        if !flags.contains(&DISABLE_AGENT) {
            self.wait_for_node();
        }
    }

    /// Kills the server if it is running, starts it, and waits for `/readyz` but not for the node.
    pub fn boot(&mut self, flags: &[&str]) {
        self.serve(&self.server_line(flags), flags);
        self.wait_for_output("get --raw /readyz", "ok");
    }

    /// Returns the command line that precedes these flags.
    pub fn server_line(&self, flags: &[&str]) -> String {
        let name = if flags.contains(&DISABLE_AGENT) { "master" } else { &self.node };
        format!(
            "server --node-name {name} --node-ip {NODE_IP} --data-dir data --write-kubeconfig kubeconfig"
        )
    }

    /// Kills the server if it is running, runs this command line, and waits until pods can be created.
    pub fn serve(&mut self, line: &str, flags: &[&str]) {
        self.kill();
        self.server = Some(self.spawn(line, flags, "log"));

        eventually("the server is ready", || {
            self.server.as_mut().unwrap().assert_running();
            self.try_ctl("get serviceaccount default").ok()
        });
    }

    /// Stops the server gracefully, if it is running.
    pub fn stop(&mut self) -> Option<ExitStatus> {
        self.server.take().map(|server| server.end(Signal::TERM))
    }

    pub fn kill(&mut self) {
        self.server = None;
    }

    /// Joins an agent to a server that has `--disable-agent`, and waits until its node is ready.
    pub fn join_agent(&mut self) {
        self.write("token", output(&mut self.clusterd("token create")).unwrap());
        self.restart_agent();
        self.wait_for_node();
    }

    /// Kills the agent if it is running, and starts it without waiting.
    pub fn restart_agent(&mut self) {
        self.agent = None;

        let join = format!("--join https://{NODE_IP}:6443 --token-file token --node-ip {NODE_IP}");
        let line =
            format!("agent {join} --node-name {} --data-dir agent --kubelet-port 0", self.node);
        self.agent = Some(self.spawn(&line, &[], "agent.log"));
    }

    fn wait_for_node(&self) {
        self.wait_for(&format!("node {}", self.node), "is ready", |node| {
            let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|it| it["type"] == "Ready" && it["status"] == "True")
        });
    }

    fn spawn(&self, line: &str, flags: &[&str], log: &str) -> Process {
        let mut command = test_command(&*CLUSTERD);
        command.args(line.split_whitespace()).args(flags).current_dir(self.dir.path());
        Process::logged(command.env("KUBECONFIG", self.path("kubeconfig")), &self.path(log))
    }

    /// Runs `clusterd check` or `uninstall` for the node.
    pub fn on_node(&self, line: &str) -> Output {
        let data_dir = if self.path("agent").exists() { "agent" } else { "data" };
        let flags = format!("--data-dir {data_dir} --write-kubeconfig kubeconfig");
        self.run(&format!("{line} --node-name {} {flags}", self.node))
    }

    /// Returns the server's stdout and stderr.
    pub fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    /// Returns the IDs of the node's containers that `docker ps` lists with these flags.
    pub fn containers(&self, flags: &str) -> BTreeSet<String> {
        let node = format!("label=io.clusterd.node={}", self.node);
        let ids = command(&format!("docker ps --no-trunc --quiet --filter {node} {flags}"));
        ids.lines().map(str::to_owned).collect()
    }
}

impl Deref for Cluster {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.agent = None;
        self.kill();

        print_log_on_failure("server", &self.path("log"));
        print_log_on_failure("agent", &self.path("agent.log"));
        self.on_node("uninstall --yes");
    }
}
