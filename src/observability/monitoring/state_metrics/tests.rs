//! Tests of the series that alerts and dashboards read, with kube-state-metrics' names and labels.

use serde_json::{Value, json};

use super::*;
use crate::stdx::metrics::assert_lines;

fn render<T: Object>(kind: &'static Kind<T>, mut object: Value) -> String {
    object["apiVersion"] = T::API_VERSION.into();
    object["kind"] = T::KIND.into();
    let objects = vec![Arc::new(T::from_value(object).unwrap())];
    let snapshot = Snapshot { kind, priority: |_| Priority::Normal, objects };
    let mut out = String::new();
    write_families(&snapshot, &[0], &mut out);
    assert_eq!(kind::count_series(&snapshot, 0), count_samples(&out));
    out
}

fn count_samples(text: &str) -> usize {
    text.lines().filter(|line| line.starts_with("kube_")).count()
}

/// Returns the text of each part, for pods with these numbers. Pod 999 is pending.
fn scrape_pods(partition: &mut Partition, numbers: std::ops::Range<usize>) -> Vec<String> {
    let pod = |number: usize| {
        let phase = if number == 999 { "Pending" } else { "Running" };
        let pod = json!({"metadata": {"name": format!("p{number}")}, "status": {"phase": phase}});
        Arc::new(Object::from_value(pod).unwrap())
    };
    let objects = numbers.map(pod).collect();
    let snapshot: Box<dyn Objects> = Box::new(pods::PodSnapshot(objects));
    let Exposition { bytes, further_parts, .. } = expose(vec![snapshot].into(), partition);
    let further = further_parts.into_iter().map(|render| render());
    [String::from_utf8(bytes).unwrap()].into_iter().chain(further).collect()
}

#[test]
fn objects_stay_in_parts_of_bounded_size() {
    let mut partition = Partition::new(usize::MAX);
    let first = scrape_pods(&mut partition, 0..1000);
    let sizes: Vec<usize> = first.iter().map(|text| count_samples(text)).collect();
    let full = partition::PART_SERIES.next_multiple_of(10);
    assert_eq!(sizes, [full, 10_000 - full]);
    let second = scrape_pods(&mut partition, 500..1100);
    assert!(second[0].contains("\"p1099\"") && second[1] == first[1]);
    assert_eq!(scrape_pods(&mut partition, 0..0).len(), 1);
}

#[test]
fn over_the_limit_pods_with_problems_are_kept_and_the_others_counted() {
    let text = scrape_pods(&mut Partition::new(35), 990..1000).concat();
    assert_eq!(count_samples(&text), 30);
    let lines = [
        r#"kube_pod_status_phase{pod="p999",phase="Pending"} 1"#,
        r#"clusterd_state_metrics_omitted_objects{kind="pod"} 7"#,
    ];
    assert_lines(&text, &lines);
}

#[test]
fn a_crashing_pod_has_its_reasons_restarts_and_requests() {
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "o",
        "controller": true});
    let status = json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 4,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}},
        "lastState": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}});
    let pod = json!({"metadata": {"namespace": "n", "name": "p", "uid": "u", "ownerReferences": [owner]},
        "spec": {"nodeName": "a", "containers": [{"name": "c",
            "resources": {"requests": {"cpu": "250m", "ephemeral-storage": "1Ki"}}}]},
        "status": {"phase": "Running", "containerStatuses": [status],
            "conditions": [{"type": "Ready", "status": "False"}]}});
    let text = render(&pods::PODS, pod).replace(r#"{namespace="n",pod="p",uid="u","#, "{");
    let lines = [
        r#"kube_pod_status_phase{phase="Running"} 1"#,
        r#"kube_pod_status_phase{phase="Pending"} 0"#,
        r#"kube_pod_status_ready{condition="false"} 1"#,
        r#"kube_pod_owner{owner_kind="ReplicaSet",owner_name="web",owner_is_controller="true"} 1"#,
        r#"kube_pod_container_status_restarts_total{container="c"} 4"#,
        r#"kube_pod_container_status_waiting_reason{container="c",reason="CrashLoopBackOff"} 1"#,
        r#"kube_pod_container_status_last_terminated_reason{container="c",reason="OOMKilled"} 1"#,
        r#"kube_pod_container_resource_requests{container="c",node="a",resource="cpu",unit="core"} 0.25"#,
        r#"kube_pod_container_resource_requests{container="c",node="a",resource="ephemeral_storage",unit="byte"} 1024"#,
    ];
    assert_lines(&text, &lines);
    assert!(!text.contains("kube_pod_status_scheduled{"), "{text}");
}

#[test]
fn restarts_on_request_or_with_a_new_sandbox_are_no_unrequested_restarts() {
    let count = |condition: serde_json::Value| {
        let status = json!({"name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": 5,
            "lastState": {"terminated": {"exitCode": 143, "finishedAt": "2026-01-01T00:10:00Z"}}});
        let pod = json!({"metadata": {"namespace": "n", "name": "p", "uid": "u"},
            "status": {"containerStatuses": [status], "conditions": [condition]}});

        let text = render(&pods::PODS, pod);
        let name = "kube_pod_container_status_unrequested_restarts{";
        let line = text.lines().find(|line| line.starts_with(name))?;
        line.rsplit(' ').next()?.parse::<u32>().ok()
    };
    let sandbox_since = |time: &str| {
        json!({"type": "PodReadyToStartContainers", "status": "True",
            "lastTransitionTime": time})
    };
    let restarted = json!({"type": crate::object::lifecycle::RESTARTED_CONDITION, "status": "True",
        "message": r#"{"runs": {"c": 4}}"#});

    assert_eq!(count(sandbox_since("2026-01-01T00:00:00Z")), Some(5));
    assert_eq!(count(sandbox_since("2026-01-01T00:10:00Z")), None);
    assert_eq!(count(restarted), Some(0));
}

#[test]
fn a_count_that_the_api_leaves_out_is_zero() {
    let deployment = json!({"metadata": {"namespace": "n", "name": "d"},
        "spec": {"replicas": 2, "selector": {}, "template": {}}, "status": {"replicas": 2}});
    let lines = [
        r#"kube_deployment_spec_replicas{namespace="n",deployment="d"} 2"#,
        r#"kube_deployment_status_replicas_available{namespace="n",deployment="d"} 0"#,
    ];
    assert_lines(&render(&workloads::DEPLOYMENTS, deployment), &lines);
}

#[test]
fn nodes_and_quotas_have_a_series_for_each_condition_and_resource() {
    let node = json!({"metadata": {"name": "a"}, "status": {"allocatable": {"pods": "110"},
        "conditions": [{"type": "Ready", "status": "Unknown"}]}});
    let lines = [
        r#"kube_node_status_condition{node="a",condition="Ready",status="true"} 0"#,
        r#"kube_node_status_condition{node="a",condition="Ready",status="unknown"} 1"#,
        r#"kube_node_status_allocatable{node="a",resource="pods",unit="integer"} 110"#,
    ];
    assert_lines(&render(&cluster::NODES, node), &lines);
    let quota = json!({"metadata": {"namespace": "n", "name": "q"},
        "status": {"hard": {"limits.cpu": "1500m"}}});
    let line = r#"kube_resourcequota{namespace="n",resourcequota="q",resource="limits.cpu",type="hard"} 1.5"#;
    assert_lines(&render(&cluster::QUOTAS, quota), &[line]);
}

#[test]
fn a_cronjob_that_cannot_be_scheduled_has_no_next_run() {
    for (schedule, zone) in [("0 3 31 4 *", "UTC"), ("0 3 * * *", "Europe/Atlantis")] {
        let cron = json!({"metadata": {"namespace": "n", "name": "c"},
            "spec": {"schedule": schedule, "timeZone": zone, "jobTemplate": {}},
            "status": {"lastScheduleTime": "1970-01-01T01:00:00Z"}});
        let text = render(&batch::CRON_JOBS, cron);

        assert_lines(&text, &[r#"kube_cronjob_spec_suspend{namespace="n",cronjob="c"} 0"#]);
        assert!(!text.contains("kube_cronjob_next_schedule_time{"), "{text}");
    }
}

#[test]
fn a_failed_job_and_a_cronjobs_next_run_are_reported() {
    let job = json!({"metadata": {"namespace": "n", "name": "j"}, "status": {"failed": 3,
        "conditions": [{"type": "Failed", "status": "True", "reason": "BackoffLimitExceeded"}]}});
    let lines = [
        r#"kube_job_failed{namespace="n",job_name="j",condition="true"} 1"#,
        r#"kube_job_status_failed{namespace="n",job_name="j",reason="BackoffLimitExceeded"} 3"#,
    ];
    assert_lines(&render(&batch::JOBS, job), &lines);
    let cron = json!({"metadata": {"namespace": "n", "name": "c"},
        "spec": {"schedule": "0 * * * *", "jobTemplate": {}},
        "status": {"lastScheduleTime": "1970-01-01T01:00:00Z"}});
    let line = r#"kube_cronjob_next_schedule_time{namespace="n",cronjob="c"} 7200"#;
    assert_lines(&render(&batch::CRON_JOBS, cron), &[line]);
}

#[test]
fn a_cronjobs_next_run_is_in_the_clusters_time_zone() {
    let cron = json!({"metadata": {"namespace": "n", "name": "c"},
        "spec": {"schedule": "0 12 * * *", "jobTemplate": {}},
        "status": {"lastScheduleTime": "1970-01-01T01:00:00Z"}});
    let in_tokyo = batch::reported_in_zone(&serde_json::from_value(cron).unwrap(), "Asia/Tokyo");

    let line = r#"kube_cronjob_next_schedule_time{namespace="n",cronjob="c"} 10800"#;
    assert_lines(&render(&batch::CRON_JOBS, json!(in_tokyo)), &[line]);
}
