//! Tests of pod termination and recovery in a graceful node shutdown.

use super::*;
use crate::runtime::shutdown::{resume_pods, stop_pods};

const PERIOD: Duration = Duration::from_secs(150);

#[tokio::test(start_paused = true)]
async fn a_bare_pod_survives_a_reboot_and_a_pod_that_runs_to_completion_fails() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("");
    fixture.start_pod("web", |_| {}).await;
    fixture.start_pod("job", |spec| spec["restartPolicy"] = json!("Never")).await;
    stop_pods(&host, PERIOD).await;
    assert_eq!(fixture.start_pod("late", |_| {}).await["status"]["reason"], "NodeShutdown");
    sleep_seconds(60).await;
    assert_eq!((fixture.container_of("web"), fixture.container_of("job")), (None, None));
    assert_eq!(condition(&fixture.node_status(), "Ready")["message"], "node is shutting down");
    let job = fixture.wait_for_pod("job", |pod| pod_phase(pod) == "Failed").await;
    assert_eq!(job["status"]["reason"], "Terminated");
    assert_eq!(condition(&job["status"], "DisruptionTarget")["status"], "True");
    host.tasks.shutdown().await;
    let host = fixture.start_node_with_flags("");
    let web = fixture.wait_for_pod("web", |pod| first_container_status(pod)["ready"] == true).await;
    assert_eq!(first_container_status(&web)["restartCount"], 1);
    assert_eq!(fixture.container_of("job"), None);
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_shutdown_restarts_the_pods() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("");
    fixture.start_pod("web", |_| {}).await;
    stop_pods(&host, PERIOD).await;
    assert_eq!(fixture.container_of("web"), None);
    resume_pods(&host);
    sleep_seconds(15).await;
    assert!(fixture.container_of("web").is_some());
    assert_eq!(condition(&fixture.node_status(), "Ready")["status"], "True");
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_higher_priority_waits_for_the_period_of_a_lower_one() {
    let fixture = Fixture::with_simulated_clock();
    let host =
        fixture.start_node_with_flags("--shutdown-grace-period-by-pod-priority 0=10s,100=20s");
    fixture.start_pod("web", |_| {}).await;
    fixture.start_pod("database", |spec| spec["priority"] = json!(100)).await;

    fixture.engine.hold("stop");
    let count_stops = async {
        sleep_seconds(5).await;
        assert_eq!(fixture.engine.waiting(), 1);
        sleep_seconds(10).await;
        assert_eq!(fixture.engine.waiting(), 2);
        fixture.engine.release();
    };
    tokio::join!(stop_pods(&host, PERIOD), count_stops);

    assert_eq!((fixture.container_of("web"), fixture.container_of("database")), (None, None));
    host.tasks.shutdown().await;
}
