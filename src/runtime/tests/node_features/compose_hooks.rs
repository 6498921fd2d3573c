//! Tests of Compose's hooks on a node.

use super::*;
use crate::model::stack::pods;
use crate::object::annotations::STACK_LABEL;
use crate::object::compose_hooks::HOOKS;
use crate::object::lifecycle::{RESTART_REQUEST, STOPPED};

#[tokio::test(start_paused = true)]
async fn hooks_run_in_order_until_one_fails_and_the_container_runs_on() {
    let fixture = Fixture::with_simulated_clock();
    let commands = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let seen = commands.clone();
    fixture.engine.on_exec(move |_, command| {
        seen.lock().push(command.concat());
        (String::new(), if command == ["fail"] { 7 } else { 0 })
    });

    let list = ["first", "fail", "never"].map(|word| json!({"command": [word]}));
    let hooks = json!({"postStart": list, "preStop": list}).to_string();
    fixture.create_web_pod(json!({"annotations": {HOOKS: hooks}}), pod_spec("web")).await;
    let host = fixture.start_node_with_flags("");

    let pod = fixture.web_pod_after(30).await;
    assert!(pods::is_running(&pod) && !pods::is_ready(&pod));
    assert!(pods::problem(&pod).unwrap().starts_with("post_start hook 2 failed: exit code 7"));
    assert_eq!(*commands.lock(), ["first", "fail"]);

    let pod = fixture.request(RESTART_REQUEST, Some("a")).await;
    assert!(pods::is_ready(&pod) && pods::failed_hook(&pod).is_some());
    assert!(pods::is_stopped(&fixture.request(STOPPED, Some("0")).await));

    let event = "FailedPreStopHook: pre_stop hook 2 failed: exit code 7".to_owned();
    assert!(fixture.event_messages().contains(&event));
    assert_eq!(commands.lock().len(), 8);
    host.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_step_is_named_and_one_that_has_succeeded_does_not_run_after_a_reboot() {
    let fixture = Fixture::with_simulated_clock();
    let mut spec = pod_spec("web");
    spec["initContainers"] = json!([{"name": "pre-start-1", "image": "app:1"}]);
    fixture.create_web_pod(json!({"labels": {STACK_LABEL: "shop"}}), spec).await;
    let host = fixture.start_node_with_flags("");

    for _ in 0..2 {
        fixture.web_pod_after(2).await;
        fixture.engine.exit(&fixture.container_of("pre-start-1").unwrap(), 3);
    }
    let problem = pods::problem(&fixture.web_pod_after(2).await);
    assert_eq!(problem.as_deref(), Some("pre_start step 1 exited with code 3"));

    fixture.web_pod_after(10).await;
    fixture.engine.exit(&fixture.container_of("pre-start-1").unwrap(), 0);
    assert!(pods::is_ready(&fixture.web_pod_after(2).await));

    fixture.engine.exit(&fixture.container_of("POD").unwrap(), 0);
    assert!(pods::is_running(&fixture.web_pod_after(30).await));
    assert_eq!(fixture.container_of("pre-start-1"), None);
    host.tasks.shutdown().await;
}
