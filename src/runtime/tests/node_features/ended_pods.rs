//! Tests of pods whose containers never started, or no longer exist.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_pod_that_is_deleted_before_it_starts_fails() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("");
    let mut spec = pod_spec("main");
    spec["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "absent"}}]);
    fixture.create_pod("early", spec).await;

    let target = Target::object(&core::Pod::gvr(), "default", "early");
    let held = json!({"metadata": {"finalizers": ["example.com/held"]}});
    fixture.client.patch(&target, PatchKind::Merge, held, &WriteOptions::default()).await.unwrap();
    sleep_seconds(5).await;
    fixture.delete_pod("early", None).await;

    let pod = fixture.wait_for_pod("early", |pod| pod_phase(pod) == "Failed").await;
    assert_eq!(first_container_status(&pod)["state"]["terminated"]["exitCode"], 137);
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_log_request_says_that_the_container_was_removed() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("");
    fixture.start_pod("job", |spec| spec["restartPolicy"] = json!("Never")).await;
    let id = fixture.container_of("job").unwrap();
    fixture.engine.exit(&id, 0);
    sleep_seconds(5).await;
    fixture.engine.remove(&id).await.unwrap();

    let error = kubelet_get(&host, "/containerLogs/default/job/job").await.unwrap_err();
    assert_eq!(error.code, 400);
    assert!(error.message.contains("was removed from the node"), "{error}");
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_pruned_container_does_not_run_again_even_after_a_restart_of_the_node() {
    let fixture = Fixture::with_simulated_clock();
    let mut host = fixture.start_node_with_flags("");
    let add_second = |spec: &mut Value| {
        spec["restartPolicy"] = json!("Never");
        spec["containers"].as_array_mut().unwrap().push(pod_spec("upload")["containers"][0].take());
    };
    fixture.start_pod("bill", add_second).await;

    let id = fixture.container_of("bill").unwrap();
    fixture.engine.exit(&id, 0);
    sleep_seconds(5).await;
    let before = fixture.wait_for_pod("bill", |_| true).await;
    assert_eq!(first_container_status(&before)["state"]["terminated"]["exitCode"], 0);
    fixture.engine.remove(&id).await.unwrap();

    for _ in 0..2 {
        sleep_seconds(400).await;
        let pod = fixture.wait_for_pod("bill", |_| true).await;
        assert_eq!(first_container_status(&pod), first_container_status(&before));

        host.tasks.shutdown().await;
        host = fixture.start_node_with_flags("");
    }
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_exit_that_no_master_has_seen_outlasts_a_prune_and_a_restart() {
    for policy in ["Never", "OnFailure"] {
        let fixture = Fixture::with_simulated_clock();
        let host = fixture.start_node_with_flags("");
        fixture.start_pod("bill", |spec| spec["restartPolicy"] = json!(policy)).await;
        let running = fixture.wait_for_pod("bill", |pod| pod_phase(pod) == "Running").await;

        let id = fixture.container_of("bill").unwrap();
        fixture.engine.exit(&id, 0);
        sleep_seconds(5).await;
        host.tasks.shutdown().await;
        fixture.engine.remove(&id).await.unwrap();

        // Put back the pod as it was before the exit.
        let target = Target::object(&core::Pod::gvr(), "default", "bill").sub("status");
        let patch = json!({"status": running["status"]});
        fixture
            .client
            .patch(&target, PatchKind::Merge, patch, &WriteOptions::default())
            .await
            .unwrap();

        let host = fixture.start_node_with_flags("");
        let pod = fixture.wait_for_pod("bill", |pod| pod_phase(pod) != "Running").await;
        assert_eq!(pod_phase(&pod), "Succeeded", "{policy}");
        assert_eq!(first_container_status(&pod)["containerID"], format!("docker://{id}"));
        host.tasks.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_that_never_restarts_fails_if_its_exit_is_unknown() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("");
    fixture.start_pod("bill", |spec| spec["restartPolicy"] = json!("Never")).await;
    fixture.wait_for_pod("bill", |pod| pod_phase(pod) == "Running").await;
    host.tasks.shutdown().await;

    let id = fixture.container_of("bill").unwrap();
    fixture.engine.exit(&id, 0);
    fixture.engine.remove(&id).await.unwrap();

    let host = fixture.start_node_with_flags("");
    sleep_seconds(30).await;
    let pod = fixture.wait_for_pod("bill", |pod| pod_phase(pod) == "Failed").await;
    let status = first_container_status(&pod);
    assert_eq!(status["state"]["terminated"]["reason"], "ContainerStatusUnknown");
    assert_eq!(status["containerID"], format!("docker://{id}"));
    host.tasks.shutdown().await;
}
