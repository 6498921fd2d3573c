//! Counts the probes, tasks and API writes of a node in steady state, on a simulated clock.

use parking_lot::Mutex;

use super::*;
use crate::runtime::pod::container_spec::termination_file;
use crate::runtime::stats::kubelet;

fn fixture() -> Fixture {
    Fixture::with_clock(TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap()))
}

fn live_task_count() -> usize {
    tokio::runtime::Handle::current().metrics().num_alive_tasks()
}

#[tokio::test(start_paused = true)]
async fn healthy_probes_run_once_per_period_and_end_with_their_pod() {
    let (fixture, tasks) = (fixture(), Tasks::new());
    let runs = Arc::new(Mutex::new(Vec::new()));
    let record = runs.clone();
    fixture.engine.on_exec(move |_, command| {
        let mut runs = record.lock();
        runs.push(command[0].clone());
        // Fail the probe after 200 runs to end a runaway loop, during which simulated time would stand
        // still.
        (String::new(), i32::from(runs.len() > 200))
    });
    let node = fixture.build_node(&tasks, fixture.client.clone());
    let host = node.kubelet.clone();
    node.start();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let idle = live_task_count();
    let kinds = ["startupProbe", "readinessProbe", "livenessProbe"];
    let mut spec = pod_spec("main");
    for kind in kinds {
        spec["containers"][0][kind] = json!({"exec": {"command": [kind]}, "periodSeconds": 10});
    }
    fixture.create_pod("web", spec).await;
    let ready =
        fixture.wait_for_pod("web", |pod| first_container_status(pod)["ready"] == true).await;
    // Let more than one container relist interval pass.
    tokio::time::sleep(Duration::from_secs(395)).await;
    let counts = || kinds.map(|kind| runs.lock().iter().filter(|run| *run == kind).count());
    assert_eq!(counts(), [1, 40, 40]);
    assert_eq!(live_task_count(), idle + 3, "a worker and two probers");
    assert_eq!(fixture.wait_for_pod("web", |_| true).await, ready, "the pod is not written");
    let page = kubelet::probe_metrics(&host);
    assert!(page.contains("probe_type=\"Liveness\",result=\"successful\"} 40\n"), "{page}");
    let page = kubelet::process_metrics(&host);
    assert!(page.contains(&format!("\nclusterd_tasks {}\n", idle + 3)), "{page}");
    fixture.delete_pod("web", None).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((counts(), live_task_count()), ([1, 40, 40], idle));
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_backoff_event_stays_recent_while_a_container_keeps_failing() {
    let fixture = fixture();
    fixture.engine.on_exec(|_, _| (String::new(), 1));
    let node = fixture.start_node();
    let mut spec = pod_spec("main");
    spec["containers"][0]["livenessProbe"] = json!({"exec": {"command": ["false"]}});
    fixture.create_pod("crash", spec).await;
    tokio::time::sleep(Duration::from_secs(4 * 3600)).await;
    let events = fixture.server.all(&Gvr::new("", "v1", "events"));
    let event = events.iter().find(|event| event["reason"] == "BackOff").unwrap();
    let last: jiff::Timestamp = meta::text(event, &["lastTimestamp"]).parse().unwrap();
    assert!(fixture.clock.now().duration_since(last).as_secs() < 360, "{event}");
    let pod = fixture.wait_for_pod("crash", |_| true).await;
    assert!(first_container_status(&pod)["restartCount"].as_u64() > Some(40));
    let messages = fixture.dir.path().join("pods").join(meta::uid(&pod)).join("containers/main");
    assert_eq!(std::fs::read_dir(messages).unwrap().count(), 2, "termination message files");
    node.shutdown().await;
}

/// The STATUS column of `kubectl get pods` prefers a container's waiting reason to the pod's reason, so a
/// rejected pod must have no container statuses.
#[tokio::test(start_paused = true)]
async fn a_rejected_pod_has_a_reason_and_no_container_statuses() {
    let fixture = fixture();
    let mut spec = pod_spec("main");
    spec["os"] = json!({"name": "windows"});
    spec["initContainers"] = json!([{"name": "init", "image": "app:1"}]);
    fixture.create_pod("web", spec).await;
    for _restart in 0..2 {
        let node = fixture.start_node();
        tokio::time::sleep(Duration::from_secs(30)).await;
        let status =
            fixture.wait_for_pod("web", |pod| pod_phase(pod) == "Failed").await["status"].take();
        assert_eq!(status["reason"], "PodOSNotSupported");
        assert!(status["containerStatuses"].is_null() && status["initContainerStatuses"].is_null());
        node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_at_rest_asks_the_engine_nothing_for_each_pod_or_heartbeat() {
    let fixture = fixture();
    let node = fixture.start_node();
    for name in (0..15).map(|index| format!("web-{index}")) {
        fixture.create_pod(&name, pod_spec("main")).await;
        fixture.wait_for_pod(&name, |pod| pod_phase(pod) == "Running").await;
    }
    tokio::time::sleep(Duration::from_secs(30)).await;

    let before = fixture.engine.requests();
    tokio::time::sleep(RELIST_INTERVAL).await;
    let requests = fixture.engine.requests() - before;
    // The check that Docker answers runs every 17 s, whatever the number of pods.
    let checks = 17;
    assert!((checks + 1..checks + 15).contains(&requests), "{requests} requests");
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn no_status_shows_an_exit_without_its_termination_message() {
    let fixture = fixture();
    let node = fixture.start_node();
    let mut spec = pod_spec("main");
    spec["restartPolicy"] = json!("Never");
    fixture.create_pod("step", spec).await;
    let pod = fixture.wait_for_pod("step", |it| first_container_status(it)["ready"] == true).await;

    let reported = Arc::new(Mutex::new(Vec::new()));
    let record = reported.clone();
    fixture.server.set_gate(move |_, patch| {
        let exit = &patch["status"]["containerStatuses"][0]["state"]["terminated"];
        if exit.is_object() {
            record.lock().push(exit["message"].clone());
        }
        None
    });

    let pod_dir = fixture.dir.path().join("pods").join(meta::uid(&pod));
    std::fs::write(termination_file(&pod_dir, "main", 0), "OK").unwrap();
    fixture.engine.exit(&fixture.engine.running("k8s_main_").unwrap(), 0);
    fixture.wait_for_pod("step", |pod| pod["status"]["phase"] == "Succeeded").await;

    assert_eq!(reported.lock().first(), Some(&json!("OK")));
    node.shutdown().await;
}
