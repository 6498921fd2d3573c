//! Tests of the annotation that keeps a new pod unready until it has kept running and listens.

use super::*;
use crate::object::annotations::{STACK_LABEL, TRIAL};

#[tokio::test(start_paused = true)]
async fn a_pod_on_trial_is_ready_after_ten_seconds_and_that_is_recorded() {
    let fixture = Fixture::with_simulated_clock();
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "new", "namespace": "default", "annotations": {TRIAL: ""}},
        "spec": {"nodeName": "n1", "containers": [{"name": "new", "image": "app:1"}]}});
    let target = Target::all(&core::Pod::gvr(), "default");
    fixture.client.create(&target, pod, &WriteOptions::default()).await.unwrap();

    let host = fixture.start_node_with_flags("");
    let is_running = |pod: &Value| pod_phase(pod) == "Running";
    let is_ready = |pod: &Value| first_container_status(pod)["ready"] == true;
    fixture.wait_for_pod("new", is_running).await;
    sleep_seconds(6).await;
    assert!(!is_ready(&fixture.wait_for_pod("new", is_running).await));

    sleep_seconds(6).await;
    let pod = fixture.wait_for_pod("new", is_running).await;
    assert!(is_ready(&pod));
    assert!(pod["status"]["conditions"].to_string().contains("clusterd.io/TrialPassed"));
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn five_quick_crashes_lengthen_a_trial_only_by_their_time() {
    let fixture = Fixture::with_simulated_clock();
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "new", "namespace": "default", "annotations": {TRIAL: ""},
            "labels": {STACK_LABEL: "shop"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "new", "image": "app:1"}]}});
    let target = Target::all(&core::Pod::gvr(), "default");
    fixture.client.create(&target, pod, &WriteOptions::default()).await.unwrap();

    // The delays of these restarts add up to 3.1 seconds.
    let host = fixture.start_node_with_flags("");
    for _ in 0..5 {
        fixture.wait_until(|fixture| fixture.container_of("new").is_some()).await;
        fixture.engine.exit(&fixture.container_of("new").unwrap(), 1);
    }
    fixture.wait_until(|fixture| fixture.container_of("new").is_some()).await;

    for (seconds, is_ready) in [(22, false), (3, true)] {
        sleep_seconds(seconds).await;
        let pod = fixture.wait_for_pod("new", |pod| pod_phase(pod) == "Running").await;
        assert_eq!(first_container_status(&pod)["ready"], is_ready);
    }
    host.tasks.shutdown().await;
}
