//! Tests of where the output of a failed hook goes.

use super::*;

#[tokio::test(start_paused = true)]
async fn only_the_kubelet_api_shows_what_a_hook_has_printed() {
    let fixture = Fixture::with_simulated_clock();
    fixture.engine.on_exec(|_, _| ("hunter2".to_owned(), 3));

    let written = Arc::new(parking_lot::Mutex::new(String::new()));
    let bodies = written.clone();
    fixture.server.set_gate(move |_, body| {
        bodies.lock().push_str(&body.to_string());
        None
    });
    let host = fixture.start_node_with_flags("");

    let hook = json!({"exec": {"command": ["login"]}});
    let mut spec = pod_spec("main");
    spec["containers"][0]["lifecycle"] = json!({"postStart": hook, "preStop": hook});
    fixture.create_pod("db", spec).await;
    sleep_seconds(5).await;

    let output = kubelet_get(&host, "/hookOutput/default/db").await.unwrap();
    for hook in ["postStart", "preStop"] {
        assert!(output.contains(&format!("{hook} hook of main: exit code 3\nhunter2")), "{output}");
    }

    let requests = written.lock().clone();
    assert!(requests.contains("FailedPostStartHook") && !requests.contains("hunter2"));
    host.tasks.shutdown().await;
}
