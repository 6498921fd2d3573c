//! Tests of the hub's share and of the combined status.

use k8s_openapi::api::apps::v1::Deployment;

use super::*;
use crate::client::fake::FakeServer;
use crate::object::federation::workload::GATE;
use crate::reconcile::Object;
use crate::stdx::clock::SystemClock;

fn condition<'a>(status: &'a Value, kind: &str) -> &'a Value {
    let mut all = status["conditions"].as_array().into_iter().flatten();
    all.find(|it| it["type"] == kind).unwrap_or(&Value::Null)
}

fn now() -> Timestamp {
    "2026-01-01T00:00:00Z".parse().unwrap()
}

fn copy(cluster: &str, replicas: i64, is_current: bool, status: Value) -> MemberCopy {
    MemberCopy { cluster: cluster.to_owned(), replicas: Some(replicas), is_current, status }
}

fn running(cluster: &str, replicas: i64, ready: i64, is_current: bool) -> MemberCopy {
    let status = json!({"replicas": replicas, "updatedReplicas": replicas, "readyReplicas": ready,
        "availableReplicas": ready, "conditions": [{"type": "Available", "status": "True"}]});
    copy(cluster, replicas, is_current, status)
}

fn deployment(replicas: i64) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"namespace": "ns", "name": "web", "generation": 2},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
            "template": {"spec": {"containers": [{"name": "c", "image": "i"}]}}}})
}

fn combined(kind: &str, object: &Value, copies: &[MemberCopy]) -> Value {
    status::Copies { object, copies, is_complete: true, now: now() }.status(kind, &json!({}))
}

/// Whether `kubectl rollout status` would end successfully.
fn is_rolled_out(replicas: i64, copies: &[MemberCopy]) -> bool {
    let status = combined("Deployment", &deployment(replicas), copies);
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    let is_done = count("observedGeneration") == 2
        && count("updatedReplicas") >= replicas.max(count("replicas"))
        && count("availableReplicas") >= count("updatedReplicas");
    let reason = &condition(&status, "Progressing")["reason"];
    assert_eq!(reason == "NewReplicaSetAvailable", is_done, "{status}");
    is_done
}

#[test]
fn a_rollout_is_done_only_when_every_cluster_is() {
    assert!(is_rolled_out(6, &[running("a", 4, 4, true), running("b", 2, 2, true)]));
    assert!(!is_rolled_out(6, &[running("a", 4, 4, true), running("b", 2, 1, true)]));
    assert!(!is_rolled_out(6, &[running("a", 4, 4, true), running("b", 2, 2, false)]));
    // Duplicated, and then with an override of the replicas.
    assert!(is_rolled_out(3, &[running("a", 3, 3, true), running("b", 3, 3, true)]));
    assert!(!is_rolled_out(3, &[running("a", 3, 3, true), copy("b", 3, false, Value::Null)]));
    assert!(is_rolled_out(3, &[running("a", 3, 3, true), running("b", 10, 10, true)]));
    assert!(!is_rolled_out(3, &[running("a", 3, 3, true), running("b", 10, 9, true)]));
}

#[test]
fn terminating_replicas_are_added_up_if_every_cluster_counts_them() {
    let sum = |counts: [Option<i64>; 2]| {
        let copies = counts.map(|count| copy("a", 1, true, json!({"terminatingReplicas": count})));
        combined("Deployment", &deployment(2), &copies)["terminatingReplicas"].as_i64()
    };
    assert_eq!(sum([Some(1), Some(2)]), Some(3));
    assert_eq!(sum([Some(0), Some(0)]), Some(0));
    assert_eq!(sum([Some(0), None]), None);
}

#[test]
fn only_a_current_copy_fails_a_rollout() {
    let failed = json!({"conditions": [{"type": "Progressing", "status": "False",
        "reason": "ProgressDeadlineExceeded", "message": "timed out"}]});
    let progress = |is_current: bool| {
        let copies = [copy("a", 1, is_current, failed.clone())];
        condition(&combined("Deployment", &deployment(1), &copies), "Progressing").clone()
    };
    assert_eq!(progress(true)["message"], "In cluster a: timed out");
    assert_eq!(progress(false)["status"], "True");
}

#[test]
fn a_job_completes_with_its_last_copy_and_its_counters_never_decrease() {
    let job = json!({"status": {"failed": 2, "startTime": "2026-01-01T00:00:05Z"}});
    let finished = |kind: &str| {
        let status = json!({"succeeded": 1, "completionTime": "2026-01-01T00:00:01Z",
            "conditions": [{"type": kind, "status": "True"}]});
        copy("a", 1, true, status)
    };
    let active = copy("b", 1, true, json!({"active": 1}));
    assert_eq!(
        combined("Job", &job, &[finished("Complete"), active.clone()]),
        json!({"active": 1, "succeeded": 1, "failed": 2, "startTime": "2026-01-01T00:00:05Z"})
    );
    let complete = combined("Job", &job, &[finished("Complete"), finished("Complete")]);
    assert!(
        status::is_true(&complete, "SuccessCriteriaMet") && status::is_true(&complete, "Complete")
    );
    assert_eq!(complete["completionTime"], complete["startTime"]);
    let failed = combined("Job", &job, &[finished("Failed"), active]);
    assert!(status::is_true(&failed, "Failed") && failed["active"].is_null());
}

/// Syncs the only object of a resource twice, checks that the second time writes nothing, and returns it.
async fn synced(server: &FakeServer, gvr: &Gvr, placed: Option<&Placed>) -> Value {
    let object = || server.all(gvr).remove(0);
    sync(&server.client(), gvr, &object(), placed, now()).await.unwrap();
    server.take_log();
    let later = now() + std::time::Duration::from_secs(60);
    sync(&server.client(), gvr, &object(), placed, later).await.unwrap();
    assert!(server.take_log().is_empty());
    object()
}

#[tokio::test]
async fn the_hub_runs_its_share_until_the_workload_is_released() {
    let (server, gvr) = (FakeServer::new(SystemClock::shared()), Deployment::gvr());
    let mut object = deployment(6);
    object["status"] = json!({"replicas": 6, "observedGeneration": 2});
    server.put(&gvr, object);
    let placed = |hub| Placed { hub, members: vec![running("a", 4, 4, true)], is_complete: true };
    let object = synced(&server, &gvr, Some(&placed(HubShare::Keep))).await;
    assert!(!workload::is_claimed(&object));

    let object = synced(&server, &gvr, Some(&placed(HubShare::Run(deployment(2))))).await;
    let view = current_copy(&object).unwrap();
    assert_eq!((&view["spec"]["replicas"], &view["status"]["replicas"]), (&json!(2), &json!(6)));
    assert_eq!((meta::generation(&object), meta::generation(&view)), (2, 3));
    assert!(is_running(&object, &deployment(2)) && !is_running(&object, &deployment(3)));
    assert_eq!(object["status"]["replicas"], 10);

    let object = synced(&server, &gvr, Some(&placed(HubShare::Excluded))).await;
    assert_eq!(current_copy(&object), None);
    let view = workload::hub_view("Deployment", &object, &HubCopy::of(&object).unwrap());
    assert_eq!(view["spec"]["replicas"], 0);

    let object = synced(&server, &gvr, None).await;
    assert!(!workload::is_claimed(&object));
    assert_eq!(object["status"], json!({"replicas": 6}));
}

#[tokio::test]
async fn a_pod_shows_the_phase_of_its_copies_until_the_hub_runs_it() {
    let (server, gvr) = (FakeServer::new(SystemClock::shared()), Gvr::new("", "v1", "pods"));
    let pod = json!({"metadata": {"namespace": "ns", "name": "p"}, "status": {"phase": "Pending"},
        "spec": {"schedulingGates": [{"name": "own"}, {"name": GATE}]}});
    server.put(&gvr, pod);
    let members = vec![copy("a", 1, true, json!({"phase": "Running"}))];
    let placed = Placed { hub: HubShare::Excluded, members, is_complete: true };
    assert_eq!(synced(&server, &gvr, Some(&placed)).await["status"]["phase"], "Running");
    let pod = synced(&server, &gvr, None).await;
    assert_eq!(pod["spec"]["schedulingGates"], json!([{"name": "own"}]));
    assert_eq!(pod["status"], json!({"phase": "Pending"}));
}

#[test]
fn a_copy_keeps_its_identity_and_the_pod_security_level() {
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    let check = |path: &[&str], value: Value| {
        let mut changed = deployment(1);
        meta::set(&mut changed, path, value);
        check_copy(&deployment(1), &changed, labels.as_object())
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    };
    assert_eq!(check(&["spec", "replicas"], json!(3)), "");
    assert!(check(&["metadata", "namespace"], json!("kube-system")).contains("metadata.namespace"));
    assert!(check(&["kind"], json!("DaemonSet")).contains("kind"));
    assert!(check(&["spec", "template", "spec", "hostPID"], json!(true)).contains("PodSecurity"));
}
