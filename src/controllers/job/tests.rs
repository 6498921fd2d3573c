//! Tests of the Job planner, and one of the controller against the fake API server.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::plan::{find, plan};
use super::*;
use crate::client::fake::FakeServer;
use crate::client::{Target, WriteOptions};
use crate::controllers::common::admission;
use crate::controllers::common::completion_indexes::INDEX;
use crate::object::{Status, meta};
use crate::reconcile::queue::DELAY_MAX;
use crate::reconcile::{Executor, Recorder, driver};
use crate::stdx::clock::SystemClock;
use crate::stdx::tasks::Tasks;

fn now() -> Timestamp {
    "2026-01-01T01:00:00Z".parse().unwrap()
}

fn job(spec: Value, status: Value) -> Job {
    let mut full_spec = json!({"completions": 3, "parallelism": 2, "backoffLimit": 2,
        "completionMode": "NonIndexed", "template": {"metadata": {"labels": {"job": "j"}},
            "spec": {"containers": [{"name": "c", "image": "i"}], "restartPolicy": "Never"}}});
    for (key, value) in spec.as_object().unwrap() {
        full_spec[key] = value.clone();
    }
    let metadata = json!({"name": "j", "namespace": "ns", "uid": "j"});
    serde_json::from_value(json!({"metadata": metadata, "spec": full_spec, "status": status}))
        .unwrap()
}

/// Builds a test pod. `minute`, within the hour before the test's current time, is its creation time and,
/// in a terminal phase, its finish time.
fn pod(name: &str, phase: &str, minute: u32, index: Option<i32>) -> Arc<CachedPod> {
    let at = format!("2026-01-01T00:{minute:02}:00Z");
    let annotations = index.map(|index| json!({INDEX: index.to_string()}));
    let state = match phase {
        "Succeeded" | "Failed" => json!({"terminated": {"exitCode": 1, "finishedAt": at}}),
        _ => json!({"running": {}}),
    };
    let pod = json!({"metadata": {"name": name, "namespace": "ns", "uid": name,
        "annotations": annotations, "finalizers": [JOB_TRACKING], "creationTimestamp": at},
        "spec": {"containers": [{"name": "c"}]},
        "status": {"phase": phase, "containerStatuses": [{"name": "c", "image": "", "imageID": "",
            "ready": true, "restartCount": 0, "state": state}]}});
    Arc::new(serde_json::from_value(pod).unwrap())
}

fn without_finalizers(pod: &Arc<CachedPod>) -> Arc<CachedPod> {
    let mut pod = (**pod).clone();
    pod.metadata.finalizers = None;
    Arc::new(pod)
}

fn plan_job(job: &Job, pods: &[Arc<CachedPod>]) -> Plan {
    plan(job, job.spec.as_ref().unwrap(), pods, &RecentFailures::default(), now())
}

fn job_with_planned_status(job: &Job, plan: Plan) -> Job {
    Job { status: Some(plan.status), ..job.clone() }
}

fn condition_reasons(status: &k8s_openapi::api::batch::v1::JobStatus) -> Vec<(&str, &str)> {
    let conditions = status.conditions.iter().flatten();
    conditions.map(|it| (it.type_.as_str(), it.reason.as_deref().unwrap())).collect()
}

#[test]
fn a_job_that_leaves_its_queue_loses_the_admitted_condition() {
    let admitted = json!({"type": "Admitted", "status": "True", "reason": "Admitted",
        "message": "Admitted by queue q with parallelism 2"});
    let waiting = json!({"type": "Admitted", "status": "False", "reason": "NoRoom"});
    let suspended = json!({"type": "Suspended", "status": "True", "reason": "JobQueued"});
    let foreign = json!({"type": "Admitted", "status": "True", "reason": "Other"});
    for (conditions, left) in [
        (json!([admitted]), vec![]),
        (json!([waiting, suspended]), vec![("Suspended", "JobResumed")]),
        (json!([foreign]), vec![("Admitted", "Other")]),
    ] {
        let plan = plan_job(&job(json!({}), json!({"conditions": conditions})), &[]);
        assert_eq!((condition_reasons(&plan.status), plan.create.len()), (left, 2));
    }
}

#[test]
fn a_queue_keeps_no_room_for_failed_indexes() {
    let spec = json!({"completionMode": "Indexed", "completions": 6, "parallelism": 6});
    assert_eq!(admission::wanted_pods(&job(spec, json!({"failedIndexes": "0,2-3"})), 1), 2);
}

#[test]
fn a_pod_is_counted_after_its_finalizer_is_gone() {
    let new = job(json!({}), json!({}));
    let first = plan_job(&new, &[]);
    assert_eq!(first.create.len(), 2);
    assert_eq!(first.status.active, Some(2));
    assert!(first.status.start_time.is_some());
    let done = pod("a", "Succeeded", 50, None);
    let running = pod("b", "Running", 50, None);
    let second = plan_job(&job_with_planned_status(&new, first), &[done.clone(), running.clone()]);
    assert_eq!(second.create.len(), 1);
    assert_eq!(second.release, std::slice::from_ref(&done));
    let uncounted = second.status.uncounted_terminated_pods.clone().unwrap();
    assert_eq!(uncounted.succeeded, Some(vec!["a".to_owned()]));
    assert_eq!(second.status.succeeded, None);
    let third =
        plan_job(&job_with_planned_status(&new, second), &[without_finalizers(&done), running]);
    assert_eq!(third.status.succeeded, Some(1));
    assert_eq!(third.status.uncounted_terminated_pods, Some(Default::default()));
}

#[test]
fn success_criteria_met_precedes_complete() {
    let pods: Vec<_> =
        ["a", "b", "c"].iter().map(|name| pod(name, "Succeeded", 50, None)).collect();
    let new = job(json!({}), json!({}));
    let first = plan_job(&new, &pods);
    assert_eq!(condition_reasons(&first.status), [("SuccessCriteriaMet", "CompletionsReached")]);
    assert!(first.events.is_empty());
    let gone: Vec<_> = pods.iter().map(without_finalizers).collect();
    let last = plan_job(&job_with_planned_status(&new, first), &gone);
    assert!(find(&last.status, "Complete").is_some());
    assert_eq!(last.status.succeeded, Some(3));
    assert_eq!(last.status.completion_time, Some(now().into()));
    assert_eq!(last.events[0].reason, "Completed");
}

#[test]
fn failures_wait_longer_each_time_until_the_limit() {
    let failed = |minute| pod(&format!("f{minute}"), "Failed", minute, None);
    let new = job(json!({"parallelism": 1}), json!({}));
    // The backoff after one failure is 10 s, and the pod failed a minute ago.
    assert_eq!(plan_job(&new, &[failed(59)]).create.len(), 1);
    let mut recent = (*failed(59)).clone();
    recent.status.containers_finished_at = "2026-01-01T00:59:55Z".parse().ok();
    let waiting = plan_job(&new, &[failed(58), Arc::new(recent)]);
    assert!(waiting.create.is_empty());
    assert_eq!(waiting.requeue_after.unwrap().as_secs(), 15);
    let running = pod("r", "Running", 59, None);
    let over = plan_job(&new, &[failed(56), failed(57), failed(58), running.clone()]);
    assert_eq!(condition_reasons(&over.status), [("FailureTarget", "BackoffLimitExceeded")]);
    assert_eq!(over.delete, [running]);
    assert!(!over.uncounted_delete);
    assert_eq!(over.release.len(), 4);
    let status = job_with_planned_status(&new, over);
    let pods: Vec<_> = [56, 57, 58].map(|minute| without_finalizers(&failed(minute))).to_vec();
    let last = plan_job(&status, &pods);
    assert!(find(&last.status, "Failed").is_some());
    assert_eq!(last.status.failed, Some(4));
    let JobEvent { kind, reason, message } = &last.events[0];
    assert_eq!((*kind, reason.as_str()), (EventType::Warning, "BackoffLimitExceeded"));
    assert_eq!(message, "Job has reached the specified backoff limit");
}

#[test]
fn indexes_are_retried_with_their_failure_count() {
    let spec = json!({"completionMode": "Indexed", "completions": 4, "parallelism": 4,
        "backoffLimit": null, "backoffLimitPerIndex": 1});
    let new = job(spec, json!({}));
    let first = plan_job(&new, &[]);
    let names: Vec<_> =
        first.create.iter().map(|pod| pod.metadata.generate_name.clone().unwrap()).collect();
    assert_eq!(names, ["j-0-", "j-1-", "j-2-", "j-3-"]);
    assert_eq!(first.create[2].spec.as_ref().unwrap().hostname.as_deref(), Some("j-2"));
    let pods = [
        pod("a", "Succeeded", 50, Some(0)),
        pod("b", "Failed", 50, Some(1)),
        pod("c", "Running", 50, Some(2)),
        pod("d", "Succeeded", 50, Some(3)),
    ];
    let second = plan_job(&new, &pods);
    assert_eq!(second.status.completed_indexes.as_deref(), Some("0,3"));
    assert_eq!(second.create.len(), 1);
    let replacement = second.create[0].clone();
    assert_eq!(replacement.annotation("batch.kubernetes.io/job-index-failure-count"), Some("1"));
    assert!(!second.release.contains(&pods[1]), "it is tracked until its replacement exists");
    let mut retried = CachedPod::from_value(replacement.to_value()).unwrap();
    retried.metadata.name = Some("e".to_owned());
    retried.metadata.uid = Some("e".to_owned());
    retried.status = pod("x", "Failed", 55, None).status.clone();
    let mut pods = pods.to_vec();
    pods.push(Arc::new(retried));
    let third = plan_job(&new, &pods);
    assert_eq!(third.status.failed_indexes.as_deref(), Some("1"));
    assert!(third.create.is_empty());
    pods[2] = pod("c", "Succeeded", 58, Some(2));
    let last = plan_job(&new, &pods);
    assert_eq!(condition_reasons(&last.status), [("FailureTarget", "FailedIndexes")]);
}

#[test]
fn suspend_deletes_pods_and_resume_resets_the_start_time() {
    let running = pod("r", "Running", 50, None);
    let paused = job(json!({"suspend": true, "activeDeadlineSeconds": 60}), json!({}));
    let first = plan_job(&paused, std::slice::from_ref(&running));
    assert_eq!(first.delete, [running]);
    assert!(first.uncounted_delete);
    assert_eq!(first.events[0].reason, "Suspended");
    assert_eq!(first.status.start_time, None);
    let mut resumed = job_with_planned_status(&paused, first);
    resumed.spec.as_mut().unwrap().suspend = Some(false);
    let second = plan_job(&resumed, &[]);
    assert_eq!(second.events[0].reason, "Resumed");
    assert_eq!(second.status.start_time, Some(now().into()));
    assert_eq!(second.requeue_after.unwrap().as_secs(), 60);
    assert_eq!(second.create.len(), 2);
    let late = plan(
        &job_with_planned_status(&resumed, second),
        resumed.spec.as_ref().unwrap(),
        &[],
        &RecentFailures::default(),
        now() + Duration::from_secs(60),
    );
    assert_eq!(condition_reasons(&late.status).last(), Some(&("Failed", "DeadlineExceeded")));
}

#[test]
fn huge_deadlines_and_grace_periods_do_not_overflow() {
    let new = job(json!({"activeDeadlineSeconds": i64::MAX}), json!({}));
    assert_eq!(plan_job(&new, &[]).requeue_after, Some(DELAY_MAX));
    let mut terminating = (*pod("a", "Running", 50, None)).clone();
    terminating.metadata.deletion_timestamp = Some(now().into());
    terminating.metadata.deletion_grace_period_seconds = Some(i64::MAX);
    let created = terminating.metadata.creation_timestamp.clone().unwrap();
    assert_eq!(job_pods::finished_at(&terminating), created.0);
}

/// Returns the pod as it is after a deletion at the test's current time.
fn terminating(pod: &Arc<CachedPod>) -> Arc<CachedPod> {
    let mut pod = (**pod).clone();
    pod.metadata.deletion_timestamp = Some(now().into());
    pod.status.ready = None;
    Arc::new(pod)
}

#[test]
fn the_delay_doubles_from_ten_seconds_to_ten_minutes_and_outlasts_deleted_pods() {
    let running = job(json!({"parallelism": 1, "backoffLimit": 100}), json!({}));
    let spec = running.spec.as_ref().unwrap();

    let mut failures = RecentFailures::default();
    for (number, seconds) in [10, 20, 40, 80, 160, 320, 600, 600, 600].into_iter().enumerate() {
        let evicted = terminating(&pod(&format!("p{number}"), "Running", 50, None));
        failures = plan(&running, spec, &[evicted], &failures, now()).failures;

        let gone = plan(&running, spec, &[], &failures, now());
        assert_eq!(
            (gone.create.len(), gone.requeue_after),
            (0, Some(Duration::from_secs(seconds)))
        );
    }

    let mut succeeded = (*pod("done", "Succeeded", 59, None)).clone();
    succeeded.status.containers_finished_at = Some(now());
    assert_eq!(plan(&running, spec, &[Arc::new(succeeded)], &failures, now()).create.len(), 1);

    let mut recreated = running.clone();
    recreated.metadata.uid = Some("other".to_owned());
    assert_eq!(plan(&recreated, spec, &[], &failures, now()).create.len(), 1);
}

#[test]
fn a_resumed_job_does_not_back_off_for_the_pods_that_its_suspension_deleted() {
    let deleted = without_finalizers(&terminating(&pod("a", "Running", 50, None)));
    let resumed = plan_job(&job(json!({}), json!({})), &[deleted]);
    assert_eq!((resumed.create.len(), resumed.status.terminating), (2, Some(1)));
}

#[test]
fn a_lower_parallelism_deletes_the_newest_pod() {
    let pods = [
        pod("a", "Running", 20, None),
        pod("b", "Running", 22, None),
        pod("c", "Running", 21, None),
    ];
    assert_eq!(plan_job(&job(json!({}), json!({})), &pods).delete, [pods[1].clone()]);
}

#[test]
fn one_reconcile_creates_deletes_and_records_at_most_500_pods() {
    let large = job(json!({"completions": 2000, "parallelism": 2000}), json!({}));
    let pods = |phase: &str| -> Vec<_> {
        (0..600).map(|number| pod(&format!("p{number}"), phase, 50, None)).collect()
    };
    assert_eq!(plan_job(&large, &[]).create.len(), 500);
    assert_eq!(plan_job(&large, &pods("Succeeded")).release.len(), 500);
    assert_eq!(plan_job(&job(json!({}), json!({})), &pods("Running")).delete.len(), 500);
}

#[tokio::test(start_paused = true)]
async fn a_failed_pod_creation_does_not_block_the_status() {
    let (clock, tasks) = (SystemClock::shared(), Tasks::new());
    let server = FakeServer::new(clock.clone());
    let client = server.client();
    // Simulate a ResourceQuota that allows one pod.
    let full = AtomicBool::new(false);
    server.set_gate(move |request, _| {
        let creates_pod = request.verb == "create" && request.target.gvr == CachedPod::gvr();
        (creates_pod && full.swap(true, Ordering::Relaxed)).then(|| Status::unavailable("no quota"))
    });
    let informers = Informers::new(client.clone(), &tasks);
    let recorder = Recorder::new(client.clone(), clock.clone(), &tasks, "job", "");
    let controller = Arc::new(JobController::new(&informers, clock));
    driver::start(&tasks, controller, Executor::new(client.clone(), informers, recorder));
    let (target, body) = (Target::all(&Job::gvr(), "ns"), job(json!({}), Value::Null).to_value());
    client.create(&target, body, &WriteOptions::default()).await.unwrap();
    // The clock is simulated, so this sleep lets many reconciles run.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let status = || {
        let job = Job::from_value(server.all(&Job::gvr()).remove(0)).unwrap();
        job.status.unwrap_or_default()
    };
    assert!(status().start_time.is_some());
    assert_eq!(status().active, Some(1));
    let mut done = server.all(&CachedPod::gvr()).remove(0);
    meta::set(&mut done, &["status", "phase"], "Succeeded");
    server.put(&CachedPod::gvr(), done);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(status().succeeded, Some(1));
    assert!(meta::finalizers(&server.all(&CachedPod::gvr())[0]).is_empty());
    tasks.shutdown().await;
}
