//! Static pods and their mirror pods.

use super::*;
use crate::runtime::static_pods::ManifestSource;

fn write_manifest(fixture: &Fixture, container: &str) {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"},
        "spec": pod_spec(container)});
    std::fs::write(fixture.dir.path().join("web.json"), pod.to_string()).unwrap();
}

fn start_kubelet(fixture: &Fixture, client: SharedClient) -> Tasks {
    let tasks = Tasks::new();
    let source = ManifestSource { path: fixture.dir.path().join("web.json"), prepare: Ok };
    fixture.build_node(&tasks, client).with_static_pods(source).start();
    tasks
}

fn mirror_pods(fixture: &Fixture) -> Vec<Value> {
    fixture.server.all(&core::Pod::gvr())
}

#[tokio::test(start_paused = true)]
async fn a_static_pod_runs_and_restarts_without_a_master_and_is_mirrored_later() {
    let fixture = Fixture::with_simulated_clock();
    write_manifest(&fixture, "main");
    let client = FlakyClient::new(fixture.client.clone());
    client.set_offline(true);
    let tasks = start_kubelet(&fixture, client.clone());
    sleep_seconds(10).await;
    fixture.engine.exit(&fixture.container_of("main").unwrap(), 1);
    sleep_seconds(10).await;
    let restarted = fixture.container_of("main").unwrap();
    client.set_offline(false);
    sleep_seconds(120).await;
    let mirror = fixture.wait_for_pod("web-n1", |pod| pod_phase(pod) == "Running").await;
    assert_eq!(first_container_status(&mirror)["restartCount"], 1);
    assert_eq!(mirror["metadata"]["ownerReferences"][0]["kind"], "Node");
    tasks.shutdown().await;
    let tasks = start_kubelet(&fixture, client);
    sleep_seconds(400).await;
    assert_eq!(mirror_pods(&fixture), std::slice::from_ref(&mirror), "a restart writes nothing");
    fixture.delete_pod("web-n1", None).await;
    sleep_seconds(10).await;
    let recreated = fixture.wait_for_pod("web-n1", |pod| pod_phase(pod) == "Running").await;
    assert_ne!(meta::uid(&recreated), meta::uid(&mirror));
    assert_eq!(fixture.container_of("main"), Some(restarted));
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_manifest_can_be_broken_changed_removed_and_restored() {
    let fixture = Fixture::with_simulated_clock();
    let file = fixture.dir.path().join("web.json");
    let mut tasks = start_kubelet(&fixture, fixture.client.clone());
    write_manifest(&fixture, "old");
    sleep_seconds(10).await;
    let first = fixture.container_of("old").unwrap();
    std::fs::write(&file, "{").unwrap();
    for _restart in 0..2 {
        sleep_seconds(60).await;
        assert_eq!(fixture.container_of("old").as_ref(), Some(&first));
        tasks.shutdown().await;
        tasks = start_kubelet(&fixture, fixture.client.clone());
    }
    let events = fixture.event_messages();
    assert!(events.iter().any(|one| one.contains("keeps its last valid version")), "{events:?}");
    for _restore in 0..2 {
        sleep_seconds(10).await;
        write_manifest(&fixture, "new");
        sleep_seconds(20).await;
        assert!(fixture.container_of("old").is_none() && fixture.container_of("new").is_some());
        assert_eq!(first_container_status(&mirror_pods(&fixture)[0])["name"], "new");
        std::fs::remove_file(&file).unwrap();
        sleep_seconds(10).await;
        assert!(fixture.engine.containers().is_empty() && mirror_pods(&fixture).is_empty());
    }
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_edited_during_a_restart_starts_after_its_old_version_has_stopped() {
    let fixture = Fixture::with_simulated_clock();
    write_manifest(&fixture, "old");
    let tasks = start_kubelet(&fixture, fixture.client.clone());
    sleep_seconds(10).await;
    tasks.shutdown().await;
    write_manifest(&fixture, "new");
    let running = || ["old", "new"].map(|name| fixture.container_of(name).is_some());
    fixture.engine.hold("stop");
    let tasks = start_kubelet(&fixture, fixture.client.clone());
    sleep_seconds(10).await;
    assert_eq!(running(), [true, false]);
    fixture.engine.release();
    sleep_seconds(20).await;
    assert_eq!(running(), [false, true]);
    tasks.shutdown().await;
}
