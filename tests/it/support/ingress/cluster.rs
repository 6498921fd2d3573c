//! The processes of a test cluster: a server, and optionally an agent in the same network namespace.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{Backend, NODE_IP, eventually, service};
use crate::support::lan::CLUSTERD;
use crate::support::wait::{print_log_on_failure, text};

/// The flag for a server without a node. Only then may the namespace have an agent.
const DISABLE_AGENT: &str = "--disable-agent";

/// A cluster with one node. It is uninstalled on drop.
pub struct Cluster {
    /// The name of the node.
    pub node: String,
    dir: tempfile::TempDir,
    server: Option<Child>,
    agent: Option<Child>,
}

impl Cluster {
    /// Starts a server, and waits until it and its node are ready.
    pub fn start(name: &str, flags: &[&str]) -> Self {
        let (node, dir) = (format!("{name}-{}", std::process::id()), tempfile::tempdir().unwrap());
        let mut cluster = Self { node, dir, server: None, agent: None };
        cluster.restart(flags);
        cluster
    }

    /// Stops the server if it is running, and starts it with these flags.
    pub fn restart(&mut self, flags: &[&str]) {
        self.stop();
        let has_node = !flags.contains(&DISABLE_AGENT);
        let name = if has_node { &self.node } else { "master" };
        let line =
            format!("server --node-name {name} --data-dir data --write-kubeconfig kubeconfig");
        self.server = Some(self.spawn(&line, flags, "log"));
        eventually("the server is ready", || {
            let status = self.server.as_mut().unwrap().try_wait().unwrap();
            assert!(status.is_none(), "the server exited: {status:?}");
            self.try_ctl("get serviceaccount default").ok()
        });
        if has_node {
            self.wait_for_node();
        }
    }

    /// Stops the server gracefully, if it is running.
    pub fn stop(&mut self) {
        end(self.server.take(), Signal::TERM);
    }

    /// Joins an agent to a server that has `--disable-agent`, and waits until its node is ready.
    pub fn join_agent(&mut self) {
        let output = self.command("token create").output().unwrap();
        assert!(output.status.success(), "{}", text(&output));
        fs::write(self.path("token"), output.stdout).unwrap();
        self.restart_agent();
        self.wait_for_node();
    }

    /// Kills the agent if it is running, and starts it without waiting.
    pub fn restart_agent(&mut self) {
        end(self.agent.take(), Signal::KILL);
        let join = format!("--join https://{NODE_IP}:6443 --token-file token");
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

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&*CLUSTERD);
        command.args(line.split_whitespace()).current_dir(self.dir.path()).stdin(Stdio::null());
        command.env("KUBECONFIG", self.path("kubeconfig")).env_remove("CLUSTERD_CONFIG");
        command.env_remove("CLUSTERD_TOKEN").env_remove("CLUSTERD_JOIN");
        command
    }

    fn spawn(&self, line: &str, flags: &[&str], log: &str) -> Child {
        let log = File::options().create(true).append(true).open(self.path(log)).unwrap();
        let mut command = self.command(line);
        command.args(["--node-ip", NODE_IP]).args(flags);
        command.env("CLUSTERD_EVICTION_HARD", "memory.available<100Mi");
        command.env("CLUSTERD_SHUTDOWN_GRACE_PERIOD", "0");
        command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
    }

    /// Returns the path of a file in the directory in which all commands run.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the server's stdout and stderr.
    pub fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    /// Runs `clusterd ctl`, and returns its stdout followed by its stderr.
    pub fn try_ctl(&self, line: &str) -> Result<String, String> {
        let output = self.command(&format!("ctl {line}")).output().unwrap();
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    }

    pub fn ctl(&self, line: &str) -> String {
        self.try_ctl(line).unwrap_or_else(|error| panic!("ctl {line}: {error}"))
    }

    /// Returns an object such as "ingress web", or null.
    pub fn get(&self, object: &str) -> Value {
        let output = self.command(&format!("ctl get {object} -o json")).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    pub fn apply(&self, objects: &[Value]) -> String {
        self.apply_yaml(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string())
    }

    pub fn apply_yaml(&self, text: &str) -> String {
        fs::write(self.path("objects.yaml"), text).unwrap();
        self.ctl("apply -f objects.yaml")
    }

    /// Waits until an object exists and meets a condition.
    pub fn wait_for(&self, object: &str, what: &str, is_met: impl Fn(&Value) -> bool) -> Value {
        eventually(&format!("{object} {what}"), || {
            Some(self.get(object)).filter(|object| !object.is_null() && is_met(object))
        })
    }

    /// Waits for an event about the object with this name, whose reason or message contains `text`.
    pub fn wait_for_event(&self, object_name: &str, text: &str) -> Value {
        eventually(&format!("{object_name} has an event with {text:?}"), || {
            let events = self.get("events -A");
            let found = events["items"].as_array()?.iter().find(|event| {
                let has_text = |key: &str| event[key].as_str().is_some_and(|it| it.contains(text));
                event["involvedObject"]["name"] == object_name
                    && (has_text("reason") || has_text("message"))
            });
            found.cloned()
        })
    }

    /// Starts a backend behind a Service of the same name in the namespace `default`.
    pub fn backend(&self, name: &str) -> Backend {
        let backend = Backend::start(name);
        self.apply(&service("default", name, &[backend.port]));
        backend
    }
}

fn end(process: Option<Child>, signal: Signal) {
    if let Some(mut process) = process
        && matches!(process.try_wait(), Ok(None))
    {
        kill_process(Pid::from_child(&process), signal).ok();
        process.wait().ok();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let data_dir = if self.agent.is_some() { "agent" } else { "data" };
        end(self.agent.take(), Signal::KILL);
        end(self.server.take(), Signal::KILL);
        print_log_on_failure("server", &self.path("log"));
        print_log_on_failure("agent", &self.path("agent.log"));
        let flags = format!("--node-name {} --data-dir {data_dir}", self.node);
        self.command(&format!("uninstall --yes {flags} --write-kubeconfig kubeconfig"))
            .output()
            .ok();
    }
}
