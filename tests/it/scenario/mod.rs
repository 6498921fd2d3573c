//! Runs the scripts in `tests/scenarios/*.txt` against the real controllers, a fake API server and
//! simulated nodes, in virtual time.
//!
//! A file is a list of blocks: a command, its input, `----`, the expected output and an empty line. With
//! `REWRITE=1` the output is written instead of compared; review the diff. The commands are the arms of
//! `World::command`. Generated name suffixes are shown as `*`, and the hash of a ReplicaSet as `<n>`,
//! where n numbers the templates in order of appearance.

mod node;
mod rejected;
mod show;
mod volumes;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::fake_api::FakeServer;
use clusterd::client::{DeleteOptions, PatchKind, Propagation, SharedClient, Target, WriteOptions};
use clusterd::controllers::{self, ApiServers, ManagerContext, ServedKind};
use clusterd::object::{Gvr, Value, meta};
use clusterd::reconcile::Informers;
use clusterd::scheduler;
use clusterd::stdx::clock::TokioClock;
use clusterd::stdx::tasks::Tasks;
use serde::Deserialize;

/// Group, version, plural, kind, and whether it is namespaced.
const KINDS: &[(&str, &str, &str, &str, bool)] = &[
    ("", "v1", "pods", "Pod", true),
    ("", "v1", "nodes", "Node", false),
    ("", "v1", "namespaces", "Namespace", false),
    ("", "v1", "services", "Service", true),
    ("", "v1", "endpoints", "Endpoints", true),
    ("", "v1", "configmaps", "ConfigMap", true),
    ("", "v1", "serviceaccounts", "ServiceAccount", true),
    ("", "v1", "events", "Event", true),
    ("", "v1", "replicationcontrollers", "ReplicationController", true),
    ("apps", "v1", "replicasets", "ReplicaSet", true),
    ("apps", "v1", "deployments", "Deployment", true),
    ("apps", "v1", "daemonsets", "DaemonSet", true),
    ("apps", "v1", "statefulsets", "StatefulSet", true),
    ("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim", true),
    ("batch", "v1", "cronjobs", "CronJob", true),
    ("apps", "v1", "controllerrevisions", "ControllerRevision", true),
    ("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget", true),
    ("coordination.k8s.io", "v1", "leases", "Lease", true),
    ("batch", "v1", "jobs", "Job", true),
    ("discovery.k8s.io", "v1", "endpointslices", "EndpointSlice", true),
    ("", "v1", "persistentvolumes", "PersistentVolume", false),
    ("storage.k8s.io", "v1", "storageclasses", "StorageClass", false),
    ("storage.k8s.io", "v1", "csidrivers", "CSIDriver", false),
    ("storage.k8s.io", "v1", "csinodes", "CSINode", false),
    ("storage.k8s.io", "v1", "csistoragecapacities", "CSIStorageCapacity", true),
    ("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment", false),
];

/// A simulated cluster.
pub struct World {
    server: FakeServer,
    client: SharedClient,
    tasks: Tasks,
    nodes: node::Nodes,
    names: show::Names,
    scheduling: scheduler::run::Context,
}

impl World {
    async fn start() -> Self {
        let base = "2026-01-01T00:00:00Z".parse().unwrap();
        let clock = TokioClock::from(base);
        let server = FakeServer::new(clock.clone());
        let (client, tasks) = (server.client(), Tasks::new());
        let informers = Informers::new(client.clone(), &tasks);
        let users = server.clone();
        let context = ManagerContext {
            informers: informers.clone(),
            client_for: Arc::new(move |user| users.client_as(user)),
            clock: clock.clone(),
            kinds: Arc::new(|| KINDS.iter().map(served).collect()),
            root_ca: "CERTIFICATE".to_owned(),
            servers: ApiServers {
                service_ip: "10.43.0.1".parse().unwrap(),
                addresses: tokio::sync::watch::channel(vec!["192.0.2.1".parse().unwrap()]).1,
                port: 6443,
            },
            pod_cidrs: crate::support::pod_cidrs(),
            sign: Arc::new(|_, _, _| Err("this test has no CA".to_owned())),
        };
        controllers::run(&context, Default::default(), Default::default(), &tasks);
        let nodes = node::Nodes::start(&server, &informers, &clock, &tasks);
        let client_of_scheduler = server.client_as(scheduler::run::USER);
        let scheduling = scheduler::run::Context { client: client_of_scheduler, informers, clock };
        let names = show::Names::default();
        let world = Self { server, client, tasks, nodes, names, scheduling };
        world.advance(Duration::from_millis(100)).await;
        world
    }

    /// Advances virtual time, running all tasks until they are idle.
    async fn advance(&self, by: Duration) {
        tokio::time::sleep(by).await;
    }

    async fn command(&mut self, line: &str, input: &str) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        let output = match words.as_slice() {
            ["apply"] => self.apply(input).await,
            ["patch", resource, name] => self.patch(&target(resource, name), input).await,
            ["status", resource, name] => {
                self.patch(&target(resource, name).sub("status"), input).await
            }
            ["delete", resource, name, policy @ ..] => {
                self.delete(resource, name, policy.first().copied()).await
            }
            ["schedule", nodes @ ..] => {
                self.schedule(nodes);
                String::new()
            }
            ["undo", name, revision] => self.undo(name, revision).await,
            ["advance", time] => {
                self.advance(duration(time)).await;
                return String::new();
            }
            ["node", "add", name, labels @ ..] => {
                let labels = labels.iter().filter_map(|label| label.split_once('='));
                self.nodes.add(name, &labels.collect::<Vec<_>>());
                String::new()
            }
            ["node", "stop", name] => {
                self.nodes.stop(name);
                String::new()
            }
            ["node", "resume", name] => {
                self.nodes.resume(name).await;
                String::new()
            }
            ["get", resource] => return self.get(resource),
            ["events"] => return self.names.events(&self.server.all(&gvr("events"))),
            ["events", kind] => {
                let mut events = self.server.all(&gvr("events"));
                events.retain(|event| event["involvedObject"]["kind"] == *kind);
                return self.names.events(&events);
            }
            _ => panic!("no such command: {line}"),
        };
        // Let the controllers react to the command, but not long enough for their timers to fire.
        self.advance(Duration::from_millis(100)).await;
        output
    }

    /// Runs commands without input, separated by semicolons.
    async fn run(&mut self, lines: &str) {
        for line in lines.split(';') {
            assert_eq!(self.command(line, "").await, "", "{line}");
        }
    }

    /// Creates or patches an object.
    async fn add(&mut self, kind: &str, name: &str, mut object: Value) {
        object["apiVersion"] = gvr(resource_of(kind)).group_version().to_string().into();
        object["kind"] = kind.into();
        object["metadata"]["name"] = name.into();
        let output = self.command("apply", &object.to_string()).await;
        assert!(output.ends_with(" created\n") || output.ends_with(" configured\n"), "{output}");
    }

    /// The value at a JSON pointer; null if it or the object is missing.
    fn field(&self, resource: &str, name: &str, pointer: &str) -> Value {
        let object = self.server.all(&gvr(resource)).into_iter().find(|it| meta::name(it) == name);
        object.and_then(|object| object.pointer(pointer).cloned()).unwrap_or_default()
    }

    #[track_caller]
    fn assert_event(&self, part: &str) {
        let events = self.names.events(&self.server.all(&gvr("events")));
        assert!(events.contains(part), "no {part:?} in:\n{events}");
    }

    fn get(&mut self, resource: &str) -> String {
        // ReplicaSets are numbered in order of appearance.
        self.names.record_hashes(&self.server.all(&gvr("replicasets")));
        self.names.table(resource, &self.server.all(&gvr(resource)))
    }

    async fn apply(&self, input: &str) -> String {
        let mut output = String::new();
        for document in serde_yaml::Deserializer::from_str(input) {
            let object = Value::deserialize(document).unwrap();
            let resource = resource_of(meta::gvk(&object).unwrap().kind.as_str());
            let (namespace, name) = (namespace_of(&object, resource), meta::name(&object));
            let target = Target::object(&gvr(resource), namespace, name);
            let options = WriteOptions::default();
            let done = match self.client.get(&target).await {
                Ok(_) => {
                    let kind = PatchKind::Merge;
                    let patched = self.client.patch(&target, kind, object.clone(), &options).await;
                    patched.map(|_| "configured")
                }
                Err(_) => {
                    let all = Target::all(&gvr(resource), namespace);
                    let created = self.client.create(&all, object.clone(), &options).await;
                    created.map(|_| "created")
                }
            };
            let done = done.map_or_else(|status| status.message, str::to_owned);
            output += &format!("{resource}/{name} {done}\n");
        }
        output
    }

    async fn patch(&self, target: &Target, input: &str) -> String {
        let body: Value = serde_yaml::from_str(input).unwrap();
        let options = WriteOptions::default();
        let done = self.client.patch(target, PatchKind::Merge, body, &options).await;
        done.map_or_else(|status| status.message + "\n", |_| String::new())
    }

    async fn delete(&self, resource: &str, name: &str, policy: Option<&str>) -> String {
        let propagation = match policy.unwrap_or("background") {
            "background" => Propagation::Background,
            "foreground" => Propagation::Foreground,
            "orphan" => Propagation::Orphan,
            other => panic!("no such propagation: {other}"),
        };
        let options = DeleteOptions { propagation: Some(propagation), ..DeleteOptions::default() };
        let done = self.client.delete(&target(resource, name), &options).await;
        done.map_or_else(|status| status.message + "\n", |_| String::new())
    }

    /// Adds these 4-CPU nodes and starts the real scheduler. "a/x" is the node "x" in zone "a".
    fn schedule(&self, nodes: &[&str]) {
        for name in nodes {
            let (zone, name) = name.split_once('/').unwrap_or(("", name));
            let labels = [("kubernetes.io/hostname", name), ("topology.kubernetes.io/zone", zone)];
            self.nodes.add(name, &labels);
        }
        self.nodes.leave_to_scheduler();
        scheduler::run::start(self.scheduling.clone(), &self.tasks);
    }

    /// Does what `kubectl rollout undo --to-revision` does.
    async fn undo(&self, name: &str, revision: &str) -> String {
        let annotation = "deployment.kubernetes.io/revision";
        let sets = self.server.all(&gvr("replicasets"));
        let found = sets
            .iter()
            .find(|set| meta::text(set, &["metadata", "annotations", annotation]) == revision);
        let Some(set) = found else { return format!("no revision {revision}\n") };
        let mut template = set["spec"]["template"].clone();
        meta::remove(&mut template, &["metadata", "labels", "pod-template-hash"]);
        let body = serde_json::json!({"spec": {"template": template}});
        self.patch(&target("deployments", name), &body.to_string()).await
    }
}

fn served(kind: &(&str, &str, &str, &str, bool)) -> ServedKind {
    let (group, version, resource, name, namespaced) = *kind;
    let gvr = Gvr::new(group, version, resource);
    ServedKind { gvr, kind: name.to_owned(), namespaced, deletable: true }
}

fn gvr(resource: &str) -> Gvr {
    let found = KINDS.iter().find(|kind| kind.2 == resource);
    served(found.unwrap_or_else(|| panic!("no such resource: {resource}"))).gvr
}

fn resource_of(kind: &str) -> &'static str {
    KINDS.iter().find(|it| it.3 == kind).unwrap_or_else(|| panic!("no such kind: {kind}")).2
}

fn is_namespaced(resource: &str) -> bool {
    KINDS.iter().any(|kind| kind.2 == resource && kind.4)
}

fn namespace_of<'a>(object: &'a Value, resource: &str) -> &'a str {
    match (is_namespaced(resource), meta::namespace(object)) {
        (false, _) => "",
        (true, "") => "default",
        (true, namespace) => namespace,
    }
}

/// A name, or "namespace/name".
fn target(resource: &str, name: &str) -> Target {
    let default = if is_namespaced(resource) { "default" } else { "" };
    let (namespace, name) = name.split_once('/').unwrap_or((default, name));
    Target::object(&gvr(resource), namespace, name)
}

fn duration(text: &str) -> Duration {
    let (number, unit) = text.split_at(text.len() - 1);
    let number: u64 = number.parse().unwrap();
    match unit {
        "s" => Duration::from_secs(number),
        "m" => Duration::from_secs(number * 60),
        _ => panic!("no such time: {text}"),
    }
}

/// One command of a script, with its input and expected output.
struct Block {
    /// Comments and empty lines before it.
    before: String,
    command: String,
    input: String,
    expected: String,
}

fn blocks(text: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut lines = text.lines().peekable();
    while lines.peek().is_some() {
        let mut block = Block {
            before: String::new(),
            command: String::new(),
            input: String::new(),
            expected: String::new(),
        };
        while let Some(line) = lines.next_if(|it| it.is_empty() || it.starts_with('#')) {
            block.before += &format!("{line}\n");
        }
        let Some(command) = lines.next() else { break };
        block.command = command.to_owned();
        for line in lines.by_ref().take_while(|line| *line != "----") {
            block.input += &format!("{line}\n");
        }
        for line in lines.by_ref().take_while(|line| !line.is_empty()) {
            block.expected += &format!("{line}\n");
        }
        blocks.push(block);
    }
    blocks
}

/// Runs one script and returns its text with the actual output.
async fn run_script(text: &str) -> String {
    let mut world = World::start().await;
    let mut actual = String::new();
    for block in blocks(text) {
        let output = world.command(&block.command, &block.input).await;
        let Block { before, command, input, .. } = block;
        actual += &format!("{before}{command}\n{input}----\n{output}\n");
    }
    world.tasks.shutdown().await;
    actual
}

fn compare(path: &Path) -> Result<(), String> {
    let expected = std::fs::read_to_string(path).unwrap();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().start_paused(true).build().unwrap();
    let actual = runtime.block_on(run_script(&expected));
    if std::env::var_os("REWRITE").is_some() {
        std::fs::write(path, actual).unwrap();
        return Ok(());
    }
    let mut lines = expected.lines().zip(actual.lines()).enumerate();
    let same = expected.trim_end() == actual.trim_end();
    let differing = lines.find(|(_, (expected, actual))| expected != actual);
    match differing {
        _ if same => Ok(()),
        Some((at, (expected, actual))) => Err(format!(
            "{}:{}\n  expected: {expected}\n  actual:   {actual}",
            path.display(),
            at + 1
        )),
        None => Err(format!("{}: the lengths differ", path.display())),
    }
}

#[test]
fn scenarios_match_their_expected_output() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios");
    let mut paths: Vec<PathBuf> = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    paths.sort();
    assert!(!paths.is_empty());
    let failures: Vec<String> = paths.iter().filter_map(|path| compare(path).err()).collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
