//! Tests of the restarts and the end of a stack's service.

use super::docker_support::count_events;
use super::*;
use crate::object::annotations::STACK_LABEL;

/// Starts the service `worker`.
async fn start_service(fixture: &Fixture) -> SharedKubelet {
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "worker", "namespace": "default", "labels": {STACK_LABEL: "shop"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "worker", "image": "app:1"}]}});
    let target = Target::all(&core::Pod::gvr(), "default");
    fixture.client.create(&target, pod, &WriteOptions::default()).await.unwrap();

    let host = fixture.start_node_with_flags("");
    fixture.wait_for_pod("worker", |pod| pod_phase(pod) == "Running").await;
    host
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_ends_regularly_is_restarted_at_once_and_leaves_nothing_behind() {
    let fixture = Fixture::with_simulated_clock();
    let host = start_service(&fixture).await;

    for _ in 0..30 {
        sleep_seconds(12).await;
        fixture.engine.exit(&fixture.container_of("worker").unwrap(), 0);
        sleep_seconds(1).await;
        assert!(fixture.container_of("worker").is_some());
    }

    assert_eq!(count_events(&fixture, "BackOff"), 0);
    // The sandbox, and the ten runs whose logs are kept.
    assert_eq!(fixture.engine.containers().len(), 11);
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_service_is_in_a_crash_loop_once_its_delay_has_reached_ten_seconds() {
    let fixture = Fixture::with_simulated_clock();
    let host = start_service(&fixture).await;

    for _ in 0..8 {
        fixture.wait_until(|fixture| fixture.container_of("worker").is_some()).await;
        assert_eq!(count_events(&fixture, "BackOff"), 0);
        fixture.engine.exit(&fixture.container_of("worker").unwrap(), 1);
    }

    let reason = |pod: &Value| first_container_status(pod)["state"]["waiting"]["reason"].clone();
    let pod = fixture.wait_for_pod("worker", |pod| reason(pod) == "CrashLoopBackOff").await;
    assert_eq!(first_container_status(&pod)["restartCount"], 7);
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_deleted_service_does_not_wait_for_the_removal_of_its_sandbox() {
    let fixture = Fixture::with_simulated_clock();
    let host = start_service(&fixture).await;

    fixture.engine.hold("remove");
    fixture.delete_pod("worker", Some(30)).await;
    fixture.wait_until(|fixture| fixture.server.all(&core::Pod::gvr()).is_empty()).await;
    assert!(fixture.container_of("worker").is_none() && fixture.network.attached().is_empty());

    fixture.engine.release();
    fixture.wait_until(|fixture| fixture.engine.containers().is_empty()).await;
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_container_whose_start_outlasts_a_restart_of_clusterd_is_kept() {
    let fixture = Fixture::with_simulated_clock();
    let host = start_service(&fixture).await;

    fixture.engine.hold("start");
    fixture.engine.exit(&fixture.container_of("worker").unwrap(), 1);
    fixture.wait_until(|fixture| fixture.engine.waiting() > 0).await;
    let mut containers = fixture.engine.containers().into_values().map(|(_, container)| container);
    let starting = containers.find(|container| container.state == State::Created).unwrap().id;

    host.tasks.shutdown().await;
    let host = fixture.start_node_with_flags("");
    sleep_seconds(5).await;

    // Docker finishes the start that the first process has asked for.
    fixture.engine.release();
    fixture.engine.start(&starting).await.unwrap();
    sleep_seconds(5).await;

    assert_eq!(fixture.container_of("worker"), Some(starting));
    let pod = fixture.wait_for_pod("worker", |pod| pod_phase(pod) == "Running").await;
    assert_eq!(first_container_status(&pod)["restartCount"], 1);
    assert_eq!(first_container_status(&pod)["ready"], true);
    host.tasks.shutdown().await;
}
