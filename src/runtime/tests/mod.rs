//! Pod lifecycle tests of the whole kubelet, against the fake engine, network and API server.

mod comeback;
mod crash_recovery;
mod dual_stack;
mod pod_resources;
mod steady_state;

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1 as core;
use serde_json::{Value, json};

use super::engine::fake::{FakeEngine, FakeNetwork};
use super::engine::{ContainerEngine, ContainerSpec, State};
use super::kubelet::RELIST_INTERVAL;
use super::kubelet::{Dependencies, Settings};
use super::options::KubeletOptions;
use super::worker::hooks;
use super::{Node, NodeConfig, SharedKubelet, labels};
use crate::client::fake::FakeServer;
use crate::client::fake::flaky::FlakyClient;
use crate::client::watch_cache::CachingClient;
use crate::client::{DeleteOptions, PatchKind, SharedClient, Target, WriteOptions};
use crate::interfaces::node::full_body;
use crate::object::{Gvr, meta};
use crate::reconcile::{Informers, Object};
use crate::stdx::clock::{SharedClock, SystemClock, TokioClock};
use crate::stdx::tasks::Tasks;

mod mock_driver;
mod node_features;
mod token_renewal;
mod volumes;

/// Returns the configuration of the node "n1", which has one IPv4 address and no cluster DNS.
pub(super) fn node_config(data_dir: std::path::PathBuf) -> NodeConfig {
    NodeConfig {
        name: "n1".into(),
        ips: "192.0.2.1".parse().unwrap(),
        data_dir,
        cluster_dns: None,
        cluster_domain: "cluster.local".into(),
        labels: Default::default(),
        annotations: Default::default(),
        taints: Vec::new(),
        port: 10250,
        version: "v1.36.2".into(),
    }
}

/// The kubelet's dependencies, as in-memory fakes.
pub(super) struct Fixture {
    clock: SharedClock,
    server: FakeServer,
    client: SharedClient,
    engine: Arc<FakeEngine>,
    network: Arc<FakeNetwork>,
    dir: tempfile::TempDir,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // Unmount the volumes of pods that still exist, so that the temporary directory can be removed.
        super::node::cleanup::remove(self.dir.path()).ok();
    }
}

impl Fixture {
    pub(super) fn new() -> Self {
        Self::with_clock(SystemClock::shared())
    }

    fn with_clock(clock: SharedClock) -> Self {
        let server = FakeServer::new(clock.clone());
        let client = server.client();
        let engine = Arc::new(FakeEngine::new(clock.clone(), &["app:1"]));
        let network = Arc::default();
        Self { clock, server, client, engine, network, dir: tempfile::tempdir().unwrap() }
    }

    /// Returns the shared state of a kubelet that has not been started.
    pub(super) fn unstarted_kubelet_host(&self, tasks: &Tasks) -> SharedKubelet {
        self.build_node(tasks, self.client.clone()).kubelet
    }

    fn start_node(&self) -> Tasks {
        self.start_node_with(&Tasks::new(), self.client.clone())
    }

    fn start_node_with(&self, tasks: &Tasks, client: SharedClient) -> Tasks {
        self.build_node(tasks, client).start();
        tasks.clone()
    }

    fn build_node(&self, tasks: &Tasks, client: SharedClient) -> Node {
        self.build_node_with_options(tasks, client, KubeletOptions::default())
    }

    fn build_node_with_options(
        &self,
        tasks: &Tasks,
        client: SharedClient,
        options: KubeletOptions,
    ) -> Node {
        self.build_node_with_settings(tasks, client, Settings { options, ..self.settings() })
    }

    fn settings(&self) -> Settings {
        Settings::new(node_config(self.dir.path().to_owned()))
    }

    fn build_node_with_settings(
        &self,
        tasks: &Tasks,
        client: SharedClient,
        settings: Settings,
    ) -> Node {
        let (engine, clock) = (self.engine.clone(), self.clock.clone());
        let (informers, network) = (Informers::new(client.clone(), tasks), self.network.clone());
        let dependencies =
            Dependencies { client, informers: &informers, engine, network, clock, tasks };
        Node::new(settings, dependencies).unwrap()
    }

    /// Starts a container with these labels and returns its id.
    async fn start_labeled_container(&self, name: &str, labels: &[(&str, &str)]) -> String {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let (name, labels) = (name.to_owned(), labels.collect());
        let spec = ContainerSpec { name, labels, image: "app:1".into(), ..Default::default() };
        let id = self.engine.create(&spec).await.unwrap();
        self.engine.start(&id).await.unwrap();
        id
    }

    async fn create_pod(&self, name: &str, mut spec: Value) {
        spec["nodeName"] = json!("n1");
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": "default"}, "spec": spec});
        let target = Target::all(&core::Pod::gvr(), "default");
        self.client.create(&target, pod, &WriteOptions::default()).await.unwrap();
    }

    async fn wait_for_pod(&self, name: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let target = Target::object(&core::Pod::gvr(), "default", name);
        let poll = async {
            loop {
                let pod = self.client.get(&target).await.unwrap();
                if wanted(&pod) {
                    return pod;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        match tokio::time::timeout(Duration::from_secs(20), poll).await {
            Ok(pod) => pod,
            Err(_) => panic!("{:#}", self.client.get(&target).await.unwrap()["status"]),
        }
    }

    async fn wait_until(&self, wanted: impl Fn(&Self) -> bool) {
        let poll = async {
            while !wanted(self) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), poll).await.unwrap();
    }

    fn event_messages(&self) -> Vec<String> {
        let text = |event: &Value| {
            format!("{}: {}", meta::text(event, &["reason"]), meta::text(event, &["message"]))
        };
        self.server.all(&Gvr::new("", "v1", "events")).iter().map(text).collect()
    }

    async fn delete_pod(&self, name: &str, grace: Option<i64>) {
        let target = Target::object(&core::Pod::gvr(), "default", name);
        let options = DeleteOptions { grace_period_seconds: grace, ..DeleteOptions::default() };
        self.client.delete(&target, &options).await.unwrap();
    }
}

fn pod_phase(pod: &Value) -> &str {
    meta::text(pod, &["status", "phase"])
}

fn first_container_status(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]
}

fn pod_spec(name: &str) -> Value {
    json!({"containers": [{"name": name, "image": "app:1"}]})
}

#[tokio::test]
async fn a_pod_is_adopted_after_a_restart_and_cleaned_up_on_deletion() {
    let fixture = Fixture::new();
    let node = fixture.start_node();
    fixture.create_pod("web", pod_spec("main")).await;
    let pod = fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    let id = first_container_status(&pod)["containerID"].clone();
    node.shutdown().await;
    let created = fixture.engine.containers().len();
    let node = fixture.start_node();
    fixture.create_pod("later", pod_spec("main")).await;
    fixture.wait_for_pod("later", |pod| pod_phase(pod) == "Running").await;
    let pod = fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    assert_eq!(
        (
            &first_container_status(&pod)["containerID"],
            &first_container_status(&pod)["restartCount"]
        ),
        (&id, &json!(0))
    );
    assert_eq!(fixture.engine.containers().len(), created + 2);
    for name in ["web", "later"] {
        fixture.delete_pod(name, None).await;
    }
    fixture
        .wait_until(|fixture| {
            fixture.engine.containers().is_empty() && fixture.network.attached().is_empty()
        })
        .await;
    fixture
        .wait_until(|fixture| {
            std::fs::read_dir(fixture.dir.path().join("pods")).unwrap().next().is_none()
        })
        .await;
    node.shutdown().await;
}

/// A pod worker stopped by kubelet shutdown must not be replaced by a new worker, which would know no
/// containers and report them as lost.
#[tokio::test(flavor = "multi_thread")]
async fn kubelet_shutdown_does_not_terminate_pods() {
    let fixture = Fixture::new();
    let mut spec = pod_spec("main");
    spec["restartPolicy"] = json!("Never");
    let mut node = fixture.start_node();
    fixture.create_pod("web", spec).await;
    fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    for _ in 0..30 {
        let ended = node.shutdown();
        // Update the pod while the kubelet shuts down.
        let target = Target::object(&core::Pod::gvr(), "default", "web");
        let label = json!({"metadata": {"labels": {"at": uuid::Uuid::new_v4().to_string()}}});
        let options = WriteOptions::default();
        let change = fixture.client.patch(&target, PatchKind::Merge, label, &options);
        let (_, changed) = tokio::join!(ended, change);
        assert_eq!(pod_phase(&changed.unwrap()), "Running");
        node = fixture.start_node();
    }
    let pod = fixture.wait_for_pod("web", |pod| first_container_status(pod)["ready"] == true).await;
    assert_eq!(
        (pod_phase(&pod), &first_container_status(&pod)["restartCount"]),
        ("Running", &json!(0))
    );
    node.shutdown().await;
}

/// Starts the maximum number of pods, with an image that is not present.
#[tokio::test(flavor = "multi_thread")]
async fn concurrently_started_pods_all_run_and_pull_their_image_once() {
    const PODS: usize = 110;
    let fixture = Fixture::new();
    fixture.engine.allow_pull("new:1");
    let node = fixture.start_node();
    let spec = json!({"containers": [{"name": "main", "image": "new:1"}]});
    for number in 0..PODS {
        fixture.create_pod(&format!("web-{number}"), spec.clone()).await;
    }
    for number in 0..PODS {
        let pod =
            fixture.wait_for_pod(&format!("web-{number}"), |pod| pod_phase(pod) == "Running").await;
        assert_eq!(first_container_status(&pod)["restartCount"], 0);
    }
    assert_eq!(fixture.engine.pulls().len(), 1);
    assert_eq!(fixture.engine.containers().len(), 2 * PODS);
    node.shutdown().await;
}

#[tokio::test]
async fn an_exited_container_restarts_immediately_and_then_backs_off() {
    let fixture = Fixture::new();
    let node = fixture.start_node();
    fixture.create_pod("web", pod_spec("main")).await;
    fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    for code in [1, 2] {
        fixture.wait_until(|fixture| fixture.engine.running("k8s_main_").is_some()).await;
        let id = fixture.engine.running("k8s_main_").unwrap();
        fixture.engine.exit(&id, code);
        fixture
            .wait_until(|fixture| fixture.engine.running("k8s_main_").as_ref() != Some(&id))
            .await;
    }
    let reason = |pod: &Value| {
        first_container_status(pod)["state"]["waiting"]["reason"] == "CrashLoopBackOff"
    };
    let pod = fixture.wait_for_pod("web", reason).await;
    assert_eq!(first_container_status(&pod)["lastState"]["terminated"]["exitCode"], 2);
    assert_eq!(first_container_status(&pod)["restartCount"], 1);
    let message = first_container_status(&pod)["state"]["waiting"]["message"].as_str().unwrap();
    assert!(message.starts_with("back-off 10s restarting failed container=main pod=web_default("));
    node.shutdown().await;
}

#[tokio::test]
async fn a_failed_pull_is_reported_backs_off_and_does_not_block_deletion() {
    let fixture = Fixture::new();
    let node = fixture.start_node();
    let spec = json!({"containers": [
        {"name": "a", "image": "none:1"},
        {"name": "b", "image": "app:1", "imagePullPolicy": "Never"},
        {"name": "c", "image": "NOT VALID"}]});
    fixture.create_pod("web", spec).await;
    let waits = |pod: &Value, at: usize, reason: &str| {
        pod["status"]["containerStatuses"][at]["state"]["waiting"]["reason"] == reason
    };
    let pod = fixture.wait_for_pod("web", |pod| waits(pod, 0, "ErrImagePull")).await;
    let pod = match waits(&pod, 2, "InvalidImageName") {
        true => pod,
        false => fixture.wait_for_pod("web", |pod| waits(pod, 2, "InvalidImageName")).await,
    };
    assert_eq!(pod_phase(&pod), "Pending");
    let pod = fixture.wait_for_pod("web", |pod| waits(pod, 0, "ImagePullBackOff")).await;
    let message = pod["status"]["containerStatuses"][0]["state"]["waiting"]["message"].clone();
    let wanted = "Back-off pulling image \"none:1\": ErrImagePull: manifest for none:1 not found";
    assert_eq!(message, wanted);
    let events = fixture.event_messages();
    let has_event = |text: &str| events.iter().any(|event| event.starts_with(text));
    assert!(
        has_event("Pulling: Pulling image") && has_event("Failed: Error: ErrImagePull"),
        "{events:?}"
    );
    fixture.delete_pod("web", None).await;
    fixture.wait_until(|fixture| fixture.server.all(&core::Pod::gvr()).is_empty()).await;
    node.shutdown().await;
}

#[tokio::test]
async fn config_maps_populate_the_environment_and_update_volumes() {
    let fixture = Fixture::new();
    let node = fixture.start_node();
    let spec = json!({
        "containers": [{"name": "main", "image": "app:1",
            "env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "a"}}}],
            "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        "volumes": [{"name": "v", "configMap": {"name": "m"}}]});
    fixture.create_pod("web", spec).await;
    fixture
        .wait_until(|fixture| {
            fixture.event_messages().iter().any(|event| event.contains("\"m\" not found"))
        })
        .await;
    let maps = Gvr::new("", "v1", "configmaps");
    let map = json!({"metadata": {"name": "m", "namespace": "default"}, "data": {"a": "1"}});
    let target = Target::all(&maps, "default");
    fixture.client.create(&target, map, &WriteOptions::default()).await.unwrap();
    fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    let containers = fixture.engine.containers();
    let spec = &containers.iter().find(|(name, _)| name.starts_with("k8s_main_")).unwrap().1.0;
    assert!(spec.env.contains(&"A=1".to_owned()), "{:?}", spec.env);
    let mount = spec.mounts.iter().find(|mount| mount.target == "/v").unwrap();
    assert!(mount.read_only);
    let file = std::path::Path::new(&mount.source).join("a");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "1");
    let target = Target::object(&maps, "default", "m");
    let patch = json!({"data": {"a": "2"}});
    fixture.client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await.unwrap();
    fixture.wait_until(|_| std::fs::read_to_string(&file).unwrap() == "2").await;
    node.shutdown().await;
}

#[tokio::test]
async fn the_node_is_not_ready_while_the_engine_is_unreachable() {
    let fixture = Fixture::new();
    fixture.engine.set_unreachable(true);
    let node = fixture.start_node();
    let ready = |fixture: &Fixture| {
        let nodes = fixture.server.all(&core::Node::gvr());
        let list = nodes.first().and_then(|node| node["status"]["conditions"].as_array().cloned());
        let mut list = list.unwrap_or_default().into_iter();
        let found = list.find(|one| one["type"] == "Ready").unwrap_or_default();
        (found["status"].clone(), found["message"].clone())
    };
    fixture.wait_until(|fixture| ready(fixture).0 == "False").await;
    fixture.create_pod("web", pod_spec("main")).await;
    fixture.engine.set_unreachable(false);
    fixture.wait_until(|fixture| ready(fixture).0 == "True").await;
    fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    node.shutdown().await;
}

#[tokio::test]
async fn an_unsupported_field_fails_the_pod_and_is_named() {
    let fixture = Fixture::new();
    let node = fixture.start_node();
    let mut spec = pod_spec("main");
    spec["volumes"] = json!([{"name": "v", "gitRepo": {"repository": "r"}}]);
    fixture.create_pod("web", spec).await;
    let pod = fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Failed").await;
    let message = meta::text(&pod, &["status", "message"]);
    assert!(message.contains("spec.volumes[v].gitRepo is not supported"), "{message}");
    assert!(fixture.engine.containers().is_empty());
    node.shutdown().await;
}

#[tokio::test]
async fn a_failed_liveness_probe_or_a_dead_sandbox_restarts_the_container() {
    let fixture = Fixture::new();
    fixture.engine.on_exec(|spec, _| match spec.labels[labels::ATTEMPT].as_str() {
        "0" => ("sick".to_owned(), 1),
        _ => (String::new(), 0),
    });
    let node = fixture.start_node();
    let mut spec = pod_spec("main");
    spec["containers"][0]["livenessProbe"] =
        json!({"exec": {"command": ["check"]}, "failureThreshold": 1, "periodSeconds": 1});
    fixture.create_pod("web", spec).await;
    fixture
        .wait_for_pod("web", |pod| {
            first_container_status(pod)["restartCount"] == 1
                && first_container_status(pod)["ready"] == true
        })
        .await;
    let events = fixture.event_messages();
    assert!(events.contains(&"Unhealthy: Liveness probe failed: sick".to_owned()), "{events:?}");
    let killed = "Killing: Container main failed liveness probe, will be restarted";
    assert!(events.contains(&killed.to_owned()), "{events:?}");
    let sandbox = fixture.engine.running("k8s_POD_").unwrap();
    fixture.engine.remove(&sandbox).await.unwrap();
    fixture.wait_for_pod("web", |pod| first_container_status(pod)["restartCount"] == 2).await;
    assert!(fixture.engine.running("k8s_POD_").is_some_and(|id| id != sandbox));
    node.shutdown().await;
}

/// A cluster restore rolls pod statuses back, so the kubelet must report them again.
#[tokio::test(start_paused = true)]
async fn pod_status_is_reported_again_after_a_cluster_restore() {
    let fixture = Fixture::with_clock(TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap()));
    let mut spec = pod_spec("main");
    spec["restartPolicy"] = json!("Never");
    fixture.create_pod("job", spec).await;
    let waiting = fixture.server.snapshot();
    let node = fixture.start_node();
    let before = fixture.wait_for_pod("job", |pod| pod_phase(pod) == "Running").await;
    let running = fixture.server.snapshot();
    fixture.server.restore(&waiting);
    let after = fixture.wait_for_pod("job", |pod| pod_phase(pod) == "Running").await;
    assert_eq!(
        first_container_status(&after)["containerID"],
        first_container_status(&before)["containerID"]
    );
    assert_eq!(after["status"]["podIP"], before["status"]["podIP"]);
    fixture.engine.exit(&fixture.engine.running("k8s_main_").unwrap(), 0);
    fixture.wait_for_pod("job", |pod| pod_phase(pod) == "Succeeded").await;
    fixture.server.restore(&running);
    let ended = fixture.wait_for_pod("job", |pod| pod_phase(pod) == "Succeeded").await;
    assert_eq!(
        first_container_status(&ended)["containerID"],
        first_container_status(&before)["containerID"]
    );
    node.shutdown().await;
}

#[tokio::test]
async fn a_deleted_pod_runs_again_after_a_cluster_restore() {
    let fixture = Fixture::new();
    let node = fixture.start_node();
    fixture.create_pod("web", pod_spec("main")).await;
    // The finalizer keeps the pod in the API after the kubelet has deleted it.
    let target = Target::object(&core::Pod::gvr(), "default", "web");
    let held = json!({"metadata": {"finalizers": ["example.com/held"]}});
    fixture.client.patch(&target, PatchKind::Merge, held, &WriteOptions::default()).await.unwrap();
    let old = fixture.wait_for_pod("web", |pod| first_container_status(pod)["ready"] == true).await;
    let before = fixture.server.snapshot();
    fixture.delete_pod("web", None).await;
    fixture
        .wait_until(|fixture| {
            std::fs::read_dir(fixture.dir.path().join("pods")).unwrap().next().is_none()
        })
        .await;
    assert!(fixture.engine.containers().is_empty());
    fixture.server.restore(&before);
    let is_new = |pod: &Value| {
        first_container_status(pod)["containerID"] != first_container_status(&old)["containerID"]
    };
    fixture
        .wait_for_pod("web", |pod| first_container_status(pod)["ready"] == true && is_new(pod))
        .await;
    node.shutdown().await;
}

/// A client may see a container's status before the kubelet's own informer does.
#[tokio::test]
async fn logs_are_served_before_the_container_is_in_the_pod_status() {
    let fixture = Fixture::new();
    let tasks = Tasks::new();
    // The kubelet is not started, so the pod's status stays empty.
    let streams = fixture.build_node(&tasks, fixture.client.clone()).streams();
    fixture.create_pod("web", pod_spec("main")).await;
    let uid = meta::uid(&fixture.wait_for_pod("web", |_| true).await).to_owned();
    for attempt in ["0", "1"] {
        let labels =
            [(labels::POD_UID, &*uid), (labels::CONTAINER, "main"), (labels::ATTEMPT, attempt)];
        let id = fixture.start_labeled_container(&format!("main_{attempt}"), &labels).await;
        fixture.engine.print(&id, &format!("attempt {attempt}\n"));
        fixture.engine.exit(&id, 0);
    }
    let read = async |query: &str| loop {
        let path = format!("/containerLogs/default/web/main{query}");
        match streams.call("n1", Request::get(path).body(full_body("")).unwrap()).await {
            // The informer has not received the pod yet.
            Err(status) if status.is_not_found() => {
                tokio::time::sleep(Duration::from_millis(2)).await
            }
            response => break response.unwrap().into_body().collect().await.unwrap().to_bytes(),
        }
    };
    assert_eq!(read("").await, "attempt 1\n");
    assert_eq!(read("?previous=true").await, "attempt 0\n");
    tasks.shutdown().await;
}

#[tokio::test]
async fn without_a_master_no_container_counts_as_an_orphan() {
    let fixture = Fixture::new();
    let cable = FlakyClient::new(fixture.client.clone());
    let kept = fixture.dir.path().join("kept");
    let start = || {
        let tasks = Tasks::new();
        let client = CachingClient::open(cable.clone(), &kept, &tasks).unwrap();
        fixture.start_node_with(&tasks, Arc::new(client))
    };
    // Fill the on-disk cache before the pod exists.
    let node = start();
    let nodes = Gvr::new("", "v1", "nodes");
    fixture
        .wait_until(|fixture| {
            !fixture.server.all(&nodes).is_empty() && count_cached_watches(&kept) >= 4
        })
        .await;
    node.shutdown().await;
    let node = fixture.start_node();
    fixture.create_pod("web", pod_spec("main")).await;
    let before = fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    node.shutdown().await;

    cable.set_offline(true);
    let node = start();
    fixture.wait_until(|_| cable.refused_lists() > 0).await;
    let running = fixture.engine.containers().len();
    cable.set_offline(false);
    // The running pod is adopted, and a second pod shows that the kubelet works.
    fixture.create_pod("later", pod_spec("main")).await;
    fixture.wait_for_pod("later", |pod| pod_phase(pod) == "Running").await;
    let after = fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    assert_eq!(
        first_container_status(&after)["containerID"],
        first_container_status(&before)["containerID"]
    );
    assert_eq!((running, fixture.engine.containers().len()), (2, 4));
    node.shutdown().await;
}

/// A slow relist returns a stale container list, which must not affect containers created in the
/// meantime.
#[tokio::test(start_paused = true)]
async fn a_stale_relist_does_not_affect_newer_containers() {
    let fixture = Fixture::with_clock(TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap()));
    let node = fixture.start_node();
    fixture.create_pod("first", pod_spec("main")).await;
    fixture.wait_for_pod("first", |pod| pod_phase(pod) == "Running").await;
    fixture.engine.hold("list");
    tokio::time::sleep(RELIST_INTERVAL).await;
    fixture.wait_until(|fixture| fixture.engine.waiting() == 1).await;
    fixture.create_pod("second", pod_spec("main")).await;
    fixture.wait_for_pod("second", |pod| pod_phase(pod) == "Running").await;
    fixture.engine.release();
    // The paused clock advances only when all tasks are idle.
    tokio::time::sleep(Duration::from_secs(60)).await;
    let created = fixture.engine.containers();
    let runs = created.values().all(|(_, one)| matches!(one.state, State::Running { .. }));
    assert!(created.len() == 4 && runs, "{created:#?}");
    node.shutdown().await;
}

#[tokio::test]
async fn orphan_cleanup_does_not_affect_a_pod_created_meanwhile() {
    let fixture = Fixture::new();
    let labels = [(labels::NODE, "n1"), (labels::POD_UID, "gone"), (labels::CONTAINER, "main")];
    fixture.start_labeled_container("left", &labels).await;
    let pods = fixture.dir.path().join("pods");
    std::fs::create_dir_all(pods.join("gone")).unwrap();
    fixture.engine.hold("stop");
    let node = fixture.start_node();
    fixture.wait_until(|fixture| fixture.engine.waiting() == 1).await;
    fixture.create_pod("web", pod_spec("main")).await;
    let pod = fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    fixture.engine.release();
    fixture.wait_until(|_| !pods.join("gone").exists()).await;
    let uid = meta::uid(&pod);
    assert!(fixture.network.attached().contains_key(uid) && pods.join(uid).exists());
    assert_eq!(fixture.engine.containers().len(), 2);
    node.shutdown().await;
}

#[tokio::test]
async fn a_cancelled_exec_command_is_killed() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let host = fixture.unstarted_kubelet_host(&tasks);
    let id = fixture.start_labeled_container("main", &[]).await;
    fixture.engine.hold("exec_exit");
    let command = ["sleep".to_owned()];
    let run = hooks::run_command(&host, &id, &command);
    assert!(tokio::time::timeout(Duration::ZERO, run).await.is_err());
    fixture.wait_until(|fixture| fixture.engine.killed().len() == 1).await;
    fixture.engine.release();
    assert_eq!(hooks::run_command(&host, &id, &command).await, Ok((String::new(), 0)));
    assert_eq!(fixture.engine.killed().len(), 1);
    tasks.shutdown().await;
}

/// Returns the number of watches persisted in the on-disk cache.
fn count_cached_watches(dir: &std::path::Path) -> usize {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter(|file| file.path().extension().is_none()).count()
}
