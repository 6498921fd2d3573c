//! Tests of the annotation that keeps a new pod unready until it has kept running and listens.

use super::*;
use crate::object::annotations::TRIAL;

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
