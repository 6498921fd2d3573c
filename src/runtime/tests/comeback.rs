//! A kubelet that starts on a host that counts as unreachable, or that loses Docker for a while.

use super::*;

fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Returns whether a ready pod is still so when the next kubelet has renewed the Lease.
async fn is_ready_at_the_first_lease(has_rebooted: bool) -> bool {
    let fixture = Fixture::new();
    let node = fixture.start_node();
    fixture.create_pod("web", pod_spec("main")).await;
    fixture.wait_for_pod("web", is_ready).await;
    node.shutdown().await;

    let target = Target::object(&core::Node::gvr(), "", "n1").sub("status");
    let body = json!({"status": {"conditions": [{"type": "HostUnreachable", "status": "True"}]}});
    fixture.client.patch(&target, PatchKind::Merge, body, &WriteOptions::default()).await.unwrap();
    fixture.engine.set_unreachable(has_rebooted);

    let leases = Gvr::new("coordination.k8s.io", "v1", "leases");
    let before = fixture.server.all(&leases);
    let node = fixture.start_node();
    fixture.wait_until(|fixture| fixture.server.all(&leases) != before).await;
    let pod = fixture.wait_for_pod("web", |_| true).await;

    fixture.engine.set_unreachable(false);
    fixture.wait_for_pod("web", is_ready).await;
    node.shutdown().await;
    is_ready(&pod)
}

#[tokio::test]
async fn only_running_pods_are_ready_when_the_lease_ends_the_condition() {
    assert!(is_ready_at_the_first_lease(false).await);
    assert!(!is_ready_at_the_first_lease(true).await);
}

/// The fake engine's containers have no processes, as after a stop of Docker without live-restore.
#[tokio::test]
async fn a_pod_without_processes_is_not_ready_while_docker_is_down() {
    let fixture = Fixture::new();
    let tasks = Tasks::new();
    let node = fixture.build_node(&tasks, fixture.client.clone());
    let kubelet = node.kubelet.clone();
    node.start();
    fixture.create_pod("web", pod_spec("main")).await;
    fixture.wait_for_pod("web", is_ready).await;

    fixture.engine.set_unreachable(true);
    kubelet.engine_in_doubt.notify_one();
    let pod = fixture.wait_for_pod("web", |pod| !is_ready(pod)).await;
    assert_eq!(pod_phase(&pod), "Running");
    assert!(first_container_status(&pod)["state"]["running"].is_null());
    fixture.wait_until(|it| it.event_messages().concat().contains("DockerUnavailable")).await;

    fixture.engine.set_unreachable(false);
    let pod = fixture.wait_for_pod("web", is_ready).await;
    assert_eq!(first_container_status(&pod)["restartCount"], 0);
    fixture.wait_until(|it| it.event_messages().concat().contains("NodeCheckPassed")).await;
    tasks.shutdown().await;
}
