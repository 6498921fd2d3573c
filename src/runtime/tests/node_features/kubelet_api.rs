//! Tests of what the kubelet API reports about pods.

use super::*;

async fn get_json(host: &SharedKubelet, path: &str) -> Value {
    serde_json::from_str(&kubelet_get(host, path).await.unwrap()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_ends_leaves_the_running_pods_and_is_counted() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("");
    fixture.start_pod("job", |spec| spec["restartPolicy"] = json!("Never")).await;

    let running = get_json(&host, "/runningpods/").await;
    assert_eq!(running["items"][0]["metadata"]["name"], "job");
    let containers = json!([{"name": "job", "image": "sha256:app:1"}]);
    assert_eq!(running["items"][0]["spec"]["containers"], containers);

    fixture.engine.exit(&fixture.container_of("job").unwrap(), 211);
    sleep_seconds(5).await;
    assert_eq!(get_json(&host, "/runningpods/").await["items"], json!([]));
    let series = "kubelet_terminated_containers_total{container_type=\"container\",\
                  exit_code=\"211\",reason=\"Error\"} 1";
    assert!(kubelet_get(&host, "/metrics").await.unwrap().contains(series));
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_summary_has_the_ephemeral_storage_of_pods() {
    let fixture = Fixture::with_simulated_clock();
    let host = fixture.start_node_with_flags("");
    let volumes = json!([{"name": "scratch", "emptyDir": {}}]);
    fixture.start_pod("web", |spec| spec["volumes"] = volumes).await;
    let id = fixture.container_of("web").unwrap();
    fixture.engine.print(&id, "hello\n");
    fixture.engine.set_disk_usage(&id, 1006);
    sleep_seconds(1).await;

    let summary = get_json(&host, "/stats/summary").await;
    let pod = &summary["pods"][0];
    assert_eq!(pod["containers"][0]["rootfs"]["usedBytes"], 1000);
    assert_eq!(pod["containers"][0]["logs"]["usedBytes"], 6);
    assert_eq!(pod["volume"][0]["name"], "scratch");
    let scratch = pod["volume"][0]["usedBytes"].as_u64().unwrap();
    assert_eq!(pod["ephemeral-storage"]["usedBytes"], 1006 + scratch);

    let brief = get_json(&host, "/stats/summary?only_cpu_and_memory=true").await;
    assert!(brief["pods"][0].get("ephemeral-storage").is_none());
    host.tasks.shutdown().await;
}
