//! Tests of the annotation that requires an image's HEALTHCHECK, and of that check in a stack.

use super::*;
use crate::model::stack::pods::{self, Health};
use crate::object::annotations::{IMAGE_HEALTHCHECK, STACK_LABEL, TRIAL, TRIAL_HEALTHY};

#[tokio::test(start_paused = true)]
async fn an_annotated_pod_is_ready_once_the_check_of_its_image_passes() {
    let fixture = Fixture::with_simulated_clock();
    fixture.engine.allow_pull("db:1");
    fixture.engine.set_healthcheck("sha256:db:1", "check");
    fixture.engine.on_exec(|_, _| ("starting".to_owned(), 1));
    for (name, image, value) in
        [("checked", "db:1", "true"), ("off", "db:1", "false"), ("plain", "app:1", "true")]
    {
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": "default",
                "annotations": {IMAGE_HEALTHCHECK: value}},
            "spec": {"nodeName": "n1", "containers": [{"name": name, "image": image}]}});
        let target = Target::all(&core::Pod::gvr(), "default");
        fixture.client.create(&target, pod, &WriteOptions::default()).await.unwrap();
    }
    let host = fixture.start_node_with_flags("");
    let is_ready = |pod: &Value| first_container_status(pod)["ready"] == true;
    fixture.wait_for_pod("off", is_ready).await;
    fixture.wait_for_pod("plain", is_ready).await;
    sleep_seconds(60).await;
    assert!(!is_ready(&fixture.wait_for_pod("checked", |pod| pod_phase(pod) == "Running").await));
    fixture.engine.on_exec(|_, command| (String::new(), i32::from(command != ["check"])));
    let pod = fixture.wait_for_pod("checked", is_ready).await;
    assert_eq!(first_container_status(&pod)["restartCount"], 0);
    host.tasks.shutdown().await;
}

/// Starts a stack's pod whose image has a check that fails.
async fn start_failing_pod(fixture: &Fixture, annotations: Value) -> SharedKubelet {
    fixture.engine.allow_pull("db:1");
    fixture.engine.set_healthcheck("sha256:db:1", "check");
    fixture.engine.on_exec(|_, _| (String::new(), 1));

    let metadata = json!({"labels": {STACK_LABEL: "shop"}, "annotations": annotations});
    fixture
        .create_web_pod(metadata, json!({"containers": [{"name": "web", "image": "db:1"}]}))
        .await;
    fixture.start_node_with_flags("")
}

#[tokio::test(start_paused = true)]
async fn the_check_keeps_running_and_restarts_nothing() {
    for is_required in [false, true] {
        let fixture = Fixture::with_simulated_clock();
        let annotations = if is_required { json!({IMAGE_HEALTHCHECK: "true"}) } else { json!({}) };
        let host = start_failing_pod(&fixture, annotations).await;

        for (code, seconds, health) in [
            (1, 60, Health::Starting),
            (1, 40, Health::Unhealthy),
            (0, 10, Health::Healthy),
            (1, 100, Health::Unhealthy),
        ] {
            fixture.engine.on_exec(move |_, _| (String::new(), code));
            let pod = fixture.web_pod_after(seconds).await;
            assert_eq!((pods::health(&pod), pods::restart_count(&pod)), (Some(health), 0));
            assert_eq!(pods::is_ready(&pod), !is_required || health == Health::Healthy);
        }
        host.tasks.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_disabled_check_does_not_run() {
    let fixture = Fixture::with_simulated_clock();
    let host = start_failing_pod(&fixture, json!({IMAGE_HEALTHCHECK: "false"})).await;
    assert_eq!(pods::health(&fixture.web_pod_after(120).await), None);
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_successor_of_a_healthy_pod_stays_on_trial_until_it_is_healthy() {
    let fixture = Fixture::with_simulated_clock();
    let host = start_failing_pod(&fixture, json!({TRIAL: TRIAL_HEALTHY})).await;
    assert!(pods::is_on_trial(&fixture.web_pod_after(60).await));

    fixture.engine.on_exec(|_, _| (String::new(), 0));
    assert!(pods::is_ready(&fixture.web_pod_after(10).await));
    fixture.engine.on_exec(|_, _| (String::new(), 1));
    assert!(pods::is_ready(&fixture.web_pod_after(200).await));
    host.tasks.shutdown().await;
}
