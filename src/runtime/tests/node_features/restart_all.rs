//! Tests of the restart rule action `RestartAllContainers`.

use super::*;

/// A pod that never restarts, except that all its containers do if `sidecar` or `source` fails.
fn training_pod() -> Value {
    let rules = json!([
        {"action": "Restart", "exitCodes": {"operator": "In", "values": [7]}},
        {"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]);
    let with_rules = |name: &str, policy: &str| {
        json!({"name": name, "image": "app:1", "restartPolicy": policy,
            "restartPolicyRules": rules})
    };

    json!({
        "restartPolicy": "Never",
        "initContainers": [{"name": "init", "image": "app:1"}, with_rules("sidecar", "Always")],
        "containers": [{"name": "other", "image": "app:1"}, with_rules("source", "Never")],
    })
}

async fn start() -> (Fixture, Tasks) {
    let fixture = Fixture::with_simulated_clock();
    let node = fixture.start_node();
    fixture.create_pod("train", training_pod()).await;
    exit(&fixture, "init", 0).await;
    (fixture, node)
}

/// Ends a container once it runs, and returns the pod's status a second later.
async fn exit(fixture: &Fixture, name: &str, code: i32) -> Value {
    fixture.wait_until(|fixture| fixture.container_of(name).is_some()).await;
    fixture.engine.exit(&fixture.container_of(name).unwrap(), code);
    settled_status(fixture).await
}

async fn settled_status(fixture: &Fixture) -> Value {
    sleep_seconds(1).await;
    fixture.wait_for_pod("train", |_| true).await["status"].take()
}

fn running(fixture: &Fixture) -> Vec<&'static str> {
    let names = ["init", "sidecar", "other", "source"].into_iter();
    names.filter(|name| fixture.container_of(name).is_some()).collect()
}

fn restart_counts(status: &Value) -> Vec<i64> {
    let lists = ["initContainerStatuses", "containerStatuses"].into_iter();
    let containers = lists.flat_map(|list| status[list].as_array().unwrap());
    containers.map(|container| container["restartCount"].as_i64().unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn all_containers_run_again_in_order_and_in_the_same_sandbox() {
    let (fixture, node) = start().await;
    let sandbox = fixture.container_of("POD");

    let status = exit(&fixture, "source", 7).await;
    assert_eq!(restart_counts(&status), [0, 0, 0, 1], "the first matching rule decides");

    exit(&fixture, "other", 0).await;
    let status = exit(&fixture, "sidecar", 42).await;
    assert_eq!(running(&fixture), ["init"]);
    assert_eq!(status["phase"], "Pending");
    assert_eq!(condition(&status, "Initialized")["status"], "True");
    let other = &status["containerStatuses"][0];
    assert_eq!(other["state"]["waiting"]["reason"], "RestartingAllContainers");

    let status = exit(&fixture, "init", 0).await;
    assert_eq!(restart_counts(&status), [1, 1, 1, 2]);
    assert_eq!(condition(&status, "Ready")["status"], "True");
    assert_eq!(condition(&status, "AllContainersRestarting")["status"], "False");
    assert_eq!(fixture.container_of("POD"), sandbox);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_process_continues_a_restart() {
    for (held, left) in [("stop", &["sidecar", "other"][..]), ("", &["init"])] {
        let (fixture, node) = start().await;
        fixture.engine.hold(held);
        exit(&fixture, "source", 42).await;
        assert_eq!(running(&fixture), left);
        node.shutdown().await;
        fixture.engine.release();

        let node = fixture.start_node();
        let status = exit(&fixture, "init", 0).await;
        assert_eq!(restart_counts(&status), [1, 1, 1, 1], "{left:?}");
        assert_eq!(running(&fixture), ["sidecar", "other", "source"], "{left:?}");
        node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_restart_backs_off_and_outlasts_the_removal_of_its_cause() {
    let (fixture, node) = start().await;
    exit(&fixture, "source", 42).await;
    exit(&fixture, "init", 0).await;
    let with_rules = ["source", "sidecar"].map(|name| fixture.container_of(name).unwrap());

    let status = exit(&fixture, "source", 42).await;
    assert!(running(&fixture).is_empty());
    assert_eq!(status["phase"], "Running");
    assert_eq!(condition(&status, "AllContainersRestarting")["status"], "True");
    assert!(status.to_string().contains("CrashLoopBackOff"), "{status}");

    for id in with_rules {
        fixture.engine.remove(&id).await.unwrap();
    }
    exit(&fixture, "init", 0).await;
    assert_eq!(running(&fixture), ["sidecar", "other", "source"]);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_that_fails_after_the_pod_has_completed_restarts_nothing() {
    let (fixture, node) = start().await;
    node.shutdown().await;
    for (name, code) in [("other", 0), ("source", 0), ("sidecar", 143)] {
        exit(&fixture, name, code).await;
    }

    let node = fixture.start_node();
    let status = settled_status(&fixture).await;
    assert_eq!(status["phase"], "Succeeded");
    assert_eq!(restart_counts(&status), [0, 0, 0, 0]);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_init_container_that_fails_in_a_restart_fails_the_pod() {
    let (fixture, node) = start().await;
    exit(&fixture, "source", 42).await;

    let status = exit(&fixture, "init", 1).await;
    assert_eq!(status["phase"], "Failed");
    assert_eq!(condition(&status, "AllContainersRestarting")["reason"], "PodFailed");
    assert!(running(&fixture).is_empty());
    node.shutdown().await;
}
