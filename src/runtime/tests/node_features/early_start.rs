//! Tests of a stack's container that is created while its sandbox starts.

use super::*;
use crate::object::annotations::STACK_LABEL;

/// Creates the pod of the service `web`, and holds the start of its sandbox.
async fn hold_sandbox(fixture: &Fixture, env: Value) -> SharedKubelet {
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "web", "namespace": "default", "labels": {STACK_LABEL: "shop"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "web", "image": "app:1", "env": env}]}});
    let target = Target::all(&core::Pod::gvr(), "default");
    fixture.client.create(&target, pod, &WriteOptions::default()).await.unwrap();

    fixture.engine.hold("start");
    let host = fixture.start_node_with_flags("");
    fixture.wait_until(|fixture| fixture.engine.waiting() > 0).await;
    sleep_seconds(1).await;
    host
}

fn container_ids(fixture: &Fixture) -> Vec<String> {
    fixture.engine.containers().into_values().map(|(_, container)| container.id).collect()
}

#[tokio::test(start_paused = true)]
async fn the_container_is_created_early_and_starts_only_after_the_setup() {
    let fixture = Fixture::with_simulated_clock();
    let host = hold_sandbox(&fixture, json!([])).await;
    let created = container_ids(&fixture);
    assert_eq!(created.len(), 2);
    assert_eq!(fixture.engine.waiting(), 1, "only the sandbox is being started");

    fixture.engine.release();
    fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    assert_eq!(container_ids(&fixture), created);

    let (spec, _) = fixture.engine.containers().into_values().next_back().unwrap();
    let hosts = spec.mounts.iter().find(|mount| mount.target == "/etc/hosts").unwrap();
    assert!(std::fs::read_to_string(&hosts.source).unwrap().contains("10.42.0.2"));
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_container_that_needs_its_address_is_created_after_the_setup() {
    let fixture = Fixture::with_simulated_clock();
    let env = json!([{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}]);
    let host = hold_sandbox(&fixture, env).await;
    assert_eq!(container_ids(&fixture).len(), 1);

    fixture.engine.release();
    fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    let spec = fixture.engine.container_spec(&fixture.container_of("web").unwrap()).unwrap();
    assert!(spec.env.contains(&"IP=10.42.0.2".to_owned()), "{:?}", spec.env);
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_is_deleted_during_its_setup_runs_nothing_and_leaves_nothing() {
    let fixture = Fixture::with_simulated_clock();
    let host = hold_sandbox(&fixture, json!([])).await;
    fixture.delete_pod("web", Some(30)).await;
    fixture.wait_until(|fixture| container_ids(fixture).len() == 1).await;

    fixture.engine.release();
    fixture.wait_until(|fixture| container_ids(fixture).is_empty()).await;
    fixture.wait_until(|fixture| fixture.network.attached().is_empty()).await;
    assert!(!fixture.event_messages().iter().any(|event| event.starts_with("Started")));
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_clusterd_during_the_setup_replaces_both_containers() {
    let fixture = Fixture::with_simulated_clock();
    hold_sandbox(&fixture, json!([])).await.tasks.shutdown().await;
    let left = container_ids(&fixture);

    fixture.engine.release();
    let host = fixture.start_node_with_flags("");
    let pod = fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    assert_eq!(first_container_status(&pod)["restartCount"], 0);

    let current = container_ids(&fixture);
    assert_eq!(current.len(), 2);
    assert!(current.iter().all(|id| !left.contains(id)));
    host.tasks.shutdown().await;
}
