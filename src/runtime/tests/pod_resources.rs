//! Tests of admission, in-place resize, RuntimeClass and the node's requests to stop a pod.

use super::*;
use crate::runtime::engine::Resources;
use crate::runtime::worker::Termination;

fn fixture() -> Fixture {
    Fixture::with_clock(TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap()))
}

fn spec_with_memory(mebibytes: i64) -> Value {
    let mut spec = pod_spec("main");
    spec["containers"][0]["resources"] = memory_resources(mebibytes);
    spec
}

fn memory_resources(mebibytes: i64) -> Value {
    let amounts = json!({"memory": (mebibytes << 20).to_string()});
    json!({"requests": amounts, "limits": amounts})
}

fn condition<'a>(pod: &'a Value, kind: &str) -> &'a Value {
    let mut all = pod["status"]["conditions"].as_array().into_iter().flatten();
    all.find(|one| one["type"] == kind).unwrap_or(&Value::Null)
}

fn has_memory(pod: &Value, mebibytes: i64) -> bool {
    let status = first_container_status(pod);
    status["resources"] == memory_resources(mebibytes)
        && status["ready"] == true
        && condition(pod, "PodResizeInProgress").is_null()
}

impl Fixture {
    /// Starts a kubelet. Also returns the node's allocatable memory in mebibytes.
    async fn start_node_with_host(&self) -> (Tasks, SharedKubelet, i64) {
        let tasks = Tasks::new();
        let node = self.build_node(&tasks, self.client.clone());
        let host = node.kubelet.clone();
        node.start();
        self.wait_until(|_| !host.nodes.is_empty()).await;
        let memory = host.allocatable()["memory"].units() >> 20;
        (tasks, host, memory)
    }

    async fn run_pod(&self, name: &str, spec: Value) -> Value {
        self.create_pod(name, spec).await;
        self.wait_for_pod(name, |pod| first_container_status(pod)["ready"] == true).await
    }

    async fn resize_memory(&self, name: &str, mebibytes: i64) {
        let container = json!({"name": "main", "resources": memory_resources(mebibytes)});
        let patch = json!({"spec": {"containers": [container]}});
        let target = Target::object(&core::Pod::gvr(), "default", name);
        let options = WriteOptions::default();
        self.client.patch(&target, PatchKind::Strategic, patch, &options).await.unwrap();
    }

    fn running_resources(&self, pod: &str) -> Resources {
        let id = self.engine.running(&format!("k8s_main_{pod}_")).unwrap();
        let mut all = self.engine.containers().into_values();
        all.find(|(_, container)| container.id == id).unwrap().0.resources
    }
}

#[tokio::test(start_paused = true)]
async fn a_resize_updates_the_running_container_also_while_the_kubelet_was_down() {
    let fixture = fixture();
    let node = fixture.start_node();
    fixture.run_pod("web", spec_with_memory(32)).await;
    node.shutdown().await;
    for mebibytes in [64, 16] {
        fixture.resize_memory("web", mebibytes).await;
        let node = fixture.start_node();
        let pod = fixture.wait_for_pod("web", |pod| has_memory(pod, mebibytes)).await;
        assert_eq!(first_container_status(&pod)["restartCount"], 0);
        assert_eq!(fixture.running_resources("web").memory, mebibytes << 20);
        tokio::time::sleep(2 * RELIST_INTERVAL).await;
        assert_eq!(fixture.wait_for_pod("web", |_| true).await, pod, "the pod is not written");
        node.shutdown().await;
    }
    let events = fixture.event_messages();
    assert_eq!(events.iter().filter(|event| event.starts_with("ResizeCompleted")).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_failed_resize_is_reported_and_finished_after_a_restart() {
    let fixture = fixture();
    let node = fixture.start_node();
    fixture.run_pod("web", spec_with_memory(32)).await;
    fixture.engine.set_update_error(Some("device or resource busy"));
    fixture.resize_memory("web", 64).await;
    let failed = |pod: &Value| condition(pod, "PodResizeInProgress")["reason"] == "Error";
    let pod = fixture.wait_for_pod("web", failed).await;
    let status = first_container_status(&pod);
    assert_eq!(status["resources"], memory_resources(32));
    assert_eq!(status["allocatedResources"], memory_resources(64)["requests"]);
    assert_eq!(pod["status"]["allocatedResources"], memory_resources(64)["requests"]);
    node.shutdown().await;
    fixture.engine.set_update_error(None);
    let node = fixture.start_node();
    fixture.wait_for_pod("web", |pod| has_memory(pod, 64)).await;
    assert_eq!(fixture.running_resources("web").memory, 64 << 20);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_restart_policy_of_a_resize_restarts_a_container_that_exits_with_success() {
    let fixture = fixture();
    let node = fixture.start_node();
    let mut spec = spec_with_memory(32);
    spec["restartPolicy"] = json!("OnFailure");
    spec["containers"][0]["resizePolicy"] =
        json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    fixture.run_pod("web", spec).await;
    for (restarts, mebibytes) in [(1, 64), (2, 48)] {
        fixture.engine.hold("stop");
        fixture.resize_memory("web", mebibytes).await;
        fixture.wait_until(|fixture| fixture.engine.waiting() == 1).await;
        if let Some(id) = fixture.engine.running("k8s_main_") {
            fixture.engine.exit(&id, 0);
        }
        fixture.engine.release();
        let pod = fixture.wait_for_pod("web", |pod| has_memory(pod, mebibytes)).await;
        let status = first_container_status(&pod);
        assert_eq!(status["restartCount"], restarts);
        assert_eq!(status["lastState"]["terminated"]["exitCode"], 0);
        assert_eq!(fixture.running_resources("web").memory, mebibytes << 20);
    }
    fixture.engine.exit(&fixture.engine.running("k8s_main_").unwrap(), 0);
    fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Succeeded").await;
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_resize_is_pending_until_the_node_has_room() {
    let fixture = fixture();
    let (node, _, memory) = fixture.start_node_with_host().await;
    fixture.run_pod("web", spec_with_memory(32)).await;
    fixture.run_pod("large", spec_with_memory(memory - 40)).await;
    for (mebibytes, reason) in [(memory + 1, "Infeasible"), (64, "Deferred")] {
        fixture.resize_memory("web", mebibytes).await;
        let pending = |pod: &Value| condition(pod, "PodResizePending")["reason"] == reason;
        assert!(has_memory(&fixture.wait_for_pod("web", pending).await, 32));
    }
    fixture.delete_pod("large", None).await;
    let pod = fixture.wait_for_pod("web", |pod| has_memory(pod, 64)).await;
    assert!(condition(&pod, "PodResizePending").is_null());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_that_arrive_together_do_not_get_the_same_resources() {
    let fixture = Fixture::new();
    let (node, _, memory) = fixture.start_node_with_host().await;
    let names: Vec<String> = (0..12).map(|number| format!("web-{number}")).collect();
    let create = |name| fixture.create_pod(name, spec_with_memory(memory / 3));
    futures::future::join_all(names.iter().map(String::as_str).map(create)).await;
    let mut running = 0;
    for name in &names {
        let pod =
            fixture.wait_for_pod(name, |pod| matches!(pod_phase(pod), "Running" | "Failed")).await;
        match pod_phase(&pod) {
            "Running" => running += 1,
            _ => assert_eq!(pod["status"]["reason"], "OutOfmemory"),
        }
    }
    assert_eq!(running, 3);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_critical_pod_preempts_a_pod_that_holds_its_resources() {
    let fixture = fixture();
    let (node, _, memory) = fixture.start_node_with_host().await;
    fixture.run_pod("idle", pod_spec("main")).await;
    fixture.run_pod("large", spec_with_memory(memory)).await;
    let mut spec = spec_with_memory(32);
    spec["priority"] = json!(2_000_000_000);
    fixture.run_pod("critical", spec).await;
    let victim = fixture.wait_for_pod("large", |pod| pod_phase(pod) == "Failed").await;
    assert_eq!(victim["status"]["reason"], "Preempting");
    assert!(fixture.engine.running("k8s_main_idle_").is_some());
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn preemption_gives_up_on_a_pod_that_does_not_stop() {
    let fixture = fixture();
    let (node, _, memory) = fixture.start_node_with_host().await;
    fixture.run_pod("large", spec_with_memory(memory)).await;
    fixture.engine.hold("stop");
    let mut spec = spec_with_memory(32);
    spec["priority"] = json!(2_000_000_000);
    fixture.create_pod("critical", spec).await;
    tokio::time::sleep(Duration::from_secs(300)).await;
    let rejected = fixture.wait_for_pod("critical", |pod| pod_phase(pod) == "Failed").await;
    assert_eq!(rejected["status"]["reason"], "OutOfmemory");
    fixture.engine.release();
    let victim = fixture.wait_for_pod("large", |pod| pod_phase(pod) == "Failed").await;
    assert_eq!(victim["status"]["reason"], "Preempting");
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_terminated_pod_fails_once_its_containers_have_stopped() {
    let fixture = fixture();
    let (node, host, _) = fixture.start_node_with_host().await;
    let mut spec = pod_spec("main");
    spec["restartPolicy"] = json!("Never");
    let pod = fixture.run_pod("web", spec).await;
    let termination = Termination {
        reason: "Evicted".to_owned(),
        message: "low on memory".to_owned(),
        disruption_reason: Some("TerminationByKubelet".to_owned()),
        grace_seconds: Some(1),
    };
    fixture.engine.hold("stop");
    let exit_with_success = async {
        let disrupted = |pod: &Value| condition(pod, "DisruptionTarget")["status"] == "True";
        assert_eq!(pod_phase(&fixture.wait_for_pod("web", disrupted).await), "Running");
        fixture.engine.exit(&fixture.engine.running("k8s_main_").unwrap(), 0);
        fixture.engine.release();
    };
    tokio::join!(host.workers.terminate_pod(meta::uid(&pod), termination), exit_with_success);
    assert!(host.workers.active_pods().is_empty() && fixture.network.attached().is_empty());
    let status = &fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Failed").await["status"];
    assert_eq!(
        (&status["reason"], &status["message"]),
        (&json!("Evicted"), &json!("low on memory"))
    );
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_suspended_pod_stays_stopped_until_it_is_resumed() {
    let fixture = fixture();
    let (node, host, _) = fixture.start_node_with_host().await;
    let pod = fixture.run_pod("web", pod_spec("main")).await;
    host.workers.suspend_pod(meta::uid(&pod), 5).await;
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(fixture.engine.running("k8s_main_"), None);
    assert_eq!(pod_phase(&fixture.wait_for_pod("web", |_| true).await), "Running");
    host.workers.resume_pod(meta::uid(&pod));
    fixture.wait_for_pod("web", |pod| first_container_status(pod)["ready"] == true).await;
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_runtime_class_selects_the_runtime_and_an_unknown_handler_is_named() {
    let fixture = fixture();
    let node = fixture.start_node();
    let classes = Target::all(&Gvr::new("node.k8s.io", "v1", "runtimeclasses"), "");
    for handler in ["runc", "kata"] {
        let class = json!({"metadata": {"name": handler}, "handler": handler});
        fixture.client.create(&classes, class, &WriteOptions::default()).await.unwrap();
        let mut spec = pod_spec("main");
        spec["runtimeClassName"] = json!(handler);
        spec["terminationGracePeriodSeconds"] = json!(120);
        fixture.create_pod(handler, spec).await;
    }
    fixture.wait_for_pod("runc", |pod| pod_phase(pod) == "Running").await;
    let id = fixture.engine.running("k8s_main_runc_").unwrap();
    let created = fixture.engine.container_spec(&id).unwrap();
    assert_eq!((&*created.runtime, created.stop_timeout), ("runc", Some(Duration::from_secs(120))));
    let is_refusal = |event: &String| event.contains("no runtime for \"kata\" is configured");
    fixture.wait_until(|fixture| fixture.event_messages().iter().any(is_refusal)).await;
    assert_eq!(fixture.engine.containers().len(), 2);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn deferred_resizes_are_served_by_priority_and_then_by_age() {
    let fixture = fixture();
    let (node, _, memory) = fixture.start_node_with_host().await;
    let pods = [("low", 0), ("too-large", 9), ("older", 5), ("newer", 5)];
    for (name, priority) in pods {
        let mut spec = spec_with_memory(32);
        spec["priority"] = json!(priority);
        fixture.run_pod(name, spec).await;
    }
    fixture.run_pod("leaving", spec_with_memory(32)).await;
    fixture.run_pod("large", spec_with_memory(memory - 5 * 32)).await;

    for (name, _) in pods {
        fixture.resize_memory(name, if name == "too-large" { 128 } else { 64 }).await;
        fixture.wait_for_pod(name, |pod| !condition(pod, "PodResizePending").is_null()).await;
    }
    fixture.delete_pod("leaving", None).await;
    tokio::time::sleep(Duration::from_secs(5)).await;

    assert_eq!(
        pods.map(|(name, _)| fixture.running_resources(name).memory >> 20),
        [32, 32, 64, 32]
    );
    node.shutdown().await;
}
