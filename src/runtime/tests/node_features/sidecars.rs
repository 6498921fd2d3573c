//! Tests of the order and the time in which a pod with sidecars stops.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

/// Deletes a pod whose containers ignore the stop signal. Its grace period is 30 seconds.
async fn delete_pod_with_sidecars(fixture: &Fixture) {
    let sidecar = |name: &str| {
        json!({"name": name, "image": "app:1", "restartPolicy": "Always",
            "lifecycle": {"preStop": {"exec": {"command": ["drain"]}}}})
    };
    let mut spec = pod_spec("main");
    spec["initContainers"] = json!([sidecar("first"), sidecar("second")]);

    fixture.create_pod("web", spec).await;
    fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Running").await;
    fixture.engine.hold("stop");
    fixture.delete_pod("web", Some(30)).await;
    fixture.wait_until(|fixture| fixture.engine.waiting() > 0).await;
}

/// Returns the grace periods of the stop requests for a running container, in seconds.
fn stops(fixture: &Fixture, name: &str) -> Vec<u64> {
    fixture.engine.stop_seconds(&fixture.container_of(name).unwrap())
}

#[tokio::test(start_paused = true)]
async fn hooks_run_at_once_and_sidecars_get_the_remaining_time_in_reverse_order() {
    let fixture = Fixture::with_simulated_clock();
    let _node = fixture.start_node();
    let hooks = Arc::new(AtomicUsize::new(0));
    let counter = hooks.clone();
    fixture.engine.on_exec(move |_, _| {
        counter.fetch_add(1, Ordering::SeqCst);
        (String::new(), 0)
    });

    delete_pod_with_sidecars(&fixture).await;
    sleep_seconds(10).await;
    assert_eq!(hooks.load(Ordering::SeqCst), 2);
    assert_eq!(stops(&fixture, "main"), [30]);
    assert!(stops(&fixture, "second").is_empty());

    fixture.engine.exit(&fixture.container_of("main").unwrap(), 0);
    sleep_seconds(5).await;
    assert_eq!(stops(&fixture, "second"), [20]);
    assert!(stops(&fixture, "first").is_empty());

    fixture.engine.exit(&fixture.container_of("second").unwrap(), 0);
    sleep_seconds(1).await;
    assert_eq!(stops(&fixture, "first"), [15]);
}

#[tokio::test(start_paused = true)]
async fn all_sidecars_stop_when_the_grace_period_ends() {
    let fixture = Fixture::with_simulated_clock();
    let _node = fixture.start_node();

    delete_pod_with_sidecars(&fixture).await;
    sleep_seconds(31).await;
    assert_eq!(stops(&fixture, "first"), [2]);
    assert_eq!(stops(&fixture, "second"), [2]);
}

#[tokio::test(start_paused = true)]
async fn a_shorter_grace_period_keeps_the_order() {
    let fixture = Fixture::with_simulated_clock();
    let _node = fixture.start_node();

    delete_pod_with_sidecars(&fixture).await;
    fixture.delete_pod("web", Some(10)).await;
    sleep_seconds(5).await;
    assert_eq!(stops(&fixture, "main"), [30, 10]);
    assert!(stops(&fixture, "second").is_empty());

    sleep_seconds(6).await;
    assert_eq!(stops(&fixture, "second"), [2]);
}
