//! Tests of the annotations that stop and restart a pod's containers in place.

use super::*;
use crate::client::PatchKind;
use crate::model::stack::pods;
use crate::object::annotations::{ENDED_CONDITION, RESTART};
use crate::object::lifecycle::{RESTART_REQUEST, STOPPED};

impl Fixture {
    pub(super) async fn create_web_pod(&self, mut metadata: Value, mut spec: Value) {
        metadata["name"] = json!("web");
        metadata["namespace"] = json!("default");
        spec["nodeName"] = json!("n1");
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        let target = Target::all(&core::Pod::gvr(), "default");
        self.client.create(&target, pod, &WriteOptions::default()).await.unwrap();
    }

    /// Returns the pod "web" as it is after some seconds.
    pub(super) async fn web_pod_after(&self, seconds: u64) -> core::Pod {
        sleep_seconds(seconds).await;
        core::Pod::from_value(self.wait_for_pod("web", |_| true).await).unwrap()
    }

    /// Sets or removes an annotation of the pod "web", and returns the pod as it is two seconds later.
    pub(super) async fn request(&self, key: &str, value: Option<&str>) -> core::Pod {
        let target = Target::object(&core::Pod::gvr(), "default", "web");
        let patch = json!({"metadata": {"annotations": {key: value}}});
        let options = WriteOptions::default();
        self.client.patch(&target, PatchKind::Merge, patch, &options).await.unwrap();
        self.web_pod_after(2).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_outlasts_clusterd_and_does_not_end_a_pod_that_never_restarts() {
    let fixture = Fixture::with_simulated_clock();
    let mut spec = pod_spec("web");
    spec["restartPolicy"] = json!("Never");
    fixture.create_web_pod(json!({}), spec).await;
    let host = fixture.start_node_with_flags("");
    assert!(pods::is_running(&fixture.web_pod_after(2).await));
    let first = fixture.container_of("web").unwrap();

    assert!(pods::is_stopped(&fixture.request(STOPPED, Some("3")).await));
    assert_eq!(fixture.engine.stop_seconds(&first), [3]);

    host.tasks.shutdown().await;
    let host = fixture.start_node_with_flags("");
    let pod = fixture.web_pod_after(60).await;
    assert!(pods::is_stopped(&pod) && fixture.container_of("web").is_none());
    assert_eq!((pods::phase(&pod), pods::problem(&pod)), ("Running", None));

    let pod = fixture.request(STOPPED, None).await;
    assert!(pods::is_running(&pod) && !pods::is_resuming(&pod));
    assert_eq!(pods::restart_count(&pod), 0);

    fixture.engine.exit(&fixture.container_of("web").unwrap(), 0);
    assert_eq!(pods::phase(&fixture.web_pod_after(2).await), "Succeeded");
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_is_created_stopped_starts_nothing() {
    let fixture = Fixture::with_simulated_clock();
    fixture.create_web_pod(json!({"annotations": {STOPPED: "true"}}), pod_spec("web")).await;
    let host = fixture.start_node_with_flags("");

    let pod = fixture.web_pod_after(30).await;
    assert!(pods::is_stopped(&pod) && pods::container(&pod).unwrap().container_id.is_none());
    assert!(pods::is_running(&fixture.request(STOPPED, None).await));
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn each_request_restarts_once_and_without_a_delay() {
    let fixture = Fixture::with_simulated_clock();
    fixture.create_web_pod(json!({}), pod_spec("web")).await;
    let host = fixture.start_node_with_flags("");
    fixture.web_pod_after(2).await;

    for (token, count) in [("a", 1), ("b,0", 2), ("c", 3), ("c", 3)] {
        let pod = fixture.request(RESTART_REQUEST, Some(token)).await;
        assert!(pods::is_running(&pod) && !pods::is_resuming(&pod), "{token}");
        assert_eq!(pods::container(&pod).unwrap().restart_count, count, "{token}");
    }
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_restart_request_runs_a_task_again() {
    let fixture = Fixture::with_simulated_clock();
    let metadata = json!({"annotations": {RESTART: "on-failure"}});
    fixture.create_web_pod(metadata, pod_spec("web")).await;
    let host = fixture.start_node_with_flags("");
    fixture.web_pod_after(2).await;
    fixture.engine.exit(&fixture.container_of("web").unwrap(), 0);
    assert!(pods::is_true(&fixture.web_pod_after(5).await, ENDED_CONDITION));

    assert!(pods::is_stopped(&fixture.request(STOPPED, Some("true")).await));
    let pod = fixture.request(STOPPED, None).await;
    assert!(pods::has_completed(&pod) && !pods::is_resuming(&pod));

    let pod = fixture.request(RESTART_REQUEST, Some("a")).await;
    assert!(pods::is_running(&pod) && !pods::is_true(&pod, ENDED_CONDITION));
    host.tasks.shutdown().await;
}
