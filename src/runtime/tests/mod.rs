//! The node on the engine in memory: whole stories of pods, with time that waits for no one.

mod crash_recovery;
mod steady_state;

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1 as core;
use serde_json::{Value, json};

use super::engine::fake::{FakeEngine, FakeNetwork};
use super::engine::{ContainerSpec, Engine, State};
use super::kubelet::RELIST;
use super::worker::hooks;
use super::{Node, NodeConfig, SharedHost, labels};
use crate::client::fake::FakeServer;
use crate::client::fake::cable::Cable;
use crate::client::kept::Kept;
use crate::client::node::full_body;
use crate::client::{DeleteOptions, PatchKind, SharedClient, Target, WriteOptions};
use crate::object::{Gvr, meta};
use crate::reconcile::{Informers, Object};
use crate::stdx::clock::{SharedClock, SystemClock, TokioClock};
use crate::stdx::tasks::Tasks;

mod mock_driver;
mod volumes;

/// What a node needs, in memory.
pub(super) struct Rig {
    clock: SharedClock,
    server: FakeServer,
    client: SharedClient,
    engine: Arc<FakeEngine>,
    network: Arc<FakeNetwork>,
    dir: tempfile::TempDir,
}

impl Drop for Rig {
    fn drop(&mut self) {
        // Pods that still exist have mounts.
        super::node::cleanup::remove(self.dir.path()).ok();
    }
}

impl Rig {
    pub(super) fn new() -> Self {
        Self::at(SystemClock::shared())
    }

    fn at(clock: SharedClock) -> Self {
        let server = FakeServer::new(clock.clone());
        let client = server.client();
        let engine = Arc::new(FakeEngine::new(clock.clone(), &["app:1"]));
        let network = Arc::default();
        Self { clock, server, client, engine, network, dir: tempfile::tempdir().unwrap() }
    }

    /// What the parts of a node share that is not started.
    pub(super) fn host(&self, tasks: &Tasks) -> SharedHost {
        self.build(tasks, self.client.clone()).host
    }

    fn node(&self) -> Tasks {
        self.node_of(&Tasks::new(), self.client.clone())
    }

    fn node_of(&self, tasks: &Tasks, client: SharedClient) -> Tasks {
        self.build(tasks, client).start();
        tasks.clone()
    }

    fn build(&self, tasks: &Tasks, client: SharedClient) -> Node {
        let config = NodeConfig {
            name: "n1".into(),
            ip: "192.0.2.1".parse().unwrap(),
            data_dir: self.dir.path().to_owned(),
            cluster_dns: None,
            cluster_domain: "cluster.local".into(),
            labels: Default::default(),
            annotations: Default::default(),
            taints: Vec::new(),
            port: 10250,
            version: "v1.36.2".into(),
        };
        let (engine, clock) = (self.engine.clone(), self.clock.clone());
        let (reads, network) = (Informers::new(client.clone(), tasks), self.network.clone());
        Node::build(config, client, &reads, engine, network, clock, tasks).unwrap()
    }

    /// A running container with these labels.
    async fn container(&self, name: &str, labels: &[(&str, &str)]) -> String {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let (name, labels) = (name.to_owned(), labels.collect());
        let spec = ContainerSpec { name, labels, image: "app:1".into(), ..Default::default() };
        let id = self.engine.create(&spec).await.unwrap();
        self.engine.start(&id).await.unwrap();
        id
    }

    async fn create(&self, name: &str, mut spec: Value) {
        spec["nodeName"] = json!("n1");
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": "default"}, "spec": spec});
        let target = Target::all(&core::Pod::gvr(), "default");
        self.client.create(&target, pod, &WriteOptions::default()).await.unwrap();
    }

    async fn until(&self, name: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let target = Target::object(&core::Pod::gvr(), "default", name);
        let look = async {
            loop {
                let pod = self.client.get(&target).await.unwrap();
                if wanted(&pod) {
                    return pod;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        match tokio::time::timeout(Duration::from_secs(20), look).await {
            Ok(pod) => pod,
            Err(_) => panic!("{:#}", self.client.get(&target).await.unwrap()["status"]),
        }
    }

    async fn until_host(&self, wanted: impl Fn(&Self) -> bool) {
        let look = async {
            while !wanted(self) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), look).await.unwrap();
    }

    fn events(&self) -> Vec<String> {
        let text = |event: &Value| {
            format!("{}: {}", meta::text(event, &["reason"]), meta::text(event, &["message"]))
        };
        self.server.all(&Gvr::new("", "v1", "events")).iter().map(text).collect()
    }

    async fn delete(&self, name: &str, grace: Option<i64>) {
        let target = Target::object(&core::Pod::gvr(), "default", name);
        let options = DeleteOptions { grace_period_seconds: grace, ..DeleteOptions::default() };
        self.client.delete(&target, &options).await.unwrap();
    }
}

fn phase(pod: &Value) -> &str {
    meta::text(pod, &["status", "phase"])
}

fn first(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]
}

fn one(name: &str) -> Value {
    json!({"containers": [{"name": name, "image": "app:1"}]})
}

#[tokio::test]
async fn a_pod_runs_is_adopted_by_the_next_process_and_leaves_nothing() {
    let rig = Rig::new();
    let node = rig.node();
    rig.create("web", one("main")).await;
    let pod = rig.until("web", |pod| phase(pod) == "Running").await;
    let id = first(&pod)["containerID"].clone();
    node.shutdown().await;
    let made = rig.engine.containers().len();
    let node = rig.node();
    rig.create("later", one("main")).await;
    rig.until("later", |pod| phase(pod) == "Running").await;
    let pod = rig.until("web", |pod| phase(pod) == "Running").await;
    assert_eq!((&first(&pod)["containerID"], &first(&pod)["restartCount"]), (&id, &json!(0)));
    assert_eq!(rig.engine.containers().len(), made + 2);
    for name in ["web", "later"] {
        rig.delete(name, None).await;
    }
    rig.until_host(|rig| rig.engine.containers().is_empty() && rig.network.attached().is_empty())
        .await;
    rig.until_host(|rig| std::fs::read_dir(rig.dir.path().join("pods")).unwrap().next().is_none())
        .await;
    node.shutdown().await;
}

/// A worker that has just been stopped must not be replaced by one that knows no containers and
/// takes the pod for one that has lost them.
#[tokio::test(flavor = "multi_thread")]
async fn stopping_a_node_is_no_end_of_its_pods() {
    let rig = Rig::new();
    let mut spec = one("main");
    spec["restartPolicy"] = json!("Never");
    let mut node = rig.node();
    rig.create("web", spec).await;
    rig.until("web", |pod| phase(pod) == "Running").await;
    for _ in 0..30 {
        let ended = node.shutdown();
        // A change that the node hears of while it stops.
        let target = Target::object(&core::Pod::gvr(), "default", "web");
        let label = json!({"metadata": {"labels": {"at": uuid::Uuid::new_v4().to_string()}}});
        let options = WriteOptions::default();
        let change = rig.client.patch(&target, PatchKind::Merge, label, &options);
        let (_, changed) = tokio::join!(ended, change);
        assert_eq!(phase(&changed.unwrap()), "Running");
        node = rig.node();
    }
    let pod = rig.until("web", |pod| first(pod)["ready"] == true).await;
    assert_eq!((phase(&pod), &first(&pod)["restartCount"]), ("Running", &json!(0)));
    node.shutdown().await;
}

/// As many as a node takes, of an image that it has yet to fetch.
#[tokio::test(flavor = "multi_thread")]
async fn pods_that_start_all_at_once_all_run_and_fetch_their_image_once() {
    const PODS: usize = 110;
    let rig = Rig::new();
    rig.engine.allow_pull("new:1");
    let node = rig.node();
    let spec = json!({"containers": [{"name": "main", "image": "new:1"}]});
    for number in 0..PODS {
        rig.create(&format!("web-{number}"), spec.clone()).await;
    }
    for number in 0..PODS {
        let pod = rig.until(&format!("web-{number}"), |pod| phase(pod) == "Running").await;
        assert_eq!(first(&pod)["restartCount"], 0);
    }
    assert_eq!(rig.engine.pulls().len(), 1);
    assert_eq!(rig.engine.containers().len(), 2 * PODS);
    node.shutdown().await;
}

#[tokio::test]
async fn a_container_that_ends_restarts_once_at_once_and_then_waits() {
    let rig = Rig::new();
    let node = rig.node();
    rig.create("web", one("main")).await;
    rig.until("web", |pod| phase(pod) == "Running").await;
    for code in [1, 2] {
        rig.until_host(|rig| rig.engine.running("k8s_main_").is_some()).await;
        let id = rig.engine.running("k8s_main_").unwrap();
        rig.engine.exit(&id, code);
        rig.until_host(|rig| rig.engine.running("k8s_main_").as_ref() != Some(&id)).await;
    }
    let reason = |pod: &Value| first(pod)["state"]["waiting"]["reason"] == "CrashLoopBackOff";
    let pod = rig.until("web", reason).await;
    assert_eq!(first(&pod)["lastState"]["terminated"]["exitCode"], 2);
    assert_eq!(first(&pod)["restartCount"], 1);
    let message = first(&pod)["state"]["waiting"]["message"].as_str().unwrap();
    assert!(message.starts_with("back-off 10s restarting failed container=main pod=web_default("));
    node.shutdown().await;
}

#[tokio::test]
async fn a_missing_image_is_told_and_then_backed_off_and_the_pod_can_be_deleted() {
    let rig = Rig::new();
    let node = rig.node();
    let spec = json!({"containers": [
        {"name": "a", "image": "none:1"},
        {"name": "b", "image": "app:1", "imagePullPolicy": "Never"},
        {"name": "c", "image": "NOT VALID"}]});
    rig.create("web", spec).await;
    let waits = |pod: &Value, at: usize, reason: &str| {
        pod["status"]["containerStatuses"][at]["state"]["waiting"]["reason"] == reason
    };
    let pod = rig.until("web", |pod| waits(pod, 0, "ErrImagePull")).await;
    let pod = match waits(&pod, 2, "InvalidImageName") {
        true => pod,
        false => rig.until("web", |pod| waits(pod, 2, "InvalidImageName")).await,
    };
    assert_eq!(phase(&pod), "Pending");
    let pod = rig.until("web", |pod| waits(pod, 0, "ImagePullBackOff")).await;
    let message = pod["status"]["containerStatuses"][0]["state"]["waiting"]["message"].clone();
    let wanted = "Back-off pulling image \"none:1\": ErrImagePull: manifest for none:1 not found";
    assert_eq!(message, wanted);
    let events = rig.events();
    let told = |text: &str| events.iter().any(|event| event.starts_with(text));
    assert!(told("Pulling: Pulling image") && told("Failed: Error: ErrImagePull"), "{events:?}");
    rig.delete("web", None).await;
    rig.until_host(|rig| rig.server.all(&core::Pod::gvr()).is_empty()).await;
    node.shutdown().await;
}

#[tokio::test]
async fn config_maps_show_in_the_environment_and_in_volumes_that_follow_them() {
    let rig = Rig::new();
    let node = rig.node();
    let spec = json!({
        "containers": [{"name": "main", "image": "app:1",
            "env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "a"}}}],
            "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        "volumes": [{"name": "v", "configMap": {"name": "m"}}]});
    rig.create("web", spec).await;
    rig.until_host(|rig| rig.events().iter().any(|event| event.contains("\"m\" not found"))).await;
    let maps = Gvr::new("", "v1", "configmaps");
    let map = json!({"metadata": {"name": "m", "namespace": "default"}, "data": {"a": "1"}});
    let target = Target::all(&maps, "default");
    rig.client.create(&target, map, &WriteOptions::default()).await.unwrap();
    rig.until("web", |pod| phase(pod) == "Running").await;
    let containers = rig.engine.containers();
    let spec = &containers.iter().find(|(name, _)| name.starts_with("k8s_main_")).unwrap().1.0;
    assert!(spec.env.contains(&"A=1".to_owned()), "{:?}", spec.env);
    let mount = spec.mounts.iter().find(|mount| mount.target == "/v").unwrap();
    assert!(mount.read_only);
    let file = std::path::Path::new(&mount.source).join("a");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "1");
    let target = Target::object(&maps, "default", "m");
    let patch = json!({"data": {"a": "2"}});
    rig.client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await.unwrap();
    rig.until_host(|_| std::fs::read_to_string(&file).unwrap() == "2").await;
    node.shutdown().await;
}

#[tokio::test]
async fn a_lost_engine_makes_the_node_unready_until_it_is_back() {
    let rig = Rig::new();
    rig.engine.set_unreachable(true);
    let node = rig.node();
    let ready = |rig: &Rig| {
        let nodes = rig.server.all(&core::Node::gvr());
        let list = nodes.first().and_then(|node| node["status"]["conditions"].as_array().cloned());
        let mut list = list.unwrap_or_default().into_iter();
        let found = list.find(|one| one["type"] == "Ready").unwrap_or_default();
        (found["status"].clone(), found["message"].clone())
    };
    rig.until_host(|rig| ready(rig).0 == "False").await;
    rig.create("web", one("main")).await;
    rig.engine.set_unreachable(false);
    rig.until_host(|rig| ready(rig).0 == "True").await;
    rig.until("web", |pod| phase(pod) == "Running").await;
    node.shutdown().await;
}

#[tokio::test]
async fn what_the_node_cannot_honour_fails_the_pod_with_the_fields_name() {
    let rig = Rig::new();
    let node = rig.node();
    let mut spec = one("main");
    spec["volumes"] = json!([{"name": "v", "gitRepo": {"repository": "r"}}]);
    rig.create("web", spec).await;
    let pod = rig.until("web", |pod| phase(pod) == "Failed").await;
    let message = meta::text(&pod, &["status", "message"]);
    assert!(message.contains("spec.volumes[v].gitRepo is not supported"), "{message}");
    assert!(rig.engine.containers().is_empty());
    node.shutdown().await;
}

#[tokio::test]
async fn a_failed_liveness_probe_restarts_and_a_sandbox_that_died_is_made_anew() {
    let rig = Rig::new();
    rig.engine.on_exec(|spec, _| match spec.labels[labels::ATTEMPT].as_str() {
        "0" => ("sick".to_owned(), 1),
        _ => (String::new(), 0),
    });
    let node = rig.node();
    let mut spec = one("main");
    spec["containers"][0]["livenessProbe"] =
        json!({"exec": {"command": ["check"]}, "failureThreshold": 1, "periodSeconds": 1});
    rig.create("web", spec).await;
    rig.until("web", |pod| first(pod)["restartCount"] == 1 && first(pod)["ready"] == true).await;
    let events = rig.events();
    assert!(events.contains(&"Unhealthy: Liveness probe failed: sick".to_owned()), "{events:?}");
    let killed = "Killing: Container main failed liveness probe, will be restarted";
    assert!(events.contains(&killed.to_owned()), "{events:?}");
    let sandbox = rig.engine.running("k8s_POD_").unwrap();
    rig.engine.remove(&sandbox).await.unwrap();
    rig.until("web", |pod| first(pod)["restartCount"] == 2).await;
    assert!(rig.engine.running("k8s_POD_").is_some_and(|id| id != sandbox));
    node.shutdown().await;
}

/// A restored cluster has its pods as they once were, whatever nodes have said since.
#[tokio::test(start_paused = true)]
async fn a_restored_cluster_is_told_anew_how_its_pods_are() {
    let rig = Rig::at(TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap()));
    let mut spec = one("main");
    spec["restartPolicy"] = json!("Never");
    rig.create("job", spec).await;
    let waiting = rig.server.moment();
    let node = rig.node();
    let before = rig.until("job", |pod| phase(pod) == "Running").await;
    let running = rig.server.moment();
    rig.server.restore(&waiting);
    let after = rig.until("job", |pod| phase(pod) == "Running").await;
    assert_eq!(first(&after)["containerID"], first(&before)["containerID"]);
    assert_eq!(after["status"]["podIP"], before["status"]["podIP"]);
    rig.engine.exit(&rig.engine.running("k8s_main_").unwrap(), 0);
    rig.until("job", |pod| phase(pod) == "Succeeded").await;
    rig.server.restore(&running);
    let ended = rig.until("job", |pod| phase(pod) == "Succeeded").await;
    assert_eq!(first(&ended)["containerID"], first(&before)["containerID"]);
    node.shutdown().await;
}

#[tokio::test]
async fn a_pod_that_was_over_here_runs_again_in_a_restored_cluster() {
    let rig = Rig::new();
    let node = rig.node();
    rig.create("web", one("main")).await;
    // So that the pod stays in the API when the node is done with it.
    let target = Target::object(&core::Pod::gvr(), "default", "web");
    let held = json!({"metadata": {"finalizers": ["example.com/held"]}});
    rig.client.patch(&target, PatchKind::Merge, held, &WriteOptions::default()).await.unwrap();
    let old = rig.until("web", |pod| first(pod)["ready"] == true).await;
    let before = rig.server.moment();
    rig.delete("web", None).await;
    rig.until_host(|rig| std::fs::read_dir(rig.dir.path().join("pods")).unwrap().next().is_none())
        .await;
    assert!(rig.engine.containers().is_empty());
    rig.server.restore(&before);
    let is_new = |pod: &Value| first(pod)["containerID"] != first(&old)["containerID"];
    rig.until("web", |pod| first(pod)["ready"] == true && is_new(pod)).await;
    node.shutdown().await;
}

/// A client may know of a container's end before the node's own report has come back to it.
#[tokio::test]
async fn a_log_is_there_though_the_pods_status_does_not_tell_of_its_container() {
    let rig = Rig::new();
    let tasks = Tasks::new();
    // It is not started, so that nobody reports.
    let streams = rig.build(&tasks, rig.client.clone()).streams();
    rig.create("web", one("main")).await;
    let uid = meta::uid(&rig.until("web", |_| true).await).to_owned();
    for attempt in ["0", "1"] {
        let labels =
            [(labels::POD_UID, &*uid), (labels::CONTAINER, "main"), (labels::ATTEMPT, attempt)];
        let id = rig.container(&format!("main_{attempt}"), &labels).await;
        rig.engine.print(&id, &format!("life {attempt}\n"));
        rig.engine.exit(&id, 0);
    }
    let read = async |query: &str| loop {
        let path = format!("/containerLogs/default/web/main{query}");
        match streams.call("n1", Request::get(path).body(full_body("")).unwrap()).await {
            // The node has not heard of the pod yet.
            Err(status) if status.is_not_found() => {
                tokio::time::sleep(Duration::from_millis(2)).await
            }
            answer => break answer.unwrap().into_body().collect().await.unwrap().to_bytes(),
        }
    };
    assert_eq!(read("").await, "life 1\n");
    assert_eq!(read("?previous=true").await, "life 0\n");
    tasks.shutdown().await;
}

#[tokio::test]
async fn without_a_master_no_container_counts_as_an_orphan() {
    let rig = Rig::new();
    let cable = Cable::to(rig.client.clone());
    let kept = rig.dir.path().join("kept");
    let start = || {
        let tasks = Tasks::new();
        let client = Kept::open(cable.clone(), &kept, &tasks).unwrap();
        rig.node_of(&tasks, Arc::new(client))
    };
    // What is kept is from before the pod.
    let node = start();
    let nodes = Gvr::new("", "v1", "nodes");
    rig.until_host(|rig| !rig.server.all(&nodes).is_empty() && kept_files(&kept) >= 3).await;
    node.shutdown().await;
    let node = rig.node();
    rig.create("web", one("main")).await;
    let before = rig.until("web", |pod| phase(pod) == "Running").await;
    node.shutdown().await;

    cable.cut(true);
    let node = start();
    rig.until_host(|_| cable.refused_lists() > 0).await;
    let running = rig.engine.containers().len();
    cable.cut(false);
    // It is found again as it runs, and another pod shows that the node works.
    rig.create("later", one("main")).await;
    rig.until("later", |pod| phase(pod) == "Running").await;
    let after = rig.until("web", |pod| phase(pod) == "Running").await;
    assert_eq!(first(&after)["containerID"], first(&before)["containerID"]);
    assert_eq!((running, rig.engine.containers().len()), (2, 4));
    node.shutdown().await;
}

/// Listing takes its time, and events wait meanwhile.
#[tokio::test(start_paused = true)]
async fn a_list_that_is_older_than_what_a_pod_did_undoes_nothing() {
    let rig = Rig::at(TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap()));
    let node = rig.node();
    rig.create("first", one("main")).await;
    rig.until("first", |pod| phase(pod) == "Running").await;
    rig.engine.hold("list");
    tokio::time::sleep(RELIST).await;
    rig.until_host(|rig| rig.engine.waiting() == 1).await;
    rig.create("second", one("main")).await;
    rig.until("second", |pod| phase(pod) == "Running").await;
    rig.engine.release();
    // This time passes when nobody has anything left to do.
    tokio::time::sleep(Duration::from_secs(60)).await;
    let made = rig.engine.containers();
    let runs = made.values().all(|(_, one)| matches!(one.state, State::Running { .. }));
    assert!(made.len() == 4 && runs, "{made:#?}");
    node.shutdown().await;
}

#[tokio::test]
async fn a_pod_that_comes_while_others_are_cleared_away_keeps_what_it_has() {
    let rig = Rig::new();
    let labels = [(labels::NODE, "n1"), (labels::POD_UID, "gone"), (labels::CONTAINER, "main")];
    rig.container("left", &labels).await;
    let pods = rig.dir.path().join("pods");
    std::fs::create_dir_all(pods.join("gone")).unwrap();
    rig.engine.hold("stop");
    let node = rig.node();
    rig.until_host(|rig| rig.engine.waiting() == 1).await;
    rig.create("web", one("main")).await;
    let pod = rig.until("web", |pod| phase(pod) == "Running").await;
    rig.engine.release();
    rig.until_host(|_| !pods.join("gone").exists()).await;
    let uid = meta::uid(&pod);
    assert!(rig.network.attached().contains_key(uid) && pods.join(uid).exists());
    assert_eq!(rig.engine.containers().len(), 2);
    node.shutdown().await;
}

#[tokio::test]
async fn a_command_that_nobody_waits_for_any_more_is_killed() {
    let (rig, tasks) = (Rig::new(), Tasks::new());
    let host = rig.host(&tasks);
    let id = rig.container("main", &[]).await;
    rig.engine.hold("exec_exit");
    let command = ["sleep".to_owned()];
    let run = hooks::run_command(&host, &id, &command);
    assert!(tokio::time::timeout(Duration::ZERO, run).await.is_err());
    rig.until_host(|rig| rig.engine.killed().len() == 1).await;
    rig.engine.release();
    assert_eq!(hooks::run_command(&host, &id, &command).await, Ok((String::new(), 0)));
    assert_eq!(rig.engine.killed().len(), 1);
    tasks.shutdown().await;
}

/// How many watches have been written down.
fn kept_files(dir: &std::path::Path) -> usize {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter(|file| file.path().extension().is_none()).count()
}
