//! Tests of the annotation that makes an image's HEALTHCHECK a startup probe.

use super::*;
use crate::object::annotations::IMAGE_HEALTHCHECK;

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
