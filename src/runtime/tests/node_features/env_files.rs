//! Tests of variables from files in an emptyDir.

use super::*;

fn variable(key: &str, path: &str, optional: bool) -> Value {
    let selector = json!({"volumeName": "config", "path": path, "key": key, "optional": optional});
    json!({"name": key, "valueFrom": {"fileKeyRef": selector}})
}

#[tokio::test(start_paused = true)]
async fn a_container_waits_for_the_required_keys_of_its_env_file() {
    let fixture = Fixture::with_simulated_clock();
    let node = fixture.start_node();
    let mut spec = pod_spec("main");
    spec["volumes"] = json!([{"name": "config", "emptyDir": {}}]);
    spec["containers"][0]["env"] = json!([
        variable("HOST", "app.env", false),
        variable("NO_KEY", "app.env", true),
        variable("NO_FILE", "absent.env", true),
        {"name": "URL", "value": "http://$(HOST)"},
    ]);
    fixture.create_pod("web", spec).await;

    for (problem, next_content) in [("No such file", "HOST=''"), ("missing or empty", "HOST='db'")]
    {
        sleep_seconds(11).await;
        let pod = fixture.wait_for_pod("web", |_| true).await;
        let waiting = &first_container_status(&pod)["state"]["waiting"];
        assert_eq!(waiting["reason"], "CreateContainerConfigError");
        assert!(meta::text(waiting, &["message"]).contains(problem), "{waiting}");

        let pod_dir = fixture.dir.path().join("pods").join(meta::uid(&pod));
        let file = pod_dir.join("volumes/kubernetes.io~empty-dir/config/app.env");
        std::fs::write(file, next_content).unwrap();
    }

    sleep_seconds(11).await;
    let containers = fixture.engine.containers();
    let (spec, _) =
        containers.values().find(|(spec, _)| spec.name.starts_with("k8s_main_")).unwrap();
    assert_eq!(spec.env, ["HOST=db", "URL=http://db"]);
    node.shutdown().await;
}
