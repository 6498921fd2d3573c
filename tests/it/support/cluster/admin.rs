//! The administrator's commands. They run in a temporary directory, on the cluster of its `kubeconfig`,
//! and none of them can hang.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use serde_json::{Value, json};

use crate::support::process::{CLUSTERD, output, test_command};
use crate::support::wait::{eventually, text};

const COMMAND_TIMEOUT_SECONDS: &str = "300";

pub struct Admin {
    pub dir: tempfile::TempDir,
}

impl Admin {
    pub(super) fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap() }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces a file at once, because a server may be reading it. Returns its path.
    pub fn write(&self, name: &str, text: impl ToString) -> String {
        fs::write(self.path("new"), text.to_string()).unwrap();
        fs::rename(self.path("new"), self.path(name)).unwrap();
        self.path(name).display().to_string()
    }

    pub(super) fn program(&self, program: &str) -> Command {
        let mut command = test_command("timeout");
        command.args([COMMAND_TIMEOUT_SECONDS, program]).current_dir(self.dir.path());
        command.env("KUBECONFIG", self.path("kubeconfig"));
        command
    }

    pub fn clusterd(&self, line: &str) -> Command {
        let mut command = self.program(&CLUSTERD);
        command.args(line.split_whitespace());
        command
    }

    pub fn run(&self, line: &str) -> Output {
        self.clusterd(line).output().unwrap()
    }

    /// Runs `clusterd ctl`, and returns its stdout followed by its stderr.
    pub fn try_ctl(&self, line: &str) -> Result<String, String> {
        let output = self.run(&format!("ctl {line}"));
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    }

    pub fn ctl(&self, line: &str) -> String {
        self.try_ctl(line).unwrap_or_else(|error| panic!("ctl {line}: {error}"))
    }

    pub fn json(&self, line: &str) -> Value {
        let printed = output(&mut self.clusterd(&format!("ctl {line} -o json")));
        serde_json::from_str(&printed.expect(line)).unwrap()
    }

    /// Returns an object such as "ingress web", or null.
    pub fn get(&self, object: &str) -> Value {
        let output = self.run(&format!("ctl get {object} -o json"));
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    pub fn create(&self, object: &Value) {
        self.ctl(&format!("create -f {}", self.write("object.json", object)));
    }

    pub fn apply(&self, objects: &[Value]) -> String {
        self.apply_yaml(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string())
    }

    pub fn apply_yaml(&self, text: &str) -> String {
        self.write("objects.yaml", text);
        self.ctl("apply -f objects.yaml")
    }

    /// Repeats a `ctl` command until it succeeds with the expected text in its stdout.
    pub fn wait_for_output(&self, line: &str, expected: &str) {
        eventually(&format!("`{line}` prints `{expected}`"), || {
            let printed = output(&mut self.clusterd(&format!("ctl {line}"))).ok()?;
            printed.contains(expected).then_some(())
        });
    }

    pub fn wait_for_phase(&self, pod: &str, phase: &str) -> Value {
        let what = format!("is {phase}");
        self.wait_for(&format!("pod {pod}"), &what, |pod| pod["status"]["phase"] == phase)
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
}
